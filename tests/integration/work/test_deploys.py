"""Workers with different versions of an application, and with different applications."""

import asyncio
from asyncio import to_thread
from contextlib import AsyncExitStack
from pathlib import Path
from runpy import run_path
from typing import Any
from uuid import UUID

import pytest
from structlog.testing import capture_logs

from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.processes.queue_worker import load_configured_application
from runlane.settings import Settings
from runlane.work.applications import register_kinds
from runlane.work.runner.process import Program
from runlane_sdk import (
    ApiError,
    Client,
    Payload,
    WorkKind,
)
from tests.support.waiting import until
from tests.support.work.work_runner_harness import queue_worker, register_stopped_worker, run_worker

pytestmark = [pytest.mark.integration, pytest.mark.slow]

OLD = "@task\ndef welcome(user: int): return 'en'"
NEW = "@task\ndef welcome(user: int, lang: str = 'en'): return lang"
HOOKS = """
for name in ("start", "before", "error", "after", "stop"):
    @hook(name)
    async def record(*args, name=name):
        with open("hooks", "a") as log:
            print(name, *args, file=log)
@task
def welcome(user: int): return 1 / user
"""


def release(folder: Path, source: str, module: str = "shop") -> dict[str, Any]:
    """Write an application, and return its worker's settings."""
    folder.mkdir(exist_ok=True)
    (folder / f"{module}.py").write_text(f"from runlane_sdk import current_context, hook, task\n{source}\n")
    return {"work_apps": module, "work_app_dir": folder, "work_app_name": "shop", "drain_timeout_s": 60}


async def wait_for_workers(pool: Pool, count: int) -> None:
    await until(lambda: pool.fetchval("SELECT count(*) = $1 FROM work_kinds WHERE live_until > now()", count))


async def wait_for_reloads(pool: Pool, count: int) -> None:
    """Wait until so many versions of a reloading worker have become ready."""
    await until(lambda: pool.fetchval("SELECT count(answered_at) >= $1 FROM release_workers", count))


