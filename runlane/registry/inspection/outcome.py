# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""A summary of the hosts and services that a run failed to scan, with the reasons.

The run's status alone does not reveal such gaps: a run can be `completed` without having reached any host.
"""

import re
from contextlib import suppress
from typing import Final
from uuid import UUID

from pydantic import TypeAdapter

from runlane.core.escape_codes import strip_escape_codes
from runlane.core.hosts import format_endpoint
from runlane.core.names import IMPORT_KIND, TASKS_KIND
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection, Record
from runlane.db.containment import contained_sql, run_ranges_sql
from runlane.db.crud import require_found
from runlane.db.lookups import lookup_sql
from runlane.inventory.findings.silence import describe_silence, list_silent_targets
from runlane.registry.jobs.elements import element_sql, name_element
from runlane.registry.jobs.workflow_jobs import NO_TIME, NOT_APPROVED, NOT_FIXED, NOT_RECEIVED, REFUSED
from runlane.registry.lifecycle.guards import is_optional_sql, is_rerun
from runlane.registry.lifecycle.states import (
    NO_WORKER,
    OUT_OF_SCOPE,
    QUARANTINED,
    RATE_UNSUPPORTED,
    RUNS,
    JobStatus,
    RunStatus,
    StepStatus,
)
from runlane.registry.policies.logins import list_login_sites
from runlane.registry.runs.lookups import RUN_HINT
from runlane.registry.scan_jobs.check_jobs import MAX_SITE_ADDRESSES
from runlane.registry.scan_jobs.optional_steps import ProgramUsage, list_program_usage
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import Category, FanOut
from runlane.scanning.tools.outcomes import COMPUTED_URLS, INTERRUPTED, OUTSIDE_SUBJECT, JobReason
from runlane.scanning.tools.portlists import MAX_PORT, MalformedPorts, parse_ports
from runlane_sdk._engine import linked_runs
from runlane_sdk._engine.job_specs import NO_ELEMENT, NO_LIST, OUTCOME_UNKNOWN, TASK_FAILED, TASK_SKIPPED
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS, WORKFLOW_TOOLSET, Condition
from runlane_sdk._values.text import shorten_middle

MAX_SUBJECTS: Final = 20
MAX_SAVED_SUBJECTS: Final = 50_000
MAX_CAUSE_CHARS: Final = 400
_TRACEBACK_START: Final = re.compile(r'[ +]*(?:Exception Group )?Traceback \(|  File "')
_OWN_PREFIX: Final = re.compile(r"\A(runlane_sdk\.errors\.\w+|work\.[a-z_]+): ")
_FOUND_LATE: Final = "found_late"
_DEFERRED: Final = "deferred"
_UNCHANGED: Final = "unchanged"
_COMMON_PORTS: Final = "common_ports"

REASON_DESCRIPTIONS: Final[dict[str, str]] = {
    JobReason.UNREACHABLE: "The host did not respond",
    JobReason.UNRESOLVED: "The name did not resolve",
    JobReason.RATE_LIMITED: "The server limited the request rate",
    JobReason.TOO_SLOW: "The service did not answer web requests in time, so its pages were not checked",
    JobReason.SERVER_ERROR: "The server returned errors",
    JobReason.BLOCKED: "The site refused the scanner, or showed another page in place of its own",
    JobReason.CATCH_ALL: "The site answers every path with the same page",
    JobReason.LOGIN_REQUIRED: "The site is behind a login, so its pages were not checked",
    JobReason.LOGIN_REFUSED: "The site refused the credentials, so its pages were not checked",
    JobReason.REDIRECTED: "The site redirects every path elsewhere, so its pages were not checked",
    JobReason.SILENT_PORTS: "The host dropped some attempts, so open ports may have been missed",
    JobReason.ALL_PORTS_OPEN: "The host accepts most ports, so only those that sent data are listed",
    JobReason.TLS_REJECTED: "The server rejected the TLS handshake",
    JobReason.NO_APPLICATION: "No application was found",
    JobReason.NO_SCREENSHOT: "The page could not be captured",
    JobReason.WITHHELD: "Requests that might change the target were left out",
    JobReason.INCOMPLETE: "The result is incomplete",
    JobReason.PARTLY_FAILED: "A port, page or check failed with an unexpected error",
    OUT_OF_SCOPE: "Excluded, or outside the allowed networks",
    QUARANTINED: "The job repeatedly crashed its worker",
    NO_WORKER: "No worker that may scan the host has the tool",
    RATE_UNSUPPORTED: "The tool cannot keep to a rate limit",
    "fatal": "The tool failed with a permanent error",
    "budget": "The tool failed on every attempt",
    "merge": "The result could not be stored",
    "infrastructure": "The job was interrupted too often",
    TASK_FAILED: "The function failed",
    TASK_SKIPPED: "The function raised Skip",
    NO_ELEMENT: "An earlier step had no result for this element",
    NO_LIST: "An earlier step did not return a list to fan out over",
    OUTCOME_UNKNOWN: "The compensation did not run, because it is unknown whether the step took effect",
    REFUSED: "The approval was refused",
    NOT_APPROVED: "The approval timed out",
    NOT_RECEIVED: "No signal arrived before the timeout",
    NOT_FIXED: "No retest has verified the fix",
    NO_TIME: "The time to wait until is invalid",
    linked_runs.CALLED_OFF: "No longer needed, because another step finished first",
    linked_runs.CHILD_FAILED: "The child workflow failed",
    linked_runs.CHILD_CANCELLED: "The child workflow was cancelled",
    linked_runs.CHILD_TIMED_OUT: "The child workflow timed out",
    linked_runs.CHILD_NOT_STARTED: "The child workflow could not start",
    linked_runs.CHILD_UNSETTLED: "The child workflow needs compensation, or has passed an irreversible step",
    "upstream_failed": "An earlier step did not complete",
    _FOUND_LATE: "Found too late for this run",
    _DEFERRED: f"A site is checked on {MAX_SITE_ADDRESSES} addresses per run. Later runs check these in turn",
    _UNCHANGED: "Unchanged and recently checked, so only open findings were checked again",
    _COMMON_PORTS: "Only the common and known ports were scanned, because the others were recently",
}

_ACTIONS: Final[dict[str, str]] = {
    JobReason.UNREACHABLE: "Check that it is up, and that the scanner has a route to it.",
    JobReason.UNRESOLVED: "Check its DNS records, or pass --resolver.",
    JobReason.RATE_LIMITED: "Scan it with a lower --rate.",
    JobReason.TOO_SLOW: "Scan it when it is less busy. If it is no web site, exclude its port.",
    JobReason.SERVER_ERROR: "Check the server's log, and scan it again.",
    JobReason.BLOCKED: "If it works in a browser, allow the scanner's address.",
    JobReason.CATCH_ALL: "If it has other pages, scan their URLs.",
    JobReason.LOGIN_REQUIRED: "Pass credentials in the option `headers`.",
    JobReason.LOGIN_REFUSED: "They may have expired. Renew them, and scan it again.",
    JobReason.REDIRECTED: "If the destination is yours, scan it too.",
    JobReason.SILENT_PORTS: "Scan it with a lower --rate.",
    JobReason.ALL_PORTS_OPEN: "Name its real ports with --ports.",
    JobReason.TLS_REJECTED: "Scan it under the name that its clients use.",
    JobReason.NO_APPLICATION: "If it is under a path, scan that URL.",
    JobReason.NO_SCREENSHOT: "Open it in a browser.",
    JobReason.WITHHELD: "--intrusive sends them.",
    JobReason.INCOMPLETE: "Follow the advice in the details.",
    JobReason.PARTLY_FAILED: "Scan it again, and report the error if it remains.",
    OUT_OF_SCOPE: "To scan it, remove the exclusion or pass --allow.",
    QUARANTINED: "Check the worker's log.",
    NO_WORKER: "Install the tool on a worker in that network.",
    RATE_UNSUPPORTED: "Remove the rate limit, or use a built-in tool.",
    **dict.fromkeys(("fatal", "budget", "merge"), "Fix the error in the details, and scan it again."),
    "infrastructure": "Check the workers, and scan it again.",
    _FOUND_LATE: "Scan again to include it.",
    _DEFERRED: "Scan again to check the next ones.",
    **dict.fromkeys((_UNCHANGED, _COMMON_PORTS), "A scan without --changed covers the rest."),
}
"""What a user can do about each kind of gap."""


@read_model
class GapSubject:
    """A host or service that was not fully scanned."""

    job_id: UUID | None = described(
        "Null if the host was found too late to get a job, or the run was compacted."
    )
    subject: str
    detail: str | None = described("The tool's message, or the reason given for a cancellation.")


@read_model
class CoverageGap:
    """Jobs of one scan step that all produced no result for the same reason, such as an unreachable host.

    `status` says whether the jobs failed, were cancelled, were skipped or were inconclusive.
    """

    step_id: str
    status: JobStatus
    reason: str = described("For example `unreachable`, `unresolved` or `out_of_scope`.")
    description: str
    jobs: int = described("The number of jobs; 0 if the step never started.")
    subjects: list[GapSubject] = described("The first 20 jobs. The run's report lists the others.")
    action: str = described("What would close the gap. It may be empty.")


@read_model
class Cause:
    """Why a run failed, was cancelled or reached no host."""

    step_id: str | None = described("Null if the run timed out or could not start.")
    job_id: UUID | None = described("A job that shows it.")
    text: str


@read_model
class RunOutcome:
    """Why a finished run failed, and the hosts and services that it did not scan, with the reasons."""

    causes: list[Cause] = described("One for each failed step, earliest first, then copied ones.")
    """Without such a step, at most one that explains `warning`."""
    warning: str | None = described("Null if the run completed, reached a host and had no silent target.")
    programs: list[ProgramUsage]
    gaps: list[CoverageGap]
    rejected_records: int = described("Tool records that were malformed or out of scope.")
    login_sites: list[str] | None = described(
        "The sites that were sent the credentials in `headers`. Null if the run had none.", default=None
    )
    unreadable_records: int = described(
        "Those of `rejected_records` that may have been a finding, a port or a site of the run's targets.",
        default=0,
    )


_OUTCOME: Final = TypeAdapter(RunOutcome)
"""The format of `run_outcomes.outcome`. New fields need defaults, because saved outcomes lack them."""

_SAVED: Final = "FROM run_outcomes WHERE workspace_id = $1 AND run_id = $2"
_IS_COMPACTED: Final = "EXISTS (SELECT FROM compacted_jobs WHERE workspace_id = $1 AND run_id = $2)"
_SAVE: Final = """
INSERT INTO run_outcomes (workspace_id, run_id, outcome, port_scan) VALUES ($1, $2, $3, $4)
ON CONFLICT DO NOTHING
"""

_IS_ORDINARY: Final = f"condition IN ('{Condition.SUCCESS}', '{Condition.ANY}')"

_MAY_HIDE_FINDINGS: Final = (
    f"'{Category.VULNERABILITIES}', '{Category.PORTS_SCANNER}', '{Category.HTTP_PROBE}'"
)
"""The categories whose lost records are findings, or services that then get no checks."""

# A name server can answer for a host that is down, so only port scans count if the run has any.
_RUN: Final = f"""
SELECT h.status, h.kind, h.failure, h.jobs_pruned_at IS NOT NULL AND h.kind <> '{TASKS_KIND}' AS is_pruned,
  ARRAY(SELECT step_id FROM run_steps
        WHERE workspace_id = $1 AND run_id = $2 AND status = '{StepStatus.FAILED}'
        ORDER BY closed_at) AS failed_steps,
  ARRAY(SELECT step_id FROM run_steps
        WHERE workspace_id = $1 AND run_id = $2 AND status = '{StepStatus.SKIPPED}'
          AND {_IS_ORDINARY} AND copied_from IS NULL ORDER BY position) AS skipped_steps,
  ARRAY(SELECT step_id FROM run_steps
        WHERE workspace_id = $1 AND run_id = $2 AND status = '{StepStatus.SKIPPED}'
          AND {_IS_ORDINARY} AND tool_id <> ALL ($3) AND copied_from IS NULL
        ORDER BY position) AS skipped_scans,
  (SELECT jsonb_object_agg(step_id, copied_from) FROM run_steps
   WHERE workspace_id = $1 AND run_id = $2 AND status IN ('{StepStatus.FAILED}', '{StepStatus.CANCELLED}')
     AND copied_from IS NOT NULL) AS copied_failures,
  h.kind = '{TASKS_KIND}' OR EXISTS (
    SELECT FROM jobs j
    WHERE j.workspace_id = $1 AND j.run_id = $2 AND j.status = '{JobStatus.COMPLETED}'
      AND j.toolset <> '{WORKFLOW_TOOLSET}'
      AND coalesce(j.reason, '') NOT IN ('{JobReason.UNREACHABLE}', '{JobReason.UNRESOLVED}')
      AND (j.category = '{Category.PORTS_SCANNER}' OR NOT EXISTS (
        SELECT FROM run_steps s JOIN tools t ON t.id = s.tool_id
        WHERE s.workspace_id = $1 AND s.run_id = $2 AND t.category = '{Category.PORTS_SCANNER}'
          AND s.copied_from IS NULL))
  ) AS has_reached,
  records.*
