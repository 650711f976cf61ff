import unittest
from dataclasses import replace

from twins import layouts, rounds
from twins.verdict import ANNOUNCED, Outcome, Seen, Worse, compare, confirmed, is_announced


def outcome(lost=0, failed=(), **seen):
    return Outcome(100, lost, [Seen("writer", "HAProxy", **seen)], list(failed))


def worse(twin, own, may_lose=False):
    return [it.what for it in compare(twin, own, may_lose)]


class Verdicts(unittest.TestCase):
    def test_a_loss_counts_unless_the_twin_keeps_its_commits_by_luck(self):
        self.assertEqual(worse(outcome(), outcome(lost=1)), ["lost"])
        self.assertEqual(worse(outcome(), outcome(lost=1), may_lose=True), [])

    def test_one_error_counts_where_the_twin_has_none(self):
        self.assertEqual(worse(outcome(), outcome(errors=1)), ["errors"])
        self.assertEqual(worse(outcome(errors=1), outcome(errors=3)), [])
        self.assertEqual(worse(outcome(errors=1), outcome(errors=4)), ["errors"])

    def test_a_brief_client_may_meet_an_error_that_others_of_the_twin_got(self):
        def side(of_writer, of_login):
            return Outcome(1, 0, [Seen("writer", "A", of_writer), Seen("login", "A", of_login)])

        self.assertEqual(worse(side(1, 0), side(1, 1)), [])
        self.assertEqual(worse(side(0, 0), side(0, 1)), ["errors"])

    def test_a_client_that_hangs_is_worse_than_one_with_errors(self):
        self.assertEqual(worse(outcome(errors=1, gap_s=30), outcome(hangs=True)), ["hangs"])
        self.assertEqual(worse(outcome(hangs=True), outcome(errors=1, gap_s=30)), [])

    def test_it_is_chance_which_busy_client_of_a_route_hangs(self):
        def side(*hanging):
            clients = [("writer", "A"), ("login", "A"), ("idle", "A"), ("writer", "B")]
            return Outcome(1, 0, [Seen(*it, hangs=it in hanging) for it in clients])

        twin = side(("login", "A"))
        self.assertEqual(worse(twin, side(("writer", "A"))), [])
        self.assertEqual(worse(twin, side(("writer", "A"), ("login", "A"))), ["hangs"])
        self.assertEqual(worse(twin, side(("idle", "A"))), ["hangs"])
        self.assertEqual(worse(twin, side(("writer", "B"))), ["hangs"])

    def test_a_longer_wait_counts_beyond_the_slack(self):
        self.assertEqual(worse(outcome(gap_s=10), outcome(gap_s=18)), [])
        self.assertEqual(worse(outcome(gap_s=10), outcome(gap_s=18.1)), ["gap"])

    def test_a_reader_that_reconnects_may_meet_the_dead_server_that_new_readers_met(self):
        def with_a_wait_of(gap_s, new_reader, errors=1):
            twin, own = (
                Outcome(1, 0, [Seen("reader", "A", errors, gap_s=it), new_reader])
                for it in (0.3, gap_s)
            )
            return worse(twin, own)

        refused = Seen("new reader", "A", errors=3, gap_s=3.7)
        self.assertEqual(with_a_wait_of(3.5, refused), [])
        self.assertEqual(with_a_wait_of(3.5, refused, errors=0), ["gap"])
        self.assertEqual(with_a_wait_of(3.5, replace(refused, route="B")), ["gap"])
        self.assertEqual(with_a_wait_of(3.5, replace(refused, errors=0)), ["gap"])
        self.assertEqual(with_a_wait_of(10, replace(refused, gap_s=15)), ["gap"])

    def test_readers_on_the_primary_and_failed_tasks_count(self):
        own = outcome(failed=["a task"], reads=10, reads_of_primary=9)
        self.assertEqual(worse(outcome(reads=10, reads_of_primary=3), own), ["task", "reads"])

    def test_a_loss_counts_at_once_and_all_else_when_it_comes_again(self):
        lost, hangs, gap = (Worse(it, "writer", "") for it in ("lost", "hangs", "gap"))
        self.assertEqual(confirmed([lost, hangs, gap], [gap]), [lost, gap])
        self.assertEqual(confirmed([hangs], [gap, lost]), [lost])

    def test_only_what_init_has_said_is_announced(self):
        reads = Worse("reads", "reader", "")
        self.assertTrue(is_announced("switchover", reads, ANNOUNCED[0].words.replace(" ", "\n ")))
        self.assertFalse(is_announced("switchover", reads, "nothing"))
        self.assertLessEqual(len(ANNOUNCED), 3)

    def test_the_hold_without_a_primary_excuses_only_the_wait_of_readers(self):
        def is_excused(name, what, clients):
            return is_announced(name, Worse(what, clients, ""), ANNOUNCED[2].words)

        self.assertTrue(is_excused("postgres-killed", "gap", "new reader"))
        self.assertTrue(is_excused("promoted-by-hand", "gap", "reader"))
        self.assertFalse(is_excused("promoted-by-hand", "gap", "writer"))
        self.assertFalse(is_excused("postgres-killed", "gap", "writer"))
        self.assertFalse(is_excused("postgres-killed", "errors", "reader"))
        self.assertFalse(is_excused("switchover", "gap", "reader"))
        self.assertFalse(is_excused("standby-postgres-killed", "gap", "reader"))
        self.assertTrue(is_excused("etcd-killed+postgres-killed", "gap", "reader"))


class Plans(unittest.TestCase):
    def test_each_layout_has_many_rounds_and_loses_pgcm_last(self):
        for layout in layouts.LAYOUTS.values():
            plan = rounds.plan(layout, seed=1)
            self.assertEqual(plan, rounds.plan(layout, seed=1))
            self.assertGreaterEqual(len({it.twin for it in plan}), 25)
            self.assertIn("pgcm-removed", plan[-1].events)
            self.assertTrue(all(it.has_transfers == it.twin.has_transfers for it in plan))
