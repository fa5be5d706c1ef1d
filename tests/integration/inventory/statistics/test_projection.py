"""The projection lane: statistics match the events, and summaries match the inventory."""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from datetime import date, timedelta
from random import Random
from uuid import UUID, uuid4

import pytest
import structlog.testing
from redis.asyncio import Redis

from lanes import outages
from lanes.consumer import base, unordered
from lanes.sinks.projection import ProjectionSink
from lanes.tasks import summaries
from runlane.bridge.events import EVENT_CATALOG, BusEvent, Envelope, envelope
from runlane.bridge.events.payloads import automation, scanning
from runlane.core import names
from runlane.db.connection import Connection, Pool
from runlane.inventory.statistics import daily
from runlane.inventory.statistics import summaries as statistics_summaries
from runlane.inventory.statistics import summaries as summaries_db
from runlane.inventory.statistics.model import METRICS, Granularity
from runlane.maintenance import retention
from runlane.maintenance.model import Retention
from runlane.scanning.tools import Category
from runlane.settings import Settings
from tests.support.bus.event_bus import cancelled, created, lane, produce, relay, running
from tests.support.bus.inboxes import failed
from tests.support.bus.projections import project_events, refresh_summaries
from tests.support.factories import insert_run_target, insert_workspace
from tests.support.registry.merge_harness import MergeHarness
from tests.support.waiting import until

pytestmark = pytest.mark.integration

PORTS, FINDINGS, NAMES = Category.PORTS_SCANNER, Category.VULNERABILITIES, Category.SUBDOMAINS
WEB = Category.HTTP_PROBE
ORIGIN = "http://app.lab.test:8080/"
INVENTORY_COUNTS = """
SELECT (SELECT count(*) FROM assets a WHERE a.target_id = $1 AND a.gone_at IS NULL) AS assets,
       (SELECT count(*) FROM ports p JOIN assets a ON a.id = p.asset_id
        WHERE a.target_id = $1 AND a.gone_at IS NULL AND p.closed_at IS NULL) AS ports,
       (SELECT count(*) FROM asset_services s JOIN assets a ON a.id = s.asset_id
        WHERE a.target_id = $1 AND a.gone_at IS NULL AND s.closed_at IS NULL) AS services,
       (SELECT count(*) FROM vulnerabilities v JOIN assets a ON a.id = v.asset_id
        WHERE a.target_id = $1 AND v.status = 'open' AND v.severity = 'high') AS high
"""
SUMMARY_COUNTS = (
    "SELECT assets, ports, services, findings_high AS high FROM target_summaries WHERE target_id = $1"
)


