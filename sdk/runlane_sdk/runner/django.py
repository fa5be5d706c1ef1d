"""Support for tasks in a Django project."""

import os
import re
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final

from runlane_sdk.handlers import WorkHandler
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


def _is_set_up() -> bool:
    return "django.apps" in sys.modules and bool(sys.modules["django.apps"].apps.ready)


def find_handlers(modules: Sequence[str]) -> dict[str, WorkHandler[Any]]:
    """Return handlers for the project's Django tasks, if its `TASKS` setting has Runlane's backend."""
    if not _is_set_up():
        return {}
    from django.conf import settings
    from django.utils.module_loading import import_string

    backends = getattr(settings, "TASKS", None)
    for each in backends.values() if isinstance(backends, dict) else ():
        if (
            isinstance(each, dict) and "BACKEND" in each
        ):  # Before Django 6, the setting may mean something else.
            import_string(each["BACKEND"])
    backend = sys.modules.get("runlane_sdk.django")
    return backend.find_handlers(modules) if backend else {}


def add_hooks() -> None:
    """If Django is set up, replace old database connections around each attempt, as it does for requests."""
    if not _is_set_up():
        return
    from asgiref.sync import sync_to_async
    from django import db

    def refresh() -> None:
        db.reset_queries()
        db.close_old_connections()

    hooks = [refresh, sync_to_async(refresh)]  # Async tasks query in a thread that has its own connections.
    HOOKS["before"][:0] = hooks
    HOOKS["after"] += hooks


@asynccontextmanager
async def use_own_connections() -> AsyncIterator[None]:
    """Give an attempt in a shared process its own thread for queries, as Django does for an ASGI request."""
    if not _is_set_up():
        yield
        return
    from asgiref.sync import ThreadSensitiveContext, sync_to_async
    from django import db

    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(db.connections.close_all)()  # No other thread can use them.
