"""What happens to a cluster. Each event strikes, yields while clients may recover, and is mended.

Starting machines and services again needs no mending here: `Cluster.make_whole` does that.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass

from twins.cluster import Cluster

Steps = Iterator[None]
Preparation = Callable[[Cluster], None]
PODS = ("pods",)
ANYWHERE = ("machines", "pods")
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
    platforms: tuple[str, ...]
    #: Runs before the clients start, so that its duration does not decide what the event meets.
    prepare: Preparation


EVENTS: dict[str, Event] = {}


def event(
    may_lose: bool = False,
    is_of_pgcm: bool = False,
    on: tuple[str, ...] = ("machines",),
    prepare: Preparation = lambda _: None,
) -> Callable[[Callable[[Cluster], Steps]], None]:
    def add(steps: Callable[[Cluster], Steps]) -> None:
        name = steps.__name__.replace("_", "-")
        EVENTS[name] = Event(name, contextmanager(steps), may_lose, is_of_pgcm, on, prepare)

    return add


def until_manager_looks(c: Cluster) -> None:
    c.layout.manager.until_it_looks(c.primary)


def signal(unit: str, name: str) -> str:
    return f"systemctl kill --kill-whom=main --signal={name} {unit}"


@event(on=ANYWHERE)
def nothing(_: Cluster) -> Steps:
    time.sleep(SHORT_S)
    yield
