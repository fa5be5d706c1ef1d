"""The response time of console lists with 100,000 rows, relative to the same lists with 1,000 rows.

Each size has its own database and in-process API. A request includes the session lookup, row-level security
and rendering. The two sizes take turns, so that background load affects both.
"""

import base64
import json
import re
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from statistics import median
from typing import Final

import asyncpg
import httpx2

from benchmarks.growth import SET_UNLOGGED, temporary_database
from benchmarks.report import Bound
from lanes.tasks import summaries
from runlane.cli.platform import Platform
from runlane.db.connection import Connection
from tests.support.api_harness import open_api
from tests.support.console.client import ConsoleClient, links_of, select, signed_in
from tests.support.console.seed import fill_path
from tests.support.databases import database_url
from tests.support.factories import insert_workspace

SMALL: Final = 1_000
LARGE: Final = 100_000
MAX_RATIO: Final = 2.0
PAGE_SIZE: Final = 50
WARM_UP_ROUNDS: Final = 4
"""With the request that checks the page, these are the five executions before PostgreSQL may change plans."""
ROUNDS: Final = 7
GROUP_SIZE: Final = 8
"""The number of pages that take turns, so that a burst of background load affects few samples of each.

A group's statements must fit into a connection's statement cache, or they would never get a generic plan.
"""

LISTS: Final = {
    "/runs": "-created_at",
    "/runs?status=failed": "-created_at",
    "/runs?status=running": "-created_at",
    "/jobs": "-created_at",
    "/jobs?run={run_id}": "-created_at",
    "/jobs?status=failed": "-created_at",
    "/jobs?status=pending": "-created_at",
    "/findings?view=groups": "-risk",
    "/findings?view=groups&assignee=me": "-risk",
    "/findings?view=list": "-risk",
    "/findings?group=Upgrade": "-risk",
    **{
        f"/findings?view=list&{filters}": "-risk"
        for filters in (
            "status=false_positive", "severity=critical", "severity=high,critical", "assignee=me",
            "overdue=true", "exploited=true", "since=7d", "project=bench", "search=bench", "run={run_id}",
            "host=10.0.0.0/8",
        )
    },
    "/findings?sort=-created_at": "-created_at",
    "/inventory": "-created_at",
    "/inventory?sort=value": "value",
    "/inventory?sort=-risk": "-risk",
    "/inventory?host=10.0.0.0/8": "-created_at",
    "/inventory?search=2001:db8::1": "-created_at",
    "/inventory?mark=unlisted": "-created_at",
    "/inventory?mark=dangling": "-created_at",
    "/inventory?mark=dangling&sort=value": "value",
    **{f"/sources/{{source_id}}{marked}": "name" for marked in ("", "?mark=outside", "?mark=dangling")},
    "/inventory/services": "-created_at",
    "/inventory/services?host=10.0.0.0/8": "-created_at",
    "/inventory/services?port=443": "-created_at",
    "/inventory/certificates": "certificate_expiry",
    "/inventory/urls": "-created_at",
    "/screenshots": "-created_at",
    "/advisories": "-subject",
    "/targets": "-created_at",
    "/targets?sort=value": "value",
    "/work-items": "-created_at",
    "/work-items?status=failed": "-created_at",
    "/dead-letters": "-created_at",
    "/notifications": "-created_at",
    "/integrations/{integration_id}": "-created_at",
    "/events?audited=true": "-sequence",
}  # fmt: skip
"""Each list and its order. Filters match at least a tenth of the rows, or only 160 of them."""

PAGES: Final = (
    "/targets/{target_id}",
    "/targets/{target_id}/records",
    "/inventory/addresses/10.0.0.7",
    "/inventory/addresses/2001:db8::1",
    "/inventory?host=10.0.0.64/26",
    "/findings?view=list&host=10.0.0.64/26",
    "/inventory?mark=released",
)
"""Pages that are not one long list. The target has all hosts, and a quarter share the IPv6 address."""

COUNTING_PAGES: Final = re.compile(
    r"/findings|/targets/|/inventory/addresses/|/(runs|jobs|targets|work-items|inventory(/services)?)[?,]"
)
"""These count all their matches, so their time grows with the rows. It is printed, but has no bound here."""

