"""Programs, machines and networks fail, and resources are used up."""

from __future__ import annotations

import os
import time

from twins.cluster import Cluster
from twins.events.catalogue import (
    ANYWHERE,
    POSTGRES,
    SHORT_S,
    Steps,
    event,
    signal,
    until_manager_looks,
)
from twins.machines import (
    MACHINES,
    NODES,
    address,
    ask,
    container,
    docker,
    each,
    run,
)


@event(may_lose=True, prepare=until_manager_looks)
def postgres_killed(c: Cluster) -> Steps:
    run(c.primary, POSTGRES + "kill -KILL $postmaster")
    yield


@event(may_lose=True)
def backend_killed(c: Cluster) -> Steps:
    run(c.primary, "kill -KILL $(pgrep --oldest -f '^postgres: .*app app ')")
    yield


@event(may_lose=True)
def postgres_frozen(c: Cluster) -> Steps:
    """After 8 s, the phase of its checks decides whether Pigsty's HAProxy disconnects readers."""
    stop, resume = (f"kill -{it} $(pgrep -x postgres) || true" for it in ("STOP", "CONT"))
    run(c.primary, f"{stop}; sleep 7.7; {resume}")
    yield


@event(on=ANYWHERE)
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
def pgbouncer_stays_away(c: Cluster) -> Steps:
    """For so long that a load balancer marks it as down."""
    stop = f"{signal('pgbouncer', 'KILL')}; systemctl stop pgbouncer"
    run(c.place(c.layout.pooler), f"{stop}; sleep 15")
    run(c.place(c.layout.pooler), "systemctl start pgbouncer")
    yield


@event()
def pgbouncer_frozen(c: Cluster) -> Steps:
    stop, resume = (signal("pgbouncer", it) for it in ("STOP", "CONT"))
    run(c.place(c.layout.pooler), f"{stop}; sleep {SHORT_S}; {resume}")
    yield


@event()
def haproxy_frozen(c: Cluster) -> Steps:
    freeze = f"systemctl kill --signal=STOP haproxy; sleep {SHORT_S}"
    each(c.layout.balancers, lambda it: run(it, f"{freeze}; systemctl kill --signal=CONT haproxy"))
    yield


@event()
def front_restarted(c: Cluster) -> Steps:
    machine, command = c.layout.front
    run(c.place(machine), command)
    yield


@event()
def etcd_frozen(c: Cluster) -> Steps:
    nodes = NODES if c.has_store else ()
    each(nodes, lambda node: run(node, signal(c.layout.store.unit, "STOP")))
    time.sleep(SHORT_S)
    each(nodes, lambda node: run(node, signal(c.layout.store.unit, "CONT")))
    yield


@event()
def etcd_killed(c: Cluster) -> Steps:
    if c.has_store:
        run(c.primary, signal(c.layout.store.unit, "KILL"))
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
