"""A work item says that it waits for a slot, but only when more slots would let it start."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any
from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.processes import queue_worker as worker_module
from runlane.settings import Settings
from runlane.work import queries
from runlane.work.applications import mark_stopped, record_full_slots, register_kinds
from runlane.work.limits import build_rules
from runlane.work.model import ClaimedItem, WorkClaimRequest
from runlane_sdk import Limit, Payload, WorkKind
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import signed_in, text_of
from tests.support.waiting import until
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness, another_workspace, item
from tests.support.work.work_runner_harness import RunnerHarness, queue_worker

pytestmark = pytest.mark.integration

WAITING = "Waiting for a free slot. To run more at once, raise RUNLANE_WORK_SLOTS or add a worker."
BANK = Limit(name="bank", concurrency=1)


class Account(Payload):
    n: str | None = None


def define(name: str = "bill", **options: Any) -> WorkKind[Account]:
    return WorkKind(name=name, payload=Account, **options)


@dataclass(frozen=True)
class Site:
    """A workspace whose workers exist only as registrations. Items are read with the API's role."""

    queue: QueueHarness
    caller: Caller

    async def add_worker(
        self, name: str, *kinds: WorkKind[Account], full: str | None = "general", **options: Any
    ) -> None:
        kinds = kinds or (define(),)
        async with self.queue.pool.acquire() as conn, conn.transaction():
            await register_kinds(conn, kinds, name, **options)
            await record_full_slots(conn, name, {kind.name: full for kind in kinds} if full else {})

    async def add(self, kind: str = "bill", **changes: Any) -> UUID:
        (item_id,) = await self.queue.add(item(kind=kind, **changes))
        return item_id

    async def claim(self, kind: WorkKind[Account]) -> ClaimedItem:
        request = WorkClaimRequest("w", {"general": 1}, {kind.name: kind.lease}, limits=build_rules([kind]))
        async with self.queue.pool.acquire() as conn, conn.transaction():
            (claimed,) = await claim_items(conn, request)
        return claimed

    async def read_reason(self, item_id: UUID) -> str | None:
        """Return the item's `wait_reason`, after checking that the list says the same."""
        reason: str | None = (await self.caller.http.get(f"/v1/work-items/{item_id}")).json()["wait_reason"]
        listed = (await self.caller.http.get("/v1/work-items")).json()["items"]
        assert [each["wait_reason"] for each in listed if each["id"] == str(item_id)] == [reason]
        return reason


@pytest.fixture
def site(api: ApiHarness, caller: Caller) -> Site:
    return Site(QueueHarness(api.pool, caller.workspace_id), caller)


@pytest.mark.parametrize(
    ("claim_lane", "setting"), [("general", "RUNLANE_WORK_SLOTS"), ("async", "RUNLANE_WORK_ASYNC_SLOTS")]
)
async def test_item_names_the_setting_of_the_full_slots(
    site: Site, api: ApiHarness, claim_lane: str, setting: str
) -> None:
    await site.add_worker("w", full=claim_lane)
    waiting = await site.add()

    assert f"raise {setting} " in str(await site.read_reason(waiting))
    assert (await site.caller.http.get(f"/v1/work-items/{waiting}")).json()["warning"] is None
    async with signed_in(api, site.caller.workspace_id) as console:
        assert setting in text_of(await console.open(f"/work-items/{waiting}"))


async def test_item_has_no_reason_while_any_of_its_workers_has_a_free_slot(site: Site) -> None:
    await site.add_worker("full")
    await site.add_worker("free", full=None)

    assert await site.read_reason(await site.add()) is None


async def test_free_slots_of_workers_that_cannot_claim_the_item_do_not_count(site: Site) -> None:
    pool = site.queue.pool
    await site.add_worker("full")
    await site.add_worker("other kind", define("mail"), full=None)
    await site.add_worker("other queue", full=None, queues=["gpu"])
    await site.add_worker("other workspace", full=None, scope=[(await another_workspace(pool)).workspace_id])
    await site.add_worker("refusing", full=None)
    await site.add_worker("stopped", full=None)
    async with pool.acquire() as conn:
        await mark_stopped(conn, "stopped")
    waiting = await site.add()
    await pool.execute("UPDATE work_items SET refused_by = '{refusing}'")

    assert await site.read_reason(waiting) == WAITING


async def test_item_that_is_running_or_not_due_does_not_wait_for_a_slot(site: Site) -> None:
    await site.add_worker("w")
    running = await site.add()
    await site.claim(define())
    delayed = await site.add(delay=timedelta(hours=1))
    dependent = await site.add(after=(running,))
    successor = await site.add()
    await site.queue.pool.execute(
        "UPDATE work_items SET predecessor_id = $1 WHERE id = $2", running, successor
    )

    assert [await site.read_reason(each) for each in (running, delayed, dependent, successor)] == [None] * 4


@pytest.mark.parametrize("limit", [{"concurrency": 2}, {"rate": "2/hour"}])
async def test_limit_hides_the_reason_only_once_it_is_reached(site: Site, limit: dict[str, Any]) -> None:
    kind = define(**limit)
    await site.add_worker("w", kind)
    *_, last = [await site.add() for _ in range(3)]

    await site.claim(kind)
    assert await site.read_reason(last) == WAITING

    await site.claim(kind)
    assert await site.read_reason(last) is None


async def test_shared_limit_that_another_kind_has_reached_hides_the_reason(site: Site) -> None:
    refund = define("refund", limits=(BANK,))
    await site.add_worker("w", define(limits=(BANK,)), refund)
    await site.add("refund")
    waiting = await site.add()
    assert await site.read_reason(waiting) == WAITING

    await site.claim(refund)

    assert await site.read_reason(waiting) is None


async def test_only_the_first_item_of_an_ordered_key_waits_for_a_slot(site: Site) -> None:
    await site.add_worker("w", define(ordered=True, per="n"))
    items = [await site.add(limit_key=key) for key in ("1", "1", "2")]

    assert [await site.read_reason(each) for each in items] == [WAITING, None, WAITING]


async def test_executor_is_full_until_a_claim_leaves_a_slot_empty(work_runner: RunnerHarness) -> None:
    async with work_runner.executor() as executor:
        full = dict.fromkeys(executor.kinds, "general")
        assert executor.find_full_slots() == {}

        await work_runner.enqueue("succeed")
        await executor.claim("general")
        assert executor.find_full_slots() == full
        await executor.wait_until_idle()
        assert executor.find_full_slots() == full

        await executor.claim("general")
        assert executor.find_full_slots() == {}


async def test_worker_publishes_that_another_workspace_fills_its_slots(
    work_runner: RunnerHarness, settings: Settings, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_module, "SLOT_SAMPLE_INTERVAL", timedelta(milliseconds=20))
    other = await another_workspace(pool)
    await work_runner.enqueue("block")

    async with queue_worker(settings, work_slots=1):
        await work_runner.wait_for_log("begin")
        (waiting,) = await other.add(item(kind=work_runner.qualify("script")))

        async def is_waiting() -> bool:
            async with pool.acquire() as conn:
                return (await queries.get_item(conn, other.workspace_id, waiting)).wait_reason == WAITING

        await until(is_waiting)
        await other.cancel(waiting)
        work_runner.gate.touch()
        await until(lambda: pool.fetchval("SELECT count(full_slots) = 0 FROM work_kinds"))
