"""A backend for Django's Tasks framework: `django.tasks` from Django 6.0, or its backport `django-tasks`.

Each Django task is a kind of work item with the same import path. A result's id is its item's idempotency
key, so it is known before the item exists, and the item can wait for the caller's transaction.
"""

import json
import re
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from importlib import import_module
from traceback import format_exception
from types import ModuleType
from typing import Any, Final
from uuid import uuid4

import django
from django.conf import settings
from django.db import connections
from django.utils import timezone
from django.utils.module_loading import autodiscover_modules

from runlane_sdk._transport.identity import identify
from runlane_sdk.client import Client
from runlane_sdk.effects import MAX_KEY_LENGTH, MAX_START_DELAY
from runlane_sdk.handlers import WorkHandler, current_context
from runlane_sdk.kinds import DEFAULT_PRIORITY, QUEUE_NAME, ClaimLane
from runlane_sdk.models import WorkItem
from runlane_sdk.tasks import Task

if django.VERSION >= (6,):
    from django.tasks import base, exceptions, signals, task_backends
    from django.tasks.backends.base import BaseTaskBackend
    from django.tasks.exceptions import InvalidTask
    from django.utils.json import normalize_json
else:
    from django_tasks import base, exceptions, signals, task_backends
    from django_tasks.backends.base import BaseTaskBackend
    from django_tasks.exceptions import InvalidTaskError as InvalidTask
    from django_tasks.utils import normalize_json

_Status: Final = base.TaskResultStatus
_STATUSES: Final = {
    "pending": _Status.READY,
    "runnable": _Status.READY,
    "running": _Status.RUNNING,
    "done": _Status.SUCCESSFUL,
    "failed": _Status.FAILED,
    "cancelled": _Status.FAILED,
}
_EXCEPTION: Final = re.compile(r"^([\w.<>]+)(?::|$)", re.MULTILINE)
_WORK_FAILED: Final = "runlane_sdk.errors.WorkFailed"  # For a cancellation, timeout or crash.

_get_client: Final = cache(Client)


class RunlaneBackend(BaseTaskBackend):  # type: ignore[misc]
    """Runs Django's tasks on Runlane's work queue.

    `OPTIONS` can have `DEFAULTS` and `TASKS` (by import path), which hold options of `runlane_sdk.task`, and
    `ENQUEUE_ON_COMMIT` (default: True).
    """

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        self._handlers: dict[object, Task[..., Any]] = {}

    def validate_task(self, task: Any) -> None:
        super().validate_task(task)
        if not re.fullmatch(QUEUE_NAME, task.queue_name):
            raise InvalidTask(f"The queue name {task.queue_name!r} must match {QUEUE_NAME}.")
        if _get_delay(task) > MAX_START_DELAY:
            raise InvalidTask(f"run_after must be within {MAX_START_DELAY.days} days, not {task.run_after}.")

    def enqueue(self, task: Any, args: Sequence[object], kwargs: dict[str, object]) -> Any:
        """Enqueue a call, after the commit if a transaction is open, and return its `TaskResult`.

        Raises:
            TypeError: An argument is not JSON-serializable.
            ApiError: The API is unreachable, or no worker has ever loaded this task (`kind.unknown`).
        """
        self.validate_task(task)
        run_after = task.run_after and task.run_after.isoformat()
        using = {"priority": task.priority, "queue_name": task.queue_name, "run_after": run_after}
        payload = _as_json({"args": args, "kwargs": kwargs, "using": using | {"backend": self.alias}})
        result = _new_result(task, f"django-{uuid4().hex}", payload)
        handler = self.get_handler(task).using(_get_client(), key=result.id, **_get_placement(task))
        handler.prepare(**payload)  # Invalid arguments must not wait for the commit.

        def send() -> None:
            handler.using(delay=_get_delay(task)).enqueue(**payload)
            object.__setattr__(result, "enqueued_at", timezone.now())
            signals.task_enqueued.send(type(self), task_result=result)

        is_deferred = self.options.get("ENQUEUE_ON_COMMIT", True)
        _run_after_commits(connections.all(initialized_only=True) if is_deferred else [], send)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return a `TaskResult` of the caller's workspace, or raise `TaskResultDoesNotExist`."""
        is_key = 0 < len(result_id) <= MAX_KEY_LENGTH and result_id.isprintable()
        item = _get_client().find_item(result_id) if is_key else None
        if item is None or (task := _import_task(item.kind)) is None:
            raise exceptions.TaskResultDoesNotExist(result_id)
        return _load_result(task, item, self.alias)

    def get_handler(self, task: Any) -> Task[..., Any]:
        """Return the Runlane task that runs a Django task."""
        if task.func not in self._handlers:

            def run(args: list[Any] = [], kwargs: dict[str, Any] = {}, using: dict[str, Any] = {}) -> Any:  # noqa: B006
                return self._run(task)

            path = task.module_path
            options = self.options.get("DEFAULTS", {}) | self.options.get("TASKS", {}).get(path, {})
            own = {"name": path, "function": identify(task.func), **_get_placement(task)}
            self._handlers[task.func] = Task(run, options | own)
        return self._handlers[task.func]

    def _run(self, task: Any) -> Any:
        result = _load_result(task, _get_client().get_item(current_context().item.id), self.alias)
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        signals.task_started.send(type(self), task_result=result)
        try:
            value = _as_json(task.call(*context, *result.args, **result.kwargs))
        except BaseException as error:
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            result.errors.append(
                base.TaskError(exception_class_path=path, traceback="".join(format_exception(error)))
            )
            self._finish(result, _Status.FAILED)
            raise
        object.__setattr__(result, "_return_value", value)
        self._finish(result, _Status.SUCCESSFUL)
        return value

    def _finish(self, result: Any, status: object) -> None:
        object.__setattr__(result, "status", status)
        object.__setattr__(result, "finished_at", timezone.now())
        signals.task_finished.send_robust(type(self), task_result=result)  # A receiver cannot undo the work.


