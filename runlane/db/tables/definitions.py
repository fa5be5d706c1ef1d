"""Tables for tools, connectors and definitions."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    created_at,
    index,
    nullable,
    release_fk,
    required,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A built-in tool or connector that a step can run.
tools = table(
    "tools",
    required("id", sa.Text),
    workspace_id(optional=True),  # NULL for tools available to all workspaces.
    required("category", sa.Text),
    required("fans_out", sa.Text),
    required("toolset", sa.Text),
    required("version", sa.Text),
    required("timeout_s", sa.Double),  # Time limit of one job.
    required("parallelism", sa.Integer),
    required("max_batch", sa.Integer),
    required("large_max_batch", sa.Integer),
    required("enabled", sa.Boolean, default="true"),
    sa.PrimaryKeyConstraint("id"),
)

# The manifest of a tool, and its container image unless it is a local command.
connectors = table(
    "connectors",
    uuid_pk(),
    workspace_id(optional=True),
    required("slug", sa.Text),  # Name used in steps; differs from tool_id for workspace connectors.
    required("tool_id", sa.Text, sa.ForeignKey("tools.id", ondelete="CASCADE")),
    nullable("image", sa.Text),
    nullable("digest", sa.Text),
    required("manifest", JSONB),
    nullable("created_by", sa.Text),
    created_at(),
    required("updated_at", Timestamp, default=NOW),
    unique("tool_id"),
    unique("workspace_id", "id"),
    unique("workspace_id", "slug", nulls_equal=True),
)

# The current version of a saved definition.
workflow_definitions = table(
    "workflow_definitions",
    uuid_pk(),
    workspace_id(optional=True),
    required("name", sa.Text),
    required("version", sa.Integer, default="1"),
    required("body", JSONB),
    nullable("declaration", JSONB),  # The application, modules and spec that saved it. NULL if a person did.
    nullable("release", sa.Text),  # The current release, or the one that removed the workflow.
    created_at(),
    nullable("deleted_at", Timestamp),
    unique("workspace_id", "id"),
    index(
        "workflow_definitions_name",
        "workspace_id, name",
        where="deleted_at IS NULL",
        unique=True,
        nulls_equal=True,
    ),
    index("workflow_definitions_triggered", "id", where="body ? 'on'"),
)

# One version of a saved definition.
definition_versions = table(
    "definition_versions",
    required("workspace_id", sa.Uuid),
    required("definition_id", sa.Uuid),
    required("version", sa.Integer),
    required("body", JSONB),
    nullable("saved_by", sa.Text),
    required("saved_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("definition_id", "version"),
    tenant_fk("definition_id", "workflow_definitions", ondelete="CASCADE"),
)

# One version of an application in one workspace. See `runlane.registry.releases.model.Release`.
workspace_releases = table(
    "workspace_releases",
    workspace_id(),
    required("name", sa.Text),
    required("application", sa.Text),
    required("revision", sa.Text),
    required("modules", ARRAY(sa.Text)),
    required("workflows", JSONB),
    nullable("previous", sa.Text),
    created_at(),
    nullable("current_since", Timestamp),
    sa.PrimaryKeyConstraint("workspace_id", "name"),
    index(
        "workspace_releases_current",
        "workspace_id, application",
        where="current_since IS NOT NULL",
        unique=True,
    ),
)

# A queue worker that has loaded an application. See `runlane.work.release_workers`.
release_workers = table(
    "release_workers",
    required("worker", sa.Text),
    required("live_until", Timestamp),
    nullable("reload_notice", sa.Text),  # Why a worker with --reload does not run the saved code.
    required("role", sa.Text, default="SESSION_USER"),  # The database role with which it connects.
    nullable("workspace_ids", ARRAY(sa.Uuid)),  # Those that it serves. NULL for all.
    # What it has loaded, as JSON. jsonb would sort the keys and turn 1e300 into an integer.
    required("code", sa.Text),
    required("is_forced", sa.Boolean, default="false"),  # Even an earlier release is to become current.
    nullable("answered_at", Timestamp),  # When the server accepted or refused the code.
    nullable("refusal", sa.Text),
    sa.PrimaryKeyConstraint("worker"),
)

# The release to which a queue worker belongs in one workspace.
worker_releases = table(
    "worker_releases",
    required("worker", sa.Text, sa.ForeignKey("release_workers.worker", ondelete="CASCADE")),
    required("workspace_id", sa.Uuid),
    required("release", sa.Text),
    required("digests", ARRAY(sa.Text)),  # Of the workflows that it has loaded for that workspace.
    sa.PrimaryKeyConstraint("worker", "workspace_id"),
    release_fk(),
    index("worker_releases_by_release", "workspace_id, release"),
)
