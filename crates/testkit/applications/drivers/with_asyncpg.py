"""asyncpg with its own pool, which resets each connection that returns to it."""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress

from asyncpg import NotNullViolationError, Pool, create_pool

from common import JSON, LOCK, LONG, TIMEOUT, UNLOCK, rows_to_load, say, sqlstate

INSERT = "INSERT INTO orders (run, note) VALUES ($1, $2)"


def insert_text(run: int, note: str) -> str:
    return f"INSERT INTO orders (run, note) VALUES ({run}, '{note}')"


async def insert(pool: Pool, run: int) -> object:
    return await pool.execute(INSERT, run, "a")


async def returning(pool: Pool, run: int) -> object:
    return await pool.fetchval(INSERT + " RETURNING id", run, "a")


async def block(pool: Pool, run: int) -> object:
    async with pool.acquire() as conn, conn.transaction():
        return await conn.execute(INSERT, run, "a")


async def nested(pool: Pool, run: int) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute(INSERT, run, "a")
        with suppress(NotNullViolationError):
            async with conn.transaction():
                await conn.execute(INSERT, run, None)


async def skip_rows(pool: Pool, run: int) -> int:
    loaded = 0
    async with pool.acquire() as conn, conn.transaction():
        for _ in rows_to_load(run):
            with suppress(Exception):
                async with conn.transaction():
                    await conn.execute(INSERT, run, "a")
                loaded += 1
    return loaded


async def batch(pool: Pool, run: int) -> None:
    await pool.executemany(INSERT, [(run, note) for note in "abc"])


async def batch_in_block(pool: Pool, run: int) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await conn.executemany(INSERT, [(run, note) for note in "abc"])


async def long_text(pool: Pool, run: int) -> object:
    return await pool.execute(insert_text(run, LONG))


async def json(pool: Pool, run: int) -> object:
    return await pool.execute(insert_text(run, JSON))


async def texts_in_block(pool: Pool, run: int) -> None:
    async with pool.acquire() as conn, conn.transaction():
        for note in (LONG, JSON):
            await conn.execute(insert_text(run, note))


async def cursor(pool: Pool, run: int) -> object:
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute(insert_text(run, "a"))
        return [row["id"] async for row in conn.cursor("SELECT id FROM products", prefetch=2)]


async def copy(pool: Pool, run: int) -> object:
    records = [(run, note) for note in "abc"]
    return await pool.copy_records_to_table("orders", records=records, columns=["run", "note"])


async def notify(pool: Pool, run: int) -> None:
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute(insert_text(run, "a"))
        await conn.execute("NOTIFY orders")


async def lock(pool: Pool, _run: int) -> object:
    async with pool.acquire() as conn:
        transaction = conn.transaction()
        await transaction.start()
        await conn.execute(LOCK)
        await transaction.rollback()
        return await conn.fetchval(UNLOCK)


PATTERNS: list[Callable[[Pool, int], Awaitable[object]]] = [
    insert, returning, block, nested, batch, batch_in_block, long_text, json, texts_in_block,
    cursor, copy, notify, lock, skip_rows,
]  # fmt: skip
BY_NAME = {pattern.__name__: pattern for pattern in PATTERNS}


async def client(role: str, name: str, runs: str) -> None:
    async with create_pool(user=role, min_size=1, max_size=1, timeout=TIMEOUT) as pool:
        for run in range(1, int(runs) + 1):
            try:
                say(f"{role} ok {await BY_NAME[name](pool, run)}")
            except Exception as error:  # noqa: BLE001
                say(f"{role} error {sqlstate(error)}")
    say(f"{role} done")


async def main() -> None:
    say(f"patterns {' '.join(BY_NAME)}")
    async with asyncio.TaskGroup() as clients:
        while line := await asyncio.to_thread(sys.stdin.readline):
            clients.create_task(client(*line.split()))


asyncio.run(main())
