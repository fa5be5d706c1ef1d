# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Rescans of one asset and retests of one finding.

Both are ordinary runs that are limited to their hosts. They take their tool options, exclusions and rate
limit from the latest scan that saw the asset or finding, so that they look at it in the same way.
"""

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import datetime
from enum import StrEnum
from itertools import chain
from typing import Final
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.core.addresses import parse_address
from runlane.core.errors import Conflict, Invalid, Refused
from runlane.core.names import END_OF_LIFE, IMPORT_KIND, MANUAL_TOOL
from runlane.core.read_models import described, read_model
from runlane.db import locks, query
from runlane.db.connection import Connection, Record
from runlane.db.crud import require_found
from runlane.db.project_limits import whole_workspace
from runlane.inventory import history
from runlane.inventory.findings.lifecycle import CauseKind, FindingStatus, NotSeen
from runlane.inventory.findings.transitions import apply_causes
from runlane.inventory.findings.triage import UNCHECKABLE
from runlane.inventory.lists.queries import Finding, get_finding
from runlane.inventory.merging.folding import get_lesser_checks
from runlane.inventory.targets.selection import selection_from_hosts
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.registry.definitions.service import read_definition
from runlane.registry.inspection.outcome import get_run_outcome
from runlane.registry.lifecycle.states import JobStatus, Priority, RunStatus
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.scope import ScanOptions
from runlane.scanning.catalog import LIBRARY_TOOL, TOOLS
from runlane.scanning.tools import Category, FanOut
from runlane.scanning.tools.exclusions import Exclusion, ExclusionKind
from runlane.scanning.tools.intent import PORT_CHECK
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.portlists import format_ports, parse_ports
from runlane.scanning.tools.workloads import scans_port_list
from runlane_sdk._engine.step_graph import Condition

MANUAL_FINDING_NOTE: Final = (
    "A person reported this finding, so no scan or retest can check it. "
    "Verify the fix, and resolve it by hand."
)

MAX_AUTOMATIC_RETESTS: Final = 20
"""Retests of reported fixes and of steps that run at once, which leaves room for a workspace's other runs."""

_MAX_CONTROL_PORTS: Final = 3
"""Other open ports that a retest probes, to tell a closed port from a host that is down."""
_DEFAULT: Final = BUILTIN["domain_discovery"]
_MAX_NAME_LENGTH: Final = 200


class RetestResult(StrEnum):
    RUNNING = "running"
    PRESENT = "present"
    FIXED = "fixed"
    NOT_SEEN = "not_seen"  # it tried, but has no proof of a fix
    NOT_CHECKED = "not_checked"


@dataclass(frozen=True, slots=True)
class LatestRun:
    run_id: UUID
    status: RunStatus
    created_at: datetime
    closed_at: datetime | None


@read_model
class Rescan:
    """The outcome of scanning one host again."""

    run_id: UUID
    status: RunStatus
    created_at: datetime
    changes: list[history.InventoryChange]
    problems: list[str] = described("What the finished run could not check.")


@read_model
class Retest:
    """The outcome of repeating one finding's check."""

    run_id: UUID
    created_at: datetime
    result: RetestResult
    detail: str = described("The reason for the result.")


_ASSET: Final = """
SELECT a.workspace_id, a.id, a.value, ARRAY(
  SELECT port FROM asset_services
  WHERE workspace_id = $1 AND asset_id = $2 AND protocol = 'tcp' AND closed_at IS NULL) AS ports
FROM assets a WHERE a.workspace_id = $1 AND a.id = $2 AND a.deleted_at IS NULL
"""

# An exposure needs only the host that it is named after.
_RETESTED_HOSTS: Final = """
SELECT a.id, a.value FROM finding_locations l
JOIN vulnerabilities v ON v.id = l.finding_id AND v.upgrade IS NULL JOIN assets a ON a.id = l.asset_id
WHERE l.workspace_id = $1 AND l.finding_id = $2
"""

_CONTROL_PORTS: Final = f"""
SELECT DISTINCT p.port FROM unnest($2::uuid[]) wanted, LATERAL (
  SELECT port FROM ports
  WHERE workspace_id = $1 AND asset_id = wanted AND protocol = 'tcp' AND missed = 0
    AND port <> ALL ($3::int[])
  ORDER BY last_seen DESC, port LIMIT {_MAX_CONTROL_PORTS}) p
"""