FROM job_histories h, (
  SELECT coalesce(sum(n.rejected), 0) AS rejected_records,
    coalesce(sum(n.rejected - n.outside) FILTER (WHERE j.category IN ({_MAY_HIDE_FINDINGS})), 0)
      AS unreadable_records
  FROM jobs j JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt, LATERAL (
    SELECT (a.summary ->> 'rejected')::int AS rejected,
      coalesce((a.summary -> 'reasons' ->> $4::text)::int, 0) AS outside) n
  WHERE j.workspace_id = $1 AND j.run_id = $2) records
WHERE h.workspace_id = $1 AND h.id = $2
"""

_IS_SILENT_RANGE: Final = f"""j.status = '{JobStatus.COMPLETED}'
  AND j.reason = '{JobReason.UNREACHABLE}' AND j.spec ? 'ports' AND EXISTS (
    SELECT FROM jobs part
    WHERE (part.run_id, part.step_id, part.subject_id) = ($run_id, j.step_id, j.subject_id)
      AND part.spec -> 'address' = j.spec -> 'address' AND part.status = '{JobStatus.COMPLETED}'
      AND part.reason IS DISTINCT FROM j.reason)"""
"""Whether job `j` got no response from a range of ports, although its host responded in another range."""

_PORT_SCAN: Final = f"""
SELECT a.coverage -> 'ports' AS ports, array_agg(coalesce(j.spec ->> 'address', j.spec ->> 'host'))
  FILTER (WHERE a.coverage ? 'inconclusive' OR {_IS_SILENT_RANGE}) AS filtered
