"""A worker of Procrastinate in a session pool, and an application that gives it jobs.

"ok" means that a job was accepted. The row is written when the job runs.
"""

import asyncio
import sys
import uuid

import procrastinate

HOST = sys.argv[1]


def queue(database: str) -> procrastinate.App:
    url = f"postgresql://app:app@{HOST}:6432/{database}"
    return procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=url))


worker, application = queue("queue"), queue("app")


@worker.task(name="write")
async def write(row: str) -> None:
    insert = "INSERT INTO applied VALUES (%(row)s) ON CONFLICT DO NOTHING"
    await application.connector.execute_query_async(insert, row=row)


async def give_jobs() -> None:
    while True:
        row = str(uuid.uuid4())
        try:
            await application.configure_task("write").defer_async(row=row)
            print("ok", row)
        except Exception as error:
            print("error", repr(error))
        await asyncio.sleep(0.1)


async def work() -> None:
    """Starts the worker again if it ends, as its service manager would."""
    while True:
        try:
            await worker.run_worker_async(concurrency=2, install_signal_handlers=False)
        except procrastinate.exceptions.ConnectorException as error:
            print("the worker has ended:", repr(error), file=sys.stderr)


async def main() -> None:
    async with application.open_async(), worker.open_async():
        if not await application.check_connection_async():
            await application.schema_manager.apply_schema_async()
        await asyncio.gather(work(), give_jobs())


asyncio.run(main())
