"""The wording of events. This module does no I/O.

Titles and facts use the fields of an event's payload, and those that `service.py` looks up for its ids.
"""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from string import Formatter
from typing import Final, Self, TypedDict
from urllib.parse import urlencode
from uuid import UUID

from runlane.bridge.events import Envelope, Severity
from runlane.bridge.events.digests import get_severity
from runlane.core.names import CONSOLE_PATH
from runlane_sdk._engine.step_graph import WORKFLOW_TOOLS
from runlane_sdk._values.text import shorten

MAX_TITLE: Final = 200
MAX_TITLE_VALUE: Final = 80
MAX_VALUE: Final = 600
MAX_FACTS: Final = 9
"""With these limits, a message fits Discord's 6,000 characters and the 28 KB of Teams."""
MAX_DIGEST_ENTRIES: Final = 15
"""This many titles fit Telegram's 4,096 characters."""

TICKET_REQUESTED: Final = "vulnerability.ticket.requested"
TICKET_RETESTED: Final = "vulnerability.ticket.retested"
"""The types of the messages for one tracker. They never appear on the bus."""

TITLES: Final = {
    TICKET_REQUESTED: "{severity}: {finding} on {endpoint}",
    TICKET_RETESTED: "{outcome}: {finding} on {endpoint}",
    "vulnerability.detected": "{severity}: {finding} on {endpoint}",
    "vulnerability.reopened": "{severity}, reopened: {finding} on {endpoint}",
    "vulnerability.claimed": "Somebody has claimed the name. Was it you? {finding} on {endpoint}",
    "vulnerability.resolved": "Resolved: {finding} on {endpoint}",
    "vulnerability.closed": "Closed, no fix verified: {finding} on {endpoint}",
    "vulnerability.cleared": "Ended on {endpoint}, but open elsewhere: {finding}",
    "vulnerability.status.updated": "Marked as {after}: {finding} on {endpoint}",
    "vulnerability.bulk_updated": "{vulnerabilities} findings triaged at once",
    "vulnerability.assigned": "Assigned to {assignee}: {finding} on {endpoint}",
    "vulnerability.mentioned": "{mentioned_by} mentioned {member}: {finding} on {endpoint}",
    "vulnerability.due_soon": "Due soon: {finding} on {endpoint}",
    "vulnerability.overdue": "Overdue: {finding} on {endpoint}",
    "vulnerability": "Finding {verb}: {finding} on {endpoint}",
    "asset.discovered": "New host {value}",
    "asset.stale": "No recent run has confirmed the results for {value}",
    "asset.service.discovered": "New service on {endpoint}",
    "asset.service": "Service on {endpoint} {verb}",
    "asset.port": "Port {port}/{protocol} {verb} on {host}",
    "asset.url": "New URL on {host}",
    "asset.technology": "{name} {verb} on {endpoint}",
    "asset.certificate": "The certificate of {endpoint} has expired",
    "asset.screenshot": "New screenshot of {endpoint}",
    "asset": "Host {value} {verb}",
    "target.scan": "Scan of {target} {verb}",
    "target.updated": "Tags of targets changed: {value}",
    "target.violations_expected": "Known violations of the exposure declared for {name}: {count}",
    "target.withheld": "Source {name} needs permission to add the protected target {value}",
    "target": "Target {value} {verb}",
    "network": "Network {value} {verb}",
    "scan.schedule.fired": "Schedule {name} started a run",
    "scan.schedule.missed": "Schedule {name} missed {fires} of its runs",
    "scan.schedule": "Schedule {name} {verb}",
    "scan.unanswered": "The scanner may have lost its route: {name}",
    "workflow.run": "Run {verb}: {name}",
    "workflow.step": "Step {step_id} {verb}: {run}",
    "workflow.approval": "Step {step_id} needs approval: {run}, started by {started_by}",
    "workflow.trigger": "A trigger did not start {name}",
    "workflow": "Scan definition {value} {verb}",
    "job.reset_stuck": "Job repeated because its result was lost: {tool_id} on {endpoint}",
    "job.result": "An unused result of {run} was deleted",
    "job": "Job {verb}: {tool_id} on {endpoint}",
    "worker.rejected": "Access refused to {worker}",
    "worker.command": "An operator applied {action} to {worker}",
    "worker.network": "Internal network worker {name} {verb}",
    "worker": "Worker {name} {verb}",
    "project.assets": "Project {name}: {assets} hosts {verb}",
    "project.trigger": "New hosts in project {name} triggered a run",
    "project.run": "Scan of project {name} {verb}",
    "project.summarized": "Weekly summary of {name}: {open_findings} open, {overdue_findings} overdue",
    "project": "Project {name} {verb}",
    "application.emitted": "An application reported {name}",
    "work_item": "Work item {kind} {verb}",
    "integration.test": "Runlane can send messages to {name}",
    "integration.delivery": "Delivery to {name} {verb}",
    "integration.sync": "Sync with {name} {verb}",
    "integration.ticket": "Ticket {verb} in {name} for {finding}",
    "integration": "Integration {name} {verb}",
    "health": "The health check “{check}” fails",
    "dead_letter.created": "The {lane} lane gave up on a {event_type} event",
    "dead_letter.redriven": "The {lane} lane retried a {event_type} event",
}
"""Titles by event type or its longest prefix. `verb` is the last part of the type."""