# A retest's steps are too few to copy. `$3` is the category or ID of the tool that the scan must have used.
_EARLIER_SCAN: Final = f"""
SELECT h.definition, h.exclusions, h.rate_per_s FROM run_observations o
JOIN job_histories h ON h.id = o.run_id AND h.kind <> '{IMPORT_KIND}'
WHERE o.workspace_id = $1 AND o.entry_id = $2 AND o.is_present
  AND coalesce(h.rescan_of, o.asset_id) = o.asset_id
  AND EXISTS (SELECT FROM run_steps s JOIN tools t ON t.id = s.tool_id
              WHERE s.run_id = h.id AND s.copied_from IS NULL AND $3 IN (t.id, t.category))
ORDER BY o.observed_at DESC LIMIT 1
"""

_LATEST_RUN: Final = """
SELECT id AS run_id, status, created_at, closed_at FROM job_histories
WHERE workspace_id = $1 AND rescan_of = $2 ORDER BY id DESC LIMIT 1
"""

_EVIDENCE: Final = """
SELECT own.is_present, own.attributes ->> 'proof' AS proof, service.is_present AS is_port_open
FROM vulnerabilities v
LEFT JOIN run_observations own ON own.run_id = $3 AND own.entry_id = v.id
LEFT JOIN run_observations service ON service.run_id = $3 AND service.entry_id = v.service_id
WHERE v.workspace_id = $1 AND v.id = $2
"""

_IS_LIBRARY: Final = f"""
SELECT EXISTS (SELECT FROM technologies WHERE workspace_id = $1 AND service_id = $2
                 AND tool_id = '{LIBRARY_TOOL}' AND translate(lower(name), ' _', '--') = $3)
"""
_CRAWLING_CHECK: Final = "token-in-page"
"""A check that has all scripts read, and sends no request of its own."""

_VERSION: Final = """
SELECT max(p ->> $4) FROM service_coverage, jsonb_array_elements(products) AS p
WHERE workspace_id = $1 AND service_id = $2 AND p ->> 'product' = $3
"""


async def plan_rescan(conn: Connection, workspace_id: UUID, asset_id: UUID) -> StartRun:
    """Build a run that repeats an asset's latest scan, or else the default one, for that host alone.

    It also covers the ports that are known to be open. Raises `host.not_found`.
    """
    asset = await _get_asset(conn, workspace_id, asset_id)
    earlier = await conn.fetchrow(_EARLIER_SCAN, workspace_id, asset_id, Category.PORTS_SCANNER)
    run = await _copy_scan(conn, asset, earlier)
    definition = run.definition
    kept = [step for step in definition.steps if _can_scan_alone(step, asset["value"])]
    kept = [step for step in kept if step.condition is not Condition.FAILURE]
    steps = []
    for step in kept:
        needs, config = step.needs, dict(step.config)
        if not set(needs) <= {each.step_id for each in kept}:
            needs = tuple(e.step_id for e in kept if e.step_id in definition.upstream(step.step_id))
        if scans_port_list(step.tool):
            config["ports"] = format_ports(sorted({*parse_ports(config.get("ports")), *asset["ports"]}))
        condition = step.condition if needs else Condition.SUCCESS
        steps.append(replace(step, needs=needs, config=config, condition=condition))
    name = f"Rescan of {asset['value']}"
    return replace(
        run,
        definition=Definition("rescan", tuple(steps)),
        name=name,
        scan=replace(run.scan, rescan_of=asset_id),
    )


async def plan_retest(conn: Connection, workspace_id: UUID, finding_id: UUID) -> StartRun:
    """Build a run that resolves a finding's hosts, probes its port and repeats its check.

    Raises:
        NotFound: `finding.not_found`.
        Conflict: `finding.not_retestable`, a person reported it, or its connector's options are not known.
    """
    finding = await get_finding(conn, workspace_id, finding_id)
    if finding.tool_id == MANUAL_TOOL:
        raise Conflict(MANUAL_FINDING_NOTE, code="finding.not_retestable")
    async with whole_workspace(conn):
        return await _plan_retest(conn, workspace_id, finding)


