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
    """A user was invited to a workspace, or the user's invitation or membership changed.

    The fields describe the member after the change. `group` is the member's permission group. `projects`
    lists the projects that the member is limited to, and is null if the member has no such limit.
    """

    member_id: UUID
    name: Text
    group: Text | None
    reason: Text | None
    projects: tuple[Text, ...] | None = None


class PermissionGroupPayload(Payload):
    """A permission group (a named set of permissions) was created, updated or deleted."""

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
    """A project was created, updated or deleted through the API. These events call it an asset group.

    `resource_id` is the project's id. `changes` holds the API request, including any rules in the request
    that select the project's hosts.
    """


class NetworkPayload(ActionPayload):
    """An internal network was created or deleted."""


class WorkflowPayload(ActionPayload):
    """A workflow definition was created, updated or deleted. `value` holds its name and version."""


class ToolPayload(ActionPayload):
    """A connector, which is a scan tool of your own, was added, enabled or disabled.

    `value` holds the connector's slug (short name), version and image digest.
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
    """A health check of the installation failed, or some of a workspace's work is not getting done.

    If the installation is at fault, `check` names the failed check and `problem` is null. If the problem is
    in one workspace, `check` is `workspaces` and `problem` summarizes what is wrong.

    `description` has the details. Because the details can name servers or quote a task's error, they appear
    only in Runlane's own notifications. In the published event, `description` is null.
    """

    check: Text
    problem: Text | None = None
    description: Text | None = None
