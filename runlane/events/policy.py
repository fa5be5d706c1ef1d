"""What the bus does with an event, and which lanes read it. Routing only, no business logic.

What is audited: exactly the events that the policy persists, which the import of the catalog checks.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Severity(StrEnum):
    """How loudly an event may notify. `NONE` never notifies and never leaves the platform."""

    NONE = "none"
    INFO = "info"
    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"
    CRITICAL = "critical"


@dataclass(frozen=True, slots=True)
class Policy:
    """Per event: whether the audit trail keeps it, and how loudly it may notify."""

    persist: bool
    severity: Severity


class Lane(StrEnum):
    """Consumer groups of the stream; a lane is declared only when something can serve it."""

    AUDIT = "audit"
    PROJECTION = "projection"
    NOTIFICATIONS = "notifications"
    INTEGRATIONS = "integrations"
    PROJECTS = "projects"


SUBSCRIPTIONS: Final[Mapping[Lane, frozenset[str] | None]] = {
    Lane.AUDIT: None,
    Lane.PROJECTION: frozenset({"target", "asset", "vulnerability", "job", "scan", "workflow", "statistic"}),
    Lane.NOTIFICATIONS: frozenset(
        {"target", "asset", "vulnerability", "issue", "network", "job", "scan", "workflow", "project"}
        | {"worker", "integration", "dead_letter", "work_item"}
    ),
    Lane.INTEGRATIONS: frozenset(
        {"target", "asset", "vulnerability", "issue", "job", "scan", "workflow", "project", "integration"}
        | {"work_item"}
    ),
    Lane.PROJECTS: frozenset({"target", "asset", "asset_group", "vulnerability", "project"}),
}
"""Domains (first word of the type) that each lane reads; None: all. Source: Event bridge, Lanes."""


def is_subscribed(lane: Lane, event_type: str) -> bool:
    """Whether the lane reads events of this type at all."""
    domains = SUBSCRIPTIONS[lane]
    return domains is None or event_type.partition(".")[0] in domains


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
        "permission_group.created",
        "permission_group.deleted",
        "permission_group.updated",
        "project.created",
        "project.deleted",
        "project.updated",
        "report.deleted",
        "report.exported",
        "report.generated",
        "scan.schedule.updated",
        "target.created",
        "target.deleted",
        "target.updated",
        "tool.installed",
        "tool.uninstalled",
        "vulnerability.bulk_updated",
        "vulnerability.status.updated",
        "worker.command.executed",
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
"""The 45 audit actions of the document. Source: Event bridge, Domains in the catalog."""

OWN_AUDIT_ACTIONS: Final = frozenset(
    (
        "operator.acted",
        "scan.schedule.created",
        "scan.schedule.deleted",
        "worker.credential_rotated",
    )
)
"""Audit actions that the document does not count: see ADR 0017."""
