"""Starts the application, which runs its Alembic migrations. With an argument NAME, then creates projects with a member
and a bill until standard input ends, and prints the name of each one that was committed."""

import os
import select
import sys
from urllib.parse import urlencode

from ihatemoney.models import Bill, Person, Project, db
from ihatemoney.run import create_app
from psycopg2.extensions import parse_dsn


class Settings:
    SQLALCHEMY_DATABASE_URI = "postgresql+psycopg2:///?" + urlencode(parse_dsn(os.environ["DSN"]), safe=",")
    SECRET_KEY = "only for tests"


def write(name: str) -> None:
    project = Project(id=name, name=name, password="", contact_email="", default_currency="XXX")
    member = Person(name=name, project=project)
    db.session.add_all([project, member])
    db.session.flush()
    bill = Bill(what=name, amount=1, payer_id=member.id, owers=[member], original_currency="XXX",
                project_default_currency="XXX")
    db.session.add(bill)
    db.session.commit()
    bill.amount = 2
    db.session.commit()


with create_app(Settings).app_context():
    number = 0
    while sys.argv[1:] and not select.select([sys.stdin], [], [], 0.1)[0]:
        number += 1
        write(f"{sys.argv[1]}-{number}")
        print(f"{sys.argv[1]}-{number}", flush=True)
