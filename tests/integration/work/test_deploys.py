"""Workers with different versions of an application, and with different applications."""

import asyncio
from asyncio import to_thread
from contextlib import AsyncExitStack
from pathlib import Path
from uuid import UUID

import pytest
from structlog.testing import capture_logs

from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.queue_worker import register_application, run_queue_worker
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
from tests.support.work.work_runner_harness import queue_worker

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


def release(folder: Path, source: str, module: str = "shop") -> dict[str, object]:
    """Write an application, and return its worker's settings."""
    folder.mkdir(exist_ok=True)
    (folder / f"{module}.py").write_text(f"from runlane_sdk import hook, task\n{source}\n")
    return {"work_apps": module, "work_app_dir": folder, "work_drain_timeout_s": 60}


async def wait_for_workers(pool: Pool, count: int) -> None:
    await until(lambda: pool.fetchval("SELECT count(*) = $1 FROM work_kinds WHERE live_until > now()", count))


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
            ids = await to_thread(client.enqueue_many, "welcome", batch)
            expected.update(zip(ids, (each.get("lang", "en") for each in batch), strict=True))
            await asyncio.sleep(0.1)

    async def wait_for_refusals(workers: int) -> None:
        await until(
            lambda: pool.fetchval(
                "SELECT count(DISTINCT w) = $1 FROM work_items, unnest(refused_by) w", workers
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


async def test_item_that_no_worker_can_run_says_so_and_waits(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    old = release(tmp_path / "1", OLD)
    new = release(tmp_path / "2", NEW.replace("@task", "@task(queue='renamed')"))
    await register_application(settings.model_copy(update=new))
    sent = await to_thread(client.enqueue, "welcome", {"user": 1, "lang": "de"})
    with pytest.raises(TimeoutError, match="No running worker has this task"):
        await sent.aresult(0)

    await pool.execute("UPDATE work_kinds SET live_until = now() - interval '11 minutes'")
    async with queue_worker(settings, **old):
        await until(lambda: pool.fetchval("SELECT refused_by FROM work_items"))
        found = await to_thread(client.get_item, sent.id)
        assert "No running worker can parse" in str(found.warning)
        assert "lang: Extra inputs" in str(found.last_error)
        with pytest.raises(ApiError, match="lang: Extra inputs"):
            await to_thread(client.enqueue, "welcome", {"user": 1, "lang": "de"})

        async with queue_worker(settings, **new):
            assert await sent.aresult(60) == "de"
    assert await pool.fetchval("SELECT attempt FROM work_items") == 2


async def test_second_application_cannot_take_a_name_in_use(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    blog = settings.model_copy(update=release(tmp_path / "blog", OLD, "blog"))
    twin = settings.model_copy(update=release(tmp_path / "twin", OLD))
    async with queue_worker(settings, **release(tmp_path / "shop", OLD)):
        await wait_for_workers(pool, 1)
        with capture_logs() as lines:
            await register_application(twin)
        assert "work_tasks_shared" in [line["event"] for line in lines]
        (tmp_path / "twin/pyproject.toml").write_text("[project]\nname = 'twin'")
        with pytest.raises(Invalid, match="belongs to the application 'shop', so 'twin'"):
            await register_application(twin)

    waiting = await to_thread(client.enqueue, "welcome", {"user": 1})
    with pytest.raises(Invalid, match="'shop', so 'blog'"):
        await register_application(blog)
    await waiting.acancel()
    await register_application(blog)
    assert await pool.fetchval("SELECT array_agg(spec ->> 'application') FROM work_kinds") == ["blog"]


async def test_worker_stops_if_its_name_is_taken_while_it_starts(
    settings: Settings, pool: Pool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def register_both(settings: Settings) -> Program:
        program = await register_application(settings)
        async with pool.acquire() as conn:
            await register_kinds(conn, [WorkKind(name="welcome", payload=Payload)], "rival")
        return program

    monkeypatch.setattr("runlane.queue_worker.register_application", register_both)
    with pytest.raises(Invalid, match="so 'shop' cannot define it"):
        await run_queue_worker(settings.model_copy(update=release(tmp_path, OLD)), asyncio.Event())


async def test_refused_item_does_not_count_toward_the_rate(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    await register_application(settings.model_copy(update=release(tmp_path / "2", NEW)))
    await to_thread(client.enqueue, "welcome", {"user": 1, "lang": "de"})
    readable = await to_thread(client.enqueue, "welcome", {"user": 1})
    old = release(tmp_path / "1", OLD.replace("@task", "@task(rate='1/hour')"))
    async with queue_worker(settings, **old):
        assert await readable.aresult(60) == "en"


async def test_reload_survives_a_broken_edit(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    with capture_logs() as lines:
        async with queue_worker(settings, **release(tmp_path / "app", OLD), work_reload=True):
            await wait_for_workers(pool, 1)
            release(tmp_path / "app", "def (")
            await until(lambda: "work_reload_failed" in [line["event"] for line in lines])
            release(tmp_path / "app", NEW)
            await until(lambda: [line["event"] for line in lines].count("worker_started") == 2)
            sent = await to_thread(client.enqueue, "welcome", {"user": 1, "lang": "de"})
            assert await sent.aresult(60) == "de"


async def test_hooks_surround_the_process_and_its_attempts(
    settings: Settings, pool: Pool, client: Client, tmp_path: Path
) -> None:
    async with queue_worker(settings, **release(tmp_path, HOOKS)):
        await wait_for_workers(pool, 1)
        _, last = await to_thread(client.enqueue_many, "welcome", [{"user": 0}, {"user": 1}])
        await client.aresult(last, 60)

    calls = ", ".join((tmp_path / "hooks").read_text().splitlines())
    assert calls == "start, stop, start, before, error division by zero, after, before, after, stop"
