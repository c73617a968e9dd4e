"""Django on psycopg 3. Each thread has a connection in autocommit mode, and all values are in the text."""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import django
from django.conf import settings
from django.db import IntegrityError, close_old_connections, connection, models, transaction

from common import INSERT, JSON, LOCK, LONG, UNLOCK, load, serve

DATABASE = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "CONN_MAX_AGE": None}
settings.configure(DATABASES={"default": DATABASE}, TIME_ZONE="UTC")
django.setup()


class Order(models.Model):
    run: "models.IntegerField[int, int]" = models.IntegerField()
    note: "models.TextField[str, str]" = models.TextField()

    class Meta:
        app_label = "shop"
        db_table = "orders"


class Product(models.Model):
    class Meta:
        app_label = "shop"
        db_table = "products"


@contextmanager
def connect(role: str, _pattern: str) -> Iterator[None]:
    connection.settings_dict = {**connection.settings_dict, "USER": role}
    connection.ensure_connection()
    yield
    connection.close()


def create(run: int, note: str | None) -> object:
    order = Order(run=run, note=note)
    order.save()
    return order.pk


def insert(_: None, run: int) -> object:
    with connection.cursor() as cur:
        cur.execute(INSERT, (run, "a"))
        return cur.rowcount


def returning(_: None, run: int) -> object:
    return create(run, "a")


def block(_: None, run: int) -> object:
    with transaction.atomic():
        return create(run, "a")


def nested(_: None, run: int) -> None:
    with transaction.atomic():
        create(run, "a")
        with suppress(IntegrityError), transaction.atomic():
            create(run, None)


def nested_exception(_: None, run: int) -> None:
    with transaction.atomic():
        create(run, "a")
        with suppress(ValueError), transaction.atomic():
            create(run, "b")
            raise ValueError


def skip_rows(_: None, run: int) -> int:
    with transaction.atomic():
        return load(run, lambda: block(None, run))


def batch(_: None, run: int) -> None:
    with connection.cursor() as cur:
        cur.executemany(INSERT, [(run, note) for note in "abc"])


def batch_in_block(_: None, run: int) -> object:
    orders = Order._default_manager.bulk_create(Order(run=run, note=note) for note in "abc")
    return [order.pk for order in orders]


def long_text(_: None, run: int) -> object:
    return create(run, LONG)


def json(_: None, run: int) -> object:
    return create(run, JSON)


def texts_in_block(_: None, run: int) -> object:
    with transaction.atomic():
        return [create(run, LONG), create(run, JSON)]


def held_cursor(_: None, _run: int) -> object:
    """Outside a block, Django declares its cursor WITH HOLD."""
    return [product.pk for product in Product._default_manager.iterator()]


def cursor(_: None, run: int) -> object:
    with transaction.atomic():
        create(run, "a")
        return held_cursor(None, run)


def lock(_: None, _run: int) -> object:
    with connection.cursor() as cur:
        with transaction.atomic():
            cur.execute(LOCK)
            transaction.set_rollback(True)
        cur.execute(UNLOCK)
        return cur.fetchone()


serve(
    [
        insert, returning, block, nested, batch, batch_in_block, long_text, json, texts_in_block,
        nested_exception, cursor, held_cursor, lock, skip_rows,
    ],
    connect,
    # Django does this after each request.
    recover=lambda _pool, _error: close_old_connections(),
)  # fmt: skip
