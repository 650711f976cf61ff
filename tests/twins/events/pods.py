"""What happens in Kubernetes. docker/kubernetes-node has the commands `pod` and `component`."""

from __future__ import annotations

import time

from twins.cluster import Cluster
from twins.events.catalogue import PODS, SHORT_S, Steps, event
from twins.machines import NODES, STATEFULSET, run

AGENTS = " ".join((*NODES, "old-writers", "old-readers"))


def on_node(script: str) -> None:
    run("app01", script)


def roll_out(what: str) -> None:
    on_node(f"kubectl rollout restart {what}; kubectl rollout status {what}")


@event(on=PODS)
def primary_deleted(c: Cluster) -> Steps:
    on_node(f"pod delete {c.primary}")
    yield


@event(on=PODS)
def standby_deleted(c: Cluster) -> Steps:
    on_node(f"pod delete {c.standby}")
    yield


@event(on=PODS)
def pods_replaced(_: Cluster) -> Steps:
    roll_out(f"statefulset/{STATEFULSET}")
    yield


@event(may_lose=True, on=PODS)
def pod_killed(c: Cluster) -> Steps:
    on_node(f"pod kill {c.primary}")
    c.until_replaced()
    yield
    on_node(f"pod mend {c.primary}")


@event(may_lose=True, on=PODS)
def pod_cut_off(c: Cluster) -> Steps:
    on_node(f"pod drop {c.primary} both")
    c.until_replaced()
    yield
    on_node(f"pod mend {c.primary}")


@event(may_lose=True, on=PODS)
def pod_postgres_killed(c: Cluster) -> Steps:
    on_node(f"pod signal {c.primary} KILL postmaster")
    yield


@event(on=PODS)
def pod_manager_frozen(c: Cluster) -> Steps:
    on_node(f"pod signal {c.primary} STOP patroni")
    c.until_replaced()
    yield
    on_node(f"pod mend {c.primary}")


@event(on=PODS)
def pooler_killed(_: Cluster) -> Steps:
    on_node("pod signal writers KILL pgbouncer")
    yield


@event(on=PODS)
def api_server_frozen(_: Cluster) -> Steps:
    on_node(f"component kube-apiserver STOP; sleep {SHORT_S}; component kube-apiserver CONT")
    yield


@event(is_of_pgcm=True, on=PODS)
def agents_killed(_: Cluster) -> Steps:
    on_node(f"for it in {AGENTS}; do pod signal $it KILL pgcm; done")
    yield


@event(is_of_pgcm=True, on=PODS)
def agents_frozen(_: Cluster) -> Steps:
    on_node(f"for it in {AGENTS}; do pod signal $it STOP pgcm; done")
    yield
    on_node(f"for it in {AGENTS}; do pod mend $it; done")


@event(is_of_pgcm=True, on=PODS)
def rights_removed(_: Cluster) -> Steps:
    """Patroni keeps its own."""
    on_node("kubectl get role old-store --output json > /root/role; kubectl delete role old-store")
    time.sleep(2)
    yield
    on_node("kubectl create --filename /root/role")


@event(is_of_pgcm=True, on=PODS)
def store_deleted(_: Cluster) -> Steps:
    on_node("kubectl delete configmaps,leases --selector pgcm/store=old-store")
    time.sleep(SHORT_S)
    yield