async def _plan_retest(conn: Connection, workspace_id: UUID, finding: Finding) -> StartRun:
    finding_id, asset = finding.id, await _get_asset(conn, workspace_id, finding.host_id)
    is_library = await conn.fetchval(_IS_LIBRARY, workspace_id, finding.service_id, finding.product)
    tool_id = LIBRARY_TOOL if is_library else _choose_retest_tool(finding.tool_id, finding.check_id)
    check_id = _CRAWLING_CHECK if is_library else finding.check_id
    earlier = await conn.fetchrow(_EARLIER_SCAN, workspace_id, finding_id, tool_id) or await conn.fetchrow(
        _EARLIER_SCAN, workspace_id, finding.host_id, Category.PORTS_SCANNER
    )
    run = await _copy_scan(conn, asset, earlier)
    dns = {"resolver": s.config["resolver"] for s in run.definition.scan_steps if "resolver" in s.config}  # noqa: B035
    known = {step.tool_id: replace(step, config=dns) for step in _DEFAULT.steps}
    known |= {step.tool_id: step for step in run.definition.steps}
    if tool_id not in known or not _can_scan_alone(known[tool_id], finding.host):
        detail = f"The tool that reported '{finding.check_id}' cannot repeat it alone. Scan the target again."
        raise Conflict(detail, code="finding.not_retestable")

    rows = await conn.fetch(_RETESTED_HOSTS, workspace_id, finding_id)
    hosts = {row["id"]: row["value"] for row in rows} or {finding.host_id: finding.host}
    tool = known[tool_id].tool
    is_tcp = finding.protocol == "tcp" and not tool.names_only
    ports = (finding.ports or [finding.port]) if is_tcp and finding.port else []
    controls = await query.fetch_values(conn, _CONTROL_PORTS, workspace_id, list(hosts), ports)
    is_needed = {
        # An imported name may be unknown to our resolver, which must not count as its removal.
        Category.SUBDOMAINS: earlier and not all(map(parse_address, hosts.values())),
        Category.PORTS_SCANNER: ports,
        Category.HTTP_PROBE: ports and (finding.url or finding.tool_id is None or "url" in tool.web_context),
    }
    # The probes prepare the check, because every worker has them.
    probes = [step.tool_id for step in BUILTIN["builtin_only"].steps if is_needed.get(step.tool.category)]
    steps: list[StepDefinition] = []
    for step in (known[each] for each in dict.fromkeys((*probes, tool_id))):
        config = dict(step.config)
        if scans_port_list(step.tool):
            config["ports"] = format_ports(sorted({*ports, *controls}))
        needs = tuple(each.step_id for each in steps[-1:])
        steps.append(
            replace(step, step_id=step.tool_name, needs=needs, config=config, condition=Condition.SUCCESS)
        )
    definition = Definition("retest", tuple(steps))
    covered = [check_id, *sorted(get_lesser_checks(check_id) - {check_id})]
    with suppress(Invalid):  # A tool without this option runs all of its checks.
        no_urls = {"report_urls": False} if known[tool_id].config.get("report_urls") else {}
        definition = definition.with_config({tool_id: {"only": covered, **no_urls}})
    name = f"Retest of {finding.check_id} on {finding.host}"
    scan = replace(
        run.scan,
        port=ports[0] if len(ports) == 1 else None,
        rescan_of=finding_id,
        selection=selection_from_hosts(list(hosts)),
    )
    return replace(run, definition=definition, name=name, scan=scan)


async def start_once(conn: Connection, run: StartRun, audit: AuditContext) -> tuple[UUID, RunStatus]:
    """Start a planned rescan or retest unless one is unfinished. Raises the errors of `start_run`."""
    await locks.lock(conn, f"rescan/{run.scan.rescan_of}")
    latest = run.scan.rescan_of and await find_latest_run(conn, run.workspace_id, run.scan.rescan_of)
    if latest and latest.closed_at is None:
        return latest.run_id, latest.status
    scan = replace(run.scan, may_intrude=audit.may_intrude, requester=audit)
    run = replace(run, name=run.name[:_MAX_NAME_LENGTH], created_by=audit.name, scan=scan)
    started = await start_run(conn, run)
    return started.run_id, RunStatus.ACCEPTED


async def try_retest(
    conn: Connection, workspace_id: UUID, finding_id: UUID, audit: AuditContext
) -> Refused | None:
    """Start the retest of a reported fix, or return the refusal. If none can ever run, end the finding."""
    try:
        async with conn.transaction():
            await start_once(conn, await plan_retest(conn, workspace_id, finding_id), audit)
    except Refused as error:
        if error.code == "finding.not_retestable":
            await _accept_reports(conn, await query.fetch_values(conn, _PENDING, [finding_id]))
        return error
    return None


_PENDING: Final = "SELECT id FROM vulnerabilities WHERE id = ANY ($1::uuid[]) AND fix_reported_at IS NOT NULL"

_RETESTS: Final = """SELECT FROM job_histories h
  WHERE h.workspace_id = v.workspace_id AND h.rescan_of = v.id"""

