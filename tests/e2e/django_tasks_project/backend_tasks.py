"""Tasks that use only Django's API."""

import json
import os
import time
from pathlib import Path

import django

if django.VERSION >= (6,):
    from django import tasks as framework
    from django.tasks import exceptions, signals
else:
    import django_tasks as framework
    from django_tasks import exceptions, signals

__all__ = ["exceptions", "framework", "signals"]

task = framework.task
SIGNALS = []


def record(sender, task_result, **_):
    SIGNALS.append([task_result.id, sender.__name__, task_result.status, len(task_result.errors)])


for each in (signals.task_enqueued, signals.task_started, signals.task_finished):
    each.connect(record)


@task
def echo(*args, **kwargs):
    return args, kwargs


@task(priority=3, queue_name="emails")
async def add(a, b):
    return a + b


@task(takes_context=True)
def describe(context, *args):
    result = context.task_result
    return [context.attempt, result.id, result.status, result.args, result.task.priority]


@task(takes_context=True)
def succeed_later(context):
    return 1 / (context.attempt - 1)


@task
def fail(how):
    if how == "crash":
        os._exit(1)
    return {"builtin": lambda: int("x"), "library": lambda: json.loads(""), "result": object}[how]()


@task
def wait_for(path):
    while not Path(path).exists():
        time.sleep(0.01)


@task
def enqueue_and_read(result_id):
    return echo.enqueue("child").id, echo.get_result(result_id).return_value


@task
def list_signals(result_id):
    return [each[1:] for each in SIGNALS if each[0] == result_id]
