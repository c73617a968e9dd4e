"""With "install", creates the schema. With "enqueue NUMBER...", adds a job for each number. With "work", prints "ready"
and then the number of each job that it runs. The PG* variables name the database."""

import asyncio
import sys

import procrastinate

app = procrastinate.App(connector=procrastinate.PsycopgConnector())


@app.task(name="report")
async def report(number: int) -> None:
    print(number, flush=True)


async def main(action: str, *numbers: str) -> None:
    async with app.open_async():
        if action == "install":
            await app.schema_manager.apply_schema_async()
        elif action == "enqueue":
            for number in numbers:
                await report.defer_async(number=int(number))
        else:
            print("ready", flush=True)
            await app.run_worker_async(concurrency=4)


asyncio.run(main(*sys.argv[1:]))
