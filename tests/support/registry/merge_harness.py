"""A harness and record builders for inventory merge tests."""

import base64
import struct
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from uuid import UUID, uuid4

from runlane.bridge.events import Envelope
from runlane.db.connection import Pool, Record
from runlane.inventory.merging.merge import merge
from runlane.inventory.merging.observations import MergeJob, MergeSummary
from runlane.scanning.tools import Category, parse_records
from runlane.scanning.tools import Record as ToolRecord
from tests.support.factories import insert_target, insert_workspace

START = datetime(2026, 12, 1, 10, 0, tzinfo=UTC)
TOOL_BY_CATEGORY = {
    Category.SUBDOMAINS: "dnsprobe",
    Category.PORTS_SCANNER: "portprobe",
    Category.HTTP_PROBE: "webprobe",
    Category.URL_DISCOVERY: "webcrawl",
    Category.VULNERABILITIES: "webcheck",
    Category.SCREENSHOT: "screenshot",
}


def at(minute: float) -> datetime:
    """Return the time this many minutes after `START`."""
    return START + timedelta(minutes=minute)


@dataclass(frozen=True, slots=True)
class MergeResult:
    """A merge's summary for each job, and the events that it published."""

    summaries: dict[UUID, MergeSummary]
    envelopes: list[Envelope]


async def discard_events(envelopes: Sequence[Envelope]) -> None:
    """Discard the events of a merge."""


@dataclass(slots=True)
class MergeHarness:
    """A workspace with one run, one target and one asset."""

    pool: Pool
    workspace_id: UUID
    run_id: UUID
    target_id: UUID
    asset_id: UUID
    number: int = field(default=0)

    @classmethod
    async def create(cls, pool: Pool, domain: str = "lab.test", host: str = "app.lab.test") -> MergeHarness:
        """Create the workspace. `host` has the address 127.7.0.3."""
        workspace_id = await insert_workspace(pool, "w")
        harness = cls(pool, workspace_id, uuid4(), uuid4(), uuid4())
        harness.run_id = await harness.add_run()
        harness.target_id = await harness.add_target("domain", domain)
        harness.asset_id = await harness.add_asset(host, "127.7.0.3")
        return harness

    async def add_run(self) -> UUID:
        run_id: UUID = await self.pool.fetchval(
            "INSERT INTO job_histories (workspace_id, name, definition) VALUES ($1, 'r', '{}') RETURNING id",
            self.workspace_id,
        )
        return run_id

    async def add_target(self, kind: str, value: str) -> UUID:
        return await insert_target(self.pool, self.workspace_id, kind, value)

    async def add_asset(self, value: str, *addresses: str) -> UUID:
        """Add an asset to the target, first seen at `START`."""
        asset_id: UUID = await self.pool.fetchval(
            """
            INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
            VALUES ($1, $2, $3, $4::text[]::inet[], $5, $5) RETURNING id
            """,
            self.workspace_id,
            self.target_id,
            value,
            list(addresses),
            START,
        )
        return asset_id

    def job(
        self,
        category: Category,
        *raws: object,
        minute: float = 0,
        coverage: Mapping[str, object] | None = None,
        **changes: object,
    ) -> MergeJob:
        """Build a complete, reachable job from raw records. `changes` overrides its fields."""
        parsed = parse_records(category, raws)
        assert parsed.reasons == {}, parsed.reasons
        return self.job_from_records(category, parsed.records, minute=minute, coverage=coverage, **changes)

    def job_from_records(
        self,
        category: Category,
        records: Collection[ToolRecord],
        *,
        minute: float = 0,
        coverage: Mapping[str, object] | None = None,
        **changes: object,
    ) -> MergeJob:
        """Like `job`, but with parsed records."""
        self.number += 1
        values: dict[str, object] = {
            "job_id": UUID(int=self.number),
            "attempt": 1,
            "workspace_id": self.workspace_id,
            "run_id": self.run_id,
            "target_id": self.target_id,
            "asset_id": None if category is Category.SUBDOMAINS else self.asset_id,
            "service_id": None,
            "tool_id": TOOL_BY_CATEGORY[category],
            "observed_at": at(minute),
            "complete": True,
            "reachable": True,
            "coverage": coverage or {},
            "records": records,
        }
        return MergeJob(**(values | changes))  # type: ignore[arg-type]

    async def merge(self, category: Category, *jobs: MergeJob) -> MergeResult:
        """Merge jobs in a new transaction."""
        envelopes: list[Envelope] = []

        async def announce(events: Sequence[Envelope]) -> None:
            envelopes.extend(events)

        async with self.pool.acquire() as conn, conn.transaction():
            summaries = await merge(conn, category, jobs, announce)
        return MergeResult(summaries, envelopes)

    async def row(self, sql: str, *arguments: object) -> Record:
        """Return the only row of a query in which `$1` is the workspace id."""
        rows = await self.rows(sql, *arguments)
        assert len(rows) == 1, rows
        return rows[0]

    async def rows(self, sql: str, *arguments: object) -> list[Record]:
        """Return the rows of a query in which `$1` is the workspace id."""
        return await self.pool.fetch(sql, self.workspace_id, *arguments)


def types(merged: MergeResult) -> list[str]:
    """Return the sorted event types."""
    return sorted(item.type for item in merged.envelopes)


def png(filling: bytes = b"") -> bytes:
    """Build the header of a 1280 × 800 PNG, followed by optional bytes that make it unique."""
    return b"\x89PNG\r\n\x1a\n" + struct.pack(">I4sII", 13, b"IHDR", 1280, 800) + filling


def screenshot(url: str, filling: bytes = b"") -> dict[str, object]:
    """Build a raw screenshot record."""
    return {"url": url, "png": base64.b64encode(png(filling)).decode()}
