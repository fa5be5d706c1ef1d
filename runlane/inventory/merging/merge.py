"""The entry point for merging the records of finished jobs into the inventory."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Final
from uuid import UUID

from runlane.bridge.events import Envelope
from runlane.db.connection import Connection
from runlane.inventory.history import record_absences
from runlane.inventory.merging.assets import add_mentioned_names, confirm_assets, merge_subdomains
from runlane.inventory.merging.cascade import cascade_closures
from runlane.inventory.merging.findings import merge_findings
from runlane.inventory.merging.mentions import OriginKind
from runlane.inventory.merging.observations import MergeJob, MergeSummary, MergeTracker, PublishEvents
from runlane.inventory.merging.planner_statistics import analyze_outgrown_tables
from runlane.inventory.merging.ports import copy_shared_scans, merge_ports
from runlane.inventory.merging.screenshots import merge_screenshots
from runlane.inventory.merging.service_checks import record_checks
from runlane.inventory.merging.subjects import lock_subjects
from runlane.inventory.merging.urls import merge_urls
from runlane.inventory.merging.web import merge_web
from runlane.inventory.related_domains import suggest_domains
from runlane.scanning.tools import Category


async def _merge_nothing(_conn: Connection, jobs: Sequence[MergeJob], tracker: MergeTracker) -> None:
    for job in jobs:
        tracker.count_outside(job, len(job.records))


type _Merger = Callable[[Connection, Sequence[MergeJob], MergeTracker], Awaitable[None]]

MERGERS: Final[Mapping[Category, _Merger]] = {
    Category.SUBDOMAINS: merge_subdomains,
    Category.PORTS_SCANNER: merge_ports,
    Category.HTTP_PROBE: merge_web,
    Category.URL_DISCOVERY: merge_urls,
    Category.VULNERABILITIES: merge_findings,
    Category.SCREENSHOT: merge_screenshots,
    Category.BENCH: _merge_nothing,
}

_MENTION_KINDS: Final = {
    Category.PORTS_SCANNER: OriginKind.CERTIFICATE,
    Category.URL_DISCOVERY: OriginKind.LINK,
}


async def merge(
    conn: Connection, category: str, jobs: Sequence[MergeJob], publish: PublishEvents
) -> dict[UUID, MergeSummary]:
    """Update the inventory of assets, services and findings from the results of finished scan jobs.

    All jobs must be of one tool `category`, such as port scanning. They may belong to any runs and workspaces
    and be in any order, because the most recent observation wins. An entry, such as a service, is closed when
    two scans in a row no longer find it. Events are passed to `publish` in chunks.

    The caller owns the transaction and must:

    - Lock the jobs' rows and check their attempt numbers, so that no result is applied twice.
    - Pass at most a few hundred jobs, because their targets stay locked until the transaction ends.
    - Pass all jobs to `lock_subjects` first if it calls this more than once, to prevent deadlocks.

    Returns:
        By job ID, how many of the job's scan records were new, updates, duplicates or out of scope.

    Raises:
        ValueError: The category is unknown, or a shared port scan has too many records.
        Defect: A scan record belongs to another category.
    """
    kind = Category(category)
    if not jobs:
        return {}
    if kind is not Category.BENCH:
        await lock_subjects(conn, {kind: jobs})
    tracker = await _merge_locked(conn, kind, jobs, publish)
    if kind is Category.PORTS_SCANNER:
        async for copies in copy_shared_scans(conn, jobs):
            await _merge_locked(conn, kind, copies, publish)
    return tracker.summaries()


async def _merge_locked(
    conn: Connection, kind: Category, jobs: Sequence[MergeJob], publish: PublishEvents
) -> MergeTracker:
    async def end_chunk(envelopes: Sequence[Envelope]) -> None:
        await publish(envelopes)
        await analyze_outgrown_tables(conn)

    tracker = MergeTracker(jobs, end_chunk, _MENTION_KINDS.get(kind, OriginKind.TOOL))
    await MERGERS[kind](conn, jobs, tracker)
    await record_checks(conn, kind, jobs)
    if kind in (Category.PORTS_SCANNER, Category.HTTP_PROBE):
        await confirm_assets(conn, jobs, tracker)
    await add_mentioned_names(conn, tracker)
    await suggest_domains(conn, tracker)
    scanned = [(job.workspace_id, job.asset_id) for job in jobs if job.asset_id is not None]
    await cascade_closures(conn, scanned, tracker)
    if kind in (Category.SUBDOMAINS, Category.PORTS_SCANNER, Category.VULNERABILITIES):
        await record_absences(conn, jobs)
    await publish(tracker.events)
    return tracker