async def test_rolling_deploy_and_rollback_under_load_fail_nothing(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    old, new = release(tmp_path / "1", OLD), release(tmp_path / "2", NEW)
    payloads: list[dict[str, object]] = [{"user": 1}] * 5
    expected: dict[UUID, object] = {}
    stop = asyncio.Event()

    async def send() -> None:
        while not stop.is_set():
            batch = list(payloads)
            ids = await to_thread(client.enqueue_many, "shop.welcome", batch)
            expected.update(zip(ids, (each.get("lang", "en") for each in batch), strict=True))
            await asyncio.sleep(0.1)

    async def wait_for_refusals(workers: int) -> None:
        await until(
            lambda: pool.fetchval(
                "SELECT count(DISTINCT w) = $1 FROM work_items, unnest(refused_by) w "
                "WHERE w NOT IN (SELECT name FROM workspace_releases)",
                workers,
            )
        )

    async def finish_sent_items() -> None:
        sent = len(expected)
        await until(lambda: len(expected) > sent)  # Includes the request that was in flight.
        ids = list(expected)
        await until(
            lambda: pool.fetchval(
                "SELECT every(ended_at IS NOT NULL) FROM work_items WHERE id = ANY($1)", ids
            )
        )

    async with AsyncExitStack() as first, AsyncExitStack() as second, asyncio.TaskGroup() as group:
        await first.enter_async_context(queue_worker(settings, **old))
        await wait_for_workers(pool, 1)
        producer = group.create_task(send())
        await second.enter_async_context(queue_worker(settings, **new))
        await wait_for_workers(pool, 2)
        payloads += [{"user": 1, "lang": "de"}] * 5
        await wait_for_refusals(1)
        await first.aclose()
        await finish_sent_items()

        await first.enter_async_context(queue_worker(settings, **old))
        await wait_for_refusals(2)
        del payloads[5:]
        await finish_sent_items()
        await second.aclose()
        stop.set()
        await producer
        await until(lambda: pool.fetchval("SELECT every(ended_at IS NOT NULL) FROM work_items"))

    assert {
        row[0]: row[1] for row in await pool.fetch("SELECT item_id, result FROM work_item_details")
    } == expected
    assert await pool.fetchval("SELECT every(status = 'done' AND failures = 0) FROM work_items")


async def test_call_has_the_defaults_of_its_caller_in_a_worker_of_another_version(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    source = "@task(name='shop.bill', concurrency=9, per='currency')\ndef bill(n, {}): return currency"
    old = release(tmp_path / "1", source.format("currency='USD'"))
    release(tmp_path / "2", source.format("currency='EUR', added=1"))
    old_bill, new_bill = (
        run_path(str(tmp_path / each / "shop.py"), run_name="shop")["bill"] for each in "12"
    )

    async with queue_worker(settings, **old):
        await wait_for_workers(pool, 1)
        first = await new_bill.using(client, key="k").aenqueue(5)
        again = await old_bill.using(client, key="k").aenqueue(5)

        assert (await first.aresult(60), again.id) == ("EUR", first.id)
    assert (await to_thread(client.get_item, first.id)).payload == {"n": 5, "currency": "EUR", "added": 1}


async def test_item_that_no_worker_can_run_says_so_and_waits(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    old = release(tmp_path / "1", OLD)
    new = release(tmp_path / "2", NEW.replace("@task", "@task(queue='renamed')"))
    await register_stopped_worker(settings.model_copy(update=new))
    sent = await to_thread(client.enqueue, "shop.welcome", {"user": 1, "lang": "de"})
    with pytest.raises(TimeoutError, match="No running worker has this task"):
        await sent.aresult(0)

    await pool.execute("UPDATE work_kinds SET live_until = now() - interval '11 minutes'")
    async with queue_worker(settings, **old):
        await until(lambda: pool.fetchval("SELECT refused_by FROM work_items"))
        found = await to_thread(client.get_item, sent.id)
        assert "No running worker can read its arguments" in str(found.warning)
        assert "lang: Extra inputs" in str(found.last_error)
        with pytest.raises(ApiError, match="lang: No such field"):
            await to_thread(client.enqueue, "shop.welcome", {"user": 1, "lang": "de"})

        async with queue_worker(settings, **new):
            assert await sent.aresult(60) == "de"
    assert await pool.fetchval("SELECT attempt FROM work_items") == 2


async def test_second_application_cannot_take_a_name_in_use(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    unnamed = {"work_app_name": ""}
    blog = settings.model_copy(update=release(tmp_path / "blog", OLD) | {"work_app_name": "blog"})
    twin = settings.model_copy(update=release(tmp_path / "twin", OLD) | unnamed)
    async with queue_worker(settings, **release(tmp_path / "shop", OLD)):
        await wait_for_workers(pool, 1)
        with pytest.raises(Invalid, match=r"belongs to the application 'shop', so 'twin-\w+'"):
            await register_stopped_worker(twin)
        (tmp_path / "twin/pyproject.toml").write_text("[project]\nname = 'twin'")
        with pytest.raises(Invalid, match="belongs to the application 'shop', so 'twin'"):
            await register_stopped_worker(twin)

    waiting = await to_thread(client.enqueue, "shop.welcome", {"user": 1})
    with pytest.raises(Invalid, match="'shop', so 'blog'"):
        await register_stopped_worker(blog)
    await waiting.acancel()
    await register_stopped_worker(blog)
    assert await pool.fetchval("SELECT array_agg(spec ->> 'application') FROM work_kinds") == ["blog"]


async def test_worker_stops_if_its_name_is_taken_while_it_starts(
    settings: Settings, pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def register_both(settings: Settings, *args: str, **options: str) -> Program:
        program = await load_configured_application(settings, *args, **options)
        async with pool.acquire() as conn:
            await register_kinds(conn, [WorkKind(name="shop.welcome", payload=Payload)], "rival")
        return program

    monkeypatch.setattr("runlane.processes.queue_worker.load_configured_application", register_both)
    with pytest.raises(Invalid, match="so 'shop' cannot define it"):
        await run_worker(settings.model_copy(update=release(tmp_path, OLD)), asyncio.Event())


async def test_refused_item_does_not_count_toward_the_rate(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    await register_stopped_worker(settings.model_copy(update=release(tmp_path / "2", NEW)))
    await to_thread(client.enqueue, "shop.welcome", {"user": 1, "lang": "de"})
    readable = await to_thread(client.enqueue, "shop.welcome", {"user": 1})
    old = release(tmp_path / "1", OLD.replace("@task", "@task(rate='1/hour')"))
    async with queue_worker(settings, **old):
        assert await readable.aresult(60) == "en"


@pytest.mark.ci
async def test_reload_survives_a_broken_edit(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    with capture_logs() as lines:
        async with queue_worker(settings, **release(tmp_path / "app", OLD), reload=True):
            await wait_for_workers(pool, 1)
            release(tmp_path / "app", "def (")
            await until(lambda: "work_reload_failed" in [line["event"] for line in lines])
            assert await (await to_thread(client.enqueue, "shop.welcome", {"user": 1})).aresult(60) == "en"
            release(tmp_path / "app", NEW)
            await until(lambda: [line["event"] for line in lines].count("worker_started") == 2)
            sent = await to_thread(client.enqueue, "shop.welcome", {"user": 1, "lang": "de"})
            assert await sent.aresult(60) == "de"


async def test_reload_follows_the_saved_workflow_or_says_why_not(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def save(step: str) -> dict[str, Any]:
        source = f"from runlane_sdk import Workflow\nflow = Workflow('greet')\n@flow.step\ndef {step}: pass"
        return release(tmp_path / "app", source)

    async def start_run(workers: int) -> list[str]:
        await wait_for_reloads(pool, workers)
        caplog.clear()
        return list((await to_thread(client.start_run, "greet")).statuses)

    async with queue_worker(settings, **save("one()"), reload=True):
        assert await start_run(1) == ["one"]
        save("two()")
        assert await start_run(2) == ["two"]

        save("two(misspelt: int)")
        await until(lambda: pool.fetchval("SELECT error ~ 'misspelt' FROM parked_units"))
        assert await start_run(2) == ["two"]
        assert "The saved code does not load" in caplog.text
        assert await pool.fetchval("SELECT regexp_count(error, 'nothing fills') FROM parked_units") == 1

        save("one()")
        assert await start_run(3) == ["one"]
        assert "saved code" not in caplog.text
        assert await pool.fetchval("SELECT count(*) FROM parked_units") == 0


@pytest.mark.ci
async def test_reload_follows_a_dependency_outside_the_project(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    release(tmp_path / "library", "LANGUAGE = 'en'", "texts")
    imports = "import sys\nsys.path.append('../library')\nimport texts"
    application = release(tmp_path / "app", f"{imports}\n@task\ndef welcome(): return texts.LANGUAGE")

    async with queue_worker(settings, **application, reload=True):
        await wait_for_reloads(pool, 1)
        release(tmp_path / "library", "LANGUAGE = 'de'", "texts")
        await wait_for_reloads(pool, 2)

        assert await (await to_thread(client.enqueue, "shop.welcome", {})).aresult(60) == "de"


async def test_stopped_worker_no_longer_reports_its_handler_processes(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    async with queue_worker(settings, **release(tmp_path, OLD)):
        await wait_for_workers(pool, 1)
        release(tmp_path, "def (")
        await to_thread(client.enqueue, "shop.welcome", {"user": 1})
        await until(lambda: pool.fetchval("SELECT error ~ 'failed to start' FROM parked_units"))

    assert await pool.fetchval("SELECT count(*) FROM parked_units") == 0


async def test_breakpoint_explains_how_to_debug(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    async with queue_worker(settings, **release(tmp_path, "@task\ndef pause(): breakpoint()")):
        await wait_for_workers(pool, 1)
        await to_thread(client.enqueue, "shop.pause", {})
        await until(lambda: pool.fetchval("SELECT status = 'failed' FROM work_items"))

    assert "fixture `runlane_queue`" in await pool.fetchval("SELECT last_error FROM work_item_details")


async def test_hooks_surround_the_process_and_its_attempts(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    async with queue_worker(settings, **release(tmp_path, HOOKS), work_slots=1):
        await wait_for_workers(pool, 1)
        _, last = await to_thread(client.enqueue_many, "shop.welcome", [{"user": 0}, {"user": 1}])
        await client.aresult(last, 60)

    calls = ", ".join((tmp_path / "hooks").read_text().splitlines())
    assert calls == "start, stop, start, before, error division by zero, after, before, after, stop"


def load(folder: Path, module: str, client: Client, name: str = "purge") -> Any:
    """Import a task as a producer does."""
    return run_path(str(folder / f"{module}.py"), run_name=module)[name].using(client)


def purge(result: str, options: str = "") -> str:
    return f"@task({options})\ndef purge(pk: int): return '{result}'"


async def test_functions_with_one_name_in_two_modules_are_different_tasks(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    orders, users = (release(tmp_path, purge(module), module) for module in ("orders", "users"))
    async with queue_worker(settings, **users):
        await wait_for_workers(pool, 1)
        with pytest.raises(ApiError, match=r"Unknown work kind 'orders\.purge'"):
            await load(tmp_path, "orders", client).aenqueue(7)
        async with queue_worker(settings, **orders):
            await wait_for_workers(pool, 2)
            items = await to_thread(load(tmp_path, "orders", client).map, range(20))
            assert {await each.aresult(60) for each in items} == {"orders"}


async def test_two_functions_cannot_share_an_explicit_name(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    orders, users = (release(tmp_path, purge(each, "name='purge'"), each) for each in ("orders", "users"))
    async with queue_worker(settings, **users):
        await wait_for_workers(pool, 1)
        with pytest.raises(
            ApiError, match=r"run users\.purge under the name purge, but the caller is orders"
        ):
            await load(tmp_path, "orders", client).aenqueue(7)
        with pytest.raises(Invalid, match=r"orders\.purge needs another name"):
            await register_stopped_worker(settings.model_copy(update=orders))
    with pytest.raises(Invalid, match="needs another name"):
        await register_stopped_worker(settings.model_copy(update=orders))

    (tmp_path / "users.py").unlink()  # Now the function has moved.
    await register_stopped_worker(settings.model_copy(update=orders))


async def test_producer_of_another_project_is_refused(
    settings: Settings, client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop, _ = (release(tmp_path / each, purge(each), "jobs") for each in ("shop", "blog"))
    for each in ("shop", "blog"):
        (tmp_path / each / "pyproject.toml").write_text(f"[project]\nname = '{each}'")
    await register_stopped_worker(settings.model_copy(update=shop))

    with pytest.raises(ApiError, match=r"the caller is blog:jobs\.purge"):
        await load(tmp_path / "blog", "jobs", client).aenqueue(7)
    assert (await load(tmp_path / "shop", "jobs", client).aenqueue(7)).is_new
    monkeypatch.setenv("RUNLANE_WORK_APP_NAME", "wiki")
    with pytest.raises(ApiError, match="'shop', not 'wiki'"):
        await load(tmp_path / "shop", "jobs", client).aenqueue(7)


async def test_moved_task_keeps_its_items_and_callers_under_its_former_name(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    old = release(tmp_path, purge("old"), "jobs")
    new = release(tmp_path, purge("moved", "name='jobs.purge'"), "orders")
    await register_stopped_worker(settings.model_copy(update=old))
    pending = await load(tmp_path, "jobs", client).aenqueue(1)
    await pool.execute("UPDATE work_kinds SET live_until = now() - interval '11 minutes'")

    async with queue_worker(settings, **new):
        assert await pending.aresult(60) == "moved"
        for module in ("jobs", "orders"):
            assert await (await load(tmp_path, module, client).aenqueue(2)).aresult(60) == "moved"


EMITTER = """
from runlane_sdk.events import ApplicationEmitted
@task
def pay(names: list[str], data: dict):
    for name in names:
        current_context().emit(name, data)
@task(on={on!r})
def ship(event: ApplicationEmitted): return [{version}, event.name, event.data]
"""


async def test_emitted_data_reaches_only_the_subscribed_version_and_is_redacted_elsewhere(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    old = release(tmp_path / "1", EMITTER.format(on="emitted:paid", version=1))
    new = release(tmp_path / "2", EMITTER.format(on=("emitted:paid", "emitted:refunded"), version=2))
    data = {"sku": "sk-1042", "next_page_token": "page-2", "nested": [{"password": "Zq7madeUp42x"}]}
    await register_stopped_worker(settings.model_copy(update=new))
    async with queue_worker(settings, **old):
        await to_thread(client.enqueue, "shop.pay", {"names": ["paid", "refunded", "other"], "data": data})
        await until(
            lambda: pool.fetchval("SELECT count(*) = 3 FROM work_attempts WHERE ended_at IS NOT NULL")
        )
    async with queue_worker(settings, **new):
        await until(lambda: pool.fetchval("SELECT every(status = 'done') FROM work_items"))

    results = await pool.fetch("SELECT result FROM work_item_details WHERE result IS NOT NULL ORDER BY 1")
    assert [row[0] for row in results] == [[1, "paid", data], [2, "refunded", data]]
    published = await pool.fetchval("SELECT string_agg(data::text, '') FROM outbox")
    assert ("refunded" in published, "Zq7madeUp42x" in published) == (True, False)


async def test_old_worker_obeys_the_limit_of_a_new_version(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    old = release(tmp_path / "1", OLD)
    new = release(tmp_path / "2", OLD.replace("@task", "@task(rate='1/hour')"))
    async with queue_worker(settings, queues=["none"], **new):
        await wait_for_workers(pool, 1)
        first, second = await to_thread(client.enqueue_items, "shop.welcome", [{"user": 1}] * 2)
        async with queue_worker(settings, **old, work_slots=3):
            await first.aresult(60)
        assert await second.astatus() == "runnable"