FROM jobs j LEFT JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
WHERE j.workspace_id = $workspace_id AND j.run_id = $run_id AND j.category = '{Category.PORTS_SCANNER}'
  AND NOT {is_rerun("j")} AND a.coverage ->> 'protocol' IS DISTINCT FROM 'udp'
GROUP BY 1
"""

_COMPUTED_URLS: Final = f"""
SELECT DISTINCT j.service_id FROM jobs j JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
WHERE j.workspace_id = $1 AND j.run_id = $2 AND a.coverage ? '{COMPUTED_URLS}'
"""

_SITE_CHECKERS: Final = ", ".join(
    f"'{name}'"
    for name, tool in TOOLS.items()
    if (tool.category, tool.fans_out) == (Category.VULNERABILITIES, FanOut.WEB_SERVICES)
)

# The reason of a cancelled job is free text, so it becomes the detail.
# A service that this run found closed still gets jobs, but their failure to connect is not a gap.
# A task's decision to skip is no gap, and a missing element is one of the earlier step.
# A silent range is filtered, which is no gap either, unless its job ran out of time.
# Nor is a site that has moved to one with a job of its own. A move to any other is one.
# Every subject is listed before any is repeated, as for another range of its ports.
_GAPS: Final = f"""
WITH ended AS (
  SELECT j.id, j.attempt, j.step_id, j.status, j.spec,
    CASE WHEN j.status = '{JobStatus.CANCELLED}' THEN j.status
      WHEN {_IS_SILENT_RANGE} THEN CASE WHEN a.coverage ? '{INTERRUPTED}' THEN '{JobReason.INCOMPLETE}' END
      WHEN a.coverage ? 'moved_to' AND (j.reason <> '{JobReason.REDIRECTED}') IS NOT TRUE THEN CASE WHEN (
        SELECT jsonb_object_agg(concat(host.value, ':', d.spec ->> 'port'), true) FROM jobs d,
          jsonb_array_elements_text(coalesce(d.spec -> 'shared_with', '[]') || to_jsonb(d.asset_id)) name,
          {lookup_sql("assets", "id = name::uuid")} host
        WHERE d.workspace_id = $workspace_id AND d.run_id = $run_id AND d.tool_id IN ({_SITE_CHECKERS})
      ) ? (a.coverage ->> 'moved_to') IS NOT TRUE THEN '{JobReason.REDIRECTED}' END
      ELSE coalesce(j.reason, j.status) END AS reason,
    coalesce(CASE j.status WHEN '{JobStatus.CANCELLED}' THEN j.reason END, a.summary ->> 'note') AS detail,
    row_number() OVER (PARTITION BY j.step_id, j.status, j.reason, j.subject_id ORDER BY j.id) AS repetition
  FROM jobs j LEFT JOIN job_attempts a ON a.job_id = j.id AND a.attempt = j.attempt
  WHERE j.workspace_id = $workspace_id AND j.run_id = $run_id AND j.completed_at IS NOT NULL
    AND (j.status <> '{JobStatus.COMPLETED}' OR j.reason IS NOT NULL OR a.coverage ? 'moved_to')
    AND NOT {is_rerun("j")}
    AND NOT (j.status = '{JobStatus.SKIPPED}' AND j.reason IN ('{TASK_SKIPPED}', '{NO_ELEMENT}')) IS TRUE
    AND NOT EXISTS (
      SELECT FROM run_observations o
      WHERE j.status = '{JobStatus.COMPLETED}' AND o.run_id = $run_id AND o.entry_id = j.service_id
        AND NOT o.is_present)
), ranked AS (
  SELECT *, count(*) OVER gap AS jobs, row_number() OVER (gap ORDER BY repetition, id) AS rank
  FROM ended WHERE reason IS NOT NULL WINDOW gap AS (PARTITION BY step_id, status, reason)
)
SELECT s.step_id, coalesce(j.status, s.status) AS status, coalesce(j.jobs, 0) AS jobs, j.id AS job_id,
  coalesce(j.reason, s.status) AS reason,
  j.spec ->> 'host' AS host, (j.spec ->> 'port')::int AS port, j.spec ->> 'address' AS address,
  jsonb_array_length(j.spec -> 'shared_with') AS other_names, j.spec -> 'position' AS position,
  {element_sql("j")} AS element,
  coalesce(j.detail,
    (SELECT e.message FROM job_error_logs e
     WHERE e.workspace_id = $workspace_id AND e.job_id = j.id AND e.attempt = j.attempt
     ORDER BY e.last_occurred_at DESC LIMIT 1)) AS detail