_RAISED_TITLE: Final = "{severity}, raised from {previous_severity}: {finding} on {endpoint}"
_INCOMPLETE_SCAN_TITLE: Final = "Scan of {target} is incomplete"
_STEP_JOB_TITLE: Final = "Job {verb}: step {step_id} of {run}"
_FAILED_STEP_TITLE: Final = "Run failed: {run}, at {failed_steps}"

_FACTS: Final = {
    "question": "Question",
    "named_findings": "Finding",
    "input": "Input",
    "overrides": "Overrides",
    "supplied_by": "Supplied by",
    "step_results": "Results",
    "url": "URL",
    "changes": "Changes",
    "change": "Change",
    "comment": "Comment",
    "assignee": "Assignee",
    "due_on": "Due date",
    "urgent_findings": "High or critical",
    "undated_findings": "Without a due date",
    "new_findings": "New in the last 7 days",
    "fixed_findings": "Verified fixes in the last 7 days",
    "no_longer_seen_findings": "No longer seen in the last 7 days",
    "after": "Status",
    "reason": "Reason",
    "next_step": "Next step",
    "advisory": "Advisory",
    "verdict": "Verdict",
    "is_exploited": "Exploited in the wild",
    "evidence": "Evidence",
    "remediation": "Fix",
    "hosts": "Hosts",
    "addresses": "Addresses",
    "ports": "Ports",
    "cve": "CVE",
    "description": "Description",
    "error": "Error",
    "error_type": "Error type",
    "error_code": "Error code",
    "has_succeeded": "Succeeded",
    "address": "Address",
    "product": "Product",
    "version": "Version",
    "subject": "Issued to",
    "expired_at": "Expired",
    "due_at": "Due",
    "jobs_failed": "Failed jobs",
    "reference": "Ticket",
    "data": "Data",
    "run": "Run",
    "run_targets": "Targets",
}
"""The labels of the fields to show under the title, most important first."""

_UNKNOWN: Final = {
    "finding": "a deleted finding",
    "host": "a deleted host",
    "endpoint": "a deleted host",
    "run": "a deleted run",
    "target": "one or more targets",
    "worker": "an unknown worker",
}
_PAGES: Final = {
    "api_key": "/keys",
    "asset": "/inventory/hosts/{}",
    "blackout": "/policies",
    "dead-letter": "/dead-letters/{}",
    "declaration": "/exposure",
    "definition": "/workflows/{}",
    "exclusion": "/policies",
    "health": "/health",
    "integration": "/integrations/{}",
    "job": "/jobs/{}",
    "member": "/members",
    "network": "/policies",
    "pause": "/workers",
    "release": "/workflows",
    "permission-group": "/members",
    "project": "/projects/{}",
    "run": "/runs/{}",
    "schedule": "/schedules/{}",
    "service": "/inventory/services/{}",
    "source": "/sources/{}",
    "target": "/targets/{}",
    "url": "/inventory/urls",
    "vulnerability": "/findings/{}",
    "work_item": "/work-items/{}",
    "worker": "/workers/{}",
}
_MAX_LISTED: Final = 5
_INVISIBLE: Final = re.compile(
    "[\x00-\x1f\x7f-\x9f\u200b-\u200f\u2028-\u202e\u2060-\u2069\ufeff\ud800-\udfff]+"
)
"""Control, bidirectional and zero-width characters, which could disguise a value."""


class DigestEntry(TypedDict):
    """One of the findings that a digest lists."""

    severity: str
    title: str
    subject: str


@dataclass(frozen=True, slots=True)
class EventSummary:
    """An event to describe. For a digest, it is the most severe of `count` events."""

    workspace_id: UUID
    type: str
    subject: str
    data: Mapping[str, object]
    count: int = 1
    entries: Sequence[DigestEntry] = ()
    """The worst findings of a digest, worst first."""
    hidden: Mapping[str, object] = field(default_factory=dict)
    """What its receiver gets in place of the fields that name others. See `limit_to_scope`."""
    projects: Sequence[object] = ()
    """The IDs of the receiver's projects, if it is a team."""

    @classmethod
    def of(cls, event: Envelope) -> Self:
        return cls(event.workspace_id, event.type, event.subject, event.data)


@dataclass(frozen=True, slots=True)
class Message:
    """An event in words, with `(label, value)` facts and the URL of its console page.

    The title and values are single lines that scanned servers can influence, so channels must escape them.
    """

    title: str = ""
    severity: Severity = Severity.INFO
    facts: tuple[tuple[str, str], ...] = ()
    url: str = ""
    command: str = ""
    """The command that reproduces a finding, which only tickets show. It may have many lines."""


