"""Tables for scan targets, networks and projects."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, CIDR, JSONB

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    created_at,
    index,
    nullable,
    path_column,
    required,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A private network that only its own workers can reach.
internal_networks = table(
    "internal_networks",
    uuid_pk(),
    workspace_id(),
    required("name", sa.Text),
    required("cidrs", ARRAY(CIDR), default="'{}'"),  # Ranges its workers may contact; networks may overlap.
    required("version", sa.Integer, default="1"),
    nullable("created_by", sa.Text),
    created_at(),
    unique("workspace_id", "id"),
    unique("workspace_id", "name"),
)

# A domain, IP address or CIDR range to scan.
targets = table(
    "targets",
    uuid_pk(),
    workspace_id(),
    required("kind", sa.Text),
    required("value", sa.Text),
    nullable("network_id", sa.Uuid),
    required("tags", ARRAY(sa.Text), default="'{}'"),
    created_at(),
    nullable("deleted_at", Timestamp),
    path_column("path"),
    path_column("path_end", " || '~'"),  # Sorts after every path that the target contains.
    unique("workspace_id", "id"),
    tenant_fk("network_id", "internal_networks"),
    index("targets_path", "workspace_id, path", where="path IS NOT NULL"),
    index(
        "targets_value",
        "workspace_id, value, network_id",
        where="deleted_at IS NULL",
        unique=True,
        nulls_equal=True,
    ),
    index("targets_deleted", "workspace_id, id", where="deleted_at IS NOT NULL"),
    index("targets_network", "network_id", where="network_id IS NOT NULL"),
)

# A named set of assets selected by rules.
projects = table(
    "projects",
    uuid_pk(),
    workspace_id(),
    required("name", sa.Text),
    required("version", sa.Integer, default="1"),
    nullable("created_by", sa.Text),
    created_at(),
    required("updated_at", Timestamp, default=NOW),  # When its rules were last edited.
    required("due_at", Timestamp, default=NOW),  # When membership is next evaluated.
    nullable("evaluation_cursor", sa.Uuid),  # Last evaluated asset; NULL before the first.
    required("needs_reevaluation", sa.Boolean, default="false"),  # Inputs changed during the current pass.
    nullable("owner_id", sa.Uuid),
    required("days_to_fix", JSONB, default="'{}'"),  # Days by severity.
    required("weekly_summary", sa.Boolean, default="false"),
    required("summarized_at", Timestamp, default=NOW),
    nullable("deleted_at", Timestamp),
    unique("workspace_id", "id"),
    tenant_fk("owner_id", "members", ondelete="SET NULL"),
    index("projects_name", "workspace_id, name", where="deleted_at IS NULL", unique=True),
    index("projects_due", "due_at", where="deleted_at IS NULL"),
)

# A project rule. An asset that matches any rule belongs to the project.
project_rules = table(
    "project_rules",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("project_id", sa.Uuid),
    required("kind", sa.Text),
    required("value", sa.Text),
    unique("workspace_id", "id"),
    unique("project_id", "kind", "value"),
    tenant_fk("project_id", "projects", ondelete="CASCADE"),
)

# An asset that currently belongs to a project.
project_assets = table(
    "project_assets",
    required("workspace_id", sa.Uuid),
    required("project_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    required("since", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("project_id", "asset_id"),
    tenant_fk("project_id", "projects", ondelete="CASCADE"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("project_assets_by_asset", "workspace_id, asset_id"),
)

# A system that lists hosts, such as a DNS provider.
sources = table(
    "sources",
    uuid_pk(),
    workspace_id(),
    required("name", sa.Text),
    required("kind", sa.Text),
    nullable("url", sa.Text),
    nullable("secret", sa.Text),  # The name of a secret.
    required("zones", ARRAY(sa.Text)),
    required("regions", ARRAY(sa.Text)),
    nullable("file", sa.LargeBinary),
    nullable("network_id", sa.Uuid),
    required("create_targets", sa.Boolean),
    required("interval_hours", sa.Integer),
    created_at(),
    required("requested_at", Timestamp, default=NOW),  # When its latest sync was queued.
    nullable("item_id", sa.Uuid),  # That sync's work item, until its outcome is stored here.
    nullable("error", sa.Text),
    nullable("warning", sa.Text),
    nullable("synced_at", Timestamp),
    required("hosts", sa.Integer, default="0"),
    required("outside", sa.Integer, default="0"),  # Hosts that no target contained.
    unique("workspace_id", "id"),
    unique("workspace_id", "name"),
    tenant_fk("network_id", "internal_networks"),
)

# A zone, DNS record or host that a source listed in its last stored sync.
source_records = table(
    "source_records",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("source_id", sa.Uuid),
    required("name", sa.Text),
    required("type", sa.Text),
    required("value", sa.Text),
    required("path", sa.Text(collation="C")),  # Of `name`, as in `assets`.
    required("is_dangling", sa.Boolean),  # An alias for a name that is missing from the source's own zones.
    required("is_released", sa.Boolean, default="false"),  # A cloud address that is no longer listed.
    required("is_outside", sa.Boolean),  # A host that no target contained.
    nullable("dangling_reason", sa.Text),
    unique("source_id", "name", "type", "value"),
    tenant_fk("source_id", "sources", ondelete="CASCADE"),
    index("source_records_by_path", "workspace_id, path"),
    index("source_records_by_value", "value, workspace_id"),
    index("source_records_released", "workspace_id", where="is_released"),
    index("source_records_outside", "source_id, name", where="is_outside"),
    index("source_records_dangling", "source_id, name", where="dangling_reason IS NOT NULL"),
)