# A retest that saw the weakness has withdrawn the report. One with a failed job proves nothing.
_UNCHECKABLE: Final = f"""
SELECT id FROM vulnerabilities v WHERE id = ANY ($1::uuid[]) AND EXISTS (
  {_RETESTS} AND h.created_at > v.fix_reported_at AND h.status = '{RunStatus.COMPLETED}'
    AND NOT EXISTS (SELECT FROM jobs WHERE run_id = h.id
                      AND status IN ('{JobStatus.FAILED}', '{JobStatus.CANCELLED}')))
ORDER BY workspace_id, fingerprint FOR NO KEY UPDATE
"""

_UNTESTED: Final = f"""
SELECT workspace_id, id, (SELECT count(*) FROM job_histories
  WHERE workspace_id = v.workspace_id AND rescan_of IS NOT NULL AND closed_at IS NULL) AS running
FROM vulnerabilities v WHERE id = ANY ($1::uuid[]) AND fix_reported_at IS NOT NULL
  AND NOT EXISTS ({_RETESTS} AND (h.created_at > v.fix_reported_at OR h.closed_at IS NULL))
ORDER BY risk DESC
"""


async def find_reported(conn: Connection, after: UUID, limit: int) -> list[UUID]:
    """Return one page of the findings whose reported fix is undecided, across all workspaces."""
    statement = """SELECT id FROM vulnerabilities WHERE fix_reported_at IS NOT NULL AND id > $1
                   ORDER BY id LIMIT $2"""
    return await query.fetch_values(conn, statement, after, limit)


async def retest_reported(
    conn: Connection, finding_ids: Sequence[UUID], audit: AuditContext | None = None
) -> list[UUID]:
    """Give each reported fix one retest, and return the findings that got one or have ended. Idempotent.

    A sweep repeats this for those beyond `MAX_AUTOMATIC_RETESTS`.
    """
    ended, started = await conclude_reports(conn, finding_ids), defaultdict[UUID, list[UUID]](list)
    for workspace_id, finding_id, running in await conn.fetch(_UNTESTED, finding_ids):
        has_room = running + len(started[workspace_id]) < MAX_AUTOMATIC_RETESTS
        if has_room and not await try_retest(conn, workspace_id, finding_id, audit or AuditContext()):
            started[workspace_id].append(finding_id)
    return [*ended, *chain.from_iterable(started.values())]


async def conclude_reports(conn: Connection, finding_ids: Sequence[UUID]) -> list[UUID]:
    """End the findings whose reported fix a complete retest has not decided, as for an excluded host."""
    return await _accept_reports(conn, await query.fetch_values(conn, _UNCHECKABLE, finding_ids))


async def _accept_reports(conn: Connection, finding_ids: list[UUID]) -> list[UUID]:
    now = await conn.fetchval("SELECT clock_timestamp()")
    await apply_causes(conn, [NotSeen(each, CauseKind.PERSON, now, UNCHECKABLE) for each in finding_ids])
    return finding_ids


async def has_room_for_retest(conn: Connection, workspace_id: UUID) -> bool:
    """Return whether a workspace has fewer open rescans and retests than `MAX_AUTOMATIC_RETESTS`."""
    statement = """SELECT count(*) FROM job_histories
                   WHERE workspace_id = $1 AND rescan_of IS NOT NULL AND closed_at IS NULL"""
    return bool(await conn.fetchval(statement, workspace_id) < MAX_AUTOMATIC_RETESTS)


async def find_latest_run(conn: Connection, workspace_id: UUID, entry_id: UUID) -> LatestRun | None:
    """Return the latest rescan of an asset, or the latest retest of a finding."""
    return await query.fetch_optional(conn, _LATEST_RUN, LatestRun, workspace_id, entry_id)


async def get_rescan(conn: Connection, workspace_id: UUID, asset_id: UUID) -> Rescan | None:
    """Return the outcome of an asset's latest rescan, if any. Raises `host.not_found`."""
    await _get_asset(conn, workspace_id, asset_id)
    run = await find_latest_run(conn, workspace_id, asset_id)
    if run is None:
        return None
    problems = await _list_problems(conn, workspace_id, run.run_id) if run.closed_at else []
    if run.closed_at and (counts := await history.count_unchecked_findings(conn, workspace_id, run.run_id)):
        problems.append(f"Open findings that were not checked again: {sum(counts.values())}.")
    diff = await history.diff_run(conn, workspace_id, run.run_id)
    return Rescan(run.run_id, run.status, run.created_at, diff.changes, problems)


