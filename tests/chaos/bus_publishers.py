"""Publishers of a storm of the bus: rows and their events in one transaction, as the product writes them.

Some transactions are rolled back, some lose their connection before the commit, some hesitate with it, so
that what was drawn later is committed earlier. Each publisher remembers what became of every event that it
wrote.
"""

import asyncio
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, TypeAlias
from uuid import UUID, uuid4

from runlane.bus import outbox
from runlane.bus.outbox import publish_best_effort
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.events import EVENT_CATALOG, Envelope, envelope
from runlane.events.payloads.inventory import AssetDiscovered, TargetCreated, VulnerabilityDetected
from runlane.events.payloads.scanning import JobCancelled, JobCreated
from runlane.tools.records import Severity
from tests.chaos.bus_tenants import Tenant
from tests.e2e.installation import AWAY

PUBLISHERS: Final = 4
MOST_JOBS: Final = 60
MOST_CANCELLED: Final = 30
MOST_TARGETS: Final = 5
MOST_OPEN: Final = 50
"""Runs of which a publisher remembers the jobs, to cancel some later."""

UNDONE: Final = 0.08
CUT_OFF: Final = 0.02
"""Shares of transactions that are rolled back, and that lose their connection instead of a commit."""

LATE: Final = 0.04
LATE_S: Final = (0.2, 1.5)
"""Share of transactions that hesitate, and how long."""

QUIET: Final = 0.05
"""Share of jobs that are told of without a transaction of their own."""

_CAUSED: Final = 0.2
"""Share of cancelled jobs that one act on their run has cancelled."""

_ADD_TARGETS: Final = """
WITH made AS (
  INSERT INTO targets (workspace_id, kind, value) SELECT $1, 'domain', unnest($2::text[]) RETURNING id, value
)
INSERT INTO assets (workspace_id, target_id, value, is_primary, first_seen, last_seen)
SELECT $1, id, value, true, statement_timestamp(), statement_timestamp() FROM made
RETURNING id, target_id, value
"""

_ADD_FINDING: Final = """
INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint, first_seen,
                             last_seen)
VALUES ($1, $2, 'storm', 'storm', $3, sha256(uuidv7()::text::bytea), statement_timestamp(),
        statement_timestamp())
RETURNING id
"""

_Jobs: TypeAlias = tuple[Tenant, UUID, list[UUID]]


class _UndoneError(Exception):
    """The transaction is not to be committed."""


@dataclass(slots=True)
class Ledger:
    """What became of every event that was written. `unknown`: those of commits that nobody answered."""

    committed: list[UUID] = field(default_factory=list)
    undone: list[UUID] = field(default_factory=list)
    unknown: list[list[UUID]] = field(default_factory=list)


@dataclass(slots=True)
class Deed:
    """What one transaction writes, and what the publisher has to remember once it is committed."""

    events: list[Envelope] = field(default_factory=list)
    remember: Callable[[], None] = lambda: None


Doing: TypeAlias = Callable[[Connection, Deed], Awaitable[None]]


