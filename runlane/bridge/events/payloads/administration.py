"""Payloads of administrative events: workspaces, keys, members and configuration."""

from uuid import UUID

from pydantic import JsonValue

from runlane.bridge.events.payloads.base import Count, Payload, Text


class ActionPayload(Payload):
    """An operator's action on a resource, such as a change to its configuration.

    `value` is the new setting, if the action has one, and `jobs` is the number of scan jobs that the action
    affected.
    """

    action: Text
    resource_id: UUID
    value: Text | None
    jobs: Count | None
    reason: Text | None


class RequestPayload(Payload):
    """An event payload that records an API request.

    `changes` comes from the request's body and `metadata` from the response. If `truncated` is true, the
    payload was too large, and its largest values were replaced by their sizes (`{"bytes": n}`).
    """

    resource_id: UUID
    reason: Text | None
    changes: dict[str, JsonValue]
    metadata: dict[str, JsonValue]
    truncated: bool = False


class ConfigUpdated(ActionPayload):
    """Part of a workspace's configuration, such as a secret, was set or deleted. `resource_id` is its id."""


class WorkspaceUpdated(Payload):
    """A workspace was renamed or reconfigured. `changes` lists the changed fields."""

    workspace_id: UUID
    name: Text
    changes: tuple[Text, ...]


class MemberPayload(Payload):
    """A workspace member or invited user, with their `group` and limit to `projects` after the event."""

    member_id: UUID
    name: Text
    group: Text | None
    reason: Text | None
    projects: tuple[Text, ...] | None = None


class PermissionGroupPayload(Payload):
    """A named set of permissions."""

    group_id: UUID
    name: Text
    permissions: tuple[Text, ...]
    reason: Text | None


class TargetUpdated(ActionPayload):
    """One or more scan targets had their tags changed. `resource_id` is the id of their workspace."""


class TargetDeleted(Payload):
    """A target was deleted and can no longer be scanned."""

    target_id: UUID
    kind: Text
    value: Text


class AssetGroupPayload(RequestPayload):
    """A request created, updated or deleted a project. `changes` holds the request, with its rules."""


class NetworkPayload(ActionPayload):
    """An internal network was created or deleted."""


class WorkflowPayload(ActionPayload):
    """A workflow definition was created, updated or deleted. `value` holds its name and version."""


class ToolPayload(ActionPayload):
    """A connector was added, enabled or disabled.

    `value` holds its slug, version and image digest.
    """


class WorkerCommandExecuted(ActionPayload):
    """An operator drained, resumed, revoked or deleted a scan worker, or rotated the worker's credential."""


class ReportPayload(ActionPayload):
    """A report on a run, target or workspace was downloaded. `value` holds the report's file format."""


class AuditExported(Payload):
    """A range of the audit log was exported."""

    first_at: Text
    last_at: Text
    events: Count


class WorkspaceCreated(Payload):
    """A workspace was created."""

    workspace_id: UUID
    name: Text


class WorkspaceDeleted(Payload):
    """A workspace was deleted. `deleted_by` is the actor's name, or null for the operator's CLI."""

    workspace_id: UUID
    name: Text
    deleted_by: Text | None
    reason: Text | None


class ApiKeyCreated(Payload):
    """An API key was created. The event never contains the key itself."""

    key_id: UUID
    name: Text
    permissions: tuple[Text, ...]


class ApiKeyRevoked(Payload):
    """An API key was revoked."""

    key_id: UUID
    name: Text


class ApiKeyRotated(Payload):
    """An API key was replaced. The old key stays valid until `expires_at`."""

    key_id: UUID
    name: Text
    replaced_by: UUID
    expires_at: Text


class OperatorActed(Payload):
    """An operator performed an `action` such as `run.cancel`.

    `value` holds a detail of the action, if it has one, such as the new priority of a job.
    """

    action: Text
    run_id: UUID | None
    step_id: Text | None
    job_id: UUID | None
    value: Text | None
    jobs: Count | None
    reason: Text | None


class HealthFailed(Payload):
    """A health check fails, or the workspace has the `problem` that work does not get done.

    Only notifications have the `description`.
    """

    check: Text
    problem: Text | None = None
    description: Text | None = None
