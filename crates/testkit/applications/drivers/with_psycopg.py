"""psycopg 3 with psycopg_pool. A connection commits when it returns to the pool."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from psycopg import ClientCursor, Connection, IntegrityError
from psycopg_pool import ConnectionPool

from common import INSERT, JSON, LOCK, LONG, TIMEOUT, UNLOCK, load, serve


@contextmanager
def open_pool(role: str, pattern: str) -> Iterator[ConnectionPool]:
    check = ConnectionPool.check_connection if pattern == "ping" else None
    with ConnectionPool(f"user={role}", min_size=1, check=check, timeout=TIMEOUT) as pool:
        pool.wait(TIMEOUT)
        yield pool


@contextmanager
def autocommit(pool: ConnectionPool) -> Iterator[Connection]:
    with pool.connection() as conn:
        conn.autocommit = True
        yield conn


def insert(pool: ConnectionPool, run: int) -> object:
    with autocommit(pool) as conn:
        return conn.execute(INSERT, (run, "a")).rowcount


def returning(pool: ConnectionPool, run: int) -> object:
    with autocommit(pool) as conn:
        return conn.execute(INSERT + " RETURNING id", (run, "a"), prepare=True).fetchone()


def block(pool: ConnectionPool, run: int) -> object:
    with pool.connection() as conn:
        return conn.execute(INSERT, (run, "a")).rowcount


def nested(pool: ConnectionPool, run: int) -> None:
    with pool.connection() as conn, conn.transaction():
        conn.execute(INSERT, (run, "a"))
        with suppress(IntegrityError), conn.transaction():
            conn.execute(INSERT, (run, None))


def skip_rows(pool: ConnectionPool, run: int) -> int:
    def insert_row() -> None:
        with conn.transaction():
            conn.execute(INSERT, (run, "a"))

    with pool.connection() as conn, conn.transaction():
        return load(run, insert_row)


def batch(pool: ConnectionPool, run: int) -> object:
    with autocommit(pool) as conn, conn.cursor() as cursor:
        cursor.executemany(INSERT, [(run, note) for note in "abc"])
        return cursor.rowcount


def batch_in_block(pool: ConnectionPool, run: int) -> object:
    with pool.connection() as conn, conn.cursor() as cursor:
        cursor.executemany(INSERT, [(run, note) for note in "abc"])
        return cursor.rowcount


def long_text(pool: ConnectionPool, run: int) -> object:
    with autocommit(pool) as conn:
        return ClientCursor(conn).execute(INSERT, (run, LONG)).rowcount


def json(pool: ConnectionPool, run: int) -> object:
    with autocommit(pool) as conn:
        return ClientCursor(conn).execute(INSERT, (run, JSON)).rowcount


def texts_in_block(pool: ConnectionPool, run: int) -> None:
    with pool.connection() as conn:
        for note in (LONG, JSON):
            ClientCursor(conn).execute(INSERT, (run, note))


def cursor(pool: ConnectionPool, run: int) -> object:
    with pool.connection() as conn:
        conn.execute(INSERT, (run, "a"))
        with conn.cursor("products") as products:
            return list(products.execute("SELECT id FROM products"))


def copy(pool: ConnectionPool, run: int) -> None:
    with pool.connection() as conn, conn.cursor().copy("COPY orders (run, note) FROM STDIN") as rows:
        for note in "abc":
            rows.write_row((run, note))


def notify(pool: ConnectionPool, run: int) -> None:
    with pool.connection() as conn:
        conn.execute(INSERT, (run, "a"))
        conn.execute("NOTIFY orders")


def lock(pool: ConnectionPool, _run: int) -> object:
    with pool.connection() as conn:
        conn.execute(LOCK)
        conn.rollback()
        return conn.execute(UNLOCK).fetchone()


def ping(pool: ConnectionPool, run: int) -> object:
    return insert(pool, run)


serve(
    [
        insert, returning, block, nested, batch, batch_in_block, long_text, json, texts_in_block,
        cursor, copy, notify, lock, skip_rows, ping,
    ],
    open_pool,
)  # fmt: skip