# Row n of every table has the same id, so that rows can refer to each other without joins.
_ROWS: Final = """
CREATE TEMPORARY TABLE seed AS
SELECT n, uuidv7() AS id, (SELECT id FROM workspaces) AS workspace, clock_timestamp() AS at,
       md5(n::text) || '.bench.test' AS host, n BETWEEN {rows} / 2 AND {rows} / 2 + 159 AS is_open,
       ('{{info,low,medium,high,critical}}'::text[])[1 + n % 5] AS severity, sha256(n::text::bytea) AS digest
FROM generate_series(1, {rows}) n;
CREATE TEMPORARY VIEW rows AS SELECT seed.*, (SELECT min(id::text)::uuid FROM seed) AS first FROM seed;

INSERT INTO targets (id, workspace_id, kind, value) SELECT id, workspace, 'domain', host FROM rows;
INSERT INTO job_histories (id, workspace_id, name, definition, status, started_at, closed_at)
SELECT id, workspace, host, '{{}}',
       CASE WHEN is_open THEN 'running' WHEN n % 4 = 0 THEN 'failed' ELSE 'completed' END,
       at, CASE WHEN NOT is_open THEN at END
FROM rows;
INSERT INTO jobs (id, workspace_id, run_id, step_id, tool_id, toolset, category, target_id, subject_id, spec,
                  status, completed_at)
SELECT id, workspace, first, 'a', 'noop', 'probe', 'bench', id, id, jsonb_build_object('host', host),
       CASE WHEN is_open THEN 'pending' WHEN n % 4 = 0 THEN 'failed' ELSE 'cancelled' END,
       CASE WHEN NOT is_open THEN at END
FROM rows;
ALTER TABLE assets ENABLE ALWAYS TRIGGER insert_addresses;
INSERT INTO assets (id, workspace_id, target_id, value, addresses, first_seen, last_seen)
SELECT id, workspace, id, host, ARRAY['10.0.0.0'::inet + n, '2001:db8::'::inet + n % 4], at, at FROM rows;
INSERT INTO targets (workspace_id, kind, value) SELECT id, 'domain', 'bench.test' FROM workspaces;
INSERT INTO sources (id, workspace_id, name, kind, zones, regions, create_targets, interval_hours, synced_at)
SELECT id, workspace, 'bench', 'zone_file', '{{}}', '{{}}', false, 6, at FROM rows WHERE n = 1;
INSERT INTO source_records (workspace_id, source_id, name, type, value, path, is_dangling, is_outside,
                            dangling_reason)
SELECT workspace, first, host, 'CNAME', 'a.test', runlane_path(NULL, host), is_open, n % 4 = 0,
       CASE WHEN is_open THEN 'Missing' END
FROM rows;
INSERT INTO host_marks (workspace_id, asset_id, mark)
SELECT workspace, id, CASE WHEN is_open THEN 'dangling' ELSE 'unlisted' END
FROM rows WHERE is_open OR n % 4 = 0;
INSERT INTO asset_services (id, workspace_id, asset_id, port, protocol, first_seen, last_seen, tls)
SELECT id, workspace, id, CASE WHEN n % 4 = 0 THEN 443 ELSE 80 END, 'tcp', at, at,
       jsonb_build_object('not_after', at)
FROM rows;
INSERT INTO technologies (workspace_id, service_id, name, first_seen, last_seen)
SELECT workspace, id, 'nginx', at, at FROM rows;
INSERT INTO urls (workspace_id, asset_id, url, url_sha256, first_seen, last_seen)
SELECT workspace, id, 'https://' || host, digest, at, at FROM rows;
INSERT INTO projects (id, workspace_id, name) SELECT id, workspace, 'bench' FROM rows WHERE n = 1;
INSERT INTO project_assets (workspace_id, project_id, asset_id) SELECT workspace, first, id FROM rows;
INSERT INTO vulnerabilities (id, workspace_id, asset_id, service_id, check_id, name, severity, fingerprint,
                             status, upgrade, verdict, is_exploited, assignee_id, due_on, first_seen,
                             last_seen)
SELECT id, workspace, id, id, 'check-' || n % 215, 'Finding', severity, digest,
       CASE WHEN n % 4 = 0 THEN 'false_positive' ELSE 'open' END,
       CASE WHEN n % 7 = 0 THEN 'Upgrade' END, CASE WHEN n % 7 = 0 THEN 'affected' END, n % 7 = 0,
       (SELECT id FROM members WHERE n % 3 = 0), CASE WHEN n % 3 = 0 THEN current_date - 2 END, at, at
FROM rows;
INSERT INTO finding_locations (workspace_id, finding_id, asset_id, service_id, observed_id, key, first_seen,
                               last_seen)
SELECT workspace, id, id, id, id, digest, at, at FROM rows;
INSERT INTO run_observations (workspace_id, run_id, entry_id, asset_id, kind, is_present, observed_at,
                              attributes)
SELECT workspace, first, id, id, 'finding', true, at, jsonb_build_object('severity', severity) FROM rows;
INSERT INTO screenshots (workspace_id, run_id, service_id, job_id, url, object_key, size_bytes, sha256, width,
                         height, observed_at)
SELECT workspace, first, id, id, 'https://' || host, host, 1, digest, 1, 1, at FROM rows;
INSERT INTO knowledge_subjects (workspace_id, subject, title, needs_article)
SELECT workspace, 'CVE-2099-' || n, 'Advisory', false FROM rows;
INSERT INTO knowledge_slots (workspace_id, subject, predicate, product, accepted, state, is_pending)
SELECT workspace, 'CVE-2099-' || n, 'severity', '', ARRAY[severity], 'agreed', false FROM rows;
INSERT INTO work_items (workspace_id, kind, lane, status, priority, ended_at)
SELECT workspace, 'bench', 'default', CASE WHEN n % 4 = 0 THEN 'failed' ELSE 'done' END, 0, at FROM rows;
INSERT INTO dead_letters (workspace_id, lane, event_id, bus_seq, type, subject, fields, attempts, error,
                          first_failed_at)
SELECT workspace, 'audit', id, n, 'job.failed', 'job/' || id, '{{}}', 5, 'Failed', at FROM rows;
INSERT INTO notifications (workspace_id, recipient, type, severity, subject, data, digest_key, is_digest,
                           events, event_ids, occurred_at, read_at)
SELECT workspace, (SELECT 'member/' || id FROM members), 'job.failed', severity, 'job/' || id, '{{}}', host,
       false, 1, ARRAY[id], at, CASE WHEN n > 10000 THEN at END  -- Every page counts the unread ones.
FROM rows;
INSERT INTO integrations (id, workspace_id, kind, name, config)
SELECT id, workspace, 'webhook', 'bench', '{{"url": "https://bench.test"}}' FROM rows WHERE n = 1;
INSERT INTO deliveries (workspace_id, integration_id, event_id, type, subject, sequence, body, state,
                        ended_at)
SELECT workspace, first, id, 'job.failed', 'job/' || id, n, '{{}}', 'delivered', at FROM rows;
INSERT INTO audit_events (workspace_id, event_id, bus_seq, type, subject, severity, data, occurred_at)
SELECT workspace, id, n, 'job.cancelled', 'job/' || id, severity, '{{}}', at FROM rows;
"""


