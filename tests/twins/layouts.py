"""What the events must know of each layout in docker/layouts."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from twins.machines import NODES
from twins.managers import Manager, Pacemaker, Patroni


@dataclass(frozen=True)
class Store:
    unit: str
    port: int
    #: The script for pg01 that deletes all keys.
    wipe: str


ETCD = Store("etcd", 2379, '. /root/etcd.env; [ "$(etcdctl del --prefix /)" -gt 0 ]')
CONSUL = Store("consul", 8501, '. /root/consul.env; consul kv delete -recurse ""')


@dataclass(frozen=True)
class Layout:
    manager: Manager
    #: Where clients connect, by the name of the route. `{primary}`, `{standby}` and `{third}` are
    #: the nodes when a round begins, and no event strikes the third. `{floating}` is an address.
    writers: dict[str, str]
    readers: dict[str, str]
    #: The machine of the PgBouncer that most writers use, written like that.
    pooler: str = ""
    #: The file with the databases of each machine's PgBouncer.
    databases: dict[str, str] = field(default_factory=dict)
    #: The machine and the command that restart what leads to the primary.
    front: tuple[str, str] = ("", "")
    #: The machines with HAProxy.
    balancers: tuple[str, ...] = ()
    #: Services that each node must run, besides its cluster manager.
    units: tuple[str, ...] = field(default=("etcd",))
    #: How a problem begins that `pgcm status` reports also when the cluster is whole.
    usual_problem: str = ""
    #: The events that are named after etcd strike this.
    store: Store = ETCD
    #: Or `pods`.
    platform: str = "machines"

    @property
    def has_node_poolers(self) -> bool:
        return NODES[0] in self.databases


INI = "/etc/pgbouncer/pgbouncer.ini"
OWN = "127.0.0.1:6432"

STOCK = Layout(
    Pacemaker("pgsql", "pgsql-clone", is_stock=True),
    writers={"PgBouncer": OWN, "floating address": "{floating}:5432"},
    readers={"standby": "{third}:5432"},
    pooler="app01",
    databases={"app01": INI},
    front=("{third}", "crm_resource --restart --resource floating-ip --timeout 20s"),
    units=("corosync",),
    usual_problem="no standby is synchronous",
)

LAYOUTS = {
    "pigsty": Layout(
        Patroni("patroni", "/etc/patroni/patroni.yml"),
        writers={"HAProxy": "{third}:5433"},
        readers={"HAProxy": "{third}:5434"},
        pooler="{primary}",
        databases=dict.fromkeys(NODES, "/etc/pgbouncer/database.txt"),
        front=("{third}", "systemctl restart haproxy"),
        balancers=NODES,
        units=("etcd", "pgbouncer", "haproxy"),
    ),
    "vip-manager": Layout(
        Patroni("patroni", "/etc/patroni/config.yml"),
        writers={"floating address": "{floating}:6432", "PgBouncer": OWN},
        readers={"standby": "{third}:6432"},
        pooler="{primary}",
        databases=dict.fromkeys((*NODES, "app01"), INI),
        front=("{primary}", "systemctl restart vip-manager"),
        units=("etcd", "pgbouncer", "vip-manager"),
    ),
    "debian": Layout(
        Patroni("patroni@17-main", "/etc/patroni/17-main.yml"),
        writers={"PgBouncer": OWN},
        readers={"HAProxy": "127.0.0.1:5001"},
        pooler="app01",
        databases={"app01": INI},
        front=("app01", "systemctl restart haproxy"),
        balancers=("app01",),
    ),
    "consul": Layout(
        Patroni("patroni", "/etc/patroni/config.yml", is_synchronous=True),
        writers={"PgBouncer": OWN},
        readers={"HAProxy": "127.0.0.1:5001"},
        pooler="app01",
        databases={"app01": INI},
        front=("app01", "systemctl restart haproxy"),
        balancers=("app01",),
        units=("consul",),
        store=CONSUL,
    ),
    "floating": STOCK,
    "kubernetes": Layout(
        Patroni("", "/settings/patroni.yml"),
        writers={"PgBouncer": "their-writers"},
        readers={"PgBouncer": "their-readers"},
        platform="pods",
    ),
}


def of(name: str, side: str) -> Layout:
    """Returns a layout as it is on one `side` of the comparison."""
    if side == "own-agent":
        manager = Pacemaker("Postgresql", "msPostgresql", is_stock=False)
        return replace(STOCK, manager=manager, usual_problem="")
    if (name, side) == ("kubernetes", "with"):
        writers, readers = ({"PgBouncer": f"old-{it}"} for it in ("writers", "readers"))
        return replace(LAYOUTS[name], writers=writers, readers=readers)
    return LAYOUTS[name]
