"""SQLAlchemy with its own pool, on psycopg 3."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from sqlalchemy import Engine, create_engine, literal, select, text
from sqlalchemy import insert as insert_into
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from common import JSON, LOCK, LONG, UNLOCK, load, serve


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    run: Mapped[int]
    note: Mapped[str | None]


class Product(Base):
    __tablename__ = "products"
    id: Mapped[int] = mapped_column(primary_key=True)


@contextmanager
def open_engine(role: str, pattern: str) -> Iterator[Engine]:
    engine = create_engine(f"postgresql+psycopg://{role}@", pool_pre_ping=pattern == "ping")
    engine.connect().close()
    yield engine
    engine.dispose()


def insert(engine: Engine, run: int) -> object:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn:
        return conn.execute(insert_into(Order).values(run=run, note="a")).inserted_primary_key


def block(engine: Engine, run: int) -> object:
    with Session(engine, expire_on_commit=False) as session:
        order = Order(run=run, note="a")
        session.add(order)
        session.commit()
        return order.id


def nested(engine: Engine, run: int) -> None:
    with Session(engine) as session, session.begin():
        session.add(Order(run=run, note="a"))
        with suppress(IntegrityError), session.begin_nested():
            session.add(Order(run=run, note=None))


def skip_rows(engine: Engine, run: int) -> int:
    def insert_row() -> None:
        with session.begin_nested():
            session.add(Order(run=run, note="a"))

    with Session(engine) as session, session.begin():
        return load(run, insert_row)


def batch(engine: Engine, run: int) -> None:
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as conn:
        conn.execute(insert_into(Order), [{"run": run, "note": note} for note in "abc"])


def batch_in_block(engine: Engine, run: int) -> None:
    with Session(engine) as session, session.begin():
        session.add_all(Order(run=run, note=note) for note in "abc")


def texts_in_block(engine: Engine, run: int) -> None:
    with engine.begin() as conn:
        for note in (LONG, JSON):
            conn.execute(insert_into(Order).values(run=run, note=literal(note, literal_execute=True)))


def cursor(engine: Engine, run: int) -> object:
    with Session(engine) as session, session.begin():
        session.add(Order(run=run, note="a"))
        return list(session.scalars(select(Product.id).execution_options(yield_per=100)))


def lock(engine: Engine, _run: int) -> object:
    with engine.connect() as conn:
        conn.execute(text(LOCK))
        conn.rollback()
        return conn.scalar(text(UNLOCK))


def ping(engine: Engine, run: int) -> object:
    return block(engine, run)


serve(
    [insert, block, nested, skip_rows, batch, batch_in_block, texts_in_block, cursor, lock, ping], open_engine
)
