"""Tables of projects as the API lists them, for SQLAlchemy Core."""

from sqlalchemy import Table

from runlane.db.columns import flag, integer, key, metadata, ref, text, time

projects = Table(
    "projects",
    metadata,
    key(),
    key("workspace_id"),
    text("name"),
    integer("version"),
    text("created_by", null=True),
    time("created_at"),
    time("updated_at"),
    time("due_at"),
    ref("evaluation_cursor"),
    flag("needs_reevaluation"),
    time("deleted_at", null=True),
)

project_assets = Table(
    "project_assets", metadata, key("workspace_id"), key("project_id"), key("asset_id"), time("since")
)
