"""With "install", creates the schema. With "listen", runs a worker that polls only once a day, and prints the payload of
each job. It listens and works on one connection. The PG* variables name the database."""

import asyncio
import sys
from datetime import timedelta

import asyncpg
from pgqueuer import AsyncpgDriver, Job, PgQueuer, Queries


async def main(action: str) -> None:
    driver = AsyncpgDriver(await asyncpg.connect())
    if action == "install":
        await Queries(driver).install()
        return
    queue = PgQueuer(driver)

    @queue.entrypoint("report")
    async def report(job: Job) -> None:
        print(job.payload.decode(), flush=True)

    await queue.run(dequeue_timeout=timedelta(days=1))


asyncio.run(main(*sys.argv[1:]))
