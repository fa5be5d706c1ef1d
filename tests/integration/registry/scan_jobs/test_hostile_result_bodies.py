"""A forged or malformed result body affects only the jobs that it was submitted for."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from unittest.mock import Mock
from uuid import UUID

import pytest
import pytest_asyncio
from temporalio.testing import ActivityEnvironment

from activities import staged_results
from activities.results import EndedBatch, FinalizeInput, FinalizeResult, ResultActivities
from runlane.clients.storage import Storage
from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from runlane.registry.scan_jobs.staging import JobOutcome, ResultSubmission
from runlane.scanning.tools import parse_records, staged
from runlane.settings import Settings
from tests.support.registry.dispatched_run import RunShape, dispatched_run
from tests.support.scanner.scan_host import FakeScanWorker, enroll

pytestmark = [pytest.mark.integration, pytest.mark.slow]

QUARANTINED = "SELECT (summary ->> 'rejected')::int FROM job_attempts WHERE ended_at IS NOT NULL"
NAMES = "SELECT array_agg(value ORDER BY value) FROM assets WHERE path NOT IN (SELECT path FROM targets)"
ADD_OLD_NAME = """
INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
SELECT workspace_id, id, 'old.b.test', '2020-01-01', '2020-01-01' FROM targets WHERE value = 'b.test'
"""


@dataclass(frozen=True, slots=True)
class Batch:
    """A dispatch of one job, claimed by its host."""

    host: FakeScanWorker
    dispatch_id: UUID
    job: ClaimedJobRow

    def line(self, label: str) -> bytes:
        """Build a result line with one discovered subdomain."""
        name = f"{label}.{self.job.spec['host']}".encode()
        head = b'{"job":"%b","attempt":%d,"records":' % (str(self.job.job_id).encode(), self.job.attempt)
        return head + b'[{"name":"%b","records":{}}]}\n' % name

    async def stage(
        self, body: bytes, outcome: Outcome = Outcome.COMPLETED, coverage: Mapping[str, object] | None = None
    ) -> None:
        member = JobOutcome(
            self.job.job_id,
            self.job.attempt,
            outcome,
            None,
            complete=True,
            reachable=True,
            coverage=coverage or {},
        )
        delivery = ResultSubmission(
            self.host.worker_id, self.host.incarnation, self.dispatch_id, [member], body
        )
        assert (await self.host.stage(delivery)).accepted


@dataclass(frozen=True, slots=True)
class FinalizeHarness:
    """Two claimed batches of one run, and the activity that finalizes them."""

    pool: Pool
    results: ResultActivities
    honest: Batch
    hostile: Batch

    async def finalize(self, batches: Sequence[EndedBatch] | None = None) -> FinalizeResult:
        """Finalize these batches, or both by default."""
        both = [EndedBatch(str(batch.dispatch_id)) for batch in (self.honest, self.hostile)]
        return await ActivityEnvironment().run(
            self.results.finalize_batches, FinalizeInput(list(batches) if batches is not None else both)
        )

    async def finalize_all(self) -> None:
        """Finalize until no retry is left, as the workflow does."""
        result = await self.finalize()
        while result.retry:
            result = await self.finalize(result.retry)


@pytest_asyncio.fixture
async def harness(pool: Pool, workspace_id: UUID, settings: Settings) -> FinalizeHarness:
    results = ResultActivities(pool, Storage(settings.storage))
    hosts = [await enroll(pool, workspace_id) for _ in range(2)]
    run = await dispatched_run(pool, workspace_id, RunShape("dnsprobe", batches=2))
    claimed: list[Batch] = []
    for host, dispatch_id in zip(hosts, run.dispatches, strict=True):
        response = await host.claim(dispatch_id, "key", 1)
        claimed.append(Batch(host, dispatch_id, response.jobs[0]))
    return FinalizeHarness(pool, results, *claimed)


@pytest.mark.core
@pytest.mark.parametrize("is_first", [True, False])
async def test_body_cannot_overwrite_records_of_another_submission(
    harness: FinalizeHarness, is_first: bool
) -> None:
    deliveries = [
        (harness.honest, harness.honest.line("true")),
        (harness.hostile, harness.hostile.line("own") + harness.honest.line("forged")),
    ]
    for batch, body in reversed(deliveries) if is_first else deliveries:
        await batch.stage(body)

    await harness.finalize_all()

    assert await harness.pool.fetchval(NAMES) == ["own.b.test", "true.a.test"]


@pytest.mark.parametrize(
    "body",
    [
        b'{"job": 1, "attempt": 1, "records": []}',
        b'{"job": [], "attempt": 1, "records": []}',
        b'{"job": "no id", "attempt": 1, "records": []}',
        b'{"job": "%b", "attempt": 1e300, "records": []}' % str(UUID(int=1)).encode(),
        b"[]",
        b"\xff",
    ],
)
async def test_malformed_body_fails_only_its_own_job(harness: FinalizeHarness, body: bytes) -> None:
    await harness.honest.stage(harness.honest.line("true"))
    await harness.hostile.stage(body)

    await harness.finalize_all()

    statuses = {row["id"]: row["status"] for row in await harness.pool.fetch("SELECT id, status FROM jobs")}
    assert statuses == {harness.honest.job.job_id: "completed", harness.hostile.job.job_id: "failed"}
    assert await harness.pool.fetchval(NAMES) == ["true.a.test"]


@pytest.mark.core
async def test_long_line_is_merged_in_chunks(
    harness: FinalizeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staged_results, "LARGE_LINE_BYTES", 200)
    monkeypatch.setattr(staged, "RECORDS_PER_CHUNK", 2)
    names = [b'{"name":"n%d.b.test","records":{"TXT":["\\"}],[{"]}}' % number for number in range(7)]
    records = b",".join([*names, b"{}", names[0]])
    await harness.hostile.stage(harness.hostile.line("own").replace(b"[", b"[" + records + b","))
    await harness.honest.stage(harness.honest.line("true"))

    await harness.finalize_all()

    found = [*(f"n{number}.b.test" for number in range(7)), "own.b.test"]
    assert await harness.pool.fetchval(NAMES) == [*found, "true.a.test"]
    assert sorted(row[0] or 0 for row in await harness.pool.fetch(QUARANTINED)) == [0, 1]
    assert await harness.pool.fetchval("SELECT max((summary ->> 'read')::int) FROM job_attempts") == 10


@pytest.mark.parametrize(("last", "missed"), [(b"", 1), (b",{}", 0)], ids=["valid", "malformed"])
async def test_long_line_is_parsed_once_and_proves_absence_only_without_malformed_records(
    harness: FinalizeHarness, monkeypatch: pytest.MonkeyPatch, last: bytes, missed: int
) -> None:
    monkeypatch.setattr(staged_results, "LARGE_LINE_BYTES", 100)
    monkeypatch.setattr(staged, "RECORDS_PER_CHUNK", 1)
    monkeypatch.setattr(staged_results, "parse_records", parse := Mock(wraps=parse_records))
    await harness.pool.execute(ADD_OLD_NAME)
    body = harness.hostile.line("own").replace(b"]}", last + b"]}")
    await harness.hostile.stage(body, coverage={"zone": "b.test", "method": ["axfr"]})

    await harness.finalize([EndedBatch(str(harness.hostile.dispatch_id))])

    assert await harness.pool.fetchval("SELECT missed FROM assets WHERE value = 'old.b.test'") == missed
    assert parse.call_count == 1 + bool(last)


@pytest.mark.parametrize(
    ("was", "becomes"),
    [(b"},{", b"}{"), (b'"attempt"', b'"extra":1,"attempt"'), (b"]}\n", b"}\n"), (b"},{", b"},[{")],
    ids=["no comma", "other order", "no end", "unbalanced"],
)
async def test_malformed_long_line_fails_only_its_own_job(
    harness: FinalizeHarness, monkeypatch: pytest.MonkeyPatch, was: bytes, becomes: bytes
) -> None:
    monkeypatch.setattr(staged_results, "LARGE_LINE_BYTES", 200)
    monkeypatch.setattr(staged, "RECORDS_PER_CHUNK", 1)
    await harness.honest.stage(harness.honest.line("true"))
    body = harness.hostile.line("own").replace(b"[", b"[" + b'{"name":"own.b.test","records":{}},' * 9)
    await harness.hostile.stage(body.replace(was, becomes))

    await harness.finalize_all()

    statuses = {row["id"]: row["status"] for row in await harness.pool.fetch("SELECT id, status FROM jobs")}
    assert statuses == {harness.honest.job.job_id: "completed", harness.hostile.job.job_id: "failed"}
    assert await harness.pool.fetchval(NAMES) == ["true.a.test"]


async def test_body_with_too_many_values_is_rejected(
    harness: FinalizeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staged_results, "MAX_VALUES", 1_000)
    await harness.honest.stage(harness.honest.line("true"))
    await harness.hostile.stage(harness.hostile.line("own").replace(b"[", b"[" + b"{}," * 1_000))

    await harness.finalize_all()

    assert await harness.pool.fetchval("SELECT message FROM job_error_logs") == (
        "The job's stored result cannot be read: "
        "The job result has more than 1000 JSON values, which is too many to parse."
    )


async def test_bodies_over_the_size_budget_are_deferred(
    harness: FinalizeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(staged_results, "MAX_FINALIZE_BYTES", 10)
    await harness.honest.stage(harness.honest.line("true"))
    await harness.hostile.stage(harness.hostile.line("own"))

    first = await harness.finalize()
    second = await harness.finalize(first.retry)

    assert (first.jobs, len(first.retry), second.jobs, second.retry) == (1, 1, 1, [])
    assert await harness.pool.fetchval(NAMES) == ["own.b.test", "true.a.test"]


async def test_heartbeats_continue_while_large_body_is_parsed(
    harness: FinalizeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    heartbeats: list[object] = []
    environment = ActivityEnvironment()
    environment.on_heartbeat = lambda *details: heartbeats.append(details)
    monkeypatch.setattr("activities.heartbeats.HEARTBEAT_INTERVAL_S", 0.02)
    monkeypatch.setattr(staged_results, "LARGE_BODY_BYTES", 1_000)
    await harness.hostile.stage(harness.hostile.line("own").replace(b"[", b"[" + b"{}," * 100_000))

    batch = EndedBatch(str(harness.hostile.dispatch_id))
    await environment.run(harness.results.finalize_batches, FinalizeInput([batch]))

    assert await harness.pool.fetchval(QUARANTINED) == 100_000
    assert len(heartbeats) > 5


async def test_truncated_partial_result_leaks_no_token_fragment(harness: FinalizeHarness) -> None:
    token = "t0k3n" * 20
    record = b'{"name":"%b","text":"%b"},' % (b"n" * 70_000, token.encode())
    body = harness.hostile.line("own").replace(b"[", b"[" + record)
    await harness.hostile.stage(body, Outcome.FATAL)

    await harness.finalize_all()

    partial = await harness.pool.fetchval("SELECT partial FROM job_error_logs")
    assert partial
    assert "t0k3n" not in partial
