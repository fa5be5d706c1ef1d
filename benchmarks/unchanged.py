"""What 50,000 hosts cost while nothing changes: background work, the end of a run, and pages.

An idle installation gives the cost of an empty hour. Each periodic job then runs in a database of 50,000
hosts, and its CPU time is added as often as it runs in an hour. The end of a run is compared with a database
of 1,000 hosts, and each page with one count of all findings.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from statistics import median
from typing import Final
from uuid import UUID

import asyncpg

from benchmarks import cpu
from benchmarks.growth import SET_UNLOGGED, database_url, temporary_database
from benchmarks.installation import announce
from benchmarks.report import Bound
from lanes.tasks import backlogs, summaries
from runlane.cli.platform import Platform
from runlane.db.connection import Pool
from runlane.inventory.projects.membership import REEVALUATION_INTERVAL_H
from runlane.maintenance.model import HOUR, SWEEPS, SweepPart
from runlane.registry.runs.advance import AdvanceRequest
from runlane.settings import Settings
from tests.support.api_harness import open_api
from tests.support.console.client import ConsoleClient, signed_in
from tests.support.factories import insert_workspace
from tests.support.registry.run_changes import advance_run
from tests.support.registry.sweep_harness import SweepHarness, open_sweep_harness

SMALL: Final = 1_000
LARGE: Final = 50_000
IDLE_S: Final = 120
ROUNDS: Final = 9
MAX_TRANSACTIONS_PER_MINUTE: Final = 550
MAX_PAGE_RATIO: Final = 4
PAGES: Final = ("/", "/findings", "/search?q=c4ca4238", "/search?q=nginx", "/search?q=nothing-like-this")

# Each target has 1,000 hosts. A host has four services and two findings, and every hundredth an exposure.
# The project has the first target, and the last of 90 daily runs saw everything.
_ROWS: Final = """
INSERT INTO targets (workspace_id, kind, value)
SELECT id, 'domain', 't' || n || '.bench.test' FROM workspaces, generate_series(0, {hosts} / 1000 - 1) n;
INSERT INTO target_summaries (workspace_id, target_id) SELECT workspace_id, id FROM targets;
INSERT INTO job_histories (id, workspace_id, name, definition, status, owner, started_at, closed_at)
SELECT uuidv7(make_interval(days => -n)), id, 'Daily', '{{"name": "daily", "jobs": {{}}}}', 'completed',
       'bench', now() - make_interval(days => n), now() - make_interval(days => n)
FROM workspaces, generate_series(0, 89) n;
CREATE TEMPORARY TABLE last AS SELECT id AS run FROM job_histories ORDER BY id DESC LIMIT 1;
INSERT INTO run_targets (workspace_id, run_id, target_id)
SELECT t.workspace_id, h.id, t.id FROM job_histories h, targets t;
INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, closed_at)
SELECT workspace_id, id, 'web', 0, 'web', 'webprobe', 'completed', closed_at FROM job_histories;
INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
SELECT workspace_id, id, left(md5(n::text), 8) || '.' || value, ARRAY['10.0.0.0'::inet + n],
       now() - make_interval(days => 89 - n % 89), now()
FROM generate_series(0, {hosts} - 1) n JOIN targets ON value = 't' || n / 1000 || '.bench.test' ORDER BY n;
INSERT INTO asset_addresses (workspace_id, asset_id, address)
SELECT workspace_id, id, addresses[1] FROM assets;
INSERT INTO asset_services (workspace_id, asset_id, address, port, protocol, server, tls, first_seen,
                            last_seen)
SELECT workspace_id, id, addresses[1], port, 'tcp',
       'nginx/1.' || CASE WHEN port = 80 AND (addresses[1] - '10.0.0.0') % 100 = 0 THEN 2.0 ELSE 27.0 END,
       CASE WHEN port = 443 THEN jsonb_build_object('not_after', first_seen + interval '100 days') END,
       first_seen, last_seen
FROM assets, unnest('{{80,443,8080,8443}}'::int[]) port ORDER BY id;
INSERT INTO ports (workspace_id, asset_id, address, port, protocol, first_seen, last_seen)
SELECT workspace_id, asset_id, address, port, protocol, first_seen, last_seen FROM asset_services;
INSERT INTO vulnerabilities (workspace_id, asset_id, service_id, port, tool_id, check_id, name, severity,
                             fingerprint, first_seen, last_seen)
SELECT workspace_id, asset_id, id, port, 'webcheck', 'check-' || (address - '10.0.0.0') % 120, 'Finding',
       ('{{info,low,medium,high}}'::text[])[1 + (address - '10.0.0.0') % 4], sha256(id::text::bytea),
       first_seen, last_seen
FROM asset_services WHERE port < 1000;
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, service_id, observed_id, key, first_seen,
                               last_seen)
SELECT workspace_id, id, asset_id, service_id, id, fingerprint, first_seen, last_seen FROM vulnerabilities;
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, observed_at,
                              attributes)