FROM run_steps s
LEFT JOIN ranked j ON j.step_id = s.step_id AND j.rank <= $limit
WHERE s.workspace_id = $workspace_id AND s.run_id = $run_id
  AND (j.id IS NOT NULL OR s.status = '{StepStatus.CANCELLED}')
ORDER BY s.position, j.status, j.reason, j.rank
"""

# Certificates and links reveal names after the port scan has selected its last hosts.
_LATE_NAMES: Final = f"""
SELECT s.step_id, '{_FOUND_LATE}' AS reason, count(DISTINCT a.id) AS jobs,
  (array_agg(DISTINCT a.value ORDER BY a.value))[:$limit] AS names
FROM run_steps s
JOIN tools t ON t.id = s.tool_id AND t.category = '{Category.PORTS_SCANNER}'
JOIN job_histories h ON h.id = s.run_id AND h.kind <> '{IMPORT_KIND}' AND NOT h.is_exact
CROSS JOIN {run_ranges_sql("$run_id")} target
CROSS JOIN {contained_sql("target")} a
WHERE s.workspace_id = $workspace_id AND s.run_id = $run_id AND a.run_id = $run_id
  AND a.created_at > s.scope_as_of AND NOT {is_optional_sql("s")}
GROUP BY s.step_id, s.position
ORDER BY s.position
"""

_DEFERRED_SITES: Final = f"""
SELECT step_id, '{_DEFERRED}' AS reason, count(DISTINCT site),
  (array_agg(DISTINCT site ORDER BY site))[:$limit]
