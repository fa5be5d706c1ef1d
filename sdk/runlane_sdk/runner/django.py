"""Support for tasks in a Django project."""

import os
import re
import sys
from pathlib import Path
from typing import Final

from runlane_sdk.hooks import HOOKS

_SETTINGS: Final = "DJANGO_SETTINGS_MODULE"


def set_up() -> None:
    """Set up Django if the environment or a `manage.py` in the working directory names its settings."""
    script = Path("manage.py")
    if script.is_file() and (found := re.search(rf"""{_SETTINGS}["'],\s*["']([\w.]+)""", script.read_text())):
        os.environ.setdefault(_SETTINGS, found[1])
    if os.environ.get(_SETTINGS):
        import django

        django.setup()


def add_hooks() -> None:
    """If Django is set up, replace old database connections around each attempt, as it does for requests."""
    if "django.apps" not in sys.modules or not sys.modules["django.apps"].apps.ready:
        return
    from asgiref.sync import sync_to_async
    from django import db

    def refresh() -> None:
        db.reset_queries()
        db.close_old_connections()

    hooks = [refresh, sync_to_async(refresh)]  # Async tasks query in a thread that has its own connections.
    HOOKS["before"][:0] = hooks
    HOOKS["after"] += hooks
