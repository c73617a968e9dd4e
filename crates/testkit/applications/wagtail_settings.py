"""The site's settings/local.py, which Wagtail's project template provides for the settings of one installation."""

import os

from psycopg.conninfo import conninfo_to_dict

_options = conninfo_to_dict(os.environ["DSN"])
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": _options.pop("dbname"), "OPTIONS": _options}}
WAGTAIL_ENABLE_UPDATE_CHECK = False
