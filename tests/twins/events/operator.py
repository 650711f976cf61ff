"""The manager's commands, and work by hand."""

from __future__ import annotations

import time

from twins.cluster import Cluster
from twins.events.catalogue import ANYWHERE, POSTGRES, SHORT_S, Steps, event
from twins.machines import run, with_pgcm


@event(on=ANYWHERE)
def switchover(c: Cluster) -> Steps:
    c.layout.manager.switch_over(c.primary, c.standby)
    c.until_replaced()
    yield


@event(on=ANYWHERE)
def two_switchovers(c: Cluster) -> Steps:
    c.layout.manager.switch_over(c.primary, c.standby)
    c.until_replaced()
    c.layout.manager.switch_over(c.standby, c.third)
    yield


@event(on=ANYWHERE)
def planned_move(c: Cluster) -> Steps:
    """With the best tool that the cluster has."""
    if c.has_pgcm:
        move = "pgcm failover > ${TMPDIR:-/root}/failover.log 2>&1 && echo 0 || echo $?"
        status = run(with_pgcm(c.third), move)
        c.notes.append(f"pgcm failover ended with {status}")
    if not c.is_replaced():
        c.layout.manager.switch_over(c.primary, c.standby)
    c.until_replaced()
    yield


def pause_manager(c: Cluster) -> None:
    c.layout.manager.pause(c.third, True)


@event(prepare=pause_manager)
def restarted_by_hand(c: Cluster) -> Steps:
    run(c.primary, POSTGRES + "$pg_ctl restart --log /tmp/by-hand.log")
    yield
    c.layout.manager.pause(c.third, False)


@event(prepare=pause_manager)
def promoted_by_hand(c: Cluster) -> Steps:
    run(c.primary, POSTGRES + "$pg_ctl stop")
    run(c.standby, POSTGRES + "$pg_ctl promote")
    time.sleep(3)
    c.layout.manager.pause(c.third, False)
    yield


@event(on=ANYWHERE)
def standby_restored(c: Cluster) -> Steps:
    c.layout.manager.copy_again(c.standby, c.primary)
    yield


@event()
def etcd_emptied(c: Cluster) -> Steps:
    """As after a restore of a backup that is older than the cluster."""
    if c.has_store:
        run("pg01", c.layout.store.wipe)
    time.sleep(SHORT_S)
    yield
