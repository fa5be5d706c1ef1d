"""Where events go: the lanes that subscribe to them, their severities, and which ones are audited."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Severity(StrEnum):
    """The notification severity of an event. Events with `NONE` create no notifications."""

    NONE = "none"
    INFO = "info"
    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"
    CRITICAL = "critical"


@dataclass(frozen=True, slots=True)
class EventPolicy:
    """Whether an event type is stored in the audit log, and its notification severity."""

    persist: bool
    severity: Severity


class Lane(StrEnum):
    """The names of the lanes. Each has its own Redis consumer group and sink."""

    AUDIT = "audit"
    PROJECTION = "projection"
    NOTIFICATIONS = "notifications"
    INTEGRATIONS = "integrations"
    PROJECTS = "projects"


SUBSCRIPTIONS: Final[Mapping[Lane, frozenset[str] | None]] = {
    Lane.AUDIT: None,
    Lane.PROJECTION: frozenset({"target", "asset", "vulnerability", "job", "scan", "workflow", "statistic"}),
    Lane.NOTIFICATIONS: frozenset(
        {"target", "asset", "vulnerability", "network", "job", "scan", "workflow", "project"}
        | {"worker", "integration", "dead_letter", "work_item", "application", "health"}
    ),
    Lane.INTEGRATIONS: frozenset(
        {"target", "asset", "vulnerability", "job", "scan", "workflow", "project", "integration"}
        | {"work_item", "application", "health"}
    ),
    Lane.PROJECTS: frozenset({"target", "asset", "vulnerability", "project"}),
}
"""The event domains (first segment of the type) that each lane reads, or None for all of them.
Source: event bridge specification, "Lanes".
"""


def is_subscribed(lane: Lane, event_type: str) -> bool:
    domains = SUBSCRIPTIONS[lane]
    return domains is None or event_type.partition(".")[0] in domains


_CAUSED_BY_DELIVERIES: Final = (
    "integration.delivery.",
    "integration.endpoint.",
    "integration.sync.",
    "integration.ticket.",
)


def is_deliverable(event_type: str) -> bool:
    """Return whether integrations may receive an event type. Those caused by deliveries would loop."""
    return is_subscribed(Lane.INTEGRATIONS, event_type) and not event_type.startswith(_CAUSED_BY_DELIVERIES)


def starts_tasks(event_type: str) -> bool:
    """Return whether tasks may subscribe to an event type. The routine events of work items would loop."""
    return is_deliverable(event_type) and event_type not in (
        "work_item.done",
        "work_item.retried",
        "work_item.released",
    )


AUDIT_ACTIONS: Final = frozenset(
    (
        "api_key.created",
        "api_key.revoked",
        "asset.deleted",
        "asset_group.created",
        "asset_group.deleted",
        "asset_group.updated",
        "audit.exported",
        "dead_letter.redriven",
        "integration.connected",
        "integration.disconnected",
        "integration.settings.updated",
        "job.cancelled",
        "member.invitation.accepted",
        "member.invitation.cancelled",
        "member.invited",
        "member.permissions.updated",
        "member.removed",
        "network.created",
        "network.deleted",
        "operator.acted",
        "permission_group.created",
        "permission_group.deleted",
        "permission_group.updated",
        "project.created",
        "project.deleted",
        "project.updated",
        "report.exported",
        "scan.schedule.created",
        "scan.schedule.deleted",
        "scan.schedule.updated",
        "target.created",
        "target.deleted",
        "target.updated",
        "tool.installed",
        "tool.uninstalled",
        "vulnerability.bulk_updated",
        "vulnerability.status.updated",
        "worker.command.executed",
        "worker.credential_rotated",
        "workflow.created",
        "workflow.deleted",
        "workflow.updated",
        "workspace.api_key.rotated",
        "workspace.config.updated",
        "workspace.created",
        "workspace.deleted",
        "workspace.updated",
    )
)
"""The audit actions. Source: event bridge specification, "Domains in the catalog"."""


CAUSE_BULK: Final = "bulk"
"""The `cause` attribute of events from a bulk update."""
