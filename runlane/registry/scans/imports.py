# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Imports of scanner output files, such as nmap XML.

One transaction stores the file as a run whose jobs already have their results. The run's workflow then merges
those results, as it would after a real scan.

An import never marks a port as closed, a finding as resolved or an asset as gone. A file lists only what was
found, so a missing item may simply not have been scanned.
"""

import secrets
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from io import BytesIO
from itertools import groupby
from typing import Final
from uuid import UUID, uuid5

from sqlalchemy import func, select
from sqlalchemy.dialects.postgresql import insert

from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Actor
from runlane.core import names
from runlane.core.addresses import is_allowed, parse_address
from runlane.core.errors import Invalid, TooLarge
from runlane.core.offload import run_in_thread
from runlane.core.outcomes import Outcome
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.commands import enqueue_start
from runlane.db.connection import Connection
from runlane.db.crud import require_found
from runlane.db.tables import dispatches, job_attempts, job_histories, jobs, run_steps, workers
from runlane.inventory.merging.assets import insert_imported
from runlane.inventory.targets.host_targets import find_host_targets, outermost_hosts
from runlane.inventory.targets.networks import AddressSpace, get_address_space
from runlane.inventory.targets.overlaps import lock_for_addition
from runlane.inventory.targets.service import create_imported_targets
from runlane.registry.jobs import admission
from runlane.registry.lifecycle.events import job_created_event
from runlane.registry.lifecycle.guards import IN_PROGRESS
from runlane.registry.lifecycle.states import JobStatus, Priority, RunStatus
from runlane.registry.runs.service import mark_running
from runlane.registry.scan_jobs.scope import check_scan_limit
from runlane.registry.scan_jobs.staging import JobOutcome, ResultSubmission, stage_results
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category
from runlane.scanning.tools.outcomes import add_rejection, sum_rejections
from runlane.scanning.tools.scan_files import ScanFormat
from runlane.scanning.tools.scan_index import IndexEntry, ScanIndex

MAX_HOSTS: Final = 10_000
"""Hosts per file. Subdomains count once per target."""

MAX_BATCH_BYTES: Final = 16 * 1024**2
"""The size of the records that are in memory at once. This fits all 65,535 ports of a host."""

_HOSTS_PER_BATCH: Final = 25
_STEP_ID: Final = "import"


@dataclass(frozen=True, slots=True)
class ScanImport:
    """A parsed file to import. `network` is the name or ID of the internal network that was scanned."""

    workspace_id: UUID
    file: ScanIndex
    name: str
    created_by: str
    actor: Actor | None = None
    network: str | None = None
    observed_at: datetime | None = None
    """The time of records without a timestamp. Defaults to now."""
    create_targets: bool = True
    is_strict: bool = False
    """Whether a host without a target is an error, instead of a rejected record."""
    may_lift_policies: bool = False
    """Whether the actor has the permission `policies:write`."""

    @property
    def tool_id(self) -> str:
        """The step's tool: the one that wrote the file if Runlane can run it, or else the idle one."""
        if self.file.format and self.file.format in TOOLS:
            return self.file.format
        return next(name for name in TOOLS if TOOLS[name].category is Category.BENCH)

    @property
    def reporter_id(self) -> str:
        """The tool ID of the jobs, and so of their findings."""
        return names.MANUAL_TOOL if self.file.format is ScanFormat.CSV else self.file.format or self.tool_id


@dataclass(frozen=True, slots=True)
class StartedImport:
    run_id: UUID
    format: str | None
    targets_created: int
    unreadable: int
    warnings: Mapping[str, int]


@read_model
class ImportSummary:
    """How many records of an imported scan file have been processed so far, by outcome.

    `read` is the sum of `merged` (added to the inventory), `duplicate` and `rejected`.
    """

    run_id: UUID
    status: RunStatus
    unmerged_jobs: int = described("Waiting, failed or cancelled jobs. Their records are not counted.")
    reasons: Mapping[str, int] = described("The number of rejected records by reason.")
    read: int
    merged: int
    duplicate: int = described("Records that repeat another record of the file.")
    rejected: int
    new: int = described("Merged records that were not in the inventory before.")


@dataclass(frozen=True, slots=True)
class _Job:
    host: str
    category: Category
    target_id: UUID | None = None
    entries: Sequence[IndexEntry] = ()
    observed_at: datetime | None = None
    rejected: Mapping[str, int] = field(default_factory=dict)
    address: str = ""
    """The address on which its findings were seen, if the file names it."""


