"""Branches of what people do to their workspace, and of what the platform does for the trail itself."""

from typing import Final

from runlane.events.leaf import audited
from runlane.events.payloads import administration
from runlane.events.policy import Severity

_ACTS: Final = "runlane.bus.audit"
_NO_PEOPLE: Final = (
    "who may do something is an API key with scopes: there are no members and groups of rights"
)
_NO_REPORTS: Final = "nothing makes reports"
_GROUPS: Final = "api.targets.routes"


class _WorkspaceConfig:
    __slots__ = ()
    updated: Final = audited("workspace.config.updated", administration.ConfigUpdated, Severity.NONE, _ACTS)


class _WorkspaceApiKey:
    __slots__ = ()
    rotated: Final = audited(
        "workspace.api_key.rotated",
        administration.ApiKeyRotated,
        Severity.MEDIUM,
        "runlane.workspaces.api_keys",
    )


class Workspace:
    """Tenants."""

    __slots__ = ()
    created: Final = audited(
        "workspace.created", administration.WorkspaceCreated, Severity.NONE, "runlane.workspaces.service"
    )
    updated: Final = audited(
        "workspace.updated", administration.WorkspaceUpdated, Severity.NONE, "runlane.workspaces.service"
    )
    deleted: Final = audited(
        "workspace.deleted",
        administration.WorkspaceDeleted,
        Severity.HIGH,
        why_reserved="nothing deletes a workspace",
    )
    config: Final = _WorkspaceConfig()
    api_key: Final = _WorkspaceApiKey()


class _MemberInvitation:
    __slots__ = ()
    cancelled: Final = audited(
        "member.invitation.cancelled",
        administration.InvitationPayload,
        Severity.NONE,
        why_reserved=_NO_PEOPLE,
    )
    accepted: Final = audited(
        "member.invitation.accepted", administration.InvitationPayload, Severity.INFO, why_reserved=_NO_PEOPLE
    )


class _MemberPermissions:
    __slots__ = ()
    updated: Final = audited(
        "member.permissions.updated",
        administration.MemberPermissionsUpdated,
        Severity.MEDIUM,
        why_reserved=_NO_PEOPLE,
    )


class Member:
    """People of a workspace."""

    __slots__ = ()
    invited: Final = audited(
        "member.invited", administration.InvitationPayload, Severity.INFO, why_reserved=_NO_PEOPLE
    )
    removed: Final = audited(
        "member.removed", administration.MemberRemoved, Severity.LOW, why_reserved=_NO_PEOPLE
    )
    invitation: Final = _MemberInvitation()
    permissions: Final = _MemberPermissions()


class PermissionGroup:
    """Named sets of permissions."""

    __slots__ = ()
    created: Final = audited(
        "permission_group.created",
        administration.PermissionGroupPayload,
        Severity.NONE,
        why_reserved=_NO_PEOPLE,
    )
    updated: Final = audited(
        "permission_group.updated",
        administration.PermissionGroupPayload,
        Severity.LOW,
        why_reserved=_NO_PEOPLE,
    )
    deleted: Final = audited(
        "permission_group.deleted",
        administration.PermissionGroupPayload,
        Severity.MEDIUM,
        why_reserved=_NO_PEOPLE,
    )


class ApiKey:
    """Keys of programs."""

    __slots__ = ()
    created: Final = audited(
        "api_key.created", administration.ApiKeyCreated, Severity.LOW, "runlane.workspaces.api_keys"
    )
    revoked: Final = audited(
        "api_key.revoked", administration.ApiKeyRevoked, Severity.LOW, "runlane.workspaces.api_keys"
    )


class Network:
    """Internal networks."""

    __slots__ = ()
    created: Final = audited("network.created", administration.NetworkPayload, Severity.NONE, _ACTS)
    deleted: Final = audited("network.deleted", administration.NetworkPayload, Severity.LOW, _ACTS)


class AssetGroup:
    """Groups of targets."""

    __slots__ = ()
    created: Final = audited("asset_group.created", administration.AssetGroupPayload, Severity.NONE, _GROUPS)
    updated: Final = audited("asset_group.updated", administration.AssetGroupPayload, Severity.NONE, _GROUPS)
    deleted: Final = audited("asset_group.deleted", administration.AssetGroupPayload, Severity.NONE, _GROUPS)


class Tool:
    """Tools that a workspace brings itself."""

    __slots__ = ()
    installed: Final = audited("tool.installed", administration.ToolPayload, Severity.NONE, _ACTS)
    uninstalled: Final = audited("tool.uninstalled", administration.ToolPayload, Severity.NONE, _ACTS)


class Operator:
    """What people do to runs, steps and jobs."""

    __slots__ = ()
    acted: Final = audited("operator.acted", administration.OperatorActed, Severity.INFO, _ACTS)


class Report:
    """Reports."""

    __slots__ = ()
    generated: Final = audited(
        "report.generated", administration.ReportPayload, Severity.INFO, why_reserved=_NO_REPORTS
    )
    exported: Final = audited(
        "report.exported", administration.ReportPayload, Severity.NONE, why_reserved=_NO_REPORTS
    )
    deleted: Final = audited(
        "report.deleted", administration.ReportPayload, Severity.NONE, why_reserved=_NO_REPORTS
    )


class Audit:
    """The audit trail."""

    __slots__ = ()
    exported: Final = audited(
        "audit.exported",
        administration.AuditExported,
        Severity.LOW,
        why_reserved="nothing takes a part of the trail out: what leaves the table is archived as a whole",
    )