@dataclass(frozen=True, slots=True)
class Timing:
    """The median response times of one page."""

    page: str
    small_ms: float
    large_ms: float

    @property
    def is_counting(self) -> bool:
        return COUNTING_PAGES.match(self.page) is not None

    def bound(self) -> Bound:
        name = f"{self.page}: {self.small_ms:.0f} ms, then {self.large_ms:.0f} ms"
        return Bound(name, self.large_ms / self.small_ms, MAX_RATIO, False, "×", is_timed=True)


@dataclass(frozen=True, slots=True)
class _Console:
    client: ConsoleClient
    ids: dict[str, str]

    async def find_pages(self, path: str, order: str) -> list[str]:
        """Return the URLs of a list's first page and of its last full page."""
        url = httpx2.URL(fill_path(path, self.ids))
        if order == "-sequence":  # Events have one order, and their cursor is a sequence number.
            return [str(url), str(url.copy_merge_params({"after": PAGE_SIZE + 1}))]
        reverse = order[1:] if order.startswith("-") else f"-{order}"
        end = await self.client.open(str(url.copy_merge_params({"sort": reverse, "limit": PAGE_SIZE + 1})))
        # Turning the cursor of the reversed list around saves walking through 2,000 pages.
        cursor = httpx2.URL(links_of(end, "[rel=next]")[0]).params["after"]
        _, *position = json.loads(base64.urlsafe_b64decode(f"{cursor}=="))
        after = base64.urlsafe_b64encode(json.dumps([order, *position]).encode()).decode().rstrip("=")
        return [str(url), str(url.copy_merge_params({"after": after}))]

    async def time_ms(self, url: str) -> float:
        started = time.perf_counter()
        await self.client.open(url)
        return 1000 * (time.perf_counter() - started)

    async def check_is_full(self, url: str) -> None:
        if (rows := len(select(await self.client.open(url), "tr[data-key], figure"))) != PAGE_SIZE:
            raise RuntimeError(f"{url} shows {rows} rows instead of {PAGE_SIZE}.")