FROM jobs j, jsonb_array_elements_text(j.spec -> 'deferred') address,
  format('%s:%s (%s)', j.spec ->> 'host', j.spec ->> 'port', address) site
WHERE j.workspace_id = $workspace_id AND j.run_id = $run_id AND j.category = '{Category.VULNERABILITIES}'
  AND j.spec ? 'deferred'
GROUP BY step_id ORDER BY step_id
"""

_UNCHANGED_SERVICES: Final = f"""
SELECT step_id, CASE category WHEN '{Category.PORTS_SCANNER}' THEN '{_COMMON_PORTS}' ELSE '{_UNCHANGED}' END,
  jobs_unchanged, ('{{}}'::text[])[:$limit] FROM run_steps s JOIN tools t ON t.id = s.tool_id
WHERE s.workspace_id = $workspace_id AND run_id = $run_id AND jobs_unchanged > 0 ORDER BY position
"""


async def get_run_outcome(
    conn: Connection, workspace_id: UUID, run_id: UUID, max_subjects: int = MAX_SUBJECTS
) -> RunOutcome:
    """Report the gaps in a run's scan: its failed, cancelled, skipped and inconclusive jobs.

    The jobs are grouped by step and reason. Each group has a job count and lists up to `max_subjects` hosts
    or services. Jobs that were replaced by a rerun are left out.

    Hosts that the run discovered too late for its port scan are also listed, as skipped. So are the
    addresses of a site that were left to later runs, and the jobs that a scan by change left out. Steps that
    a failure has skipped are named in `warning`.

    Raises:
        NotFound: `run.not_found`.
    """
    for saved, is_compacted in await conn.fetch(
        f"SELECT outcome, {_IS_COMPACTED} {_SAVED}", workspace_id, run_id
    ):
        for gap in saved["gaps"]:
            del gap["subjects"][max_subjects:]
            gap.setdefault("action", "")
        subjects = [
            e for gap in saved["gaps"] if gap["status"] == JobStatus.COMPLETED for e in gap["subjects"]
        ]
        deleted = {each["job_id"] for each in subjects if is_compacted}
        for each in subjects + saved["causes"]:
            if each["job_id"] in deleted:
                each["job_id"] = None
        return _OUTCOME.validate_python(saved)
    run = require_found(
        await conn.fetchrow(_RUN, workspace_id, run_id, list(WORKFLOW_TOOLS), OUTSIDE_SUBJECT),
        "run",
        run_id,
        RUN_HINT,
    )
    gaps: dict[tuple[str, str, str], CoverageGap] = {}
    values = {"workspace_id": workspace_id, "run_id": run_id, "limit": max_subjects}
    for row in await query.fetch_records(conn, _GAPS, **values):
        key = (row["step_id"], row["status"], row["reason"])
        if key not in gaps:
            description = (
                REASON_DESCRIPTIONS.get(row["reason"]) or row["reason"].replace("_", " ").capitalize()
            )
            gaps[key] = CoverageGap(*key, description, row["jobs"], [], _ACTIONS.get(row["reason"], ""))
        if row["job_id"] is not None:
            gaps[key].subjects.append(GapSubject(row["job_id"], _format_subject(row), row["detail"]))
    if run["kind"] == TASKS_KIND:
        found = list(gaps.values())
        return RunOutcome(_find_causes(run, found), _warning(run), [], found, run["rejected_records"])
    for statement in (_LATE_NAMES, _DEFERRED_SITES, _UNCHANGED_SERVICES):
        for step_id, reason, jobs, names in await query.fetch_records(conn, statement, **values):
            key = (step_id, JobStatus.SKIPPED, reason)
            subjects = [GapSubject(None, name, None) for name in names]
            gaps[key] = CoverageGap(
                *key, REASON_DESCRIPTIONS[reason], jobs, subjects, _ACTIONS.get(reason, "")
            )
    programs = await list_program_usage(conn, workspace_id, run_id)
    found = list(gaps.values())
    warning = _warning(run)
    if silent := await list_silent_targets(conn, workspace_id, run_id):
        warning = f"{warning or ''} {describe_silence(silent)}".lstrip()
    return RunOutcome(
        _find_causes(run, found),
        warning,
        programs,
        found,
        run["rejected_records"],
        login_sites=await list_login_sites(conn, workspace_id, run_id),
        unreadable_records=run["unreadable_records"],
    )


async def save_run_outcome(conn: Connection, workspace_id: UUID, run_id: UUID) -> None:
    """Store a finished run's outcome, so that it no longer depends on the completed jobs. Idempotent."""
    outcome = await get_run_outcome(conn, workspace_id, run_id, MAX_SAVED_SUBJECTS)
    saved = _OUTCOME.dump_python(outcome, mode="json")
    port_scan = await describe_coverage(conn, workspace_id, run_id)
    await conn.execute(_SAVE, workspace_id, run_id, saved, port_scan)


