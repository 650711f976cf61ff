"""The containers of the cluster that docker/twins has made."""

from __future__ import annotations

import os
import shlex
import subprocess
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

NODES = ("pg01", "pg02", "pg03")
MACHINES = (*NODES, "app01")
SLOWNESS = int(os.environ.get("PGCM_SLOW") or 1)
COMMAND_LIMIT_S = 150 * SLOWNESS
#: In Kubernetes the nodes are its pods, and app01 is the machine on which all pods run.
STATEFULSET = os.environ.get("PGCM_STATEFULSET")

T = TypeVar("T")


class Failure(Exception):
    """The round could not be played."""


def container(machine: str) -> str:
    return f"{os.environ['PGCM_CLUSTER']}-{machine}"


def entering(machine: str) -> list[str]:
    """Returns the arguments of `docker exec` that come before a command."""
    if not STATEFULSET:
        return [container(machine)]
    node = ["--env", "PGCM_STATEFULSET", container("kubernetes")]
    return node if machine == "app01" else [*node, "pod", "exec", machine]


def with_pgcm(node: str) -> str:
    """Returns where the commands of pgcm run on a `node`."""
    return f"{node}/pgcm" if STATEFULSET else node


def attempt(*arguments: str, limit_s: float = COMMAND_LIMIT_S) -> subprocess.CompletedProcess[str]:
    command = ["timeout", "--kill-after=5", str(limit_s), "docker", *arguments]
    return subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)


def docker(*arguments: str) -> str:
    ended = attempt(*arguments)
    if ended.returncode != 0:
        raise Failure(f"docker {shlex.join(arguments)}: {ended.stdout}{ended.stderr}")
    return ended.stdout.strip()


def run(machine: str, script: str) -> str:
    """Runs a `script` that must succeed."""
    return docker("exec", *entering(machine), "bash", "-ec", script)


def ask(machine: str, script: str, limit_s: float = COMMAND_LIMIT_S) -> str | None:
    """Returns what the `script` prints, or None if it fails."""
    ended = attempt("exec", *entering(machine), "bash", "-ec", script, limit_s=limit_s)
    return ended.stdout.strip() if ended.returncode == 0 else None


def psql(statement: str, database: str = "postgres") -> str:
    """Returns the command that runs a `statement` in the node's Postgres."""
    return f"cd /; runuser -u postgres -- psql -XAtq -d {database} -c {shlex.quote(statement)}"


def sql(node: str, statement: str) -> str | None:
    return ask(node, psql(statement), limit_s=5)


def each(machines: Iterable[str], work: Callable[[str], T]) -> list[T]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(work, machines))


def inspect(machine: str, template: str) -> str:
    return docker("inspect", "--format", template, container(machine))


def address(machine: str) -> str:
    return inspect(machine, "{{range .NetworkSettings.Networks}}{{.IPAMConfig.IPv4Address}}{{end}}")


def primaries(nodes: Iterable[str] = NODES) -> list[str]:
    nodes = list(nodes)
    answers = each(nodes, lambda node: sql(node, "SELECT pg_is_in_recovery()"))
    return [node for node, answer in zip(nodes, answers, strict=True) if answer == "f"]


def within(limit_s: float, is_true: Callable[[], object], pause_s: float = 0.5) -> bool:
    end = time.monotonic() + limit_s * SLOWNESS
    while not is_true():
        if time.monotonic() >= end:
            return False
        time.sleep(pause_s)
    return True


def eventually(what: str, is_true: Callable[[], object], limit_s: float = 120) -> None:
    if not within(limit_s, is_true):
        raise Failure(f"waited {limit_s} s in vain until {what}")
