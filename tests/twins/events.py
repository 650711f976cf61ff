"""What happens to a cluster. Each event strikes, yields while clients may recover, and is mended.

Starting machines and services again needs no mending here: `Cluster.make_whole` does that.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial

from twins.cluster import Cluster
from twins.machines import (
    MACHINES,
    NODES,
    Failure,
    address,
    ask,
    container,
    docker,
    each,
    psql,
    run,
    sql,
    within,
)

Steps = Iterator[None]
#: How long a program stays frozen, or a resource used up.
SHORT_S = 8
#: Sets `$postmaster` and `$pg_ctl` for the Postgres that runs.
POSTGRES = """cd /; as="runuser -u postgres --"; postmaster=$(pgrep --oldest -x postgres)
    programs=$(dirname "$($as readlink /proc/$postmaster/exe)")
    pg_ctl="$as $programs/pg_ctl -s -D $($as readlink /proc/$postmaster/cwd)"
"""


@dataclass(frozen=True)
class Event:
    name: str
    happen: Callable[[Cluster], AbstractContextManager[None]]
    #: It ends the primary without warning, so asynchronous replication may lose commits.
    may_lose: bool
    #: It concerns only pgcm, so the twin does not play it.
    is_of_pgcm: bool


EVENTS: dict[str, Event] = {}


def event(
    may_lose: bool = False, is_of_pgcm: bool = False
) -> Callable[[Callable[[Cluster], Steps]], None]:
    def add(steps: Callable[[Cluster], Steps]) -> None:
        name = steps.__name__.replace("_", "-")
        EVENTS[name] = Event(name, contextmanager(steps), may_lose, is_of_pgcm)

    return add


def signal(unit: str, name: str) -> str:
    return f"systemctl kill --kill-whom=main --signal={name} {unit}"


@event()
def nothing(_: Cluster) -> Steps:
    time.sleep(SHORT_S)
    yield


# Programs


@event(may_lose=True)
def postgres_killed(c: Cluster) -> Steps:
    run(c.primary, POSTGRES + "kill -KILL $postmaster")
    yield


@event(may_lose=True)
def backend_killed(c: Cluster) -> Steps:
    run(c.primary, "kill -KILL $(pgrep --oldest -f '^postgres: .*app app ')")
    yield


@event(may_lose=True)
def postgres_frozen(c: Cluster) -> Steps:
    run(c.primary, f"all=$(pgrep -x postgres); kill -STOP $all || true; sleep {SHORT_S}")
    ask(c.primary, "kill -CONT $(pgrep -x postgres)")
    yield


@event()
def postgres_restarted(c: Cluster) -> Steps:
    c.layout.manager.restart_postgres(c.primary)
    yield


@event()
def standby_postgres_killed(c: Cluster) -> Steps:
    run(c.standby, POSTGRES + "kill -KILL $postmaster")
    time.sleep(SHORT_S)
    yield


@event()
def manager_killed(c: Cluster) -> Steps:
    heart = c.layout.manager.heart
    run(c.primary, signal(heart, "KILL"))
    time.sleep(3)
    if ask(c.primary, f"systemctl is-active {heart}") is None:
        c.until_replaced()
    yield


@event()
def manager_frozen(c: Cluster) -> Steps:
    run(c.primary, signal(c.layout.manager.heart, "STOP"))
    c.until_replaced()
    yield
    ask(c.primary, signal(c.layout.manager.heart, "CONT"))


@event()
def manager_restarted(c: Cluster) -> Steps:
    run(c.primary, f"systemctl restart {c.layout.manager.unit}")
    yield


@event()
def pgbouncer_killed(c: Cluster) -> Steps:
    run(c.place(c.layout.pooler), f"{signal('pgbouncer', 'KILL')}; sleep 2")
    run(c.place(c.layout.pooler), "systemctl start pgbouncer")
    yield


@event()
def pgbouncer_frozen(c: Cluster) -> Steps:
    stop, resume = (signal("pgbouncer", it) for it in ("STOP", "CONT"))
    run(c.place(c.layout.pooler), f"{stop}; sleep {SHORT_S}; {resume}")
    yield


@event()
def front_restarted(c: Cluster) -> Steps:
    machine, command = c.layout.front
    run(c.place(machine), command)
    yield


@event()
def etcd_frozen(c: Cluster) -> Steps:
    nodes = NODES if c.has_etcd else ()
    each(nodes, lambda node: run(node, signal("etcd", "STOP")))
    time.sleep(SHORT_S)
    each(nodes, lambda node: run(node, signal("etcd", "CONT")))
    yield


@event()
def etcd_killed(c: Cluster) -> Steps:
    if c.has_etcd:
        run(c.primary, signal("etcd", "KILL"))
    time.sleep(4)
    yield


# Machines


def reboot(machine: str) -> None:
    docker("restart", "--timeout", "120", container(machine))


def cut_off(node: str, machines: tuple[str, ...]) -> None:
    drop = "iptables -w -A INPUT -s {0} -j DROP; iptables -w -A OUTPUT -d {0} -j DROP"
    run(node, drop.format(",".join(address(it) for it in machines if it != node)))


@event()
def primary_reboots(c: Cluster) -> Steps:
    reboot(c.primary)
    yield


@event()
def standby_reboots(c: Cluster) -> Steps:
    reboot(c.standby)
    yield


@event(may_lose=True)
def primary_loses_power(c: Cluster) -> Steps:
    # Docker alone would close its connections.
    run(c.primary, "iptables -w -I OUTPUT -j DROP")
    docker("kill", container(c.primary))
    c.until_replaced()
    yield


@event(may_lose=True)
def primary_cut_off(c: Cluster) -> Steps:
    cut_off(c.primary, MACHINES)
    c.until_replaced()
    yield
    ask(c.primary, "iptables -w -F")


@event()
def network_gap(_: Cluster) -> Steps:
    """The packets are lost on their way, so the sender does not notice it."""
    drop, app = "iptables -w -A INPUT -s {} -j DROP", address("app01")
    nodes = ",".join([*map(address, NODES), os.environ["FLOATING"]])
    each(MACHINES, lambda it: run(it, drop.format(app if it in NODES else nodes)))
    time.sleep(SHORT_S)
    each(MACHINES, lambda it: run(it, "iptables -w -F"))
    yield


@event()
def standby_cut_off(c: Cluster) -> Steps:
    cut_off(c.standby, NODES)
    time.sleep(SHORT_S)
    yield
    ask(c.standby, "iptables -w -F")


# The manager's commands, and work by hand


@event()
def switchover(c: Cluster) -> Steps:
    c.layout.manager.switch_over(c.primary, c.standby)
    c.until_replaced()
    yield


@event()
def two_switchovers(c: Cluster) -> Steps:
    c.layout.manager.switch_over(c.primary, c.standby)
    c.until_replaced()
    c.layout.manager.switch_over(c.standby, c.third)
    yield


@event()
def planned_move(c: Cluster) -> Steps:
    """With the best tool that the cluster has."""
    if c.has_pgcm:
        status = run(c.third, "pgcm failover > /root/failover.log 2>&1 && echo 0 || echo $?")
        c.notes.append(f"pgcm failover ended with {status}")
    if not c.is_replaced():
        c.layout.manager.switch_over(c.primary, c.standby)
    c.until_replaced()
    yield


@event()
def restarted_by_hand(c: Cluster) -> Steps:
    c.layout.manager.pause(c.third, True)
    run(c.primary, POSTGRES + "$pg_ctl restart --log /tmp/by-hand.log")
    yield
    c.layout.manager.pause(c.third, False)


@event()
def promoted_by_hand(c: Cluster) -> Steps:
    c.layout.manager.pause(c.third, True)
    run(c.primary, POSTGRES + "$pg_ctl stop")
    run(c.standby, POSTGRES + "$pg_ctl promote")
    time.sleep(3)
    c.layout.manager.pause(c.third, False)
    yield


@event()
def standby_restored(c: Cluster) -> Steps:
    c.layout.manager.copy_again(c.standby, c.primary)
    yield


@event()
def etcd_emptied(c: Cluster) -> Steps:
    """As after a restore of a backup that is older than the cluster."""
    if c.has_etcd:
        run("pg01", '. /root/etcd.env; [ "$(etcdctl del --prefix /)" -gt 0 ]')
    time.sleep(SHORT_S)
    yield


# Resources


@event()
def connections_used_up(c: Cluster) -> Steps:
    fill = f"""import psycopg2, time
