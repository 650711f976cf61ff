"""Tests of the record: its decisions, and `tests/run` in a repository with trivial parts."""

import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from dataclasses import replace
from pathlib import Path
from unittest import mock

from runner import record, recorder
from runner.parts import Part
from runner.record import Entry, Tree

ROOT = Path(__file__).resolve().parents[2]
OLD, HEAD = "a" * 40, "b" * 40
PART = Part("faults", "make faults SEED=9")


def passed(commit, **changes):
    entry = Entry("2030-01-02T03:04:05+00:00", "faults", commit, True, 600, "make faults SEED=7")
    return replace(entry, **changes)


def failed(commit):
    return passed(commit, passed=False, took_s=1)


def is_open(entries, commits=(HEAD,)):
    return record.standing(PART, entries, commits).open_because is not None


class Standings(unittest.TestCase):
    def test_a_pass_counts_for_its_own_part_on_head_with_any_seed(self):
        self.assertFalse(is_open([passed(HEAD)]))
        self.assertTrue(is_open([passed(HEAD, part="other")]))
        self.assertTrue(is_open([]))

    def test_a_pass_on_another_commit_counts_only_if_that_is_accepted(self):
        self.assertTrue(is_open([passed(OLD)]))
        self.assertFalse(is_open([passed(OLD)], (HEAD, OLD)))

    def test_a_later_pass_on_another_commit_does_not_hide_the_one_that_counts(self):
        found = record.standing(PART, [passed(HEAD), passed(OLD)], [HEAD])
        self.assertEqual((found.last_pass.commit, found.open_because), (HEAD, None))

    def test_a_failure_on_any_commit_takes_away_earlier_passes_but_not_later_ones(self):
        self.assertTrue(is_open([passed(HEAD), failed(HEAD)]))
        self.assertTrue(is_open([passed(HEAD), failed(OLD), passed(OLD)]))
        self.assertTrue(is_open([passed(OLD), failed(HEAD)], (HEAD, OLD)))
        self.assertFalse(is_open([failed(HEAD), passed(HEAD)]))

    def test_a_clock_that_was_ahead_does_not_protect_a_pass(self):
        self.assertTrue(is_open([passed(HEAD, date="2099-01-01T00:00:00+00:00"), failed(HEAD)]))

    def test_a_pass_of_another_command_does_not_count(self):
        self.assertTrue(is_open([passed(OLD, command="make faults SEED=7 ROUNDS=1")], (HEAD, OLD)))

    def test_the_listing_has_the_last_pass_and_the_time_of_the_open_parts(self):
        entries = [passed(OLD, took_s=5400), failed(HEAD), passed(HEAD, part="done")]
        parts = [PART, replace(PART, name="done"), Part("new", "true")]
        found = [record.standing(part, entries, [HEAD]) for part in parts]
        rows = [line.split() for line in record.listing(found)[1:]]
        self.assertEqual([row[1] for row in rows], [OLD[:8], HEAD[:8], "-"])
        self.assertEqual(rows[1][2:], ["2030-01-02", "10", "min", "7", "passed"])
        self.assertEqual(["open:" in row for row in rows], [True, False, True])
        self.assertRegex(record.summary(found), r"1 of 3 .* 1 h 30 min.* unknown for 1 ")


class Lines(unittest.TestCase):
    def test_sorted_lines_are_read_back_in_the_order_of_their_dates(self):
        entries = [passed(HEAD), passed(OLD, date="2031-01-01T00:00:00+00:00", part="a")]
        self.assertEqual(record.parse("".join(sorted(map(record.line_of, entries)))), entries)

    def test_a_damaged_line_is_refused_with_its_number(self):
        good = record.line_of(passed(HEAD))
        wrong = [record.line_of(it) for it in (passed(""), passed(HEAD, passed="false"))]
        for line in [good[:50], "\0\0", "[]", "{}", *wrong]:
            with self.subTest(line), self.assertRaisesRegex(ValueError, "^line 2 "):
                record.parse(good + line)


class Obstacles(unittest.TestCase):
    def test_only_a_clean_commit_without_variables_is_recorded(self):
        self.assertIsNone(record.obstacle(Tree(HEAD), []))
        self.assertIsNotNone(record.obstacle(Tree(""), []))
        self.assertIn("a.rs", record.obstacle(Tree(HEAD, ("a.rs",)), []))
        self.assertIn("TESTS", record.obstacle(Tree(HEAD), ["TESTS"]))

    def test_a_variable_counts_if_a_file_names_it_or_a_tool_reads_its_family(self):
        variables = ["NEW", "NEXTEST_RETRIES", "PGCM_BINARY", "PGCM_SLOW", "PATH", "EDITOR"]
        self.assertEqual(record.altering(variables, {"NEW", "PATH"}), variables[:3])

    def test_a_change_that_is_undone_before_the_end_is_noticed(self):
        tree = Tree(HEAD)
        with mock.patch.multiple(recorder, POLL_INTERVAL_S=0.01, read_tree=mock.DEFAULT) as fakes:
            fakes["read_tree"].return_value = Tree(HEAD, ("a.rs",))
            with recorder.watch(tree) as changed:
                is_noticed = changed.wait(60)
                fakes["read_tree"].return_value = tree
        self.assertTrue(is_noticed and changed.is_set())


