"""The console's pages about runs with 500,000 of them: whether their counts are right, and what they cost."""

import time
from collections.abc import Awaitable, Callable
from datetime import datetime
from functools import partial
from importlib import import_module
from statistics import median
from typing import Final

import asyncpg
import httpx2

from benchmarks.growth import temporary_database
from benchmarks.installation import announce
from benchmarks.report import Bound
from runlane.cli.platform import Platform
from runlane.db.connection import Connection
from tests.support.api_harness import open_api
from tests.support.console.client import ConsoleClient, select, signed_in
from tests.support.databases import database_url
from tests.support.factories import insert_workspace

RUNS: Final = 500_000
WARM_UP_ROUNDS: Final = 2
ROUNDS: Final = 5

# The runs span ten days. A tenth are children, 1 in 19 has failed, and the newest 200 wait for approval.
_ROWS: Final = """
CREATE TEMPORARY TABLE seed AS
SELECT n, uuidv7() AS id, (SELECT id FROM workspaces) AS workspace,
  now() - interval '10 days' * (1 - n::float8 / {runs}) AS at,
  CASE WHEN n > {runs} - 200 THEN 'running' WHEN n % 19 = 0 THEN 'failed' ELSE 'completed' END AS status,
  CASE WHEN n > {runs} - 200 THEN 'review' WHEN n % 3 = 0 THEN 'reserve' ELSE 'charge' END AS step_id,
  ('{{ConnectionError,ConnectionError,CardDeclined,KeyError,ConnectionError,Timeout,Timeout}}'::text[])
    [1 + n % 7] AS error_type
FROM generate_series(1, {runs}) n;
INSERT INTO job_histories (id, workspace_id, name, kind, definition, definition_id, status, input, parent_id,
                           depth, created_at, started_at, closed_at)
SELECT s.id, workspace, d.name, 'tasks', d.body, d.id, status, jsonb_build_object('order', n),
  CASE WHEN n % 10 = 0 THEN lag(s.id) OVER (ORDER BY n) END, (n % 10 = 0)::int, at, at,
  CASE WHEN status <> 'running' THEN at + interval '1 s' END
FROM seed s, workflow_definitions d;
INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id, status, opened_at, closed_at,
                       scope_as_of, task)
SELECT workspace, id, step_id, 0, step_id, CASE status WHEN 'running' THEN 'approval' ELSE 'task' END, status,
  at, CASE WHEN status <> 'running' THEN at END, at, CASE WHEN status <> 'running' THEN step_id END
FROM seed WHERE status <> 'completed';
INSERT INTO jobs (id, workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, spec, status,
                  reason, attempt, picked_at, completed_at)
SELECT run_id, s.workspace_id, run_id, step_id, tool_id, t.toolset, t.category, run_id, '{{}}',
  CASE status WHEN 'running' THEN 'in_progress' ELSE 'failed' END,
  CASE status WHEN 'failed' THEN 'task_failed' END, 1, opened_at, closed_at
FROM run_steps s JOIN tools t ON t.id = tool_id;
INSERT INTO job_error_logs (workspace_id, job_id, attempt, outcome, message, digest)
SELECT workspace, id, 1, 'fatal', 'shop.' || error_type || ': order ' || n, sha256(n::text::bytea)
FROM seed WHERE status = 'failed';
"""

_LISTS: Final = ("/runs", "/runs?waits_for=approval", "/runs?status=failed&error_type=ConnectionError")
_COUNT_BY_STATUS: Final = "SELECT status, count(*) FROM job_histories GROUP BY 1"

# It reads what was seeded, and not the columns that the pages read.
_PLAIN_COUNT: Final = """
SELECT count(*) FROM seed
WHERE status = 'failed' AND at + interval '1 s' >= $1 AND error_type = $2 AND step_id = coalesce($3, step_id)
  AND ($4 OR n % 10 <> 0)
"""


async def measure(platform: Platform) -> list[Bound]:
    stack, name = platform.stack, "run_pages"
    urls = {
        "database_api_url": database_url(stack.urls.database_api, name),
        "database_system_url": database_url(stack.urls.database_system, name),
    }
    settings = platform.settings.model_copy(update=urls)
    async with temporary_database(stack, name) as (_, pool), open_api(settings, pool) as api:
        workspace_id = await insert_workspace(pool, "pages", [])
        async with api.caller_in(workspace_id) as caller:
            definition = {"name": "checkout", "jobs": {"review": {"run": "approval"}}}
            saved = await caller.http.put("/v1/definitions", json={"definition": definition})
        workflow = f"/workflows/{saved.json()['id']}"
        admin = await asyncpg.connect(database_url(str(stack.database_admin), name))
        try:
            await _insert_runs(admin)
            async with signed_in(api, workspace_id) as console:
                for path in ("/", workflow, *_LISTS):
                    page_ms = await _time(partial(console.open, path))
                    count_ms = await _time(partial(admin.fetchval, _COUNT_BY_STATUS))
                    announce(f"{path}: {page_ms:,.0f} ms, {page_ms / count_ms:.1f} × counting all runs")
                return [await _check_counts(admin, console, path) for path in ("/", workflow)]
        finally:
            await admin.close()


async def _insert_runs(admin: Connection) -> None:
    await admin.execute("SET session_replication_role = replica")  # Skips the foreign key checks.
    await admin.execute(_ROWS.format(runs=RUNS))
    await admin.execute("RESET session_replication_role; ANALYZE")
    await admin.execute(import_module("migrations.versions.2027_01_05_1300_add_failure_causes").FILL)
    await admin.execute("VACUUM ANALYZE")


async def _check_counts(admin: Connection, console: ConsoleClient, path: str) -> Bound:
    """Compare each row of a page's table of causes with plain SQL."""
    links = select(await console.open(path), "td[data-label='Runs'] a[href*='error_type=']")
    if not links:
        raise RuntimeError(f"{path} counts no failures.")
    wrong = 0
    for link in links:
        filters = httpx2.URL(str(link.attributes["href"])).params
        cause = filters["error_type"], filters.get("failed_step")
        since = datetime.fromisoformat(filters["failed_since"])
        expected = await admin.fetchval(_PLAIN_COUNT, since, *cause, "workflow" in filters)
        wrong += link.text() != f"{expected:,}"
        announce(f"{path[:10]} {cause}: the page has {link.text()}, and SQL {expected:,}")
    return Bound(f"{path[:10]}: counts that differ from SQL, of {len(links)}", wrong, 0, False, "")


async def _time(action: Callable[[], Awaitable[object]]) -> float:
    """Return the median milliseconds."""
    samples = []
    for _ in range(WARM_UP_ROUNDS + ROUNDS):
        started = time.perf_counter()
        await action()
        samples.append(1000 * (time.perf_counter() - started))
    return median(samples[WARM_UP_ROUNDS:])