def describe(event: EventSummary, fields: Mapping[str, object], base_url: str) -> Message:
    """Word an event from `fields`: its payload, and the names and details that its ids stand for."""
    template = _choose_title(event, fields)
    used = {name for _, name, _, _ in Formatter().parse(template)}
    severity = get_severity(event.type, event.data)
    texts = {
        name: text for name in fields if (name in used or name in _FACTS) and (text := _format(fields[name]))
    }
    if "after" in texts:
        texts["after"] = texts["after"].replace("_", " ")
    words = defaultdict(lambda: "(unknown)", _UNKNOWN)
    words |= {name: sanitize_text(text, MAX_TITLE_VALUE) for name, text in texts.items()}
    words["description"] = texts.get("description", "")  # It ends its title, so it needs no limit of its own.
    verb = event.type.rpartition(".")[2].replace("_", " ")
    words |= {"type": event.type, "verb": verb, "severity": severity.capitalize()}
    # Counts can be equal by chance.
    in_title = {text for name, text in texts.items() if name in used and not name.endswith("_findings")}
    facts = [(label, texts[name]) for name, label in _FACTS.items() if name in texts]
    facts = [fact for fact in facts if fact[1] not in in_title][:MAX_FACTS]
    if event.count > 1 and event.entries:
        facts = [(f"#{number}", entry["title"]) for number, entry in enumerate(event.entries, 1)]
        if unlisted := describe_unlisted(event.entries, event.count):
            facts.insert(0, ("Not listed", unlisted))  # First, because a channel may cut a message's end.
    return Message(
        add_count(template.format_map(words), event.count),
        severity,
        tuple(facts),
        base_url + CONSOLE_PATH + get_event_path(event),
        "\n".join(_INVISIBLE.sub(" ", line) for line in str(fields.get("reproduction") or "").split("\n")),
    )


def _choose_title(event: EventSummary, fields: Mapping[str, object]) -> str:
    if event.type == "health.failed" and event.data.get("problem"):
        return "{problem}: {description}" if event.data.get("description") else "{problem}"
    if event.data.get("previous_severity"):
        return _RAISED_TITLE
    if event.type.startswith("job.") and event.data.get("tool_id") in WORKFLOW_TOOLS:
        return _STEP_JOB_TITLE
    if event.type == "target.scan.failed" and not event.data.get("has_run_failed"):
        return _INCOMPLETE_SCAN_TITLE
    if event.type == "workflow.run.failed" and fields.get("failed_steps"):
        return _FAILED_STEP_TITLE
    prefix = max((key for key in TITLES if f"{event.type}.".startswith(f"{key}.")), key=len, default="")
    return TITLES.get(prefix, "{type}")


def add_count(title: str, count: int) -> str:
    """Return the title of a digest of `count` events, given the title of its most severe one."""
    suffix = f" (and {count - 1:,} more)" if count > 1 else ""
    return sanitize_text(title, MAX_TITLE - len(suffix)) + suffix


def describe_unlisted(entries: Sequence[DigestEntry], count: int) -> str:
    """Say which of a digest's `count` findings are missing from its `entries`. Return "" if none is."""
    missing = count - len(entries)
    return f"{missing:,} more, none above {entries[-1]['severity']}" if entries and missing else ""


def get_subject_path(subject: str) -> str:
    """Return the console path for an event subject such as `run/<id>`, or "" if it has no page."""
    kind, resource_id, *_ = f"{subject}/".split("/")
    return _PAGES.get(kind, "").format(resource_id)


def get_event_path(event: EventSummary) -> str:
    """Return the console path for an event: its subject, or a list if that is gone or one of many.

    A team gets only paths that are open to a member who is limited to projects.
    """
    path, run_id = get_subject_path(event.subject), not event.projects and event.data.get("run_id")
    project = "" if len(event.projects) != 1 else f"?project={event.projects[0]}"
    if event.type == "project.summarized":
        return f"/progress?project={event.data['project_id']}"
    if event.projects and not path.startswith(("/findings", "/inventory")):
        return f"/inventory{project}"
    is_gone = event.type.endswith((".deleted", ".disconnected", ".rejected")) or "has_left" in event.hidden
    if event.count == 1 and path and not is_gone:
        return path
    if (assignee := event.data.get("assignee")) and event.data.get("member_id"):
        return f"/findings?{urlencode({'assignee': assignee})}"
    if event.type.startswith("vulnerability."):
        return f"/runs/{run_id}/changes?kind=finding" if run_id else f"/findings{project}"
    return f"/runs/{run_id}" if run_id else "/" + path[1:].partition("/")[0] + project


def sanitize_text(value: object, limit: int) -> str:
    """Convert a value to one line of at most `limit` characters, without invisible characters."""
    # Slice first, so that a huge value is not scanned in full.
    text = " ".join(_INVISIBLE.sub(" ", str(value)[: 4 * limit]).split())
    return shorten(text, limit)


def _format(value: object) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, Mapping):
        value = [name if item is None else f"{name}: {item}" for name, item in value.items()]
    if isinstance(value, list | tuple):
        value = ", ".join(map(str, value[:_MAX_LISTED])) + (" and more" if value[_MAX_LISTED:] else "")
    return "" if value is None else sanitize_text(value, MAX_VALUE)
