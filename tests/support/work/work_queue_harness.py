"""A harness that runs each work queue operation in its own transaction."""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.db.connection import Pool, encode_json
from runlane.work.admin import cancel_items, retry_item
from runlane.work.claims import claim
from runlane.work.completion import complete_items
from runlane.work.dead_letters import fail_attempts
from runlane.work.enqueue import enqueue
from runlane.work.expired_leases import time_until_recovery
from runlane.work.leases import confirm_stops, release_leases, renew_leases
from runlane.work.model import (
    AttemptFailure,
    AttemptSuccess,
    ClaimedItem,
    ClaimRef,
    EnqueueResult,
    ItemSelector,
    LeaseRenewal,
    NewItem,
    ReportResult,
    WorkClaimRequest,
)
from runlane.work.states import GRACE, SNOOZE_LIMIT
from runlane.work.sweeps import archive_items, find_archivable
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.factories import insert_workspace
from tests.support.work.single_claims import claim_items

KIND: Final = "render_doc"
OTHER_KIND: Final = "extract_assertions"
LEASES: Final = {KIND: DEFAULT_LEASE, OTHER_KIND: DEFAULT_LEASE}


def item(n: object = None, **changes: Any) -> NewItem:
    """Build an item, by default in the general queue with priority 5."""
    values: dict[str, Any] = {
        "kind": KIND,
        "queue": "general",
        "priority": 5,
        "payload": encode_json({"n": n}),
    }
    return NewItem(**(values | changes))


@dataclass(frozen=True, slots=True)
class QueueHarness:
    """Queue operations for one workspace. Worker operations span all workspaces."""

    pool: Pool
    workspace_id: UUID

    async def enqueue(self, *items: NewItem) -> list[EnqueueResult]:
        async with self.pool.acquire() as conn, conn.transaction():
            return await enqueue(conn, self.workspace_id, items)

    async def add(self, *items: NewItem) -> list[UUID]:
        return [result.id for result in await self.enqueue(*items)]

    async def claim(
        self,
        capacity: int = 1,
        worker: str = "w1",
        recent: Sequence[UUID] = (),
        recent_queues: Sequence[str] = (),
        **claim_lanes: int,
    ) -> list[ClaimedItem]:
        request = WorkClaimRequest(
            worker,
            {**claim_lanes, "general": capacity},
            LEASES,
            recent_workspaces=tuple(recent),
            recent_queues=tuple(recent_queues),
        )
        async with self.pool.acquire() as conn, conn.transaction():
            return await claim_items(conn, request)

    async def claim_one(self, worker: str = "w1") -> ClaimRef:
        (claimed,) = await self.claim(1, worker)
        return claimed.ref

    async def complete(self, *refs: ClaimRef, **changes: Any) -> list[ReportResult]:
        async with self.pool.acquire() as conn, conn.transaction():
            return await complete_items(conn, [AttemptSuccess(ref, **changes) for ref in refs])

    async def fail(self, *refs: ClaimRef, transient: bool = False, **changes: Any) -> list[ReportResult]:
        fields: dict[str, Any] = {"error": "it broke", "is_transient": transient, "max_attempts": 3} | changes
        async with self.pool.acquire() as conn, conn.transaction():
            return await fail_attempts(conn, [AttemptFailure(ref, **fields) for ref in refs])

    async def snooze(self, *refs: ClaimRef, **changes: Any) -> list[ReportResult]:
        times: dict[str, Any] = {"delay": timedelta(hours=1), "snooze_limit": timedelta(days=1)}
        return await self.fail(*refs, reason=SNOOZE_LIMIT, had_no_effect=True, **(times | changes))

    async def renew(self, *refs: ClaimRef, lease: timedelta = DEFAULT_LEASE, **changes: Any) -> set[UUID]:
        async with self.pool.acquire() as conn, conn.transaction():
            return await renew_leases(conn, [LeaseRenewal(ref, lease, **changes) for ref in refs])

    async def release(self, *refs: ClaimRef) -> set[UUID]:
        async with self.pool.acquire() as conn, conn.transaction():
            return await release_leases(conn, refs)

    async def cancel(self, *ids: UUID) -> list[UUID]:
        async with self.pool.acquire() as conn, conn.transaction():
            return await cancel_items(conn, self.workspace_id, ItemSelector(ids=ids), AuditContext())

    async def confirm_stop(self, ref: ClaimRef) -> None:
        async with self.pool.acquire() as conn:
            await confirm_stops(conn, [ref])

    async def retry(self, item_id: UUID) -> None:
        async with self.pool.acquire() as conn, conn.transaction():
            await retry_item(conn, self.workspace_id, item_id, AuditContext())

    async def archive(self, days: int = 0, limit: int = 1_000) -> int:
        async with self.pool.acquire() as conn, conn.transaction():
            return len(await archive_items(conn, await find_archivable(conn, UUID(int=0), limit, days), days))

    async def expire_leases(self, by: timedelta = GRACE + timedelta(seconds=1)) -> None:
        """Backdate all leases and attempts so that a fresh lease expired `by` ago."""
        back = DEFAULT_LEASE + by
        await self.pool.execute(
            """UPDATE work_items SET lease_expires_at = lease_expires_at - $1::interval
               WHERE status = 'running'""",
            back,
        )
        await self.pool.execute(
            """UPDATE work_attempts SET claimed_at = claimed_at - $1::interval,
                 lease_until = lease_until - $1::interval""",
            back,
        )

    async def make_due(self) -> None:
        """Make every runnable item due now."""
        await self.pool.execute("UPDATE work_items SET run_after = now() WHERE status = 'runnable'")

    async def status(self, *ids: UUID) -> list[str]:
        rows = await self.pool.fetch(
            "SELECT id, status FROM work_items WHERE id = ANY($1::uuid[])", list(ids)
        )
        found = {row["id"]: row["status"] for row in rows}
        return [found[item_id] for item_id in ids]

    async def row(self, item_id: UUID) -> dict[str, Any]:
        return dict(await self.pool.fetchrow("SELECT * FROM work_items WHERE id = $1", item_id) or {})

    async def outcomes(self, item_id: UUID) -> list[str | None]:
        rows = await self.pool.fetch(
            "SELECT outcome FROM work_attempts WHERE item_id = $1 ORDER BY attempt", item_id
        )
        return [row["outcome"] for row in rows]

    async def events(self, item_id: UUID) -> list[str]:
        rows = await self.pool.fetch(
            "SELECT type FROM outbox WHERE subject = $1 AND type LIKE 'work_item.%' ORDER BY id",
            f"work_item/{item_id}",
        )
        return [row["type"].removeprefix("work_item.") for row in rows]


async def another_workspace(pool: Pool) -> QueueHarness:
    """Return a harness for a new workspace."""
    workspace_id: UUID = await insert_workspace(pool, "other")
    return QueueHarness(pool, workspace_id)


def claimed_ids(claimed: Sequence[ClaimedItem]) -> list[UUID]:
    return [claim.ref.id for claim in claimed]


async def time_until_due(conn, worker, claim_lane, kinds, *, horizon, rules=()):
    """Return how long a worker would wait before it asks again for an item or an expired lease."""
    leases = dict.fromkeys(kinds, timedelta(minutes=1))
    request = WorkClaimRequest(
        worker, {claim_lane: 0}, leases, limits=rules, may_recover=False, horizon=horizon
    )
    async with conn.transaction():
        delays = [each.due_in for each in (await claim(conn, request)).outlooks.values()]
    delays.append(await time_until_recovery(conn))
    return min((each for each in delays if each is not None), default=None)