def find_handlers(modules: Iterable[str]) -> dict[str, WorkHandler[Any]]:
    """Import `modules` and each installed app's `tasks`, and return handlers for all imported tasks."""
    own = {each.alias: each for each in task_backends.all() if isinstance(each, RunlaneBackend)}
    if not own:
        return {}
    for module in modules:
        import_module(module)
    autodiscover_modules("tasks")
    # A task of another backend can still be sent here with `using(backend=…)`.
    fallback = next(iter(own.values()))
    tasks = [task for module in list(sys.modules.values()) for task in _list_tasks(module)]
    return {task.module_path: own.get(task.backend, fallback).get_handler(task) for task in tasks}


def _list_tasks(module: ModuleType) -> list[Any]:
    values = list(getattr(module, "__dict__", {}).values())
    return [
        each for each in values if issubclass(type(each), base.Task)
    ]  # isinstance() would evaluate proxies.


def _import_task(path: str) -> Any:
    try:
        module = import_module(path.rpartition(".")[0])
    except (ImportError, ValueError):  # The item is not a Django task.
        return None
    return next((task for task in _list_tasks(module) if task.module_path == path), None)


def _get_placement(task: Any) -> dict[str, Any]:
    """Convert a task's queue and priority, so that Django's defaults become Runlane's."""
    queue = ClaimLane.GENERAL.value if task.queue_name == base.DEFAULT_TASK_QUEUE_NAME else task.queue_name
    return {"queue": queue, "priority": DEFAULT_PRIORITY + int(task.priority)}


def _get_delay(task: Any) -> timedelta:
    delay: timedelta = task.run_after.astimezone(UTC) - datetime.now(UTC) if task.run_after else timedelta(0)
    return max(delay, timedelta(0))


def _run_after_commits(databases: Sequence[Any], callback: Callable[[], None]) -> None:
    """Call `callback` once the open transactions of all these connections have committed."""
    if waiting := [each for each in databases if each.in_atomic_block]:
        waiting[0].on_commit(partial(_run_after_commits, waiting[1:], callback))
    else:
        callback()


def _as_json(value: object) -> Any:
    return json.loads(json.dumps(normalize_json(value)))


def _new_result(task: Any, result_id: str, payload: dict[str, Any]) -> Any:
    return base.TaskResult(
        task=task,
        id=result_id,
        status=_Status.READY,
        args=payload.get("args", []),
        kwargs=payload.get("kwargs", {}),
        backend=task.backend,
        errors=[],
        worker_ids=[],
        **dict.fromkeys(("enqueued_at", "started_at", "last_attempted_at", "finished_at")),
    )


def _load_result(task: Any, item: WorkItem, alias: str) -> Any:
    using = {"backend": alias} | item.payload.get("using", {})
    if run_after := using.get("run_after"):
        using["run_after"] = datetime.fromisoformat(run_after)
    fields = item.model_dump()
    attempts = [each for each in fields["attempt_history"] if each["outcome"] != "released"]
    errors = [_parse_error(each["error"]) for each in attempts if each["error"]]
    status = _STATUSES[item.status]
    if status == _Status.FAILED and not (attempts and attempts[-1]["outcome"] == "failed"):
        reason = item.last_error if item.status == "failed" else "The item was cancelled."
        errors.append(base.TaskError(exception_class_path=_WORK_FAILED, traceback=reason))
    result = replace(
        _new_result(task.using(**using), fields["key"] or str(item.id), item.payload),
        status=status,
        enqueued_at=_parse_time(fields["created_at"]),
        started_at=_parse_time(attempts[0]["claimed_at"]) if attempts else None,
        last_attempted_at=_parse_time(attempts[-1]["claimed_at"]) if attempts else None,
        finished_at=_parse_time(fields["ended_at"]) if fields["ended_at"] else None,
        errors=errors,
        worker_ids=[each["worker"] for each in attempts],
    )
    object.__setattr__(result, "_return_value", item.result)
    return result


def _parse_error(text: str) -> Any:
    """Convert a stored error, which begins with an exception's class or a code like `work.timed_out`."""
    found = _EXCEPTION.search(text)
    path = found[1] if found and not found[1].startswith("work.") else _WORK_FAILED
    return base.TaskError(exception_class_path=path if "." in path else f"builtins.{path}", traceback=text)


def _parse_time(text: str) -> datetime:
    time = datetime.fromisoformat(text)
    return time if settings.USE_TZ else time.astimezone().replace(tzinfo=None)
