"""Configuration management. docker/twins keeps the files from before pgcm in /root/playbook."""

from __future__ import annotations

import time
from functools import partial

from twins.cluster import Cluster
from twins.events.catalogue import SHORT_S, Steps, event, signal
from twins.machines import (
    Failure,
    ask,
    each,
    psql,
    run,
    sql,
    within,
)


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
