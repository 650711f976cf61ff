"""A cluster during one round, and how an operator makes it whole again."""

from __future__ import annotations

import json
import os
import time
from dataclasses import dataclass, field

from twins.layouts import Layout
from twins.machines import (
    MACHINES,
    NODES,
    Failure,
    ask,
    container,
    docker,
    each,
    eventually,
    inspect,
    primaries,
    run,
    sql,
    with_pgcm,
    within,
)

STREAMS = "SELECT 1 FROM pg_stat_wal_receiver WHERE status = 'streaming'"
END_SESSIONS = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'"
#: A standby that has not come back after this long gets a new copy.
COPY_AFTER_S = 60
#: The operator steps in after this long without a primary.
REVIVE_AFTER_S = 30
NOBODY = "no node was promoted"
#: If a node returns before the others have fenced it, its Pacemaker stays down.
BOOT_S = 12


@dataclass
class Cluster:
    layout: Layout
    has_pgcm: bool
    #: The nodes when the round began.
    primary: str = ""
    standby: str = ""
    third: str = ""
    #: What the operator could not do, or had to do by hand.
    failed: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)

    def begin_round(self) -> None:
        self.primary = self.make_whole()
        others = [it for it in NODES if it != self.primary]
        self.standby = self.layout.manager.successor(self.primary, others[0])
        (self.third,) = (it for it in others if it != self.standby)
        # The writers of the last round must not count for the readers of this one.
        if self.layout.has_node_poolers and not within(25, self.serves_readers):
            # A machine that has died leaves connections behind.
            each(NODES, lambda it: run(it, "systemctl kill -s KILL pgbouncer; sleep 1"))
            each(NODES, lambda it: run(it, "systemctl restart pgbouncer"))
            eventually("standbys serve their readers", self.serves_readers, 60)
        if self.layout.platform == "pods" and not self.has_pgcm:
            # A Service does not end the readers' connections to a standby that was promoted,
            # and sends none to a standby that has returned.
            each(NODES, lambda it: sql(it, END_SESSIONS))
        self.failed, self.notes = [], []

    @property
    def has_store(self) -> bool:
        """Under Pacemaker only pgcm has one."""
        return self.has_pgcm or self.layout.store.unit in self.layout.units

    def place(self, text: str) -> str:
        roles = {"primary": self.primary, "standby": self.standby, "third": self.third}
        return text.format(floating=os.environ.get("FLOATING"), **roles)

    def serves_readers(self) -> bool:
        query = "psql -XAt postgresql://app:app@{}:6432/app -c 'SELECT pg_is_in_recovery()'"
        return all(ask("app01", query.format(it), 5) == "t" for it in (self.standby, self.third))

    def is_replaced(self) -> bool:
        return bool(primaries([self.standby, self.third]))

    def until_replaced(self) -> None:
        eventually(f"{self.primary} is replaced", self.is_replaced)

    def pgcm_units(self, machine: str) -> str:
        """Returns the daemons of pgcm that the `machine` has enabled."""
        script = "for it in pgcm-supervise pgcm-proxy; do ! systemctl -q is-enabled $it || echo $it"
        return " ".join(run(machine, f"{script}; done").split())

    def switch_on(self, machine: str) -> None:
        if inspect(machine, "{{.State.Status}}") == "exited":
            if self.layout.manager.heart == "corosync":
                time.sleep(BOOT_S)
            docker("start", container(machine))

    def start(self, machine: str) -> None:
        self.switch_on(machine)
        if machine in NODES:
            units = " ".join((*self.layout.units, self.layout.manager.unit))
            units += f" {self.layout.store.unit}" * self.has_store
            ask(machine, f"systemctl start --no-block {units}")

    def make_whole(self) -> str:
        """Starts what is off, and copies standbys that do not come back. Returns the primary."""
        manager, begun, copied = self.layout.manager, time.monotonic(), set()
        found: list[str] = []

        def is_whole() -> bool:
            if self.layout.platform == "machines":
                each(MACHINES, self.start)
            found[:] = primaries()
            is_stuck = not found and time.monotonic() - begun > REVIVE_AFTER_S
            if is_stuck and NOBODY not in self.failed:
                self.failed.append(NOBODY)
                manager.revive()
            if len(found) != 1:
                return False
            late = [it for it in NODES if it not in found and not sql(it, STREAMS)]
            for node in late:
                manager.nudge(node, found[0])
                if time.monotonic() - begun > COPY_AFTER_S and node not in copied:
                    copied.add(node)
                    self.failed.append("a standby needed a new copy")
                    manager.copy_again(node, found[0])
            return not late and manager.is_settled(found[0])

        if not within(200, is_whole, pause_s=1):
            raise Failure(f"the cluster does not become whole; its primaries: {found}")
        if self.has_pgcm and not within(60, lambda: not self.problems(found[0]), pause_s=1):
            raise Failure(f"pgcm does not recover: {self.problems(found[0])}")
        return found[0]

    def problems(self, node: str) -> list[str]:
        """Returns those of `pgcm status`, except the one that this layout always has."""
        status = ask(with_pgcm(node), "pgcm status --output json || true")
        status = status or '{"problems": ["no status"]}'
        usual = self.layout.usual_problem
        return [it for it in json.loads(status)["problems"] if not (usual and it.startswith(usual))]
