"""Publishers that write rows and events in one transaction and record each outcome.

Some transactions roll back, some lose their connection, and some commit late and therefore out of order.
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID, uuid4

from runlane.bridge.bus import outbox
from runlane.bridge.bus.outbox import publish_best_effort
from runlane.bridge.events import EVENT_CATALOG, Envelope, envelope
from runlane.bridge.events.payloads.inventory import AssetDiscovered, TargetCreated, VulnerabilityDetected
from runlane.bridge.events.payloads.scanning import JobCancelled, JobCreated
from runlane.core import names
from runlane.core.severities import RecordSeverity
from runlane.db.connection import Connection, Pool
from tests.chaos.bus_tenants import Tenant
from tests.e2e.installation import DATABASE_ERRORS

PUBLISHERS: Final = 4
MAX_JOBS: Final = 60
MAX_CANCELLED: Final = 30
MAX_TARGETS: Final = 5
MAX_OPEN: Final = 50
"""The number of recent runs whose jobs may be cancelled later."""

ROLLBACK_RATE: Final = 0.08
DISCONNECT_RATE: Final = 0.02
"""The fractions of transactions that roll back and that lose their connection."""

DELAY_RATE: Final = 0.04
DELAY_S: Final = (0.2, 1.5)
"""The fraction of commits that are delayed, and the range of the delay."""

BEST_EFFORT_RATE: Final = 0.05
"""The fraction of writes that use best-effort publishing."""

_RUN_CANCEL_RATE: Final = 0.2
"""The fraction of job cancellations attributed to a cancelled run."""

_ADD_TARGETS: Final = """
WITH inserted AS (
  INSERT INTO targets (workspace_id, kind, value) SELECT $1, 'domain', unnest($2::text[]) RETURNING id, value
)
INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
SELECT $1, id, value, statement_timestamp(), statement_timestamp() FROM inserted
RETURNING id, target_id, value
"""

_ADD_FINDING: Final = """
WITH finding AS (
  INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint, first_seen,
                               last_seen)
  VALUES ($1, $2, 'chaos', 'chaos', $3, sha256(uuidv7()::text::bytea), statement_timestamp(),
          statement_timestamp())
  RETURNING *
)
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, observed_id, key, first_seen, last_seen)
SELECT workspace_id, id, asset_id, id, fingerprint, first_seen, last_seen FROM finding
RETURNING finding_id
"""

type _Jobs = tuple[Tenant, UUID, list[UUID]]


class _RollbackError(Exception):
    """Raised to roll back the transaction."""


@dataclass(slots=True)
class Ledger:
    """Event ids by outcome. `unknown` holds transactions whose commit was not acknowledged."""

    committed: list[UUID] = field(default_factory=list)
    rolled_back: list[UUID] = field(default_factory=list)
    unknown: list[list[UUID]] = field(default_factory=list)


@dataclass(slots=True)
class Action:
    """The events of one transaction, and a callback for after its commit."""

    events: list[Envelope] = field(default_factory=list)
    on_commit: Callable[[], None] = lambda: None


type Writer = Callable[[Connection, Action], Awaitable[None]]


class Publisher:
    """A publisher that commits `quota` events at up to `rate` per second."""

    def __init__(
        self, pool: Pool, tenants: Sequence[Tenant], ledger: Ledger, *, seed: int, quota: int, rate: float
    ) -> None:
        self._pool = pool
        self._tenants = tenants
        self._ledger = ledger
        self._rng = random.Random(seed)
        self._quota = quota
        self._rate = rate
        self._jobs: deque[_Jobs] = deque(maxlen=MAX_OPEN)
        self._assets: deque[tuple[Tenant, UUID]] = deque(maxlen=MAX_OPEN)

    async def run(self) -> None:
        while self._quota > 0:
            done = await self._act()
            self._quota -= done
            await asyncio.sleep(max(1, done) / self._rate)

    async def _act(self) -> int:
        tenant = self._rng.choice(self._tenants)
        chance = self._rng.random()
        if chance < 0.15:
            return await self._commit(lambda conn, action: self._add_targets(conn, action, tenant))
        if chance < 0.3 and self._assets:
            asset = self._assets.popleft()
            return await self._commit(lambda conn, action: self._add_finding(conn, action, *asset))
        if chance < 0.6 and self._jobs:
            jobs = self._jobs.popleft()
            return await self._commit(lambda conn, action: self._cancel(conn, action, jobs))
        if chance < 0.6 + BEST_EFFORT_RATE:
            return await self._create_best_effort(tenant)
        return await self._commit(lambda conn, action: self._create(conn, action, tenant))

    async def _commit(self, write: Writer) -> int:
        action, is_committing = Action(), False
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                await write(conn, action)
                await outbox.insert(conn, action.events)
                await self._inject_fault(conn)
                is_committing = True
        except (_RollbackError, *DATABASE_ERRORS):
            ids = [event.id for event in action.events]
            if is_committing:
                self._ledger.unknown.append(ids)
            else:
                self._ledger.rolled_back += ids
            return 0
        self._record_commit(action)
        return len(action.events)

    async def _inject_fault(self, conn: Connection) -> None:
        chance = self._rng.random()
        if chance < ROLLBACK_RATE:
            raise _RollbackError
        if chance < ROLLBACK_RATE + DISCONNECT_RATE:
            conn.terminate()
            raise _RollbackError
        if chance < ROLLBACK_RATE + DISCONNECT_RATE + DELAY_RATE:
            await asyncio.sleep(self._rng.uniform(*DELAY_S))

    async def _create_best_effort(self, tenant: Tenant) -> int:
        action = Action()
        self._plan_jobs(action, tenant)
        try:
            async with self._pool.acquire() as conn:
                is_published = await publish_best_effort(conn, action.events)
        except DATABASE_ERRORS:
            is_published = False
        if is_published:
            self._record_commit(action)
            return len(action.events)
        # A reported failure may still have committed.
        self._ledger.unknown.append([event.id for event in action.events])
        return 0

    def _record_commit(self, action: Action) -> None:
        self._ledger.committed += [event.id for event in action.events]
        action.on_commit()

    async def _create(self, _conn: Connection, action: Action, tenant: Tenant) -> None:
        self._plan_jobs(action, tenant)

    def _plan_jobs(self, action: Action, tenant: Tenant) -> None:
        run_id, jobs = uuid4(), [uuid4() for _ in range(self._rng.randint(1, MAX_JOBS))]
        for job_id in jobs:
            payload = JobCreated(
                job_id=job_id, run_id=run_id, step_id="only", tool_id="noop", attempt=0, category="noop",
                target_id=None, asset_id=None,
            )  # fmt: skip
            subject = names.job_subject(job_id)
            action.events.append(
                envelope(EVENT_CATALOG.job.created, payload, workspace_id=tenant.id, subject=subject)
            )
        action.on_commit = lambda: self._jobs.append((tenant, run_id, jobs))

    async def _cancel(self, _conn: Connection, action: Action, jobs: _Jobs) -> None:
        tenant, run_id, created = jobs
        cause = "run" if self._rng.random() < _RUN_CANCEL_RATE else None
        for job_id in created[: self._rng.randint(1, MAX_CANCELLED)]:
            payload = JobCancelled(
                job_id=job_id, run_id=run_id, step_id="only", tool_id="noop", attempt=0, reason=None
            )
            subject = names.job_subject(job_id)
            leaf = EVENT_CATALOG.job.cancelled
            action.events.append(
                envelope(leaf, payload, workspace_id=tenant.id, subject=subject, cause=cause)
            )

    async def _add_targets(self, conn: Connection, action: Action, tenant: Tenant) -> None:
        values = [f"{uuid4().hex}.{tenant.domain}" for _ in range(self._rng.randint(1, MAX_TARGETS))]
        rows = await conn.fetch(_ADD_TARGETS, tenant.id, values)
        for row in rows:
            target = TargetCreated(
                target_id=row["target_id"], kind="domain", value=row["value"], network_id=None
            )
            subject = names.target_subject(row["target_id"])
            action.events.append(
                envelope(EVENT_CATALOG.target.created, target, workspace_id=tenant.id, subject=subject)
            )
            asset = AssetDiscovered(
                asset_id=row["id"], target_id=row["target_id"], value=row["value"], run_id=uuid4()
            )
            subject = names.asset_subject(row["id"])
            action.events.append(
                envelope(EVENT_CATALOG.asset.discovered, asset, workspace_id=tenant.id, subject=subject)
            )
        action.on_commit = lambda: self._assets.extend((tenant, row["id"]) for row in rows)

    async def _add_finding(self, conn: Connection, action: Action, tenant: Tenant, asset_id: UUID) -> None:
        severity = self._rng.choice(list(RecordSeverity))
        finding_id: UUID = await conn.fetchval(_ADD_FINDING, tenant.id, asset_id, severity)
        payload = VulnerabilityDetected(
            vulnerability_id=finding_id,
            asset_id=asset_id,
            check_id="chaos",
            severity=severity.value,
            url=None,
        )
        subject = names.vulnerability_subject(finding_id)
        leaf = EVENT_CATALOG.vulnerability.detected
        action.events.append(envelope(leaf, payload, workspace_id=tenant.id, subject=subject))
