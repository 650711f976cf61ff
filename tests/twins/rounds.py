"""Which rounds a layout gets, and how one is played."""

from __future__ import annotations

import json
import random
import select
import subprocess
import time
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from twins.cluster import Cluster
from twins.events import EVENTS
from twins.events.pods import uninstall_chart
from twins.layouts import Layout
from twins.machines import COMMAND_LIMIT_S, Failure, ask, entering, eventually, psql, run, within
from twins.verdict import Outcome, Seen

#: These change nothing that clients notice until the primary moves.
BEFORE_A_MOVE = {
    "disk-full": "switchover",
    "password-set-again": "planned-move",
    "playbook-writes-haproxy": "switchover",
    "pgcm-stopped": "switchover",
    "pgcm-frozen": "switchover",
    "pgcm-crashes": "switchover",
    "pgcm-without-store": "switchover",
    "pgcm-removed": "switchover",
    "pgcm-restarted": "nothing",
    "agents-frozen": "switchover",
    "agents-killed": "nothing",
    "rights-removed": "switchover",
    "store-deleted": "primary-deleted",
}
#: One of the first happens together with one of the second.
PAIRS = (
    ("pgcm-stopped", "pgcm-without-store", "etcd-killed", "playbook-adds-database"),
    ("postgres-killed", "primary-loses-power", "primary-reboots", "manager-killed"),
)
POD_PAIRS = (("agents-frozen", "rights-removed"), ("primary-deleted", "pod-killed"))
#: A hold must wait for a transfer, so only some rounds have them.
TRANSFERS_SHARE = 0.3
#: Clients have this long to recover before the event is mended, and again afterwards.
RECOVERY_S = 40


@dataclass(frozen=True)
class Round:
    events: tuple[str, ...]
    seed: int

    @property
    def name(self) -> str:
        return "+".join(self.events)

    @property
    def twin(self) -> Round:
        return Round(tuple(it for it in self.events if not EVENTS[it].is_of_pgcm), self.seed)

    @property
    def may_lose(self) -> bool:
        return any(EVENTS[it].may_lose for it in self.events)

    @property
    def has_transfers(self) -> bool:
        chance = random.Random(f"{self.seed} {self.twin.name}").random()
        return "nothing" in self.events or chance < TRANSFERS_SHARE


def plan(layout: Layout, seed: int) -> list[Round]:
    """Returns each event once and two pairs, in the order of the `seed`. pgcm is removed last."""
    chance = random.Random(seed)
    names = [it for it in EVENTS if layout.balancers or "haproxy" not in it]
    names = [it for it in names if layout.platform in EVENTS[it].platforms]
    pairs = PAIRS if layout.platform == "machines" else POD_PAIRS
    rounds = [(it, BEFORE_A_MOVE[it]) if it in BEFORE_A_MOVE else (it,) for it in names]
    rounds += zip(chance.sample(pairs[0], 2), chance.sample(pairs[1], 2), strict=True)
    chance.shuffle(rounds)
    rounds.sort(key=lambda events: "pgcm-removed" in events)
    return [Round(events, seed) for events in rounds]


class Clients:
    """The program clients.py, while it runs."""

    def __init__(self, cluster: Cluster, has_transfers: bool) -> None:
        def urls(routes: dict[str, str]) -> dict[str, str]:
            return {k: f"postgresql://app:app@{cluster.place(it)}/app" for k, it in routes.items()}

        layout, program = cluster.layout, Path(__file__).with_name("clients.py").read_text()
        wishes = {"writers": urls(layout.writers), "readers": urls(layout.readers)}
        argument = json.dumps({**wishes, "transfers": has_transfers})
        self.process = subprocess.Popen(
            ["docker", "exec", "-i", *entering("app01"), "python3", "-c", program, argument],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def ask(self, question: str) -> str:
        assert self.process.stdin and self.process.stdout
        print(question, file=self.process.stdin, flush=True)
        if not select.select([self.process.stdout], [], [], COMMAND_LIMIT_S)[0]:
            raise Failure(f"the clients have not answered within {COMMAND_LIMIT_S} s")
        answer: str = self.process.stdout.readline()
        if not answer:
            raise Failure("the clients have ended; see above")
        return answer

    def flow(self) -> bool:
        """Whether new clients can write on each route, three times in a row."""
        for _ in range(3):
            if not json.loads(self.ask("flows")):
                return False
            time.sleep(0.7)
        return True

    def close(self) -> None:
        try:
            self.process.communicate(timeout=COMMAND_LIMIT_S)
        except subprocess.TimeoutExpired:
            self.process.kill()


def reaches_standbys(cluster: Cluster, place: str) -> bool:
    url = f"postgresql://app:app@{cluster.place(place)}/app"
    query = "SELECT pg_postmaster_start_time() WHERE pg_is_in_recovery()"
    seen = ask("app01", f"for _ in 1 2 3; do psql -XAt {url} -c '{query}'; done", 10) or ""
    if cluster.layout.platform == "pods":
        # A pool uses one connection again.
        return bool(seen)
    return len(set(seen.splitlines())) == (2 if cluster.layout.balancers else 1)


def play(cluster: Cluster, round_: Round) -> Outcome:
    if cluster.layout.platform == "pods" and "pgcm-removed" in round_.events and cluster.has_pgcm:
        uninstall_chart(cluster)
    cluster.begin_round()
    # After a gap in the network, Postgres may not know that a client with a lock has left.
    tables = """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
            WHERE usename = 'app' AND xact_start IS NOT NULL;
        SET ROLE app; CREATE TABLE IF NOT EXISTS ledger (key bigint);
        CREATE TABLE IF NOT EXISTS imported (filler text); TRUNCATE ledger, imported"""
    run(cluster.primary, psql(tables, "app"))
    for place in cluster.layout.writers.values():
        write = (
            f"psql -X postgresql://app:app@{cluster.place(place)}/app -c 'SELECT txid_current()'"
        )
        eventually(f"{place} takes writers", partial(ask, "app01", write, 5))
    # HAProxy needs some checks until a node that has returned gets readers.
    for place in cluster.layout.readers.values():
        eventually(f"{place} leads to each standby", partial(reaches_standbys, cluster, place))
    for name in round_.events:
        EVENTS[name].prepare(cluster)
    clients = Clients(cluster, round_.has_transfers)
    try:
        time.sleep(2)
        with ExitStack() as happening:
            for name in round_.events:
                happening.enter_context(EVENTS[name].happen(cluster))
            within(RECOVERY_S, clients.flow)
        primary = cluster.make_whole()
        within(RECOVERY_S, clients.flow)
        reports = json.loads(clients.ask("end"))
    finally:
        clients.close()
    stored = {int(it) for it in run(primary, psql("SELECT key FROM ledger", "app")).split()}
    commits = [key for report in reports for key in report.pop("acknowledged")]
    if primary == cluster.third and not cluster.layout.balancers:
        # Readers have named that node, and it is chance which standby is promoted.
        reports = [{**it, "reads_of_primary": 0} for it in reports]
    lost = sum(key not in stored for key in commits)
    return Outcome(
        len(commits), lost, [Seen(**it) for it in reports], cluster.failed, cluster.notes
    )