async def measure(platform: Platform) -> list[Timing]:
    """Time the first and last page of every list."""
    pages: dict[str, tuple[str, str]] = {}
    timings = []
    async with _open_console(platform, SMALL) as small, _open_console(platform, LARGE) as large:
        for path, order in LISTS.items():
            urls = await small.find_pages(path, order), await large.find_pages(path, order)
            for label, small_url, large_url in zip(("first", "last"), *urls, strict=True):
                pages[f"{path}, {label} page"] = small_url, large_url
            if len(pages) >= GROUP_SIZE:
                timings += await _time_pages(small, large, pages)
                pages.clear()
        for path in PAGES:
            pages[path] = fill_path(path, small.ids), fill_path(path, large.ids)
        return timings + await _time_pages(small, large, pages)


async def _time_pages(small: _Console, large: _Console, pages: Mapping[str, tuple[str, str]]) -> list[Timing]:
    """Time pages in turns. `pages` maps each one's name to its URLs in the small and the large database."""
    for name, (small_url, large_url) in pages.items():
        for console, url in ((small, small_url), (large, large_url)):
            await (console.client.open(url) if name in PAGES else console.check_is_full(url))
    samples: dict[str, list[tuple[float, float]]] = {name: [] for name in pages}
    for _ in range(WARM_UP_ROUNDS + ROUNDS):
        for name, (small_url, large_url) in pages.items():
            samples[name].append((await small.time_ms(small_url), await large.time_ms(large_url)))
    return [
        Timing(name, *map(median, zip(*pairs[WARM_UP_ROUNDS:], strict=True)))
        for name, pairs in samples.items()
    ]


@asynccontextmanager
async def _open_console(platform: Platform, rows: int) -> AsyncIterator[_Console]:
    stack, name = platform.stack, f"lists_{rows}"
    urls = {
        "database_api_url": database_url(stack.urls.database_api, name),
        "database_system_url": database_url(stack.urls.database_system, name),
    }
    async with (
        temporary_database(stack, name) as (_, pool),
        open_api(platform.settings.model_copy(update=urls), pool) as api,
        signed_in(api, await insert_workspace(pool, "lists", [])) as client,
    ):
        admin = await asyncpg.connect(database_url(str(stack.database_admin), name))
        try:
            first_id = await _insert_rows(admin, rows)
            while (await summaries.apply_changes(pool)).has_more:
                pass
            await admin.execute("VACUUM ANALYZE")
            target_id = str(await admin.fetchval("SELECT id FROM targets WHERE value = 'bench.test'"))
        finally:
            await admin.close()
        ids = dict.fromkeys(("run_id", "integration_id", "source_id"), first_id)
        yield _Console(client, ids | {"target_id": target_id})


async def _insert_rows(admin: Connection, rows: int) -> str:
    """Fill every table. Return the id of the run with all jobs, which the integration and source share."""
    await admin.execute(SET_UNLOGGED)
    await admin.execute("SET session_replication_role = replica")  # Skips the foreign key checks.
    await admin.execute(_ROWS.format(rows=rows))
    await admin.execute("VACUUM ANALYZE")
    return str(await admin.fetchval("SELECT id FROM integrations"))
