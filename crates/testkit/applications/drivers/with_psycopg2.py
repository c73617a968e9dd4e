"""psycopg2 with its own pool. It puts all values into the text."""

from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO

from psycopg2 import IntegrityError
from psycopg2.extensions import cursor as Cursor
from psycopg2.extras import execute_batch
from psycopg2.pool import ThreadedConnectionPool as Pool

from common import INSERT, JSON, LOCK, LONG, UNLOCK, load_with_savepoints, serve


@contextmanager
def open_pool(role: str, _pattern: str) -> Iterator[Pool]:
    pool = Pool(1, 1, user=role)
    yield pool
    pool.closeall()


@contextmanager
def transaction(pool: Pool) -> Iterator[Cursor]:
    conn = pool.getconn()
    try:
        with conn, conn.cursor() as cur:
            yield cur
    finally:
        pool.putconn(conn)


@contextmanager
def autocommit(pool: Pool) -> Iterator[Cursor]:
    conn = pool.getconn()
    try:
        conn.autocommit = True
        yield conn.cursor()
    finally:
        pool.putconn(conn)


def insert(pool: Pool, run: int, note: str = "a") -> object:
    with autocommit(pool) as cur:
        cur.execute(INSERT, (run, note))
        return cur.rowcount


def returning(pool: Pool, run: int) -> object:
    with autocommit(pool) as cur:
        cur.execute(INSERT + " RETURNING id", (run, "a"))
        return cur.fetchone()


def block(pool: Pool, run: int) -> None:
    with transaction(pool) as cur:
        cur.execute(INSERT, (run, "a"))


def nested(pool: Pool, run: int) -> None:
    with transaction(pool) as cur:
        cur.execute(INSERT, (run, "a"))
        cur.execute("SAVEPOINT attempt")
        try:
            cur.execute(INSERT, (run, None))
        except IntegrityError:
            cur.execute("ROLLBACK TO attempt")


def skip_rows(pool: Pool, run: int) -> int:
    with transaction(pool) as cur:
        return load_with_savepoints(run, cur.execute)


def batch(pool: Pool, run: int) -> None:
    with autocommit(pool) as cur:
        execute_batch(cur, INSERT, [(run, note) for note in "abc"])


def batch_in_block(pool: Pool, run: int) -> None:
    with transaction(pool) as cur:
        execute_batch(cur, INSERT, [(run, note) for note in "abc"])


def long_text(pool: Pool, run: int) -> object:
    return insert(pool, run, LONG)


def json(pool: Pool, run: int) -> object:
    return insert(pool, run, JSON)


def texts_in_block(pool: Pool, run: int) -> None:
    with transaction(pool) as cur:
        cur.executemany(INSERT, [(run, LONG), (run, JSON)])


def cursor(pool: Pool, run: int) -> object:
    with transaction(pool) as cur:
        cur.execute(INSERT, (run, "a"))
        with cur.connection.cursor("products") as products:
            products.execute("SELECT id FROM products")
            return products.fetchall()


def copy(pool: Pool, run: int) -> object:
    with autocommit(pool) as cur:
        cur.copy_from(StringIO(f"{run}\ta\n{run}\tb\n"), "orders", columns=("run", "note"))
        return cur.rowcount


def notify(pool: Pool, run: int) -> None:
    with transaction(pool) as cur:
        cur.execute(INSERT, (run, "a"))
        cur.execute("NOTIFY orders")


def lock(pool: Pool, _run: int) -> object:
    with transaction(pool) as cur:
        cur.execute(LOCK)
        cur.connection.rollback()
        cur.execute(UNLOCK)
        return cur.fetchone()


serve(
    [
        insert, returning, block, nested, batch, batch_in_block, long_text, json, texts_in_block,
        cursor, copy, notify, lock, skip_rows,
    ],
    open_pool,
)  # fmt: skip