@pytest.fixture
def _quick_lane(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(outages, "INITIAL_RETRY_DELAY", timedelta(milliseconds=5))
    monkeypatch.setattr(base, "IDLE_WAIT", timedelta(milliseconds=50))
    monkeypatch.setattr(unordered, "RETRY_DELAY", timedelta(milliseconds=100))
    monkeypatch.setattr(unordered, "RETRY_POLL_INTERVAL", timedelta(0))
    with structlog.testing.capture_logs():
        yield


class FlakySink(ProjectionSink):
    """A sink that writes and then fails on each given event, until that event has been retried alone."""

    def __init__(self, events: Sequence[Envelope]) -> None:
        self.failing = {event.id for event in events}

    async def handle(self, conn: Connection, events: Sequence[BusEvent]) -> None:
        await super().handle(conn, events)
        met = self.failing & {event.envelope.id for event in events}
        if met:
            self.failing -= met if len(events) == 1 else set()
            raise ValueError("no")


def completed(workspace_id: UUID) -> Envelope:
    job = uuid4()
    payload = scanning.JobCompleted(
        job_id=job, run_id=job, step_id="a", tool_id="noop", attempt=1, records=0, quarantined=0, new=0
    )
    return envelope(
        EVENT_CATALOG.job.completed, payload, workspace_id=workspace_id, subject=names.job_subject(job)
    )


def run_event(harness: MergeHarness, state: str) -> Envelope:
    leaf = (
        EVENT_CATALOG.workflow.run.completed if state == "completed" else EVENT_CATALOG.workflow.run.started
    )
    payload = automation.RunPayload(run_id=harness.run_id, name="r", kind="workflow", reason=None)
    subject = names.run_subject(harness.run_id)
    return envelope(leaf, payload, workspace_id=harness.workspace_id, subject=subject)


async def read_totals(pool: Pool, workspace_id: UUID) -> dict[str, int]:
    rows = await pool.fetch(
        "SELECT metric, sum(value)::int AS value FROM daily_statistics WHERE workspace_id = $1 GROUP BY 1",
        workspace_id,
    )
    return {row["metric"]: row["value"] for row in rows}


@pytest.mark.usefixtures("_quick_lane")
async def test_statistics_are_exact_despite_failures_restarts_and_stream_loss(
    pool: Pool, redis: Redis, settings: Settings, workspace_id: UUID
) -> None:
    sources = (created, completed, failed, cancelled)
    events = [source(workspace_id) for _ in range(60) for source in sources]
    sink = FlakySink(events[10:240:37])

    async def is_done(upto: int) -> bool:
        return (
            await pool.fetchval("SELECT last_seq FROM lane_checkpoints WHERE lane = 'projection'") or 0
        ) >= upto

    async with running(relay(settings)), running(lane(settings, sink)) as one, running(lane(settings, sink)):
        for start in range(0, 240, 80):
            await produce(pool, events[start : start + 80])
            await until(lambda start=start: is_done(start + 5))  # type: ignore[misc]  # bound now
            await one.restart()
            if start == 80:
                await redis.flushdb()
        await until(lambda: is_done(240))

    assert not sink.failing
    assert await read_totals(pool, workspace_id) == dict.fromkeys(
        ("jobs.created", "jobs.completed", "jobs.failed", "jobs.cancelled"), 60
    )


async def test_summary_matches_the_inventory_despite_reordered_and_repeated_events(
    pool: Pool,
) -> None:
    harness = await MergeHarness.create(pool)
    await insert_run_target(pool, harness.workspace_id, harness.run_id, harness.target_id)
    emitted = await merge_scans(harness)
    random = Random(7)
    for _ in range(3):
        events = random.sample(emitted, len(emitted))
        size = random.randint(1, 5)
        for start in range(0, len(events), size):
            await project_events(pool, events[start : start + size])
            await summaries.apply_changes(pool)
            await summaries.refresh_stale(pool)
    await refresh_summaries(pool)

    assert await pool.fetchrow(SUMMARY_COUNTS, harness.target_id) == await pool.fetchrow(
        INVENTORY_COUNTS, harness.target_id
    )
    summary = await pool.fetchrow("SELECT * FROM target_summaries WHERE target_id = $1", harness.target_id)
    assert summary is not None
    assert (summary["ports"], summary["findings_high"], summary["stale_since"]) == (2, 1, None)
    assert (summary["last_run_id"], summary["scanned_at"] is not None) == (harness.run_id, True)
    assert await read_totals(pool, harness.workspace_id) == {
        "hosts.discovered": 2,
        "hosts.disappeared": 1,
        "ports.opened": 3,
        "ports.closed": 1,
        "services.discovered": 3,
        "services.closed": 1,
        "runs.started": 1,
        "runs.completed": 1,
    }


async def test_large_run_is_queued_by_the_lane_and_applied_in_chunks(
    pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(statistics_summaries, "TARGETS_PER_RUN", 20)
    harness = await MergeHarness.create(pool)
    other = await harness.add_run()
    await pool.execute(
        """WITH made AS (
             INSERT INTO targets (workspace_id, kind, value)
             SELECT $1, 'domain', 'd' || n || '.test' FROM generate_series(1, 50) n RETURNING id
           ) INSERT INTO run_targets (workspace_id, run_id, target_id) SELECT $1, $2, id FROM made""",
        harness.workspace_id,
        harness.run_id,
    )
    await insert_run_target(pool, harness.workspace_id, other, harness.target_id)
    await project_events(pool, [run_event(harness, "started")])
    assert await pool.fetchval("SELECT count(*) FROM target_summaries") == 0
    assert (await summaries.apply_changes(pool)).targets == 20
    await project_events(pool, [run_event(harness, "completed")])  # restarts from the first target
    async with pool.acquire() as conn, conn.transaction():
        await statistics_summaries.queue_runs(conn, [(harness.workspace_id, other)])

    chunks = [(await summaries.apply_changes(pool)).targets for _ in range(4)]

    assert chunks == [21, 20, 10, 0]  # the small run does not wait for the large one
    rows = await pool.fetch("SELECT last_run_id, count(*)::int AS n FROM target_summaries GROUP BY 1")
    assert {row["last_run_id"]: row["n"] for row in rows} == {harness.run_id: 50, other: 1}
    assert await pool.fetchval("SELECT count(*) FROM pending_summary_runs") == 0


async def test_rebuilt_summaries_equal_incremental_ones(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await insert_run_target(pool, harness.workspace_id, harness.run_id, harness.target_id)
    await project_events(pool, await merge_scans(harness))
    await refresh_summaries(pool)
    summary = "SELECT to_jsonb(s) - 'invalidations' - 'refreshed_at' FROM target_summaries s"
    before = await pool.fetchval(summary)

    await pool.execute("DELETE FROM target_summaries")
    for _ in range(2):
        async with pool.acquire() as conn, conn.transaction():
            assert await summaries_db.rebuild_all(conn) == 1
        await refresh_summaries(pool)

    assert await pool.fetchval(summary) == before


async def test_events_alone_keep_the_counts_exact_after_every_scan(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)

    async def check_counts(events: Sequence[Envelope]) -> None:
        await project_events(pool, events)
        await refresh_summaries(pool)
        expected = await pool.fetchrow(INVENTORY_COUNTS, harness.target_id)
        assert await pool.fetchrow(SUMMARY_COUNTS, harness.target_id) == expected

    await merge_scans(harness, check_counts)


async def test_events_alone_keep_the_counts_exact_for_a_web_service_and_a_returning_host(pool: Pool) -> None:
    harness = await MergeHarness.create(pool, domain="app.lab.test")
    response = {"url": ORIGIN, "status": 200}
    scanned = {"address": "127.7.0.3", "ports": "1-9000"}
    absent = {"name": "app.lab.test", "absent": True}
    jobs = [
        (WEB, harness.job(WEB, response, minute=1)),
        *((PORTS, harness.job(PORTS, minute=minute, coverage=scanned)) for minute in (2, 3)),
    ]
    for misses in ((4, 5), (6, 7)):  # The same response is imported twice, with delayed misses in between.
        jobs += [(NAMES, harness.job(NAMES, absent, minute=minute)) for minute in misses]
        jobs.append((WEB, harness.job(WEB, response, minute=9, run_id=await harness.add_run())))

    seen = []
    for category, job in jobs:
        await project_events(pool, (await harness.merge(category, job)).envelopes)
        await refresh_summaries(pool)
        summary = await pool.fetchrow(SUMMARY_COUNTS, harness.target_id)
        assert summary is not None
        seen.append((summary["assets"], summary["services"]))

    assert seen == [(1, 1), (1, 1), (1, 0), (1, 0), (0, 0), (1, 1), (1, 1), (0, 0), (1, 1)]


async def test_large_run_builds_no_backlog_of_recounts(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await pool.execute(
        """WITH made AS (
             INSERT INTO targets (workspace_id, kind, value)
             SELECT $1, 'domain', 'd' || n || '.test' FROM generate_series(1, $3::int) n RETURNING id
           ) INSERT INTO run_targets (workspace_id, run_id, target_id) SELECT $1, $2, id FROM made""",
        harness.workspace_id,
        harness.run_id,
        statistics_summaries.TARGETS_PER_RUN + 1,
    )
    await project_events(pool, [await complete_run(harness)])

    assert await summaries.update_summaries(pool)

    assert await pool.fetchval("SELECT bool_and(stale_since IS NULL) FROM target_summaries")


async def test_closed_run_does_not_recount_a_target_without_findings(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await insert_run_target(pool, harness.workspace_id, harness.run_id, harness.target_id)
    await project_events(pool, [run_event(harness, "started")])
    await refresh_summaries(pool)

    await project_events(pool, [await complete_run(harness)])

    assert (await summaries.apply_changes(pool)).targets == 1
    assert await summaries.refresh_stale(pool) == 0
    assert await pool.fetchval("SELECT scanned_at IS NOT NULL FROM target_summaries")


@pytest.mark.parametrize("severity", ["info", "low", "medium", "high", "critical"])
async def test_closed_run_recounts_a_finding_whose_severity_changed(pool: Pool, severity: str) -> None:
    harness = await MergeHarness.create(pool)
    await insert_run_target(pool, harness.workspace_id, harness.run_id, harness.target_id)
    new_severity = "low" if severity == "high" else "high"
    for minute, value in enumerate((severity, new_severity)):
        finding = {"check": "a", "name": "a", "severity": value, "url": ORIGIN}
        merged = await harness.merge(FINDINGS, harness.job(FINDINGS, finding, minute=minute))
        await project_events(pool, merged.envelopes)
        await refresh_summaries(pool)

    await project_events(pool, [await complete_run(harness)])
    await refresh_summaries(pool)

    summary = await pool.fetchrow("SELECT * FROM target_summaries")
    assert summary is not None
    assert (summary[f"findings_{severity}"], summary[f"findings_{new_severity}"]) == (0, 1)


async def test_import_is_not_the_last_scan(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await insert_run_target(pool, harness.workspace_id, harness.run_id, harness.target_id)
    await pool.execute("UPDATE job_histories SET kind = 'import'")
    never_scanned = "SELECT last_run_id IS NULL AND scanned_at IS NULL FROM target_summaries"

    await project_events(pool, [await complete_run(harness)])
    await refresh_summaries(pool)

    assert await pool.fetchval(never_scanned)
    async with pool.acquire() as conn:
        await summaries_db.rebuild_all(conn)
    assert await pool.fetchval(never_scanned)


async def complete_run(harness: MergeHarness) -> Envelope:
    await harness.pool.execute(
        "UPDATE job_histories SET status = 'completed', started_at = now(), closed_at = now() WHERE id = $1",
        harness.run_id,
    )
    return run_event(harness, "completed")


async def merge_scans(
    harness: MergeHarness, after_scan: Callable[[Sequence[Envelope]], Awaitable[None]] | None = None
) -> list[Envelope]:
    """Merge scans in which records appear, disappear and partly return, and return their events."""
    emitted = [run_event(harness, "started"), await complete_run(harness)]

    async def scan(category: Category, *raws: object, minute: int, coverage: dict[str, object]) -> None:
        job = harness.job(category, *raws, minute=minute, coverage=coverage)
        events = (await harness.merge(category, job)).envelopes
        emitted.extend(events)
        if after_scan:
            await after_scan(events)

    ports: list[object] = [
        {"host": "app.lab.test", "address": "127.7.0.3", "port": port, "protocol": "tcp"} for port in (22, 80)
    ]
    findings: list[object] = [
        {"check": check, "name": check, "severity": "high", "url": f"{ORIGIN}{check}"} for check in "ab"
    ]
    scanned: dict[str, object] = {"address": "127.7.0.3", "ports": "1-100"}
    checked: dict[str, object] = {"url": ORIGIN, "checks": ["a", "b"]}
    zone: dict[str, object] = {"zone": "lab.test", "method": ["axfr"]}
    await scan(NAMES, {"name": "b.lab.test", "records": {}}, minute=1, coverage=zone)
    await scan(PORTS, *ports, minute=1, coverage=scanned)
    await scan(FINDINGS, *findings, minute=1, coverage=checked)
    for minute in (2, 3):
        await scan(NAMES, {"name": "app.lab.test", "records": {}}, minute=minute, coverage=zone)
        await scan(PORTS, ports[0], minute=minute, coverage=scanned)
        await scan(FINDINGS, minute=minute, coverage=checked)
    await scan(PORTS, *ports, minute=4, coverage=scanned)
    await scan(FINDINGS, findings[0], minute=4, coverage=checked)
    return emitted


async def test_summary_invalidated_during_a_recount_stays_stale(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await pool.execute(
        "INSERT INTO target_summaries (workspace_id, target_id) VALUES ($1, $2)",
        harness.workspace_id,
        harness.target_id,
    )
    seen = ([harness.workspace_id], [harness.target_id], [0])
    touched = run_event(harness, "completed")
    await project_events(pool, [touched])  # this run has no targets
    (event,) = (await harness.merge(NAMES, harness.job(NAMES, {"name": "lab.test", "records": {}}))).envelopes
    await project_events(pool, [event])

    await pool.execute(summaries_db._RECOUNT, *seen)  # with the invalidation count from before the event

    assert await pool.fetchval("SELECT stale_since IS NOT NULL AND assets = 2 FROM target_summaries")
    await refresh_summaries(pool)
    assert await pool.fetchval("SELECT stale_since IS NULL FROM target_summaries")


async def test_recount_skips_rows_locked_by_the_lane(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    await pool.execute(
        "INSERT INTO target_summaries (workspace_id, target_id) VALUES ($1, $2)",
        harness.workspace_id,
        harness.target_id,
    )
    async with pool.acquire() as other, other.transaction():
        await other.execute("UPDATE target_summaries SET invalidations = invalidations + 1")
        assert await summaries.refresh_stale(pool) == 0

    assert await summaries.refresh_stale(pool) == 1


async def test_each_workspace_gets_one_snapshot_and_event_per_day(pool: Pool) -> None:
    harness = await MergeHarness.create(pool)
    empty: UUID = await insert_workspace(pool, "e")
    await pool.execute(
        "INSERT INTO target_summaries (workspace_id, target_id) VALUES ($1, $2)",
        harness.workspace_id,
        harness.target_id,
    )
    await refresh_summaries(pool)
    assert await read_totals(pool, harness.workspace_id) == {}  # the workspace was created today
    await pool.execute("UPDATE workspaces SET created_at = created_at - interval '1 day'")
    for _ in range(3):
        await summaries.refresh_stale(pool)

    gauges = await read_totals(pool, harness.workspace_id)
    assert gauges.keys() == {name for name, kind in METRICS.items() if kind == "gauge"}
    assert (gauges["live.targets"], (await read_totals(pool, empty))["live.hosts"]) == (1, 0)
    emitted = await pool.fetch(
        "SELECT workspace_id, data FROM outbox WHERE type = 'statistic.snapshot.created'"
    )
    assert sorted(row["workspace_id"] for row in emitted) == sorted([harness.workspace_id, empty])


async def test_weekly_points_sum_counters_and_use_the_latest_gauge(pool: Pool, workspace_id: UUID) -> None:
    rows = [("jobs.failed", 1), ("live.hosts", 5)]
    for day in (date(2026, 11, 29), date(2026, 11, 30), date(2026, 12, 1)):
        for metric, value in rows:
            await pool.execute(
                "INSERT INTO daily_statistics VALUES ($1, $2, $3, $4)",
                workspace_id,
                metric,
                day,
                value + day.day,
            )
    request = daily.SeriesQuery(["jobs.failed", "live.hosts"], 3, date(2026, 12, 1), Granularity.WEEK)
    async with pool.acquire() as conn:
        found = await daily.read_series(conn, workspace_id, request)

    assert [(point.metric, point.since.day, point.value) for point in found] == [
        ("jobs.failed", 23, 30),
        ("jobs.failed", 30, 33),
        ("live.hosts", 23, 34),
        ("live.hosts", 30, 6),
    ]


async def test_old_days_are_pruned_and_statistics_are_read_by_index(pool: Pool, workspace_id: UUID) -> None:
    await pool.execute(
        "INSERT INTO daily_statistics SELECT $1, m, current_date - n, 1 FROM generate_series(0, 999) n,"
        " unnest($2::text[]) m",
        workspace_id,
        list(METRICS)[:10],
    )
    await pool.execute(
        """WITH made AS (
             INSERT INTO targets (workspace_id, kind, value)
             SELECT $1, 'domain', 'd' || n || '.test' FROM generate_series(1, 3000) n RETURNING id
           )
           INSERT INTO target_summaries (workspace_id, target_id, stale_since) SELECT $1, id, NULL FROM made
        """,
        workspace_id,
    )
    await pool.execute("ANALYZE daily_statistics, target_summaries")

    read = await pool.fetch(
        f"EXPLAIN (COSTS OFF) {daily._READ_SERIES}", workspace_id, ["jobs.failed"], None, 30, "day"
    )
    stale = await pool.fetch(f"EXPLAIN (COSTS OFF) {summaries_db._STALE}", 50)
    (rule,) = (rule for rule in retention.build_prune_rules(Retention()) if rule.table == "daily_statistics")
    async with pool.acquire() as conn:
        pruned = await retention.prune_rows(conn, rule, 10_000)

    assert "daily_statistics_pkey" in str(read)
    assert "Seq Scan" not in str(read)
    assert "target_summaries_stale" in str(stale)
    assert pruned == 10 * (1_000 - retention.STATISTICS_DAYS)
