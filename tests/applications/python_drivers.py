"""psycopg, asyncpg and Django, each with its usual pool."""

import asyncio
import sys
import threading
import time
import uuid
from collections.abc import Callable

import asyncpg
import psycopg_pool
from django import db
from django.conf import settings

HOST, MODE = sys.argv[1:]
URL = f"postgresql://app:app@{HOST}:6432/app"
INSERT = "INSERT INTO applied VALUES (%s)"
WORK_S = 0.02
THINK_S = 0.05


def say(line: str) -> None:
    sys.stdout.write(line.replace("\n", " ") + "\n")


def in_threads(count: int, transaction: Callable[[str], None]) -> None:
    def repeat() -> None:
        while True:
            row = str(uuid.uuid4())
            try:
                transaction(row)
                say(f"ok {row}")
            except Exception as error:
                say(f"error {error!r}")
            time.sleep(THINK_S)

    threads = [threading.Thread(target=repeat) for _ in range(count)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


def with_psycopg() -> None:
    pool = psycopg_pool.ConnectionPool(URL, min_size=4, open=True)

    def transaction(row: str) -> None:
        with pool.connection() as connection, connection.pipeline():
            connection.execute(INSERT, [row])
            connection.execute("SELECT id FROM applied WHERE id = %s", [row])

    in_threads(4, transaction)


def with_django() -> None:
    """Writes in `atomic()`, and reads from the pool for reads before it commits."""
    login = {"USER": "app", "PASSWORD": "app", "HOST": HOST, "PORT": 6432}
    shared = {"ENGINE": "django.db.backends.postgresql", **login}
    databases = {"default": {**shared, "NAME": "app"}, "replica": {**shared, "NAME": "app_ro"}}
    settings.configure(DATABASES=databases)
    from django.db.transaction import atomic

    def transaction(row: str) -> None:
        with atomic():
            db.connections["default"].cursor().execute(INSERT, [row])
            time.sleep(WORK_S)
            db.connections["replica"].cursor().execute("SELECT now()")

    in_threads(8, transaction)


async def with_asyncpg() -> None:
    pool = await asyncpg.create_pool(URL, min_size=4, max_size=4)

    async def repeat() -> None:
        while True:
            row = str(uuid.uuid4())
            try:
                async with pool.acquire() as connection, connection.transaction():
                    await connection.execute("INSERT INTO applied VALUES ($1)", row)
                    await connection.fetch("SELECT id FROM applied WHERE id = $1", row)
                say(f"ok {row}")
            except Exception as error:
                say(f"error {error!r}")
            await asyncio.sleep(THINK_S)

    await asyncio.gather(*(repeat() for _ in range(4)))


if MODE == "asyncpg":
    asyncio.run(with_asyncpg())
else:
    {"psycopg": with_psycopg, "django": with_django}[MODE]()
