"""The applications of one round. This program runs alone on the application machine.

Its argument is JSON with the `writers` and `readers` by the names of their routes, and whether
there are `transfers`. No client but the probe has a time limit, as in most applications.
It answers each line of its input with one of JSON: `flows`, or `end` for the report.
"""

from __future__ import annotations

import io
import json
import os
import random
import sys
import threading
import time
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any

import psycopg2  # type: ignore[import-untyped]

#: So long does the reader of an export pause, and an import wait for a lock.
STALL_S = 6
#: A client hangs if it has waited this long for an answer when the round ends.
HANG_S = 4
#: Connected clients are always in a query of this length, so each crash meets one.
BUSY_S = 0.08
#: A load balancer spreads so many readers evenly over two nodes, and over three.
READERS = 6
ROW = "x" * 1000


@dataclass
class Client:
    kind: str
    route: str
    url: str
    number: int
    #: How often it got an error after a success, or at its first try.
    errors: int = 0
    first_error: str = ""
    is_failing: bool = False
    acknowledged: list[int] = field(default_factory=list)
    reads: int = 0
    reads_of_primary: int = 0
    last_success: float = field(default_factory=time.monotonic)
    longest_gap_s: float = 0
    asked_at: float | None = None
    sent: int = 0
    first: Any = None

    def connect(self) -> Any:
        connection = psycopg2.connect(self.url, application_name=self.kind)
        connection.autocommit = True
        return connection

    def attempt(self, work: Callable[[], object]) -> bool:
        self.asked_at = time.monotonic()
        try:
            work()
        # psycopg2 raises the second if a connection ends during COPY.
        except (psycopg2.Error, SystemError) as error:
            self.errors += not self.is_failing
            self.first_error = self.first_error or " ".join(str(error).split())[:200]
            self.is_failing = True
        else:
            now = time.monotonic()
            self.longest_gap_s = max(self.longest_gap_s, now - self.last_success)
            self.last_success, self.is_failing = now, False
        self.asked_at = None
        return not self.is_failing

    def write(self, connection: Any, busy_s: float = 0) -> None:
        self.sent += 1
        key = self.number * 1_000_000 + self.sent
        connection.cursor().execute("INSERT INTO ledger SELECT %s FROM pg_sleep(%s)", [key, busy_s])
        self.acknowledged.append(key)

    def read(self, connection: Any, busy_s: float = 0) -> None:
        cursor = connection.cursor()
        cursor.execute("SELECT pg_is_in_recovery() FROM pg_sleep(%s)", [busy_s])
        self.reads += 1
        self.reads_of_primary += not cursor.fetchone()[0]

    def repeat(self, work: Callable[[Any], None], pause_s: float, keeps: bool) -> None:
        """Does the `work` again and again. After an error it connects anew."""
        connection = self.first

        def once() -> None:
            nonlocal connection
            connection = connection or self.connect()
            work(connection)

        while not ENDING.is_set():
            is_done = self.attempt(once)
            if connection and not (is_done and keeps):
                connection.close()
                connection = None
            # With a fixed pause, logins would keep step with HAProxy's checks after its reload.
            time.sleep(pause_s * random.uniform(0.5, 1.5) if is_done else 0.2)
        if self.is_failing:
            self.longest_gap_s = max(self.longest_gap_s, time.monotonic() - self.last_success)

    def idle(self) -> None:
        def work() -> None:
            with closing(self.connect()) as connection:
                self.write(connection)
                ENDING.wait()
                self.asked_at = time.monotonic()
                self.write(connection)

        self.attempt(work)

    def export(self) -> None:
        class Slow(io.StringIO):
            def write(self, text: str) -> int:
                if self.tell() == 0:
                    time.sleep(STALL_S)
                    super().write(" ")
                return len(text)

        # The buffers of the sockets must not hold all of it.
        rows = f"COPY (SELECT '{ROW * 10}' FROM generate_series(1, 12000)) TO STDOUT"
        self.attempt(lambda: self.copy(rows, Slow()))

    def blocked_import(self) -> None:
        def work() -> None:
            with closing(self.connect()) as blocker:
                blocker.cursor().execute("BEGIN; LOCK imported")
                timer = threading.Timer(STALL_S, blocker.close)
                timer.start()
                try:
                    self.copy("COPY imported FROM STDIN", io.StringIO(f"{ROW}\n" * 20000))
                finally:
                    timer.join()

        self.attempt(work)

    def copy(self, statement: str, stream: io.StringIO) -> None:
        with closing(self.connect()) as connection:
            connection.cursor().copy_expert(statement, stream)

    def run(self) -> None:
        jobs: dict[str, Callable[[], None]] = {
            "writer": lambda: self.repeat(lambda it: self.write(it, BUSY_S), 0, keeps=True),
            "login": lambda: self.repeat(self.write, 0.4, keeps=False),
            "reader": lambda: self.repeat(lambda it: self.read(it, BUSY_S), 0, keeps=True),
            "new reader": lambda: self.repeat(self.read, 0.4, keeps=False),
            "idle": self.idle,
            "export": self.export,
            "import": self.blocked_import,
        }
        jobs[self.kind]()

    def report(self) -> dict[str, object]:
        is_steady = self.kind not in ("idle", "export", "import")
        return {
            "kind": self.kind,
            "route": self.route,
            "errors": self.errors,
            "first_error": self.first_error,
            "gap_s": round(self.longest_gap_s, 1) if is_steady else 0,
            "hangs": self.asked_at is not None,
            "reads": self.reads,
            "reads_of_primary": self.reads_of_primary,
            "acknowledged": list(self.acknowledged),
        }


def probe(url: str) -> bool:
    """Whether a new client can write there now."""
    answers = []

    def ask() -> None:
        try:
            with closing(psycopg2.connect(url, connect_timeout=2)) as connection:
                connection.cursor().execute("SELECT txid_current()")
            answers.append(True)
        except psycopg2.Error:
            pass

    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    thread.join(2)
    return bool(answers)


def main() -> None:
    kinds = ["writer", "writer", "login", "idle"]
    kinds += ["export", "import"] if PLAN["transfers"] else []
    wanted = [(kind, *route) for route in PLAN["writers"].items() for kind in kinds]
    # Two imports would wait for each other.
    imports = [it for it in wanted if it[0] == "import"]
    wanted = [it for it in wanted if it not in imports[1:]]
    for route in PLAN["readers"].items():
        wanted += [(kind, *route) for kind in ["reader"] * READERS + ["new reader"]]
    clients = [Client(kind, route, url, at) for at, (kind, route, url) in enumerate(wanted)]
    for client in clients:
        client.first = client.connect() if client.kind == "reader" else None
    threads = [threading.Thread(target=it.run, daemon=True) for it in clients]
    for thread in threads:
        thread.start()
    while sys.stdin.readline().strip() == "flows":
        print(json.dumps(all(probe(url) for url in PLAN["writers"].values())), flush=True)
    ENDING.set()
    end = time.monotonic() + HANG_S
    for client, thread in zip(clients, threads, strict=True):
        is_transfer = client.kind in ("export", "import")
        thread.join(max(0, end + is_transfer * STALL_S - time.monotonic()))
    print(json.dumps([it.report() for it in clients]), flush=True)
    # Clients that hang cannot be ended in another way.
    os._exit(0)


if __name__ == "__main__":
    PLAN = json.loads(sys.argv[1])
    ENDING = threading.Event()
    main()
