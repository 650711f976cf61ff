"""Clients of a major upgrade: some use PgBouncer, and one tries each cluster directly.

Prints "ok ID VERSION ROUTE" for each commit, and "error TEXT" for each error behind PgBouncer.
SIGUSR1 makes the direct ones rest, until SIGUSR2. An argument says where the new cluster is.
"""

import signal
import sys
import threading
import time

import psycopg

INSERT = """INSERT INTO ledger DEFAULT VALUES
            RETURNING id, current_setting('server_version_num')::int / 10000"""
LOGIN = "user=app password=app dbname=app"
THINK_S = 0.05
RETRY_S = 0.5

may_bypass = threading.Event()


def repeat(route: str, place: str) -> None:
    while True:
        try:
            if route == "direct":
                may_bypass.wait()
            with psycopg.connect(f"{LOGIN} {place}", autocommit=True) as connection:
                while route == "pooled" or may_bypass.is_set():
                    for row, version in connection.execute(INSERT, prepare=False):
                        sys.stdout.write(f"ok {row} {version} {route}\n")
                    time.sleep(THINK_S)
        except psycopg.Error as error:
            if route == "pooled":
                sys.stdout.write(f"error {error!r}\n")
            time.sleep(RETRY_S)


may_bypass.set()
signal.signal(signal.SIGUSR1, lambda *_: may_bypass.clear())
signal.signal(signal.SIGUSR2, lambda *_: may_bypass.set())
OLD = "host=pg01,pg02,pg03 port=5432"
NEW = sys.argv[1] if sys.argv[1:] else "host=pg01,pg02,pg03 port=5433"
clients = 4 * [("pooled", "host=127.0.0.1 port=6432")]
clients += [("direct", f"{it} target_session_attrs=primary connect_timeout=2") for it in (OLD, NEW)]
for client in clients:
    threading.Thread(target=repeat, args=client, daemon=True).start()
while True:
    signal.pause()
