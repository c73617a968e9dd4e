"""psqlODBC through pyodbc. The driver sets a savepoint before each statement, and returns to it after an error."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing import Process

import pyodbc

from common import JSON, LOCK, LONG, UNLOCK, load, serve

INSERT = "INSERT INTO orders (run, note) VALUES (?, ?)"
SOURCE = "Driver=psqlodbcw.so;Server={PGHOST};Port={PGPORT};Database={PGDATABASE};Pwd={PGPASSWORD}"

pyodbc.pooling = False


class Client:
    def __init__(self, role: str) -> None:
        self.role = role
        self.connect()

    def connect(self) -> None:
        self.conn = pyodbc.connect(SOURCE.format_map(os.environ), uid=self.role)

    def recover(self, error: Exception) -> None:
        if code_of(error).startswith(("08", "57P")):
            self.connect()

    def autocommit(self) -> pyodbc.Cursor:
        self.conn.autocommit = True
        return self.conn.cursor()

    @contextmanager
    def transaction(self) -> Iterator[pyodbc.Cursor]:
        try:
            yield self.conn.cursor()
            self.conn.commit()
        except pyodbc.Error:
            self.conn.rollback()
            raise


@contextmanager
def open_client(role: str, _pattern: str) -> Iterator[Client]:
    client = Client(role)
    yield client
    client.conn.close()


def code_of(error: Exception) -> str:
    return str(error.args[0]) if isinstance(error, pyodbc.Error) and len(error.args) == 2 else "none"


def insert(client: Client, run: int) -> object:
    return client.autocommit().execute(INSERT, run, "a").rowcount


def returning(client: Client, run: int) -> object:
    return client.autocommit().execute(INSERT + " RETURNING id", run, "a").fetchval()


def block(client: Client, run: int) -> None:
    with client.transaction() as cur:
        cur.execute(INSERT, run, "a")
        cur.execute(INSERT, run, "b")


def nested(client: Client, run: int) -> None:
    with client.transaction() as cur:
        cur.execute(INSERT, run, "a")
        with suppress(pyodbc.IntegrityError):
            cur.execute(INSERT, run, None)


def skip_rows(client: Client, run: int) -> int:
    with client.transaction() as cur:
        return load(run, lambda: cur.execute(INSERT, run, "a"))


def skip_rows_as_texts(client: Client, run: int) -> int:
    with client.transaction() as cur:
        return load(run, lambda: cur.execute(f"INSERT INTO orders (run, note) VALUES ({run}, 'a')"))


def batch_in_block(client: Client, run: int) -> None:
    with client.transaction() as cur:
        cur.fast_executemany = True
        cur.executemany(INSERT, [(run, note) for note in "abc"])


def texts_in_block(client: Client, run: int) -> None:
    with client.transaction() as cur:
        for note in (LONG, JSON):
            cur.execute(f"INSERT INTO orders (run, note) VALUES ({run}, '{note}')")


def lock(client: Client, _run: int) -> object:
    with client.transaction() as cur:
        cur.execute(LOCK)
        client.conn.rollback()
        return cur.execute(UNLOCK).fetchval()


serve(
    [insert, returning, block, nested, skip_rows, skip_rows_as_texts, batch_in_block, texts_in_block, lock],
    open_client,
    Client.recover,
    code_of,
    # One thread that waits for an answer can block the others.
    worker=Process,
)
