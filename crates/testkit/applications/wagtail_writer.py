"""Creates users and published pages until standard input ends, and prints the name of each pair that was committed.

Usage, in the site's directory: writer.py NAME, or writer.py --sections NAME... to prepare for these writers.
"""

import os
import select
import sys

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings.dev"
django.setup()

from django.contrib.auth.models import Group, User
from django.db import DatabaseError, InterfaceError, connection, transaction
from home.models import HomePage


def is_failover(error: Exception) -> bool:
    """A lost connection, a server that shuts down, or one that has stopped accepting writes."""
    state: str = getattr(error.__cause__, "sqlstate", None) or "08"
    return state.startswith(("08", "57P", "25006"))


def write(section: str, name: str) -> None:
    with transaction.atomic():
        user = User.objects.create_user(name)
        user.groups.add(Group.objects.get(name="Editors"))
        # A page's path is computed from its siblings, so each writer needs a parent of its own.
        page = HomePage.objects.get(slug=section).add_child(instance=HomePage(title=name, slug=name, owner=user))
        page.save_revision(user=user).publish()


def main(writer: str, *sections: str) -> None:
    for section in sections:
        HomePage.objects.get(slug="home").add_child(instance=HomePage(title=section, slug=section))
    number = 0
    while not sections and not select.select([sys.stdin], [], [], 0.2)[0]:
        number += 1
        try:
            write(writer, f"{writer}-{number}")
            print(f"{writer}-{number}", flush=True)
        except (DatabaseError, InterfaceError) as error:
            if not is_failover(error):
                raise
            connection.close()


main(*sys.argv[1:])
