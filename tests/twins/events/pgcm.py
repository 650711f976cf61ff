"""pgcm itself fails, or is removed."""

from __future__ import annotations

import time
from collections.abc import Callable

from twins.cluster import Cluster
from twins.events.catalogue import ANYWHERE, Steps, event, signal
from twins.machines import MACHINES, ask, each, eventually, run


def on_daemons(c: Cluster, command: Callable[[str], str]) -> None:
    def has_booted(machine: str) -> bool:
        # The other event of a pair may have switched it off.
        c.switch_on(machine)
        return bool(ask(machine, "systemctl show-environment"))

    def run_on(machine: str) -> None:
        eventually(f"{machine} has booted", lambda: has_booted(machine))
        if units := c.pgcm_units(machine):
            run(machine, command(units))

    each(MACHINES, run_on)


@event(is_of_pgcm=True)
def pgcm_restarted(c: Cluster) -> Steps:
    on_daemons(c, lambda units: f"systemctl restart {units}; sleep 2; {signal(units, 'KILL')}")
    yield


@event(is_of_pgcm=True)
def pgcm_stopped(c: Cluster) -> Steps:
    on_daemons(c, lambda units: f"systemctl stop {units}; sleep 2")
    yield
    on_daemons(c, lambda units: f"systemctl start {units}")


@event(is_of_pgcm=True)
def pgcm_frozen(c: Cluster) -> Steps:
    on_daemons(c, lambda units: signal(units, "STOP"))
    yield
    on_daemons(c, lambda units: f"{signal(units, 'CONT')} || true")


@event(is_of_pgcm=True)
def pgcm_crashes(c: Cluster) -> Steps:
    """Again and again, as soon as systemd has started it."""
    each_unit = "cd /run/systemd/system; for it in {}; do {}; done; systemctl daemon-reload"
    lines = r"[Service]\nExecStart=\nExecStart=sh -c \"kill -KILL \$\$\$\$\"\n"
    crash = f'mkdir -p $it.service.d; printf "{lines}" > $it.service.d/crash.conf'
    on_daemons(c, lambda units: f"{each_unit.format(units, crash)}; {signal(units, 'KILL')}")
    time.sleep(3)
    yield
    on_daemons(c, lambda units: each_unit.format(units, "rm -f $it.service.d/crash.conf"))


@event(is_of_pgcm=True)
def pgcm_without_store(c: Cluster) -> Steps:
    """Patroni keeps its own way to the store."""
    file = "/etc/pgsql-cluster-manager/config.toml"
    port = c.layout.store.port
    cut = f"sed -i 's/:{port}/:2378/g' {file}; grep -q :2378 {file}"
    on_daemons(c, lambda units: f"{cut}; systemctl restart {units}")
    time.sleep(2)
    yield
    on_daemons(c, lambda units: f"sed -i 's/:2378/:{port}/g' {file}; systemctl restart {units}")


@event(is_of_pgcm=True, on=ANYWHERE)
def pgcm_removed(c: Cluster) -> Steps:
    """In Kubernetes that has happened before the round: see `uninstall_chart`."""
    for machine in reversed(MACHINES):
        if c.has_pgcm and c.pgcm_units(machine):
            run(machine, "pgcm leave --yes")
    c.has_pgcm = False
    yield
