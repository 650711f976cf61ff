"""What happens in Kubernetes. docker/kubernetes-node has the commands `pod` and `component`."""

from __future__ import annotations

import time

from twins.cluster import Cluster
from twins.events.catalogue import PODS, SHORT_S, Steps, event, until_manager_looks
from twins.layouts import LAYOUTS
from twins.machines import NODES, STATEFULSET, run, sql

AGENTS = " ".join((*NODES, "old-writers", "old-readers"))


def on_node(script: str) -> None:
    run("app01", script)


def uninstall_chart(c: Cluster) -> None:
    """Its poolers go, so clients must use their own again. The sidecars and the hook stay."""
    on_node("helm uninstall old; kubectl scale deployments --selector pooler --replicas 1")
    c.layout, c.has_pgcm = LAYOUTS["kubernetes"], False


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


@event(may_lose=True, on=PODS, prepare=until_manager_looks)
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


@event(may_lose=True, on=PODS)
def pod_backend_killed(c: Cluster) -> Steps:
    on_node(f"pod signal {c.primary} KILL backend")
    yield


@event(may_lose=True, on=PODS)
def pod_postgres_frozen(c: Cluster) -> Steps:
    on_node(f"pod signal {c.primary} STOP postgres; sleep {SHORT_S}; pod mend {c.primary}")
    yield


@event(may_lose=True, on=PODS)
def pod_manager_killed(c: Cluster) -> Steps:
    """Its container ends, and Postgres with it."""
    on_node(f"pod signal {c.primary} KILL patroni")
    yield


@event(on=PODS)
def pod_without_api_server(c: Cluster) -> Steps:
    on_node(f"pod drop {c.primary} api")
    c.until_replaced()
    yield
    on_node(f"pod mend {c.primary}")


@event(on=PODS)
def standby_pod_killed(c: Cluster) -> Steps:
    """That with more readers, because a Service may have sent nearly all to the other."""
    readers = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'"
    busy = max(c.standby, c.third, key=lambda it: int(sql(it, readers) or 0))
    on_node(f"pod kill {busy}; sleep {SHORT_S}; pod mend {busy}")
    yield


@event(on=PODS)
def standby_pod_cut_off(c: Cluster) -> Steps:
    on_node(f"pod drop {c.standby} replication; sleep {SHORT_S}; pod mend {c.standby}")
    yield


@event(may_lose=True, on=PODS)
def all_pods_deleted(_: Cluster) -> Steps:
    on_node(f"kubectl delete pods --selector cluster-name={STATEFULSET}")
    yield


@event(on=PODS)
def pooler_frozen(_: Cluster) -> Steps:
    on_node(f"pod signal writers STOP pgbouncer; sleep {SHORT_S}; pod mend writers")
    yield


@event(on=PODS)
def pooler_cut_off(_: Cluster) -> Steps:
    on_node(f"pod drop writers incoming; sleep {SHORT_S}; pod mend writers")
    yield


@event(on=PODS)
def pooler_replaced(c: Cluster) -> Steps:
    roll_out(f"deployment/{c.layout.writers['PgBouncer']}")
    on_node("while kubectl get pods | grep -q Terminating; do sleep 1; done")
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
