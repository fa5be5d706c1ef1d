"""Tables of the work queue as the API reads them, for SQLAlchemy Core."""

from sqlalchemy import Table

from runlane.db.columns import digest, integer, json, key, metadata, ref, text, time

work_items = Table(
    "work_items",
    metadata,
    key("workspace_id"),
    key(),
    text("kind"),
    text("lane"),
    text("status"),
    integer("priority"),
    text("key", null=True),
    digest("body_hash", null=True),
    text("source", null=True),
    integer("open_deps"),
    time("run_after"),
    integer("attempt"),
    integer("failures"),
    integer("losses"),
    integer("epoch"),
    ref("lease_token"),
    time("lease_expires_at", null=True),
    text("worker", null=True),
    text("reason", null=True),
    time("created_at"),
    time("ended_at", null=True),
    time("archived_at", null=True),
    integer("aged"),
)

work_item_edges = Table(
    "work_item_edges",
    metadata,
    key("workspace_id"),
    key("item_id"),
    key("dep_id"),
    time("satisfied_at", null=True),
)

work_item_details = Table(
    "work_item_details",
    metadata,
    key("workspace_id"),
    key("item_id"),
    json("payload"),
    json("provenance"),
    json("usage"),
    json("progress", null=True),
    text("last_error", null=True),
)

work_attempts = Table(
    "work_attempts",
    metadata,
    key("workspace_id"),
    key("item_id"),
    integer("attempt"),
    integer("epoch"),
    key("token"),
    text("worker"),
    time("claimed_at"),
    time("lease_until"),
    time("ended_at", null=True),
    text("outcome", null=True),
    text("error", null=True),
    json("usage", null=True),
)

work_dead_letters = Table(
    "work_dead_letters",
    metadata,
    key("workspace_id"),
    key("item_id"),
    integer("epoch"),
    integer("attempt"),
    text("kind"),
    text("reason"),
    text("error"),
    time("created_at"),
)

work_item_archive = Table(
    "work_item_archive",
    metadata,
    key("workspace_id"),
    key("item_id"),
    json("details"),
    json("attempts"),
)