_INSERT_RUN_TARGETS: Final = """
INSERT INTO run_targets (workspace_id, run_id, target_id)
SELECT DISTINCT $1::uuid, $2::uuid, unnest($3::uuid[])
"""

_INSERT_JOBS: Final = f"""
WITH job AS (
  INSERT INTO jobs (workspace_id, run_id, step_id, tool_id, toolset, dispatch_id, worker_id, status, attempt,
                    picked_at, category, target_id, network_id, asset_id, subject_id, ordinal, spec)
  SELECT $workspace_id, $run_id, '{_STEP_ID}', $tool_id, $toolset, $dispatch_id, $worker_id, {IN_PROGRESS}, 1,
         clock_timestamp(), u.category, t.id, t.network_id, a.id, coalesce(a.id, t.id, $run_id), u.number,
         jsonb_build_object('host', coalesce(a.value, t.value, u.host), 'kind', 'host', 'imported', true)
  FROM unnest($target_ids::uuid[], $hosts::text[], $categories::text[])
    WITH ORDINALITY AS u (target_id, host, category, number)
  LEFT JOIN targets t ON t.workspace_id = $workspace_id AND t.id = u.target_id
  CROSS JOIN runlane_path(t.network_id, u.host) AS host_path
  LEFT JOIN assets a ON a.workspace_id = $workspace_id AND a.path = host_path AND t.id IS NOT NULL
  RETURNING id, workspace_id, step_id, tool_id, category, target_id, asset_id, ordinal
), attempt AS (
  INSERT INTO job_attempts (job_id, attempt, workspace_id, dispatch_id, worker_id, incarnation, claim_key,
                            observed_at)
  SELECT id, 1, $workspace_id, $dispatch_id, $worker_id, $worker_id, '{names.IMPORT_KIND}',
         least(($times::timestamptz[])[ordinal], clock_timestamp())
  FROM job
)
SELECT * FROM job ORDER BY ordinal
"""


async def start_import(conn: Connection, request: ScanImport) -> StartedImport:
    """Store a scan file's records as a new run, whose workflow then merges them.

    If `request.create_targets` is set, targets are created for hosts that belong to no existing target.

    Raises:
        NotFound: `network.not_found`.
        Invalid: `import.no_target`, see `ScanImport.is_strict`.
        Conflict: `run.too_many_open` if the workspace has too many unfinished runs.
        TooLarge: The file has more than `MAX_HOSTS` hosts, or more than `MAX_BATCH_BYTES` for one host.
    """
    await lock_for_addition(conn, request.workspace_id)
    await check_scan_limit(conn, request.workspace_id)
    _check_size(len({e.host for e in request.file.entries if e.category is not Category.SUBDOMAINS}))
    space = await get_address_space(conn, request.workspace_id, request.network)
    entries, target_ids, created = await _assign_targets(conn, request, space)
    if request.is_strict and (host := next((e.host for e in entries if e.host not in target_ids), None)):
        remedy = (
            "Check the network." if request.create_targets else "Add a target for it, or check the network."
        )
        raise Invalid(f"No target contains {host!r}. {remedy}", code="import.no_target")
    planned = await run_in_thread(request.workspace_id, lambda: _plan_jobs(request, entries, target_ids))
    batches = list(_group_batches(planned))
    run_id = await _insert_run(conn, request, planned)
    worker_id = await _ensure_worker(conn, request.workspace_id)
    for batch in batches:
        await _stage_batch(conn, request, run_id, worker_id, batch)
    await enqueue_start(conn, request.workspace_id, run_id, is_new=True)
    return StartedImport(run_id, request.file.format, created, request.file.unreadable, request.file.warnings)


async def get_import(conn: Connection, workspace_id: UUID, run_id: UUID) -> ImportSummary:
    """Return the status and record counts of an import, or raise `import.not_found`."""
    run = select(job_histories.c.status).filter_by(
        workspace_id=workspace_id, id=run_id, kind=names.IMPORT_KIND
    )
    hint = "List imports with `runlane run list --kind import`."
    status = require_found(await query.fetch_value(conn, run), "import", run_id, hint)
    summary = job_attempts.c.summary
    counters = ("read", "merged", "duplicate", "rejected", "new")
    totals = (
        select(
            func.count().filter(jobs.c.status != JobStatus.COMPLETED),
            func.jsonb_agg(summary["reasons"]).filter(summary["rejected"].as_integer() > 0),
            *(func.coalesce(func.sum(summary[name].as_integer()), 0) for name in counters),
        )
        .join_from(jobs, job_attempts, job_attempts.c.job_id == jobs.c.id)
        .where(jobs.c.workspace_id == workspace_id, jobs.c.run_id == run_id)
    )
    [(unmerged, reasons, *counts)] = await query.fetch_records(conn, totals)
    return ImportSummary(run_id, RunStatus(status), unmerged, sum_rejections(*reasons or ()), *counts)


