"""One test per behavior in Django's documentation of tasks and backends.

`test_examples.py` runs them in an environment with Django, beside a running installation.
"""

import asyncio
import json
import os
import subprocess
import time
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta

import django
import pytest
from django.db import transaction
from django.utils import timezone

django.setup()

import backend_tasks as tasks  # noqa: E402
from backend_tasks import echo, exceptions, framework  # noqa: E402

from runlane_sdk import Client, WorkFailed  # noqa: E402

Status = framework.TaskResultStatus
InvalidTask = getattr(exceptions, "InvalidTask", None) or exceptions.InvalidTaskError


def wait(result, condition=lambda result: result.is_finished):
    deadline = time.monotonic() + 120
    while result.refresh() or not condition(result):
        assert time.monotonic() < deadline
        time.sleep(0.02)
    return result


@pytest.fixture(scope="module", autouse=True)
def worker():
    python = f"{os.environ['RUNLANE']}/.venv/bin/python"
    command = [python, "-P", "-m", "tests.support.tuned_cli", "worker", "queue", "--app", "backend_tasks"]
    settings = {"RUNLANE_WORK_SLOTS": "1", "TEST_MAX_PREFETCH": "0"}
    with subprocess.Popen(command, env=os.environ | settings) as process:
        try:
            while echo.module_path not in str(Client().get("/v1/work-items/kinds")):
                assert process.poll() is None
                time.sleep(0.2)
            yield
        finally:
            process.terminate()


@pytest.fixture
def busy_worker(tmp_path):
    @contextmanager
    def occupy():
        result = tasks.wait_for.enqueue(str(tmp_path / "gate"))
        try:
            yield wait(result, lambda result: result.status == Status.RUNNING)
        finally:
            (tmp_path / "gate").touch()

    return occupy


def test_feature_flags_and_system_check():
    backend = framework.default_task_backend
    assert all(
        getattr(backend, f"supports_{each}") for each in ("defer", "async_task", "get_result", "priority")
    )
    assert not list(backend.check())


def test_new_result_is_ready():
    result = echo.enqueue(1, b=2)

    assert (result.status, result.task, result.backend) == (Status.READY, echo, "default")
    assert (result.args, result.kwargs, result.attempts, result.errors) == ([1], {"b": 2}, 0, [])
    assert (result.started_at, result.last_attempted_at, result.finished_at) == (None, None, None)
    assert result.enqueued_at <= timezone.now()
    assert len(result.id) < 64
    assert result.id != echo.enqueue(1, b=2).id


def test_successful_result():
    result = wait(echo.enqueue(1, b=2))

    assert (result.status, result.return_value, result.errors) == (Status.SUCCESSFUL, [[1], {"b": 2}], [])
    assert result.enqueued_at <= result.started_at == result.last_attempted_at <= result.finished_at
    assert result.attempts == len(result.worker_ids) == 1


def test_running_result_has_no_value_and_changes_only_on_refresh(busy_worker):
    with busy_worker() as result, pytest.raises(ValueError, match="not finished"):
        _ = result.return_value
    wait(tasks.wait_for.get_result(result.id))

    assert (result.status, result.is_finished, result.finished_at) == (Status.RUNNING, False, None)
    assert wait(result).return_value is None


def test_values_make_a_json_round_trip():
    assert wait(echo.enqueue((1, 2), {3: b"a"}, 1e17)).return_value == [[[1, 2], {"3": "a"}, 1e17], {}]
    with pytest.raises(TypeError):
        echo.enqueue(timezone.now())


@pytest.mark.parametrize(
    ("how", "error"), [("builtin", ValueError), ("library", json.JSONDecodeError), ("result", TypeError)]
)
def test_failure_has_its_class_and_traceback(how, error):
    result = wait(tasks.fail.enqueue(how))

    assert (result.status, [each.exception_class for each in result.errors]) == (Status.FAILED, [error])
    assert error.__name__ in result.errors[0].traceback
    assert how == "result" or "backend_tasks.py" in result.errors[0].traceback
    with pytest.raises(ValueError, match="failed"):
        _ = result.return_value