class Publisher:
    """One of several. `quota`: events that it is to commit; `rate`: how many a second at most."""

    def __init__(
        self, pool: Pool, tenants: Sequence[Tenant], ledger: Ledger, *, seed: int, quota: int, rate: float
    ) -> None:
        self._pool = pool
        self._tenants = tenants
        self._ledger = ledger
        self._dice = random.Random(seed)
        self._quota = quota
        self._rate = rate
        self._jobs: deque[_Jobs] = deque(maxlen=MOST_OPEN)
        self._assets: deque[tuple[Tenant, UUID]] = deque(maxlen=MOST_OPEN)

    async def run(self) -> None:
        """Returns when its quota is committed."""
        while self._quota > 0:
            done = await self._act()
            self._quota -= done
            await asyncio.sleep(max(1, done) / self._rate)

    async def _act(self) -> int:
        tenant = self._dice.choice(self._tenants)
        chance = self._dice.random()
        if chance < 0.15:
            return await self._commit(lambda conn, deed: self._add_targets(conn, deed, tenant))
        if chance < 0.3 and self._assets:
            asset = self._assets.popleft()
            return await self._commit(lambda conn, deed: self._find(conn, deed, *asset))
        if chance < 0.6 and self._jobs:
            jobs = self._jobs.popleft()
            return await self._commit(lambda conn, deed: self._cancel(conn, deed, jobs))
        if chance < 0.6 + QUIET:
            return await self._create_quietly(tenant)
        return await self._commit(lambda conn, deed: self._create(conn, deed, tenant))

    async def _commit(self, doing: Doing) -> int:
        deed, is_committing = Deed(), False
        try:
            async with self._pool.acquire() as conn, conn.transaction():
                await doing(conn, deed)
                await outbox.insert(conn, deed.events)
                await self._hesitate(conn)
                is_committing = True
        except (_UndoneError, *AWAY):
            ids = [event.id for event in deed.events]
            if is_committing:
                self._ledger.unknown.append(ids)
            else:
                self._ledger.undone += ids
            return 0
        self._note(deed)
        return len(deed.events)

    async def _hesitate(self, conn: Connection) -> None:
        fate = self._dice.random()
        if fate < UNDONE:
            raise _UndoneError
        if fate < UNDONE + CUT_OFF:
            conn.terminate()
            raise _UndoneError
        if fate < UNDONE + CUT_OFF + LATE:
            await asyncio.sleep(self._dice.uniform(*LATE_S))

    async def _create_quietly(self, tenant: Tenant) -> int:
        deed = Deed()
        self._plan_jobs(deed, tenant)
        try:
            async with self._pool.acquire() as conn:
                is_told = await publish_best_effort(conn, deed.events)
        except AWAY:
            is_told = False
        if is_told:
            self._note(deed)
            return len(deed.events)
        # a commit that was not answered is counted as lost
        self._ledger.unknown.append([event.id for event in deed.events])
        return 0

    def _note(self, deed: Deed) -> None:
        self._ledger.committed += [event.id for event in deed.events]
        deed.remember()

    async def _create(self, _conn: Connection, deed: Deed, tenant: Tenant) -> None:
        self._plan_jobs(deed, tenant)

    def _plan_jobs(self, deed: Deed, tenant: Tenant) -> None:
        run_id, jobs = uuid4(), [uuid4() for _ in range(self._dice.randint(1, MOST_JOBS))]
        for job_id in jobs:
            payload = JobCreated(
                job_id=job_id, run_id=run_id, step_id="only", tool_id="noop", attempt=0, category="noop",
                target_id=None, asset_id=None,
            )  # fmt: skip
            subject = names.job_subject(job_id)
            deed.events.append(
                envelope(EVENT_CATALOG.job.created, payload, workspace_id=tenant.id, subject=subject)
            )
        deed.remember = lambda: self._jobs.append((tenant, run_id, jobs))

    async def _cancel(self, _conn: Connection, deed: Deed, jobs: _Jobs) -> None:
        tenant, run_id, created = jobs
        cause = "run" if self._dice.random() < _CAUSED else None
        for job_id in created[: self._dice.randint(1, MOST_CANCELLED)]:
            payload = JobCancelled(
                job_id=job_id, run_id=run_id, step_id="only", tool_id="noop", attempt=0, reason=None
            )
            subject = names.job_subject(job_id)
            leaf = EVENT_CATALOG.job.cancelled
            deed.events.append(envelope(leaf, payload, workspace_id=tenant.id, subject=subject, cause=cause))

    async def _add_targets(self, conn: Connection, deed: Deed, tenant: Tenant) -> None:
        values = [f"{uuid4().hex}.{tenant.domain}" for _ in range(self._dice.randint(1, MOST_TARGETS))]
        rows = await conn.fetch(_ADD_TARGETS, tenant.id, values)
        for row in rows:
            target = TargetCreated(
                target_id=row["target_id"], kind="domain", value=row["value"], network_id=None
            )
            subject = names.target_subject(row["target_id"])
            deed.events.append(
                envelope(EVENT_CATALOG.target.created, target, workspace_id=tenant.id, subject=subject)
            )
            asset = AssetDiscovered(
                asset_id=row["id"], target_id=row["target_id"], value=row["value"], run_id=uuid4()
            )
            subject = names.asset_subject(row["id"])
            deed.events.append(
                envelope(EVENT_CATALOG.asset.discovered, asset, workspace_id=tenant.id, subject=subject)
            )
        deed.remember = lambda: self._assets.extend((tenant, row["id"]) for row in rows)

    async def _find(self, conn: Connection, deed: Deed, tenant: Tenant, asset_id: UUID) -> None:
        severity = self._dice.choice(list(Severity))
        finding_id: UUID = await conn.fetchval(_ADD_FINDING, tenant.id, asset_id, severity)
        payload = VulnerabilityDetected(
            vulnerability_id=finding_id,
            asset_id=asset_id,
            check_id="storm",
            severity=severity.value,
            url=None,
        )
        subject = names.vulnerability_subject(finding_id)
        leaf = EVENT_CATALOG.vulnerability.detected
        deed.events.append(envelope(leaf, payload, workspace_id=tenant.id, subject=subject))