def _check_size(hosts: int) -> None:
    if hosts > MAX_HOSTS:
        raise TooLarge(f"The file has {hosts} hosts. Split it into files of at most {MAX_HOSTS} hosts.")


async def _assign_targets(
    conn: Connection, request: ScanImport, space: AddressSpace
) -> tuple[list[IndexEntry], dict[str, UUID], int]:
    """Find or create the target that each record of an imported scan file belongs to.

    Returns the records, the target id of each host, and the number of targets created.
    """
    args = (request.workspace_id, space.network_id)
    hosts = {host for entry in request.file.entries for host in (entry.host, entry.address) if host}
    target_ids = await find_host_targets(conn, *args, hosts)
    keeps_names = request.file.format and request.file.format.keeps_names
    entries = [
        entry._replace(host=str(entry.address), is_host_replaced=True)
        if entry.host not in target_ids and entry.address in target_ids and not keeps_names
        else entry
        for entry in request.file.entries
    ]

    def is_in_network(host: str) -> bool:
        return (
            not space.is_bound or parse_address(host) is None or is_allowed(host, space.cidrs, is_bound=True)
        )

    unmatched = {entry.host for entry in entries} - target_ids.keys()
    missing = await run_in_thread(request.workspace_id, lambda: set(filter(is_in_network, unmatched)))
    if not missing or not request.create_targets:
        return entries, target_ids, 0
    values = await run_in_thread(request.workspace_id, lambda: outermost_hosts(missing, request.file.domains))
    _check_size(len(values))
    audit = AuditContext(request.actor, request.created_by, may_lift_policies=request.may_lift_policies)
    created = await create_imported_targets(conn, *args, values, audit)
    return entries, target_ids | await find_host_targets(conn, *args, missing), created


def _group_batches(planned: Sequence[_Job]) -> Iterator[list[_Job]]:
    """Group jobs into batches. A host's jobs stay together, so services are merged before findings."""
    batch: list[_Job] = []
    hosts = batch_bytes = 0
    for _, group in groupby(planned, lambda job: (job.target_id, job.host)):
        host_jobs = list(group)
        size_bytes = sum(entry.size_bytes for job in host_jobs for entry in job.entries)
        if size_bytes > MAX_BATCH_BYTES:
            raise TooLarge(
                f"The records of {host_jobs[0].entries[0].host} have {size_bytes} bytes. "
                f"Split the file so that each part has at most {MAX_BATCH_BYTES} bytes per host."
            )
        if hosts == _HOSTS_PER_BATCH or batch_bytes + size_bytes > MAX_BATCH_BYTES:
            yield batch
            batch, hosts, batch_bytes = [], 0, 0
        batch += host_jobs
        hosts, batch_bytes = hosts + 1, batch_bytes + size_bytes
    yield batch


def _plan_jobs(
    request: ScanImport, entries: Sequence[IndexEntry], target_ids: Mapping[str, UUID]
) -> list[_Job]:
    """Group an imported file's records into jobs, one per host and record type (such as ports or findings).

    Subdomain records get one job per target instead. Findings get one for each day and address, because
    a job has only one of each. The returned list starts with an extra job that only reports the number of
    rejected records and the reasons.
    """
    rejected = dict(request.file.rejected)
    reason = (
        "The address is outside the selected internal network."
        if request.create_targets
        else "The host does not belong to any existing target."
    )
    groups: dict[tuple[UUID, str, Category, str, str], list[IndexEntry]] = defaultdict(list)
    for entry in entries:
        if entry.host in target_ids:
            asset = "" if entry.category is Category.SUBDOMAINS else entry.host
            day = address = ""
            if entry.category is Category.VULNERABILITIES:
                day = str(entry.observed_at and entry.observed_at.date())
                address = entry.address or ""
            groups[target_ids[entry.host], asset, entry.category, day, address].append(entry)
        elif entry.size_bytes:
            add_rejection(rejected, reason)
    planned = [_Job(request.name, Category.BENCH, rejected=rejected)]
    for (target_id, host, category, _, address), group in sorted(groups.items()):
        latest = max((entry.observed_at for entry in group if entry.observed_at), default=request.observed_at)
        planned.append(_Job(host, category, target_id, group, latest, address=address))
    return planned


