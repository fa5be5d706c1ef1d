"""Event types for workspace administration and the audit log."""

from typing import Final

from runlane.bridge.events.leaf import Branch, audited, transient
from runlane.bridge.events.payloads import administration as admin
from runlane.bridge.events.policy import Severity

_AUDIT: Final = "runlane.bridge.bus.audit"
_MEMBERS: Final = "runlane.workspaces.members"
_GROUPS: Final = "api.projects.routes"


class _WorkspaceConfig(Branch):
    updated: Final = audited("workspace.config.updated", admin.ConfigUpdated, Severity.NONE, _AUDIT)


class _WorkspaceApiKey(Branch):
    rotated: Final = audited(
        "workspace.api_key.rotated", admin.ApiKeyRotated, Severity.MEDIUM, "runlane.workspaces.api_keys"
    )


class WorkspaceEvents(Branch):
    created: Final = audited(
        "workspace.created", admin.WorkspaceCreated, Severity.NONE, "runlane.workspaces.service"
    )
    updated: Final = audited(
        "workspace.updated", admin.WorkspaceUpdated, Severity.NONE, "runlane.workspaces.service"
    )
    deleted: Final = audited(
        "workspace.deleted", admin.WorkspaceDeleted, Severity.NONE, "runlane.workspaces.service"
    )
    config: Final = _WorkspaceConfig()
    api_key: Final = _WorkspaceApiKey()


class _MemberInvitation(Branch):
    cancelled: Final = audited("member.invitation.cancelled", admin.MemberPayload, Severity.NONE, _MEMBERS)
    accepted: Final = audited("member.invitation.accepted", admin.MemberPayload, Severity.INFO, _MEMBERS)


class _MemberPermissions(Branch):
    updated: Final = audited("member.permissions.updated", admin.MemberPayload, Severity.MEDIUM, _MEMBERS)


class MemberEvents(Branch):
    invited: Final = audited("member.invited", admin.MemberPayload, Severity.INFO, _MEMBERS)
    removed: Final = audited("member.removed", admin.MemberPayload, Severity.LOW, _MEMBERS)
    invitation: Final = _MemberInvitation()
    permissions: Final = _MemberPermissions()


class PermissionGroupEvents(Branch):
    created: Final = audited(
        "permission_group.created", admin.PermissionGroupPayload, Severity.NONE, _MEMBERS
    )
    updated: Final = audited("permission_group.updated", admin.PermissionGroupPayload, Severity.LOW, _MEMBERS)
    deleted: Final = audited(
        "permission_group.deleted", admin.PermissionGroupPayload, Severity.MEDIUM, _MEMBERS
    )


class ApiKeyEvents(Branch):
    created: Final = audited(
        "api_key.created", admin.ApiKeyCreated, Severity.LOW, "runlane.workspaces.api_keys"
    )
    revoked: Final = audited(
        "api_key.revoked", admin.ApiKeyRevoked, Severity.LOW, "runlane.workspaces.api_keys"
    )


class NetworkEvents(Branch):
    created: Final = audited("network.created", admin.NetworkPayload, Severity.NONE, _AUDIT)
    deleted: Final = audited("network.deleted", admin.NetworkPayload, Severity.LOW, _AUDIT)


class AssetGroupEvents(Branch):
    created: Final = audited("asset_group.created", admin.AssetGroupPayload, Severity.NONE, _GROUPS)
    updated: Final = audited("asset_group.updated", admin.AssetGroupPayload, Severity.NONE, _GROUPS)
    deleted: Final = audited("asset_group.deleted", admin.AssetGroupPayload, Severity.NONE, _GROUPS)


class ToolEvents(Branch):
    installed: Final = audited("tool.installed", admin.ToolPayload, Severity.NONE, _AUDIT)
    uninstalled: Final = audited("tool.uninstalled", admin.ToolPayload, Severity.NONE, _AUDIT)


class OperatorEvents(Branch):
    acted: Final = audited("operator.acted", admin.OperatorActed, Severity.INFO, _AUDIT)


class ReportEvents(Branch):
    exported: Final = audited("report.exported", admin.ReportPayload, Severity.NONE, _AUDIT)


class AuditEvents(Branch):
    exported: Final = audited(
        "audit.exported", admin.AuditExported, Severity.LOW, "runlane.workspaces.audit_trail"
    )


class HealthEvents(Branch):
    failed: Final = transient("health.failed", admin.HealthFailed, Severity.HIGH, "api.health.monitor")
