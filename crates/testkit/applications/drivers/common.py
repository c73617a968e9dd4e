"""What the Python programs share: their statements, and the lines of README.md."""

import os
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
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


def sqlstate(error: BaseException) -> str:
    """Django and SQLAlchemy wrap the driver's error."""
    cause = error.__cause__
    own = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return own or (sqlstate(cause) if cause else "none")


def serve(
    patterns: Sequence[Callable[[Pool, int], object]],
    open_pool: Callable[[str, str], AbstractContextManager[Pool]],
) -> None:
    """Runs each client on a thread. `open_pool` gets its role and its pattern's name."""
    by_name = {pattern.__name__: pattern for pattern in patterns}

    def client(role: str, name: str, runs: str) -> None:
        try:
            with open_pool(role, name) as pool:
                for run in range(1, int(runs) + 1):
                    try:
                        say(f"{role} ok {by_name[name](pool, run)}")
                    except Exception as error:  # noqa: BLE001
                        say(f"{role} error {sqlstate(error)}")
        finally:
            say(f"{role} done")

    say(f"patterns {' '.join(by_name)}")
    for line in sys.stdin:
        threading.Thread(target=client, args=line.split()).start()