def _find_causes(run: Record, gaps: list[CoverageGap]) -> list[Cause]:
    gaps = [gap for gap in gaps if gap.subjects and gap.subjects[0].job_id]
    if run["failed_steps"]:
        failed = [gap for gap in gaps if gap.status == JobStatus.FAILED]
        groups = [[gap for gap in failed if gap.step_id == step_id] for step_id in run["failed_steps"]]
    elif run["status"] == RunStatus.CANCELLED:
        groups = [[gap for gap in gaps if gap.status == JobStatus.CANCELLED]]
    else:
        groups = [gaps[:1]] if run["status"] == RunStatus.COMPLETED and not run["has_reached"] else []
    copied = [
        Cause(step_id, None, f"Step {step_id} did not complete in run {source}, and was not repeated.")
        for step_id, source in (run["copied_failures"] or {}).items()
    ]
    own = [Cause(None, None, run["failure"])] if run["failure"] else []
    return [_describe_cause(max(group, key=lambda gap: gap.jobs)) for group in groups if group] + copied + own


def _describe_cause(gap: CoverageGap) -> Cause:
    first = gap.subjects[0]
    verb = {JobStatus.FAILED.value: "failed", JobStatus.CANCELLED.value: "was cancelled"}
    text = f"Step {gap.step_id} {verb.get(gap.status, 'got no result')}"
    if first.subject != gap.step_id:
        text += f" for {first.subject}" + (f", one of {gap.jobs:,} such jobs" if gap.jobs > 1 else "")
    message = summarize_error(first.detail or "") or gap.description
    return Cause(gap.step_id, first.job_id, f"{text}: {message}")


