"""Helpers for notification and streaming tests."""

from collections.abc import Sequence
from uuid import UUID, uuid4

from runlane.alerts.notifications import service as notification_service
from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, BusEvent, Envelope, envelope
from runlane.bridge.events.payloads import inventory, scanning
from runlane.core import names
from runlane.db.connection import Pool, Record
from runlane.settings import Settings
from runlane.workspaces.api_keys import NewKey, check_pepper, create_key
from tests.support.bus.event_bus import produce


def failed(workspace_id: UUID, run_id: UUID | None = None, reason: str = "fatal") -> Envelope:
    """Build a `job.failed` event."""
    job = uuid4()
    payload = scanning.JobFailed(
        job_id=job, run_id=run_id or job, step_id="ports", tool_id="portprobe", attempt=1,
        reason=reason, error_code="fatal", failures=1,
    )  # fmt: skip
    subject = names.job_subject(job)
    return envelope(EVENT_CATALOG.job.failed, payload, workspace_id=workspace_id, subject=subject)


def scan_failed(workspace_id: UUID, run_id: UUID | None = None) -> Envelope:
    """Build a `target.scan.failed` event, which has medium severity."""
    target = uuid4()
    payload = inventory.TargetScanPayload(target_id=target, run_id=run_id or target, reason="fatal")
    subject = names.target_subject(target)
    return envelope(EVENT_CATALOG.target.scan.failed, payload, workspace_id=workspace_id, subject=subject)


def cancelled(workspace_id: UUID, run_id: UUID) -> Envelope:
    """Build a `job.cancelled` event caused by cancelling a run. Its severity is info."""
    job = uuid4()
    payload = scanning.JobCancelled(
        job_id=job, run_id=run_id, step_id="ports", tool_id="portprobe", attempt=0, reason=None
    )
    subject = names.job_subject(job)
    return envelope(
        EVENT_CATALOG.job.cancelled, payload, workspace_id=workspace_id, subject=subject, cause="run"
    )


async def add_key(
    pool: Pool, settings: Settings, workspace_id: UUID, name: str, permissions: Sequence[str] = ("*",)
) -> str:
    """Create an API key and return its plaintext."""
    pepper = check_pepper(settings.key_pepper.get_secret_value())
    async with pool.acquire() as conn, conn.transaction():
        return (await create_key(conn, NewKey(name, workspace_id, permissions), pepper)).plaintext


async def sequence_events(pool: Pool, events: Sequence[Envelope] = ()) -> None:
    """Write events to the outbox and assign bus positions to all unsequenced rows."""
    if events:
        await produce(pool, events)
    has_more = True
    while has_more:
        async with pool.acquire() as conn, conn.transaction():
            numbered = await outbox.assign_sequences(conn, 1_000)
            has_more = numbered is None or bool(numbered.events)


async def notify(pool: Pool, events: Sequence[Envelope]) -> None:
    """Create notifications for one batch of events, as the lane does."""
    async with pool.acquire() as conn, conn.transaction():
        now = await conn.fetchval("SELECT clock_timestamp()")
        await notification_service.create_notifications(
            conn, [BusEvent(event, at, now) for at, event in enumerate(events, 1)]
        )


async def read_inbox(pool: Pool, recipient: str) -> list[Record]:
    """Return a recipient's notifications, oldest first."""
    return await pool.fetch("SELECT * FROM notifications WHERE recipient = $1 ORDER BY id", recipient)