async def _insert_run(conn: Connection, request: ScanImport, planned: Sequence[_Job]) -> UUID:
    workspace_id, step_name = request.workspace_id, "Import"
    run = insert(job_histories).values(
        workspace_id=workspace_id,
        name=request.name,
        kind=names.IMPORT_KIND,
        definition={"name": "import", "jobs": {_STEP_ID: {"name": step_name, "run": request.tool_id}}},
        created_by=request.created_by,
    )
    run_id: UUID = await query.fetch_value(conn, run.returning(job_histories.c.id))
    step = insert(run_steps).values(
        workspace_id=workspace_id,
        run_id=run_id,
        step_id=_STEP_ID,
        position=0,
        name=step_name,
        tool_id=request.tool_id,
        admitted_at=query.clock_timestamp(),
        jobs_total=len(planned),
    )
    await query.execute(conn, step)
    await admission.open_step(conn, run_id, _STEP_ID)
    await conn.execute(
        _INSERT_RUN_TARGETS, workspace_id, run_id, [j.target_id for j in planned if j.target_id]
    )
    # A workflow that adopts an already running run first finalizes the jobs in progress.
    await mark_running(conn, run_id)
    if hosts := [(job.target_id, job.host, job.observed_at) for job in planned if job.target_id and job.host]:
        await outbox.insert(conn, await insert_imported(conn, workspace_id, run_id, hosts))
    return run_id


async def _ensure_worker(conn: Connection, workspace_id: UUID) -> UUID:
    """Return the id of a placeholder worker, creating the worker if needed.

    Jobs that are imported from a file are recorded as run by this worker. No process can connect as it.
    """
    worker_id = uuid5(workspace_id, names.IMPORT_KIND)
    statement = insert(workers).values(
        id=worker_id,
        tenancy="workspace",
        workspace_id=workspace_id,
        name=names.IMPORT_KIND,
        token_digest=secrets.token_bytes(32),
        status="revoked",
        deleted_at=query.clock_timestamp(),
    )
    await query.execute(conn, statement.on_conflict_do_nothing())
    return worker_id


async def _stage_batch(
    conn: Connection, request: ScanImport, run_id: UUID, worker_id: UUID, batch: Sequence[_Job]
) -> None:
    dispatch = insert(dispatches).values(
        workspace_id=request.workspace_id,
        run_id=run_id,
        step_id=_STEP_ID,
        workflow_id=names.run_workflow_id(run_id),
        workflow_run_id="",
        call_number=0,  # No activity runs this batch.
        task_queue=names.RESULT_QUEUE,
        priority=Priority.NORMAL.rank,
        size=len(batch),
    )
    dispatch_id: UUID = await query.fetch_value(conn, dispatch.returning(dispatches.c.id))
    values = ((job.target_id, job.host, job.category, job.observed_at) for job in batch)
    rows = await query.fetch_records(
        conn, _INSERT_JOBS, workspace_id=request.workspace_id, run_id=run_id, tool_id=request.reporter_id,
        toolset=TOOLS[request.tool_id].toolset, dispatch_id=dispatch_id, worker_id=worker_id,
        **query.arrays(values, "target_ids", "hosts", "categories", "times"),
    )  # fmt: skip
    outcomes, body = [], BytesIO()
    for row, job in zip(rows, batch, strict=True):
        coverage: dict[str, object] = {"address": job.address} if job.address else {}
        outcome = JobOutcome(
            row["id"], 1, Outcome.COMPLETED, None, complete=False, reachable=True, coverage=coverage
        )
        outcomes.append(outcome._replace(rejected=job.rejected))
        body.write(b'{"job":"%b","attempt":1,"records":[' % str(row["id"]).encode())
        request.file.copy_records(job.entries, body)
        body.write(b"]}\n")
    await stage_results(conn, ResultSubmission(worker_id, worker_id, dispatch_id, outcomes, body.getvalue()))
    await outbox.insert(conn, [job_created_event(row["id"], run_id, row) for row in rows])
