"""What an operator does with each cluster manager. None of it needs pgcm."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Protocol

from twins.machines import NODES, STATEFULSET, ask, eventually, primaries, run, sql, within


class Manager(Protocol):
    @property
    def unit(self) -> str:
        """The service that an operator stops."""

    @property
    def heart(self) -> str:
        """The service without which the other nodes give this one up."""

    def successor(self, primary: str, wanted: str) -> str:
        """Returns the `wanted` standby, unless a switchover can only go to another."""

    def switch_over(self, old: str, new: str) -> None: ...
    def restart_postgres(self, node: str) -> None: ...
    def pause(self, node: str, is_paused: bool) -> None: ...
    def copy_again(self, node: str, primary: str) -> None: ...
    def nudge(self, node: str, primary: str) -> None:
        """Does what a standby needs after each failure or move."""

    def revive(self) -> None:
        """Does what an operator must do if it promotes nobody."""

    def is_settled(self, primary: str) -> bool: ...
    def until_it_looks(self, node: str) -> None:
        """Returns when it has just looked at Postgres, if it does that rarely."""


@dataclass(frozen=True)
class Patroni:
    unit: str
    file: str
    is_synchronous: bool = False

    @property
    def heart(self) -> str:
        return self.unit

    def control(self, words: str) -> str:
        """Returns a command of patronictl. `$scope` is the name of the cluster."""
        scope = f"scope=$(sed -n 's/^scope: //p' {self.file} | tr -d '\"')"
        return f"{scope}; patronictl -c {self.file} {words}"

    def member(self, node: str) -> str:
        if STATEFULSET:
            return f"{STATEFULSET}-{NODES.index(node)}"
        return run(node, f"sed -n 's/^name: //p' {self.file} | tr -d '\"'")

    def members(self, asked: str) -> list[dict[str, str]]:
        return list(json.loads(ask(asked, self.control("list --format json"), 20) or "[]"))

    def successor(self, primary: str, wanted: str) -> str:
        if not self.is_synchronous:
            return wanted
        names: list[str] = []

        def is_chosen() -> bool:
            names.extend(it["Member"] for it in self.members(primary) if "Sync" in it["Role"])
            return bool(names)

        eventually("Patroni has a synchronous standby", is_chosen)
        return next(it for it in NODES if self.member(it) in names)

    def switch_over(self, old: str, new: str) -> None:
        new = self.successor(old, new)
        ask(new, self.control(f"switchover --force --candidate {self.member(new)}"))

    def restart_postgres(self, node: str) -> None:
        run(node, self.control(f"restart --force $scope {self.member(node)}"))

    def pause(self, node: str, is_paused: bool) -> None:
        run(node, self.control("pause --wait" if is_paused else "resume --wait"))

    def copy_again(self, node: str, primary: str) -> None:
        run(primary, self.control(f"reinit --force $scope {self.member(node)}"))
        within(10, lambda: sql(node, "SELECT 1") is None)
        # A copy waits for one.
        within(60, lambda: sql(primary, "CHECKPOINT") is not None and sql(node, "SELECT 1"), 2)

    def nudge(self, node: str, primary: str) -> None:
        pass

    def revive(self) -> None:
        pass

    def is_settled(self, primary: str) -> bool:
        members = self.members(primary)
        return sorted(it["State"] for it in members) == ["running", "streaming", "streaming"]

    def until_it_looks(self, node: str) -> None:
        query = """SELECT 1 FROM pg_stat_activity WHERE application_name = 'Patroni heartbeat'
            AND state_change > now() - interval '1s'"""
        eventually("Patroni has looked at Postgres", lambda: sql(node, query))


@dataclass(frozen=True)
class Pacemaker:
    resource: str
    clone: str
    is_stock: bool
    unit: str = "pacemaker"
    heart: str = "corosync"

    def successor(self, primary: str, wanted: str) -> str:
        return wanted

    def nodes_with(self, status: str, asked: str) -> list[str]:
        """Returns the nodes whose data has that `status` for the agent."""
        query = f"crm_attribute --quiet --name {self.resource}-data-status --node"
        return [it for it in NODES if (ask(asked, f"{query} {it}") or "").startswith(status)]

    def switch_over(self, old: str, new: str) -> None:
        if self.is_stock:
            # It promotes only a standby that it has seen streaming, and never the old primary.
            eventually(f"a standby of {old} is known", lambda: self.nodes_with("STREAMING", old))
        # The stock agent gives no asynchronous standby a score, so a move to one would do nothing.
        run(new, f"crm_resource --ban --resource {self.clone} --promoted --node {old}")
        within(60, lambda: primaries([it for it in NODES if it != old]))
        run(new, f"crm_resource --clear --resource {self.clone}")

    def restart_postgres(self, node: str) -> None:
        ask(node, f"crm_resource --restart --resource {self.clone} --node {node} --timeout 20s")

    def pause(self, node: str, is_paused: bool) -> None:
        run(node, f"crm_attribute --name maintenance-mode --update {str(is_paused).lower()}")
        ask(node, "crm_resource --wait --timeout 20s")

    def copy_again(self, node: str, primary: str) -> None:
        run(primary, f"crm_resource --ban --resource {self.clone} --node {node}")
        eventually(f"Postgres has stopped on {node}", lambda: not ask(node, "pgrep -x postgres"))
        clone = f"runuser -u postgres -- /usr/local/lib/playground/clone-standby {primary}"
        # Pacemaker can demote the primary when a node returns. Then the lock file stays.
        ask(node, f"cd /var/lib/postgresql; rm -rf ./*/main/*; {clone}; rm -f agent/PGSQL.lock")
        run(primary, f"crm_resource --clear --resource {self.clone} --node {node}")
        run(primary, f"crm_resource --cleanup --resource {self.resource} --node {node}")

    def nudge(self, node: str, primary: str) -> None:
        # That agent starts no former primary, and cannot rewind one.
        if self.is_stock and ask(node, "test -e /var/lib/postgresql/agent/PGSQL.lock") is not None:
            self.copy_again(node, primary)

    def revive(self) -> None:
        for node in self.nodes_with("LATEST", NODES[0]) if self.is_stock else ():
            cleanup = f"crm_resource --cleanup --resource {self.resource} --node {node}"
            ask(node, f"rm -f /var/lib/postgresql/agent/PGSQL.lock; {cleanup}")

    def is_settled(self, primary: str) -> bool:
        status = ask(primary, "crm_mon --one-shot --show-node-attributes --inactive", 20) or ""
        if "Failed Resource Actions" in status:
            ask(primary, "crm_resource --cleanup")
            return False
        is_idle = ask(primary, "crm_resource --wait --timeout 3s") is not None
        return is_idle and status.count("HS:") == 2 and "HS:alone" not in status

    def until_it_looks(self, node: str) -> None:
        pass