#: Each part notes that it ran, and then does what a file outside the repository says.
TRIVIAL_PARTS = """
def trivial(name):
    return Part(name, f"echo {name} >> ../ran; [ ! -e ../{name} ] || . ../{name}")
def every_change():
    return [trivial("a")]
def rest(seed):
    return [trivial("b"), trivial("c")]
"""


class CommandLine(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.outside = Path(directory.name)
        self.clone = self.outside / "first"
        self.environment = {"PATH": os.environ["PATH"], "HOME": directory.name}
        shutil.copytree(ROOT / "tests/runner", self.clone / "tests/runner")
        shutil.copy(ROOT / "tests/run", self.clone / "tests")
        shutil.copy(ROOT / ".gitignore", self.clone)
        with (self.clone / "tests/runner/parts.py").open("a") as parts:
            parts.write(TRIVIAL_PARTS)
        (self.clone / "script").write_text('echo "$NARROW"\n')
        self.git("init")
        self.first = self.commit()

    def call(self, *command, **variables):
        environment = {**self.environment, **variables}
        return subprocess.run(
            command, cwd=self.clone, env=environment, capture_output=True, text=True
        )

    def git(self, *arguments):
        done = self.call("git", "-c", "user.name=a", "-c", "user.email=a@example.org", *arguments)
        self.assertEqual(done.returncode, 0, done.stderr)
        return done.stdout.strip()

    def commit(self):
        self.git("add", ".")
        self.git("commit", "--allow-empty", "--message=change")
        return self.git("rev-parse", "HEAD")

    def expect(self, arguments, ran, code=0, does=None, **variables):
        """Asserts which parts run, and the exit code. `does` has shell commands for parts."""
        for name in ("ran", "a", "b", "c"):
            (self.outside / name).write_text((does or {}).get(name, ""))
        done = self.call(sys.executable, "tests/run", *arguments.split(), **variables)
        found = "".join((self.outside / "ran").read_text().split())
        self.assertEqual((found, done.returncode), (ran, code), done.stdout + done.stderr)
        return done

    def test_a_killed_run_continues_in_another_clone_and_after_a_correction(self):
        self.expect("all", "ab", -9, does={"b": "kill -KILL $PPID"})
        carried = shutil.copy(self.clone / ".git/test-record.jsonl", self.outside)
        self.git("clone", ".", "../second")
        self.clone = self.outside / "second"
        self.environment["RECORD"] = carried
        self.expect("all", "bc", 1, does={"c": "false"})
        self.expect("--status all", "", 1)
        second = self.commit()
        self.expect("b", "b")
        self.expect("all", "c", ACCEPT=self.first[:8])
        status = self.expect("--status all", "", ACCEPT="HEAD~").stdout.splitlines()
        commits = [line.split()[1] for line in status[1:4]]
        self.assertEqual(commits, [self.first[:8], second[:8], second[:8]])
        self.expect("all", "a")

    def test_only_all_skips_and_only_a_failure_takes_a_pass_away(self):
        self.expect("all", "abc")
        shutil.rmtree(self.clone / "target")
        self.expect("all", "")
        self.expect("test", "a")
        self.expect("all b", "b")
        interrupt = "kill -TERM $PPID; exec sleep 600"
        self.expect("all", "ab", 1, does={"a": "false", "b": interrupt}, AGAIN="1")
        self.expect("all", "a")

    def test_a_run_that_is_not_one_of_the_commit_records_nothing_and_skips_nothing(self):
        self.expect("a", "a", does={"a": "touch script"}, UNRELATED="1")
        self.expect("all", "abc", NARROW="1")
        self.expect("b", "b", does={"b": "echo >> script"})
        self.expect("all", "abc")
        self.git("restore", "script")
        self.expect("all", "bc")

    def test_a_damaged_record_or_a_wrong_option_stops_the_run_before_the_first_part(self):
        self.expect("all", "", 2, ACCEPT="nonsense")
        self.expect("all", "", 2, AGAIN="yes")
        self.expect("all", "", 2, RECORD="../missing/record")
        (self.clone / ".git/test-record.jsonl").write_text('{"date": "20')
        self.assertRegex(self.expect("all", "", 2).stderr, r"test-record\.jsonl .* line 1 ")

    def test_a_named_part_runs_without_a_record(self):
        self.expect("a", "a", RECORD="../missing/record")

    def test_an_archive_without_git_runs_everything(self):
        shutil.rmtree(self.clone / ".git")
        for _ in range(2):
            self.expect("all", "abc")