def summarize_error(error: str) -> str:
    """Return an error as one line of at most `MAX_CAUSE_CHARS`, without a traceback or Runlane's code."""
    lines = []
    is_traceback = False
    for line in strip_escape_codes(error).strip().splitlines():
        # A message may have indented lines of its own, which are kept.
        is_traceback = bool(_TRACEBACK_START.match(line)) or (is_traceback and line.startswith("  "))
        if not is_traceback:
            lines.append(line)
    text = _OWN_PREFIX.sub("", " ".join(" ".join(lines).split()))
    return shorten_middle(text, MAX_CAUSE_CHARS)


async def describe_coverage(conn: Connection, workspace_id: UUID, run_id: UUID) -> list[str]:
    """Return sentences about a whole run's limits: its ports, and the scripts that it could not follow."""
    if (saved := await conn.fetchval(f"SELECT port_scan {_SAVED}", workspace_id, run_id)) is not None:
        return list(saved)
    ports, filtered = set[int](), set[str]()
    for row in await query.fetch_records(conn, _PORT_SCAN, workspace_id=workspace_id, run_id=run_id):
        filtered.update(row["filtered"] or ())
        with suppress(MalformedPorts):
            ports |= set(parse_ports(row["ports"] or ""))
    sites = await query.fetch_values(conn, _COMPUTED_URLS, workspace_id, run_id)
    sentences = {
        f"TCP ports scanned: {len(ports):,} of {MAX_PORT:,}.": ports,
        f"Addresses with filtered ports, which did not respond: {len(filtered)}.": filtered,
        f"Sites whose scripts compute URLs, which a scan cannot follow: {len(sites)}. "
        "To have such URLs checked, pass them in start_urls.": sites,
    }
    return [text for text, counted in sentences.items() if counted]


def _format_subject(row: Record) -> str:
    if element := name_element(row["element"], row["position"]):
        return element
    endpoint = format_endpoint(row["host"] or row["step_id"], row["port"])
    if row["other_names"]:
        endpoint += f" and {row['other_names']} more"
    return endpoint if row["address"] in (None, row["host"]) else f"{endpoint} ({row['address']})"


def _warning(run: Record) -> str | None:
    if run["status"] not in RUNS.terminal:
        return "The run has not finished, so its results are incomplete."
    if run["status"] != RunStatus.COMPLETED:
        ending = "failed" if run["status"] == RunStatus.FAILED else "was cancelled"
        skipped = f" Skipped steps: {', '.join(run['skipped_steps'])}." if run["skipped_steps"] else ""
        return f"The run {ending}, so its results are incomplete.{skipped}"
    if run["skipped_scans"]:
        return f"A task skipped these steps, so they scanned nothing: {', '.join(run['skipped_scans'])}."
    if run["is_pruned"]:
        return (
            "The run's jobs are past their retention period, so its coverage is unknown. "
            "Hosts, services, URLs and findings that had not changed are no longer listed."
        )
    return None if run["has_reached"] else "No host was reached, so nothing was scanned."