def test_crash_and_cancellation_are_errors():
    result = wait(tasks.fail.enqueue("crash"), lambda result: result.errors)
    Client().cancel_item(Client().find_item(result.id).id)

    assert wait(result).status == Status.FAILED
    assert {each.exception_class for each in result.errors} == {WorkFailed}


def test_retried_task_keeps_its_errors_and_counts_its_attempts():
    result = wait(tasks.succeed_later.enqueue())

    assert (result.return_value, result.attempts) == (1, 2)
    assert [each.exception_class for each in result.errors] == [ZeroDivisionError]
    assert result.started_at < result.last_attempted_at


def test_context():
    result = wait(tasks.describe.using(priority=7).enqueue("a"))

    assert result.return_value == [1, result.id, "RUNNING", ["a"], 7]


def test_async_task_and_methods():
    async def run():
        result = await tasks.add.aenqueue(1, b=2)
        await asyncio.to_thread(wait, await framework.default_task_backend.aget_result(result.id))
        await result.arefresh()
        return result.return_value, (await tasks.add.aget_result(result.id)).return_value

    assert asyncio.run(run()) == (3, 3)


def test_result_can_be_retrieved_with_the_tasks_options():
    task = echo.using(priority=-100, queue_name="emails", run_after=timezone.now())
    result = wait(task.enqueue(1, b=2))

    for found in (echo.get_result(result.id), framework.task_backends["default"].get_result(result.id)):
        assert found == result
    assert Client().find_item(result.id).queue == "emails"
    with pytest.raises(exceptions.TaskResultMismatch):
        tasks.add.get_result(result.id)


@pytest.mark.parametrize("result_id", ["unknown", "", "a" * 300, "\0"])
def test_missing_result(result_id):
    with pytest.raises(exceptions.TaskResultDoesNotExist):
        echo.get_result(result_id)


def test_task_can_enqueue_and_read_results():
    child_id, value = wait(tasks.enqueue_and_read.enqueue(wait(echo.enqueue(1)).id)).return_value

    assert (value, wait(echo.get_result(child_id)).return_value) == ([[1], {}], [["child"], {}])


def test_higher_priority_runs_first(busy_worker):
    with busy_worker():
        waiting = [echo.using(priority=each).enqueue() for each in (-100, 100, 0)]

    low, high, middle = (wait(each).started_at for each in waiting)
    assert high <= middle <= low
    assert high < low


def test_deferred_task_does_not_start_early():
    due = timezone.now() + timedelta(seconds=0.5)

    assert wait(echo.using(run_after=due).enqueue()).started_at >= due


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 101},
        {"priority": 0.5},
        {"queue_name": "unlisted"},
        {"queue_name": "Bad Name"},
        {"run_after": datetime(2030, 1, 1)},  # noqa: DTZ001
        {"run_after": timezone.now() + timedelta(days=400)},
    ],
)
def test_invalid_options(options):
    with pytest.raises(InvalidTask):
        echo.using(**options)


def test_invalid_functions():
    for function, options in ((lambda: None, {}), (wait, {"takes_context": True})):
        with pytest.raises(InvalidTask):
            framework.task(function, **options)


def test_item_waits_for_every_open_transaction():
    with transaction.atomic(using="other"):
        with transaction.atomic():
            result = echo.enqueue()
            with suppress(KeyError), transaction.atomic():
                dropped = echo.enqueue()
                raise KeyError
        assert (result.enqueued_at, Client().find_item(result.id)) == (None, None)

    assert wait(result).status == Status.SUCCESSFUL
    assert Client().find_item(dropped.id) is None


def test_other_backend_has_its_own_options():
    with transaction.atomic():
        result = wait(echo.using(backend="eager").enqueue())

    assert echo.get_result(result.id).backend == "eager"


def test_signals():
    for task, args, end in ((echo, (), ["SUCCESSFUL", 0]), (tasks.fail, ("builtin",), ["FAILED", 1])):
        result = wait(task.enqueue(*args))

        assert tasks.list_signals.call(result.id) == [["RunlaneBackend", "READY", 0]]
        in_worker = wait(tasks.list_signals.enqueue(result.id)).return_value
        assert in_worker == [["RunlaneBackend", "RUNNING", 0], ["RunlaneBackend", *end]]
