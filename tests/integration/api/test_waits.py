"""Requests with `wait`, and the SDK and CLI calls that send them.

Here a waiting request neither polls nor times out, so only a notification can end it.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from api import waits
from runlane.bridge.bus.audit import AuditContext
from runlane.cli.client import ApiClient, ClientProfile
from runlane.cli.commands.work import wait_for_item
from runlane.cli.errors import ExitCode
from runlane.cli.watch import poll_run
from runlane.core import names
from runlane.core.backoff import pause
from runlane.db.connection import Pool, open_connection
from runlane.db.listener import listening, notify_servers
from runlane.registry.runs.cancel import cancel_run
from runlane.work.states import MAX_LOSSES, SKIPPED
from runlane.workspaces.api_keys import revoke_key
from runlane_sdk import Client, WorkFailed
from runlane_sdk import client as sdk_client
from runlane_sdk._engine.run_state import StopRequest
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.databases import Database
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.waiting import WAIT_S, until
from tests.support.work.work_queue_harness import QueueHarness, item
from tests.support.work.worker_credentials import open_worker_pool

pytestmark = pytest.mark.integration

_LISTENERS = """
SELECT pid FROM pg_stat_activity
WHERE datname = current_database() AND query LIKE 'LISTEN "runlane_waits%' AND state = 'idle'
"""


class Sleepers:
    """Replaces the pause of waiting requests, and counts them."""

    def __init__(self) -> None:
        self.sleeping: set[asyncio.Event] = set()
        self.sleeps = 0

    async def pause(self, _duration: timedelta, changed: asyncio.Event) -> None:
        self.sleeps += 1
        self.sleeping.add(changed)
        try:
            await changed.wait()
        finally:
            self.sleeping.remove(changed)

    async def start[T](self, request: Awaitable[T]) -> asyncio.Future[T]:
        """Send a request, and return once it is waiting."""
        before = self.sleeps
        sent = asyncio.ensure_future(request)
        await until(lambda: self.sleeps > before or sent.done())
        assert not sent.done(), sent.result()
        return sent


@pytest_asyncio.fixture
async def sleepers(api: ApiHarness, monkeypatch: pytest.MonkeyPatch) -> Sleepers:
    await until(lambda: api.pool.fetchval(_LISTENERS))
    found = Sleepers()
    monkeypatch.setattr(waits, "pause", found.pause)
    return found


@pytest.fixture
def queue(pool: Pool, caller: Caller) -> QueueHarness:
    return QueueHarness(pool, caller.workspace_id)


@pytest_asyncio.fixture
async def url(api: ApiHarness) -> AsyncIterator[str]:
    async with served(api.app) as opened:
        yield opened
        api.app.state.resources.waits.begin_shutdown()


@pytest_asyncio.fixture
async def client(url: str, caller: Caller) -> AsyncIterator[Client]:
    with Client(url, caller.key) as opened:
        yield opened


async def read(caller: Caller, path: str, wait: float = 30, **query: str) -> Any:
    async with asyncio.timeout(WAIT_S):
        response = await caller.http.get(f"/v1/{path}", params={"wait": wait, **query})
    assert response.is_success, response.text
    return response.json()


async def complete(queue: QueueHarness, _item_id: UUID) -> None:
    await queue.complete(await queue.claim_one())


async def fail(queue: QueueHarness, _item_id: UUID) -> None:
    await queue.fail(await queue.claim_one())


async def time_out(queue: QueueHarness, _item_id: UUID) -> None:
    await queue.fail(await queue.claim_one(), reason="timeout")


async def cancel(queue: QueueHarness, item_id: UUID) -> None:
    await queue.cancel(item_id)


async def skip(queue: QueueHarness, _item_id: UUID) -> None:
    await queue.fail(await queue.claim_one(), reason=SKIPPED)


async def quarantine(queue: QueueHarness, _item_id: UUID) -> None:
    for number in range(MAX_LOSSES + 1):
        await queue.claim(worker=f"life {number}")
        await queue.expire_leases()


@pytest.mark.parametrize(
    ("end", "status"),
    [
        pytest.param(complete, "done", marks=pytest.mark.core),
        (fail, "failed"),
        (time_out, "failed"),
        (quarantine, "failed"),
        (cancel, "cancelled"),
        (skip, "cancelled"),
    ],
)
async def test_every_end_of_an_item_wakes_its_request_and_nothing_before_it_does(
    caller: Caller,
    queue: QueueHarness,
    sleepers: Sleepers,
    end: Callable[[QueueHarness, UUID], Awaitable[None]],
    status: str,
) -> None:
    other, item_id = await queue.add(item(1), item(2))
    waiting = await sleepers.start(read(caller, f"work-items/work_item:{item_id}"))

    await complete(queue, other)
    await queue.fail(await queue.claim_one(), transient=True)
    await queue.make_due()
    await end(queue, item_id)

    assert ((await waiting)["status"], sleepers.sleeps) == (status, 1)


async def test_skip_wakes_the_request_for_a_dependent(
    caller: Caller, queue: QueueHarness, sleepers: Sleepers
) -> None:
    first, dependent = await queue.add(item(1), item(2, after=(0,)))
    waiting = await sleepers.start(read(caller, f"work-items/{dependent}"))

    await skip(queue, first)

    assert (await waiting)["status"] == "cancelled"


async def test_batch_is_announced_in_a_few_notifications_that_no_worker_hears(
    database: Database, queue: QueueHarness
) -> None:
    item_ids = await queue.add(*map(item, range(450)))
    received: list[str | None] = []
    heard: list[object] = []
    async with (
        queue.pool.acquire() as conn,
        listening(conn, names.WAITS_CHANNEL, received.append),
        await open_worker_pool(database.owner) as worker_pool,
        worker_pool.acquire() as worker,
    ):
        for name in (names.WAITS_CHANNEL, names.WORK_STOPS_CHANNEL):
            await worker.add_listener(name, lambda *notification: heard.append(notification[-1]))
        refs = [each.ref for each in await queue.claim(450)]
        await QueueHarness(worker_pool, queue.workspace_id).complete(*refs)
        assert await queue.archive() == 450
        await notify_servers(conn, names.WAITS_CHANNEL, ["last"])
        await conn.execute(f"NOTIFY {names.WORK_STOPS_CHANNEL}, 'public'")
        await until(lambda: "last" in received and heard)
        await worker.reset()

    batches = [str(payload).split() for payload in received[:-1]]
    assert list(map(len, batches)) == [200, 200, 50]
    assert {UUID(each) for batch in batches for each in batch} == set(item_ids)
    assert heard == ["public"]


async def test_only_an_open_item_of_the_callers_workspace_is_awaited(
    api: ApiHarness, caller: Caller, flow: Flow, sleepers: Sleepers
) -> None:
    ended, open_id = await flow.queue.add(item(1), item(2))
    await flow.queue.cancel(ended)
    await flow.start(a=echo())

    assert (await read(caller, f"work-items/{ended}"))["status"] == "cancelled"
    assert (await read(caller, f"work-items/{open_id}", wait=0))["status"] == "runnable"
    assert (await read(caller, f"runs/{flow.id}", step="unknown"))["id"] == flow.id
    assert_problem(await caller.http.get(f"/v1/work-items/{uuid4()}?wait=30"), 404, "work_item.not_found")
    async with api.caller("theirs") as other, api.caller_in(caller.workspace_id, ["targets:read"]) as limited:
        for path, code in (
            (f"work-items/{open_id}", "work_item.not_found"),
            (f"runs/{flow.id}", "run.not_found"),
            (f"runs/{flow.id}/latest", "run.not_found"),
        ):
            assert_problem(await other.http.get(f"/v1/{path}?wait=30"), 404, code)
            assert_problem(await limited.http.get(f"/v1/{path}?wait=30"), 403, "key.permission")
    assert sleepers.sleeps == 0


@pytest.mark.parametrize("query", ["wait=31", "wait=-1", "wait=nan", "wait=1&until=soon", "wait=1&step=%00"])
async def test_invalid_wait_is_refused(caller: Caller, query: str) -> None:
    assert_problem(await caller.http.get(f"/v1/runs/{uuid4()}?{query}"), 422, "request.invalid")


async def test_key_that_is_revoked_during_the_wait_gets_no_result(
    caller: Caller, queue: QueueHarness, sleepers: Sleepers
) -> None:
    (item_id,) = await queue.add(item())
    waiting = await sleepers.start(caller.http.get(f"/v1/work-items/{item_id}?wait=30"))

    async with queue.pool.acquire() as conn, conn.transaction():
        assert await revoke_key(conn, await conn.fetchval("SELECT id FROM api_keys WHERE name = 'test'"))
    await complete(queue, item_id)

    assert (await waiting).status_code == 401


async def test_wait_that_runs_out_returns_the_open_item(caller: Caller, queue: QueueHarness) -> None:
    (item_id,) = await queue.add(item())

    assert (await read(caller, f"work-items/{item_id}", wait=0.05))["status"] == "runnable"


async def test_poll_covers_a_lost_notification(
    api: ApiHarness, caller: Caller, queue: QueueHarness, database: Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    durations = []
    (item_id,) = await queue.add(item())
    async with open_connection(database.owner) as conn:  # The listener stays on the former channel.
        await until(lambda: api.pool.fetchval(_LISTENERS))
        await conn.execute("UPDATE channel_secret SET secret = 'other'")

    async def cancel_and_pause(duration: timedelta, changed: asyncio.Event) -> None:
        durations.append(duration)
        await queue.cancel(item_id)
        await pause(duration, changed)

    monkeypatch.setattr(waits, "POLL_INTERVAL_S", 0.05)
    monkeypatch.setattr(waits, "pause", cancel_and_pause)

    assert (await read(caller, f"work-items/{item_id}"))["status"] == "cancelled"
    assert durations == [timedelta(seconds=0.05)]


async def test_end_during_an_outage_of_the_listener_is_noticed(
    caller: Caller, queue: QueueHarness, sleepers: Sleepers
) -> None:
    (item_id,) = await queue.add(item())
    waiting = await sleepers.start(read(caller, f"work-items/{item_id}"))

    await queue.pool.execute("SELECT pg_terminate_backend($1, 60000)", await queue.pool.fetchval(_LISTENERS))
    await queue.cancel(item_id)

    assert (await waiting)["status"] == "cancelled"


async def test_waiting_requests_hold_no_connection_and_end_at_shutdown(
    api: ApiHarness, caller: Caller, queue: QueueHarness, sleepers: Sleepers
) -> None:
    resources = api.app.state.resources
    (item_id,) = await queue.add(item())
    path = f"work-items/{item_id}"
    waiting = [await sleepers.start(read(caller, path)) for _ in range(resources.api_pool.get_max_size() + 1)]
    assert resources.api_pool.get_idle_size() == resources.api_pool.get_size()

    resources.waits.begin_shutdown()

    responses = [*await asyncio.gather(*waiting), await read(caller, path)]
    assert {each["status"] for each in responses} == {"runnable"}


async def test_requests_beyond_the_limits_are_answered_at_once(
    api: ApiHarness, caller: Caller, sleepers: Sleepers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(waits, "MAX_PER_WORKSPACE", 2)
    monkeypatch.setattr(waits, "MAX_WAITERS", 3)
    async with api.caller("theirs") as other:
        ours, theirs = (QueueHarness(api.pool, each.workspace_id) for each in (caller, other))
        (our_id,), (their_id,) = await ours.add(item()), await theirs.add(item())
        abandoned = [await sleepers.start(read(caller, f"work-items/{our_id}")) for _ in range(2)]
        assert (await read(caller, f"work-items/{our_id}"))["status"] == "runnable"
        waiting = [await sleepers.start(read(other, f"work-items/{their_id}"))]
        assert (await read(other, f"work-items/{their_id}"))["status"] == "runnable"

        for each in abandoned:
            each.cancel()
        await asyncio.wait(abandoned)
        waiting.append(await sleepers.start(read(other, f"work-items/{their_id}")))
        await theirs.cancel(their_id)

        assert [each["status"] for each in await asyncio.gather(*waiting)] == ["cancelled"] * 2
    assert not api.app.state.resources.waits._waiters


async def stop_run(flow: Flow, request: StopRequest) -> None:
    async with flow.queue.pool.acquire() as conn, conn.transaction():
        await cancel_run(conn, flow.queue.workspace_id, UUID(flow.id), AuditContext(), request)


@pytest.mark.parametrize(
    ("end", "status"),
    [
        (Flow.complete, "completed"),
        (Flow.crash, "failed"),
        (lambda flow: stop_run(flow, StopRequest.CANCEL), "cancelled"),
        (lambda flow: stop_run(flow, StopRequest.TIMEOUT), "failed"),
    ],
)
async def test_every_end_of_a_run_wakes_its_request_and_no_step_does(
    caller: Caller, flow: Flow, sleepers: Sleepers, end: Callable[[Flow], Awaitable[object]], status: str
) -> None:
    await flow.start(a=echo(), b=echo("a"))
    waiting = await sleepers.start(read(caller, f"runs/{flow.id}"))

    await flow.complete()
    await end(flow)
    await flow.advance()

    assert ((await waiting)["status"], sleepers.sleeps) == (status, 1)


async def test_sdk_waits_until_a_step_has_started_or_ended(
    flow: Flow, client: Client, sleepers: Sleepers
) -> None:
    await flow.start(a=echo(), b=echo("a"), repair=echo("b", when="failure"), c=echo("b"))
    started = await sleepers.start(client.await_run(flow.id, step_id="b"))
    ended = await sleepers.start(client.await_run(flow.id, step_id="b", until="ended"))
    skipped = await sleepers.start(asyncio.to_thread(client.wait_for_run, flow.id, step_id="repair"))

    await flow.complete()
    await flow.advance()
    assert (await started).statuses["b"] == "running"
    await until(lambda: sleepers.sleeps == 4)
    assert not ended.done()
    assert not skipped.done()

    await flow.complete()
    await flow.advance()
    assert (await ended).statuses["b"] == "completed"
    assert ((await skipped).statuses["repair"], (await skipped).status) == ("skipped", "running")


async def test_only_the_request_for_the_latest_run_follows_a_chain(
    caller: Caller, flow: Flow, sleepers: Sleepers
) -> None:
    await flow.save("loop", {"work": echo()}, repeat={"step": "work", "burst": 10})
    await flow.start_saved("loop")
    first = await sleepers.start(read(caller, f"runs/{flow.id}"))
    latest = await sleepers.start(read(caller, f"runs/{flow.id}/latest"))

    await flow.complete(result={})
    await flow.advance()
    assert (await first)["next_id"]
    await until(lambda: sleepers.sleeps == 3)
    await flow.complete()
    await flow.advance()

    assert ((await latest)["iteration"], (await latest)["status"]) == (2, "completed")


async def test_watch_is_woken_by_the_end(caller: Caller, flow: Flow, url: str, sleepers: Sleepers) -> None:
    await flow.start(a=echo())
    with ApiClient(ClientProfile(url, caller.key)) as cli:
        waiting = await sleepers.start(asyncio.to_thread(poll_run, cli, flow.id, 30))

        await flow.complete()
        await flow.advance()

        assert (await waiting)["status"] == "completed"


async def test_work_wait_is_woken_by_the_end(
    caller: Caller, queue: QueueHarness, url: str, sleepers: Sleepers
) -> None:
    (item_id,) = await queue.add(item())
    with ApiClient(ClientProfile(url, caller.key)) as cli:
        path = f"/v1/work-items/{item_id}"
        waiting = await sleepers.start(asyncio.to_thread(wait_for_item, cli, path, None))

        await fail(queue, item_id)

        assert (await waiting).exit_code is ExitCode.RUN_FAILED


async def test_async_waits_leave_the_executor_free_and_poll_beyond_the_clients_limit(
    queue: QueueHarness, client: Client, sleepers: Sleepers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sdk_client, "MAX_WAITING_REQUESTS", 3)
    item_ids = await queue.add(*map(item, range(5)))
    with ThreadPoolExecutor(1) as executor, monkeypatch.context() as patch:
        loop = asyncio.get_running_loop()
        patch.setattr(asyncio, "to_thread", lambda *call: loop.run_in_executor(executor, *call))
        results = asyncio.gather(*map(client.aresult, item_ids))
        await until(lambda: sleepers.sleeps == 3)
        assert await asyncio.to_thread(client.get_status, item_ids[0]) == "runnable"
        assert sleepers.sleeps == 3

        await queue.complete(*(each.ref for each in await queue.claim(5)), result=7)

        assert await results == [7] * 5


async def test_result_notices_that_a_dependency_fails_meanwhile(queue: QueueHarness, client: Client) -> None:
    first, _, last = await queue.add(item(1), item(2, after=(0,)), item(3, after=(1,)))
    asked = []
    get = client.get
    client.get = lambda path, query=None: asked.append(query) or get(path, query)
    waiting = asyncio.ensure_future(client.aresult(last))
    await until(lambda: len(asked) > 1)

    await fail(queue, first)

    with pytest.raises(WorkFailed, match=f"blocked by its dependency render_doc {first}"):
        await waiting
    assert asked[:2] == [None, {"wait": "1.000"}]
