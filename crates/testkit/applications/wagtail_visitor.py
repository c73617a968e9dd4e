"""A user of the site, whose every request has a new database connection and depends on the request before it.

Usage, in the site's directory: visitor.py passwords, or visitor.py pages.
"""

import os
import sys

import django

os.environ["DJANGO_SETTINGS_MODULE"] = "mysite.settings.dev"
django.setup()

from django.conf import settings
from django.contrib.auth.models import User
from django.db import connection
from django.test import Client
from wagtail.models import Page

# A slow hash would give a lagging group the time to catch up.
settings.PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
name, client = sys.argv[1], Client()


def request(status: int, path: str, form: dict | None = None) -> str:
    connection.close()
    response = client.get(path) if form is None else client.post(path, form)
    connection.close()
    assert response.status_code == status, f"{path} gives {response}"
    return response.content.decode()


def password(number: int) -> str:
    return f"correct-horse-{number}"


def log_in(number: int) -> None:
    client.cookies.clear()
    request(302, "/admin/login/", {"username": name, "password": password(number)})
    # Without its session, this leads back to the login.
    request(200, "/django-admin/password_change/")


def passwords() -> None:
    for number in range(1, 16):
        new = password(number)
        form = {"old_password": password(number - 1), "new_password1": new, "new_password2": new}
        request(302, "/django-admin/password_change/", form)
        # This writes back every column that it has read.
        User.objects.get(username=name).save()
        log_in(number)


def pages() -> None:
    home = Page.objects.get(slug="home").id
    for number in range(5):
        old, new, title = f"old-{number}", f"new-{number}", f"Edited {number}"
        request(302, f"/admin/pages/add/home/homepage/{home}/", {"title": old, "slug": old, "action-publish": "1"})
        request(200, f"/{old}/")
        page = Page.objects.get(slug=old).id
        request(302, f"/admin/pages/{page}/edit/", {"title": title, "slug": new, "action-publish": "1"})
        assert title in request(200, f"/{new}/")
        request(301, f"/{old}/")
    assert not any(Page.find_problems())


User.objects.create_superuser(name, password=password(0))
log_in(0)
{"passwords": passwords, "pages": pages}[name]()
