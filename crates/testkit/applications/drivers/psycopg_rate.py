"""Runs BEGIN, one UPDATE and COMMIT as psycopg sends them, and prints the rate.

Arguments: the clients, the transactions of each, and a connection string.
"""

import random
import sys
import time
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import Manager
from threading import Barrier

import psycopg

UPDATE = "UPDATE pgbench_accounts SET abalance = abalance + 1 WHERE aid = %s"


def client(dsn: str, transactions: int, connected: Barrier) -> tuple[float, float]:
    """Returns when its first transaction began and its last one ended."""
    # PgBouncer before 1.21 cannot pool prepared statements.
    with psycopg.connect(dsn, prepare_threshold=None) as connection:
        connected.wait(timeout=60)
        began = time.monotonic()
        for _ in range(transactions):
            connection.execute(UPDATE, [random.randint(1, 100_000)])
            connection.commit()
        ended = time.monotonic()
        # The end of this process must not take time from the other clients.
        connected.wait(timeout=60)
        return began, ended


def main(clients: int, transactions: int, dsn: str) -> None:
    with Manager() as manager, ProcessPoolExecutor(clients) as processes:
        connected = manager.Barrier(clients)
        runs = [processes.submit(client, dsn, transactions, connected) for _ in range(clients)]
        starts, ends = zip(*(run.result() for run in runs), strict=True)
    print(f"tps = {clients * transactions / (max(ends) - min(starts))}")


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
