"""psycopg or asyncpg on one connection, with an enum, a composite type and hstore.

Both drivers remember the OIDs of these types. Prints "ok VERSION" for each row that comes back
as it was written, and "error TEXT" otherwise.
"""

import asyncio
import enum
import sys
import time
import uuid

import asyncpg
import psycopg
from psycopg.types import TypeInfo, composite, hstore
from psycopg.types import enum as enums

URL = "postgresql://app:app@127.0.0.1:6432/app"
RETURNING = "RETURNING mood, moods, pair, tags, current_setting('server_version_num')::int / 10000"
THINK_S = 0.05
TAGS = {"key": "value"}

Mood = enum.Enum("Mood", "low high")


def judge(written: list[object], row: list[object]) -> None:
    print(f"ok {row[-1]}" if row[:-1] == written else f"error {written!r} became {row!r}")


def with_psycopg() -> None:
    connection = psycopg.connect(URL, autocommit=True)
    enums.register_enum(enums.EnumInfo.fetch(connection, "mood"), connection, Mood)
    pair = composite.CompositeInfo.fetch(connection, "pair")
    composite.register_composite(pair, connection)
    hstore.register_hstore(TypeInfo.fetch(connection, "hstore"), connection)
    written = [Mood.high, [Mood.low, Mood.high], pair.python_type(1, Mood.low), TAGS]
    insert = f"INSERT INTO typed VALUES (%s, %s, %s, %s, %s) {RETURNING}"
    while True:
        try:
            judge(
                written, list(connection.execute(insert, [uuid.uuid4().hex, *written]).fetchone())
            )
        except psycopg.Error as error:
            print(f"error {error!r}")
        time.sleep(THINK_S)


async def with_asyncpg() -> None:
    connection = await asyncpg.connect(URL)
    await connection.set_builtin_type_codec("hstore", codec_name="pg_contrib.hstore")
    written = ["high", ["low", "high"], (1, "low"), TAGS]
    insert = f"INSERT INTO typed VALUES ($1, $2, $3, $4, $5) {RETURNING}"
    while True:
        row = uuid.uuid4().hex
        # A statement that is in the cache, and one that is new.
        for statement, key in ((insert, row), (f"{insert} -- {row}", f"{row}+")):
            try:
                mood, moods, pair, *rest = await connection.fetchrow(statement, key, *written)
                judge(written, [mood, moods, tuple(pair), *rest])
            except (asyncpg.PostgresError, asyncpg.InterfaceError) as error:
                print(f"error {error!r}")
        await asyncio.sleep(THINK_S)


if sys.argv[1] == "asyncpg":
    asyncio.run(with_asyncpg())
else:
    with_psycopg()