async def get_retest(conn: Connection, workspace_id: UUID, finding_id: UUID) -> Retest | None:
    """Return the outcome of a finding's latest retest, if any. Raises `finding.not_found`.

    The result is `fixed` only if that run has evidence of it, whatever the finding's status.
    """
    finding = await get_finding(conn, workspace_id, finding_id)
    async with whole_workspace(conn):
        run = await find_latest_run(conn, workspace_id, finding_id)
        if run is None:
            return None
        [evidence] = await conn.fetch(_EVIDENCE, workspace_id, finding_id, run.run_id)
        problems = await _list_problems(
            conn,
            workspace_id,
            run.run_id,
            with_programs=not finding.upgrade,
            with_withheld=not finding.upgrade,
        )
    version = None
    if finding.upgrade and evidence["is_port_open"] and not problems:
        key = "release" if finding.check_id == END_OF_LIFE else "version"
        async with whole_workspace(conn):
            version = await conn.fetchval(_VERSION, workspace_id, finding.service_id, finding.product, key)
        problems = [f"The service does not reveal a version of {finding.product}."]
    if run.closed_at is None:
        result, detail = RetestResult.RUNNING, "The retest has not finished."
    elif version:
        # An exposure is not updated while its advisory is being processed.
        endings = {FindingStatus.RESOLVED: RetestResult.FIXED, FindingStatus.CLOSED: RetestResult.NOT_SEEN}
        result = endings.get(finding.status, RetestResult.PRESENT)
        detail = f"The service reports {finding.product} {version}."
    elif evidence["is_present"]:
        result, detail = RetestResult.PRESENT, "The check found it again."
    elif finding.tool_id and finding.last_seen > run.created_at:
        result, detail = RetestResult.PRESENT, "Another scan has found it since."
    elif evidence["proof"]:
        result, detail = RetestResult.FIXED, evidence["proof"]
    elif finding.rechecked_at and finding.rechecked_at > run.created_at:
        reason = None if finding.status == FindingStatus.RESOLVED else finding.status_reason
        result, detail = RetestResult.NOT_SEEN, reason or "It was not seen, but that proves no fix."
    else:
        result, detail = RetestResult.NOT_CHECKED, " ".join(problems) or "No job could repeat the check."
    return Retest(run.run_id, run.created_at, result, detail)


async def _get_asset(conn: Connection, workspace_id: UUID, asset_id: UUID) -> Record:
    row = await conn.fetchrow(_ASSET, workspace_id, asset_id)
    return require_found(row, "host", asset_id, "List hosts with `runlane host list`.")


async def _copy_scan(conn: Connection, asset: Record, earlier: Record | None) -> StartRun:
    workspace_id, host = asset["workspace_id"], asset["value"]
    run = StartRun(
        workspace_id,
        _DEFAULT,
        ScanOptions(selection=selection_from_hosts([asset["id"]])),
        host,
        Priority.HIGH,
    )
    if earlier is None:
        return run
    definition = await read_definition(conn, workspace_id, earlier["definition"])
    scan = replace(
        run.scan,
        exclusions=[Exclusion(ExclusionKind(each["kind"]), each["value"]) for each in earlier["exclusions"]],
        rate_per_s=earlier["rate_per_s"],
    )
    return replace(run, definition=definition, scan=scan)


def _can_scan_alone(step: StepDefinition, host: str) -> bool:
    """Return whether a step has anything to do for one host, as opposed to a whole target."""
    if not step.is_scan:
        return False
    if step.tool.resolves_one_name:
        return parse_address(host) is None
    return step.tool.fans_out != FanOut.TARGETS


def _choose_retest_tool(reporter_id: str | None, check_id: str) -> str:
    """Return the ID of the tool that can repeat a finding of the tool `reporter_id`."""
    if reporter_id is None:  # An exposure follows from the service's version.
        return next(step.tool_id for step in _DEFAULT.steps if step.tool.needs_open_ports)
    reporter = TOOLS.get(reporter_id)
    if reporter is None or reporter.category is Category.VULNERABILITIES or check_id == PORT_CHECK:
        return reporter_id
    # An imported port scan can contain findings, which the same program's checks repeat.
    wanted = (reporter.toolset, Category.VULNERABILITIES)
    return next(
        (name for name, tool in TOOLS.items() if (tool.toolset, tool.category) == wanted), reporter_id
    )


async def _list_problems(
    conn: Connection,
    workspace_id: UUID,
    run_id: UUID,
    *,
    with_programs: bool = False,
    with_withheld: bool = True,
) -> list[str]:
    outcome = await get_run_outcome(conn, workspace_id, run_id)
    gaps = [gap for gap in outcome.gaps if with_withheld or gap.reason != JobReason.WITHHELD]
    problems = [outcome.warning, *(f"{gap.description}." for gap in gaps)]
    problems += [f"No worker has {each.name}." for each in outcome.programs if each.remedy and with_programs]
    return list(dict.fromkeys(filter(None, problems)))