SELECT workspace_id, run, id, asset_id, 'service', true, last_seen, '{{}}' FROM asset_services, last UNION ALL
SELECT workspace_id, run, id, asset_id, 'finding', true, last_seen, jsonb_build_object('severity', severity)
FROM vulnerabilities, last;
INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, category, asset_id, subject_id, spec,
                  status, completed_at)
SELECT workspace_id, run, 'web', 'webprobe', 'probe', 'http_probe', asset_id, id, '{{"host": "bench.test"}}',
       'completed', last_seen - interval '1 hour'
FROM asset_services, last WHERE port <> 8443;
INSERT INTO projects (workspace_id, name) SELECT id, 'team' FROM workspaces;
INSERT INTO project_rules (workspace_id, project_id, kind, value)
SELECT workspace_id, id, 'domain', 't0.bench.test' FROM projects;
INSERT INTO feeds (name, uri, is_scheduled, is_replacement, status, active_serial, records, published_at)
VALUES ('osv', '', false, false, 'loaded', 1, 1, now());
INSERT INTO advisories VALUES ('osv', 1, 'B-1', 'CVE-2099-1', now(), 'A', 'high', NULL, false, NULL, false);
INSERT INTO advisory_ranges VALUES ('osv', 1, '', 'nginx', 'b', 'affected', '<1.3.0', '1.3.0', '', '', '');
"""

_TRANSACTIONS: Final = "SELECT sum(xact_commit + xact_rollback)::float8 FROM pg_stat_database"
_LAST_RUN: Final = "SELECT id FROM job_histories ORDER BY id DESC LIMIT 1"
_REOPEN: Final = """
WITH steps AS (UPDATE run_steps SET closed_at = clock_timestamp() WHERE run_id = $1)
UPDATE job_histories SET status = 'running', closed_at = NULL WHERE id = $1
"""
# No index has all these columns, so this reads the table.
_COUNT_FINDINGS: Final = """
SELECT count(*) FROM vulnerabilities WHERE workspace_id = (SELECT id FROM workspaces)
GROUP BY status, severity_rank, is_exploited, verdict, assignee_id, due_on, project_due_on
"""
_BACKENDS: Final = "SELECT array_agg(pid) FROM pg_stat_activity WHERE datname = current_database()"


@dataclass(frozen=True, slots=True)
class Estate:
    pool: Pool
    sweeps: SweepHarness
    operator: ConsoleClient
    member: ConsoleClient
    """Limited to a project of 1,000 hosts."""
    run_id: UUID

    async def evaluate_project(self) -> None:
        await self.pool.execute("UPDATE projects SET due_at = now()")
        while await backlogs.evaluate_projects(self.pool):
            pass

    async def match_all(self) -> None:
        """Do the matching that the nightly sweep has requested, without its delay."""
        await self.pool.execute("UPDATE pending_matches SET due_at = now()")
        await self.sweeps.sweep(SweepPart.EXPOSURES)

    async def close_run(self) -> None:
        async with self.pool.acquire() as conn, conn.transaction():
            await conn.execute(_REOPEN, self.run_id)
            if (await advance_run(conn, AdvanceRequest(self.run_id, "bench"))).needs_exposures:
                raise RuntimeError("The run waits for services that have not changed.")

    async def measure_cpu_s(self, job: Callable[[], Awaitable[object]], rounds: int) -> float:
        """Return the mean CPU time that `job` takes in this process and in PostgreSQL."""
        pids = await self.pool.fetchval(_BACKENDS)
        database_s, started_s = cpu.spent_by(pids), time.process_time()
        for _ in range(rounds):
            await job()
        return (time.process_time() - started_s + max(0.0, cpu.spent_by(pids) - database_s)) / rounds

    async def measure_database_ms(self, *jobs: Callable[[], Awaitable[object]]) -> list[float]:
        """Return the mean CPU time that each job takes in PostgreSQL, once its connection is open.

        The jobs take turns, because a shared machine's speed changes within seconds.
        """
        for job in jobs:
            await job()
        pids = await self.pool.fetchval(_BACKENDS)
        totals_s = dict.fromkeys(jobs, 0.0)
        for job in jobs * ROUNDS:
            before_s = cpu.spent_by(pids)
            await job()
            totals_s[job] += cpu.spent_by(pids) - before_s
        return [1000 * total_s / ROUNDS for total_s in totals_s.values()]


async def measure(platform: Platform, pool: Pool) -> list[Bound]:
    """Measure the idle installation, which must be empty, and then both estates."""
    await asyncio.sleep(30)  # Until the statistics of its start have been written.
    spent_s, transactions = sum(cpu.spent(platform.stack).values()), await pool.fetchval(_TRANSACTIONS)
    await asyncio.sleep(IDLE_S)
    empty_s = (sum(cpu.spent(platform.stack).values()) - spent_s) * 3600 / IDLE_S
    per_minute = (await pool.fetchval(_TRANSACTIONS) - transactions) * 60 / IDLE_S
    async with (
        create_estate(platform, SMALL) as small_database,
        create_estate(platform, LARGE) as large_database,
        open_estate(*small_database) as small,
        open_estate(*large_database) as large,
    ):
        compared = [await compare_closing(small, large), *await compare_pages(large)]
        hour_s = empty_s + await measure_hour_s(large)
        return [
            Bound("idle transactions a minute", per_minute, MAX_TRANSACTIONS_PER_MINUTE, False, ""),
            Bound(f"CPU of an hour: {empty_s:.0f} s, then {hour_s:.0f} s", hour_s / empty_s, 1.5, False, "×"),
            *compared,
        ]


async def measure_hour_s(estate: Estate) -> float:
    """Return the CPU seconds that the periodic jobs take in an average hour."""
    jobs: list[tuple[str, timedelta, Callable[[], Awaitable[object]]]] = [
        ("summaries", summaries.POLL_INTERVAL, partial(summaries.update_summaries, estate.pool)),
        ("project", REEVALUATION_INTERVAL_H * HOUR, estate.evaluate_project),
        *((part, s.every, partial(estate.sweeps.sweep, part)) for s in SWEEPS.values() for part in s.parts),
        ("nightly matching", SWEEPS["advisories"].every, estate.match_all),
    ]
    await estate.match_all()  # What the last scan has left.
    total_s = 0.0
    for name, every, job in jobs:
        once_s = await estate.measure_cpu_s(
            job, ROUNDS if every < HOUR else 1
        )  # CPU time has steps of 10 ms.
        total_s += (hourly_s := once_s * (HOUR / every))
        announce(f"{name}: {once_s:.3f} CPU s, {hourly_s:.2f} an hour")
    return total_s


async def compare_closing(small: Estate, large: Estate) -> Bound:
    """Time the end of a run in both estates, in turns."""
    samples: tuple[list[float], list[float]] = [], []
    for _ in range(ROUNDS):
        for estate, times in zip((small, large), samples, strict=True):
            started = time.perf_counter()
            await estate.close_run()
            times.append(1000 * (time.perf_counter() - started))
    small_ms, large_ms = map(median, samples)
    text = f"closing a run: {small_ms:.0f} ms, then {large_ms:.0f} ms"
    return Bound(text, large_ms / small_ms, 1.5, False, "×", is_timed=True)


async def compare_pages(estate: Estate) -> list[Bound]:
    """Compare the database CPU of each page with that of counting all findings."""
    count = partial(estate.pool.fetch, _COUNT_FINDINGS)
    bounds = []
    for name, client in (("operator", estate.operator), ("limited member", estate.member)):
        for path in PAGES:
            page_ms, count_ms = await estate.measure_database_ms(partial(client.open, path), count)
            text = f"{name}, {path}: {page_ms:.0f} ms ÷ {count_ms:.0f} ms"
            bounds.append(Bound(text, page_ms / count_ms, MAX_PAGE_RATIO, False, "×", is_timed=True))
    return bounds


@asynccontextmanager
async def create_estate(platform: Platform, hosts: int) -> AsyncIterator[tuple[Settings, Pool]]:
    """Fill a temporary database, match it, and let a scan see all of its services again."""
    stack, name = platform.stack, f"unchanged_{hosts}"
    urls = {"database_api_url": stack.urls.database_api, "database_system_url": stack.urls.database_system}
    settings = platform.settings.model_copy(update={k: database_url(url, name) for k, url in urls.items()})
    async with temporary_database(stack, name) as (_, pool), open_sweep_harness(settings, pool) as sweeps:
        await insert_workspace(pool, "bench", [])
        admin = await asyncpg.connect(database_url(str(stack.database_admin), name))
        try:
            await admin.execute(SET_UNLOGGED)
            await admin.execute("SET session_replication_role = replica")  # Skips the foreign key checks.
            await admin.execute(_ROWS.format(hosts=hosts))
            await admin.execute("VACUUM ANALYZE")
            announce(f"Matching {hosts:,} hosts for the first time")
            await sweeps.sweep(SweepPart.ADVISORIES)
            await pool.execute("UPDATE pending_matches SET due_at = now()")
            for part in (SweepPart.EXPOSURES, SweepPart.RUN_OUTCOMES):
                await sweeps.sweep(part)
            while await backlogs.evaluate_projects(pool) or await summaries.update_summaries(pool):
                pass
            await pool.execute("UPDATE asset_services SET last_seen = now()", timeout=600)
            await admin.execute("VACUUM ANALYZE")
        finally:
            await admin.close()
        yield settings, pool


@asynccontextmanager
async def open_estate(settings: Settings, pool: Pool) -> AsyncIterator[Estate]:
    workspace_id, subject = await pool.fetchval("SELECT id FROM workspaces"), "member@bench.test"
    limit = "UPDATE members SET project_ids = ARRAY(SELECT id FROM projects) WHERE subject = $1"
    async with (
        open_api(settings, pool) as api,
        open_sweep_harness(settings, pool) as sweeps,
        signed_in(api, workspace_id) as operator,
        signed_in(api, workspace_id, subject=subject) as member,
    ):
        await pool.execute(limit, subject)
        yield Estate(pool, sweeps, operator, member, await pool.fetchval(_LAST_RUN))
