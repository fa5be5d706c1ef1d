"""The settings of the project in which `backend_checks` runs."""

import os
from datetime import timedelta

SECRET_KEY = os.urandom(16).hex()
DATABASES = {
    each: {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"} for each in ("default", "other")
}
BACKEND = "runlane_sdk.django.RunlaneBackend"
OPTIONS = {"TASKS": {"backend_tasks.succeed_later": {"max_attempts": 2, "backoff": timedelta(0)}}}
TASKS = {
    "default": {"BACKEND": BACKEND, "QUEUES": ["default", "emails", "Bad Name"], "OPTIONS": OPTIONS},
    "eager": {"BACKEND": BACKEND, "OPTIONS": {"ENQUEUE_ON_COMMIT": False}},
}
