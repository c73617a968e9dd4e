"""pg8000, which has no pool. A statement with parameters takes three requests, and so does a commit."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from io import StringIO

from pg8000.dbapi import Cursor, DatabaseError, InterfaceError, connect

from common import INSERT, JSON, LOCK, LONG, UNLOCK, load_with_savepoints, serve


class Client:
    def __init__(self, role: str) -> None:
        self.role = role
        self.connect()

    def connect(self) -> None:
        self.conn = connect(
            self.role,
            host=os.environ["PGHOST"],
            port=int(os.environ["PGPORT"]),
            database=os.environ["PGDATABASE"],
            password=os.environ["PGPASSWORD"],
            ssl_context=False,
        )

    def recover(self, error: Exception) -> None:
        if not isinstance(error, DatabaseError):
            self.connect()

    def autocommit(self) -> Cursor:
        self.conn.autocommit = True
        return self.conn.cursor()

    @contextmanager
    def transaction(self) -> Iterator[Cursor]:
        try:
            yield self.conn.cursor()
            self.conn.commit()
        except DatabaseError:
            self.conn.rollback()
            raise


@contextmanager
def open_client(role: str, _pattern: str) -> Iterator[Client]:
    client = Client(role)
    yield client
    with suppress(InterfaceError):
        client.conn.close()


def code_of(error: Exception) -> str:
    return str(error.args[0]["C"]) if isinstance(error, DatabaseError) else "none"


def insert(client: Client, run: int) -> object:
    cur = client.autocommit()
    cur.execute(INSERT, (run, "a"))
    return cur.rowcount


def returning(client: Client, run: int) -> object:
    cur = client.autocommit()
    cur.execute(INSERT + " RETURNING id", (run, "a"))
    return cur.fetchone()


def block(client: Client, run: int) -> None:
    with client.transaction() as cur:
        cur.execute(INSERT, (run, "a"))


def nested(client: Client, run: int) -> None:
    with client.transaction() as cur:
        cur.execute(INSERT, (run, "a"))
        cur.execute("SAVEPOINT attempt")
        try:
            cur.execute(INSERT, (run, None))
        except DatabaseError:
            cur.execute("ROLLBACK TO attempt")


def skip_rows(client: Client, run: int) -> int:
    with client.transaction() as cur:
        return load_with_savepoints(run, cur.execute)


def texts_in_block(client: Client, run: int) -> None:
    with client.transaction() as cur:
        for note in (LONG, JSON):
            cur.execute(INSERT % (run, f"'{note}'"))


def copy(client: Client, run: int) -> object:
    cur = client.autocommit()
    cur.execute("COPY orders (run, note) FROM STDIN", stream=StringIO(f"{run}\ta\n{run}\tb\n"))
    return cur.rowcount


def lock(client: Client, _run: int) -> object:
    with client.transaction() as cur:
        cur.execute(LOCK)
        client.conn.rollback()
        cur.execute(UNLOCK)
        return cur.fetchone()


serve(
    [insert, returning, block, nested, skip_rows, texts_in_block, copy, lock],
    open_client,
    Client.recover,
    code_of,
)
