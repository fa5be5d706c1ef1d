# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue worker's part of a sync. It reads a tracker's changes, and then advances the retests."""

import asyncio
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Final
from uuid import UUID

from sqlalchemy import func, update

from runlane.alerts.integrations import tickets
from runlane.alerts.integrations.model import TICKET_KINDS, DeliveryState, KnownTicket, clamp_retry_after
from runlane.alerts.integrations.replay import replay_deliveries
from runlane.alerts.integrations.secrets import IntegrationRef, decrypt_secrets
from runlane.alerts.integrations.service import IntegrationRow, build_event, get_integration, is_integration
from runlane.alerts.integrations.ticket_sync.handlers import SYNC
from runlane.alerts.integrations.ticket_sync.retests import advance_retests
from runlane.alerts.integrations.transports.registry import build_ticket_transports
from runlane.alerts.integrations.transports.tickets import CLOCK_MARGIN, Tracker, TrackerError, get_known
from runlane.alerts.integrations.transports.transport import Endpoint
from runlane.alerts.messages.model import MAX_VALUE, sanitize_text
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import EVENT_CATALOG
from runlane.clients.egress_policy import EgressPolicy
from runlane.clients.ssrf_guard import open_client
from runlane.core.crypto import Keyring
from runlane.core.errors import NotFound, RunlaneError
from runlane.db import query, tables
from runlane.db.connection import Pool
from runlane.inventory.findings.conditions import IS_OPEN
from runlane.work import kinds
from runlane.work.functions import CallContext, WorkerFunctions
from runlane.work.payloads import TicketSync

READ_TIMEOUT_S: Final = 600
MAX_CATCH_UP: Final = timedelta(days=7)
"""Changes before this are not listed. They are found by reading the tickets one by one."""

RECHECKS_PER_SYNC: Final = 10
"""Tickets that are read one by one, which finds deletions and whatever a list of changes left out."""

_LEAST_RECENTLY_CHECKED: Final = f"""
SELECT t.key, t.url, t.link FROM {tickets.WITH_FINDINGS}
WHERE t.workspace_id = $1 AND t.integration_id = $2 AND v.{IS_OPEN}
  AND t.checked_at < clock_timestamp() - interval '1 hour'
ORDER BY t.checked_at LIMIT {RECHECKS_PER_SYNC}
"""


@dataclass(frozen=True, slots=True)
class TicketSyncer:
    keyring: Keyring
    policy: EgressPolicy
    ca_file: str = ""

    def register(self, functions: WorkerFunctions) -> None:
        functions.add_function(SYNC, self._sync)

    async def _sync(self, call: CallContext, request: TicketSync) -> None:
        ref = IntegrationRef(call.workspace_id, UUID(request.integration_id))
        with suppress(NotFound):  # The integration or a finding was deleted meanwhile.
            async with call.pool.acquire() as conn:
                now: datetime = await conn.fetchval("SELECT clock_timestamp()")
                integration = await get_integration(conn, ref)
            if integration.status == "active" and integration.kind in TICKET_KINDS:
                if not integration.held_until or integration.held_until < now:
                    await self._poll(call, integration, now)
                await advance_retests(call.pool, integration)

    async def _poll(self, call: CallContext, integration: IntegrationRow, now: datetime) -> None:
        """Read a tracker's changes. Its failure is stored instead of raised, since the next sync retries."""
        ref, error, retry_after_s = IntegrationRef(call.workspace_id, integration.id), None, None
        since = max(integration.polled_at or now, now - MAX_CATCH_UP) - CLOCK_MARGIN
        try:
            async with call.pool.acquire() as conn:
                credentials = await decrypt_secrets(conn, ref, self.keyring)
            endpoint = Endpoint(integration.kind, integration.config, credentials.secrets)
            async with asyncio.timeout(READ_TIMEOUT_S), open_client(self.policy, self.ca_file) as client:
                tracker = build_ticket_transports(self.policy)[integration.kind].connect(
                    client, endpoint, now
                )
                await _read(call.pool, ref, tracker, since)
        except TrackerError as refusal:
            error, retry_after_s = str(refusal), refusal.result.retry_after_s
        except RunlaneError as failure:
            error = sanitize_text(failure.detail, MAX_VALUE)
        except TimeoutError:
            error = f"Reading the tracker's changes took more than {READ_TIMEOUT_S} s."
        await _end_poll(call, ref, now, error, retry_after_s)


async def _read(pool: Pool, ref: IntegrationRef, tracker: Tracker, since: datetime) -> None:
    async for page in tracker.list_changed(since):
        async with pool.acquire() as conn:
            await tickets.store_versions(conn, ref, page)
    for key, url, link in await pool.fetch(_LEAST_RECENTLY_CHECKED, ref.workspace_id, ref.integration_id):
        row = update(tables.tickets).filter_by(**asdict(ref), key=key, url=url)
        async with pool.acquire() as conn:  # First, so that a ticket that cannot be read blocks no other.
            await query.execute(conn, row.values(checked_at=query.clock_timestamp()))
        ticket = await get_known(tracker, KnownTicket(key, url, link))
        async with pool.acquire() as conn:
            if ticket:
                await tickets.store_versions(conn, ref, [ticket])
            else:
                await query.execute(conn, row.values(state=tickets.TicketState.MISSING))


async def _end_poll(
    call: CallContext,
    ref: IntegrationRef,
    started_at: datetime,
    error: str | None,
    retry_after_s: float | None,
) -> None:
    """Store a poll's outcome. Report the start of an outage, and at its end resend what failed meanwhile."""
    async with call.pool.acquire() as conn, conn.transaction():
        before = await get_integration(conn, ref, lock=True)
        polled_at = before.polled_at or started_at
        values: dict[str, object] = {"poll_error": error, "polled_at": polled_at if error else started_at}
        if retry_after_s:
            until = query.clock_timestamp() + clamp_retry_after(retry_after_s)
            values["held_until"] = func.greatest(tables.integrations.c.held_until, until)
        await query.execute(conn, update(tables.integrations).where(is_integration(ref)).values(values))
        if error and not before.poll_error:
            cause = {"delivery_id": call.item_id, "cause": kinds.SYNC_TICKETS.name, "error": error}
            failed = build_event(
                EVENT_CATALOG.integration.sync.failed, before, str(call.item_id), None, **cause
            )
            await outbox.insert(conn, [failed])
        elif before.poll_error and not error and before.status == "active":
            since, audit = polled_at - CLOCK_MARGIN, AuditContext(reason="The tracker is available again.")
            while (await replay_deliveries(conn, ref, since, DeliveryState.FAILED, audit)).has_more:
                pass
