"""What the Python programs share: their statements, and the lines of README.md."""

import os
import sys
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from multiprocessing import Process
from threading import Thread
from typing import Final, TypeVar

Pool = TypeVar("Pool")

LONG: Final = "x" * 40_000
JSON: Final = r'{"path": "C:\\orders; D:\\"}'
INSERT: Final = "INSERT INTO orders (run, note) VALUES (%s, %s)"
LOCK: Final = "SELECT pg_advisory_lock(hashtext(current_user))"
UNLOCK: Final = "SELECT pg_advisory_unlock(hashtext(current_user))"
TIMEOUT: Final = 600


def say(line: str) -> None:
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


def rows_to_load(run: int) -> range:
    return range(55 if run == 1 else 1)


def load(run: int, insert_row: Callable[[], object]) -> int:
    """Skips each row that fails. Returns the number of the others."""
    loaded = 0
    for _ in rows_to_load(run):
        with suppress(Exception):
            insert_row()
            loaded += 1
    return loaded


def load_with_savepoints(run: int, execute: Callable[[str], object]) -> int:
    def insert_row() -> None:
        execute("SAVEPOINT attempt")
        try:
            execute(f"INSERT INTO orders (run, note) VALUES ({run}, 'a')")
        except Exception:
            execute("ROLLBACK TO attempt")
            raise
        execute("RELEASE attempt")

    return load(run, insert_row)


def sqlstate(error: BaseException) -> str:
    """Django and SQLAlchemy wrap the driver's error."""
    cause = error.__cause__
    own = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return own or (sqlstate(cause) if cause else "none")


def serve(
    patterns: Sequence[Callable[[Pool, int], object]],
    open_pool: Callable[[str, str], AbstractContextManager[Pool]],
    recover: Callable[[Pool, Exception], object] = lambda _pool, _error: None,
    code_of: Callable[[Exception], str] = sqlstate,
    worker: type[Thread | Process] = Thread,
) -> None:
    """Runs each client in a worker. `open_pool` gets its role and its pattern's name.

    A driver without a pool needs `recover`, to replace a connection that has ended.
    """
    by_name = {pattern.__name__: pattern for pattern in patterns}

    def client(role: str, name: str, runs: str) -> None:
        try:
            with open_pool(role, name) as pool:
                for run in range(1, int(runs) + 1):
                    try:
                        say(f"{role} ok {by_name[name](pool, run)}")
                    except Exception as error:  # noqa: BLE001
                        say(f"{role} error {code_of(error)}")
                        recover(pool, error)
        finally:
            say(f"{role} done")

    say(f"patterns {' '.join(by_name)}")
    for line in sys.stdin:
        worker(target=client, args=line.split()).start()