held = []
try:
    while True:
        held.append(psycopg2.connect("host={address(c.primary)} user=app password=app"))
except psycopg2.OperationalError:
    time.sleep({SHORT_S})"""
    docker("exec", container("app01"), "python3", "-c", fill)
    yield


@event(may_lose=True)
def memory_used_up(c: Cluster) -> Steps:
    """The program asks for no more than the container's limit, so it cannot harm the host."""

    def limit(size: int) -> None:
        docker("update", f"--memory={size}", f"--memory-swap={size}", container(c.primary))

    limit(1 << 30)
    ask(c.primary, f"python3 -c 'import time; it = b\"x\" * (1 << 30); time.sleep({SHORT_S})'")
    limit(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    yield


@event()
def disk_full(c: Cluster) -> Steps:
    """The one with PgBouncer's configuration, which is often the root file system."""
    small = """cd /etc; cp -a pgbouncer /run/kept; mount -t tmpfs -o size=1m small pgbouncer
        cp -a /run/kept/. pgbouncer; rm -r /run/kept"""
    back = """cd /etc; rm pgbouncer/ballast; cp -a pgbouncer /run/kept; umount -l pgbouncer
        cp -a /run/kept/. pgbouncer; rm -r /run/kept"""
    # The unit has its own view of the mounts.
    restart = "systemctl try-restart pgcm-proxy 2> /dev/null || true"
    fill = "sleep 3; cat /dev/zero > pgbouncer/ballast 2> /dev/null || true"
    each(c.layout.databases, lambda it: run(it, f"{small}; {restart}; {fill}"))
    yield
    each(c.layout.databases, lambda it: run(it, f"{back}; {restart}"))


# Configuration management. docker/twins has kept the files from before pgcm in /root/playbook.


def write_databases(c: Cluster, edit: str) -> None:
    def write(machine: str) -> None:
        file = c.layout.databases[machine]
        new = f"sed -E '{edit}' /root/playbook{file} > /root/new; cp /root/new {file}"
        run(machine, f"{new}; sleep 0.5; {signal('pgbouncer', 'HUP')}")

    each(c.layout.databases, write)


@event()
def playbook_adds_database(c: Cluster) -> Steps:
    write_databases(c, r"/^(app|\*) +=/ {p; s/ dbname=[a-z]+//; s/^[^ ]+(.*)/shop\1 dbname=app/}")

    def try_routes() -> None:
        for route, place in c.layout.writers.items():
            url = f"postgresql://app:app@{c.place(place)}/shop"
            write = partial(ask, "app01", f"psql -X {url} -c 'SELECT txid_current()'", 5)
            if not place.endswith(":5432") and not within(10, write):
                c.failed.append(f"the new database is not behind the {route}")

    try_routes()
    yield
    c.make_whole()
    try_routes()
    if c.failed and not c.has_pgcm:
        raise Failure(c.failed[0])
    write_databases(c, "")


@event()
def playbook_writes_haproxy(c: Cluster) -> Steps:
    file = "/etc/haproxy/haproxy.cfg"
    write = f"cp {file} /root/last; cp /root/playbook{file} {file}; systemctl reload haproxy"
    each(c.layout.balancers, lambda it: run(it, write))
    time.sleep(SHORT_S)
    yield
    each(c.layout.balancers, lambda it: run(it, f"cp /root/last {file}; systemctl reload haproxy"))
    time.sleep(4)


@event()
def password_set_again(c: Cluster) -> Steps:
    run(c.primary, psql("ALTER ROLE app PASSWORD 'app'"))
    secret = sql(c.primary, "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'")
    edit = f'sed -i \'s|^"app" "SCRAM.*|"app" "{secret}"|\' /etc/pgbouncer/userlist.txt || true'
    each(c.layout.databases, lambda it: run(it, f"{edit}; {signal('pgbouncer', 'HUP')}"))
    time.sleep(2)
    yield


# pgcm itself


def on_daemons(c: Cluster, command: Callable[[str], str]) -> None:
    def run_on(machine: str) -> None:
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
    """Patroni keeps its own way to etcd."""
    file = "/etc/pgsql-cluster-manager/config.toml"
    cut = f"sed -i 's/:2379/:2378/g' {file}; grep -q :2378 {file}"
    on_daemons(c, lambda units: f"{cut}; systemctl restart {units}")
    time.sleep(2)
    yield
    on_daemons(c, lambda units: f"sed -i 's/:2378/:2379/g' {file}; systemctl restart {units}")


@event(is_of_pgcm=True)
def pgcm_removed(c: Cluster) -> Steps:
    for machine in reversed(MACHINES):
        if c.pgcm_units(machine):
            run(machine, "pgcm leave --yes")
    c.has_pgcm = False
    yield
