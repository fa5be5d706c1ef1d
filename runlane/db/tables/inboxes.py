"""Tables for users' notifications, and for the rules that select or mute them."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    created_at,
    index,
    nullable,
    required,
    table,
    unique,
    uuid_pk,
    workspace_id,
)

# A rule that selects events and their recipients.
notification_rules = table(
    "notification_rules",
    uuid_pk(),
    workspace_id(),
    required("name", sa.Text),
    required("filter", JSONB, default="'{}'"),
    required("recipients", ARRAY(sa.Text), default="'{}'"),  # API key names; empty means all readers.
    required("enabled", sa.Boolean, default="true"),
    nullable("created_by", sa.Text),
    created_at(),
    required("updated_at", Timestamp, default=NOW),
    unique("workspace_id", "name"),
)

# A temporary mute of a rule, or of the events that match a filter.
notification_mutes = table(
    "notification_mutes",
    uuid_pk(),
    workspace_id(),
    nullable("rule", sa.Text),  # Rule name, because the default rule has no row.
    required("filter", JSONB, default="'{}'"),
    required("until", Timestamp),
    nullable("reason", sa.Text),
    nullable("created_by", sa.Text),
    created_at(),
    index("notification_mutes_list", "workspace_id, until"),
)

# An event or digest in the inbox of one recipient.
notifications = table(
    "notifications",
    uuid_pk(),
    workspace_id(),
    required("recipient", sa.Text),
    sa.Column("seq", sa.BigInteger, sa.FetchedValue(), nullable=False),  # Drawn from notifications_seq.
    required("type", sa.Text),
    required("severity", sa.Text),
    required("subject", sa.Text),
    nullable("run_id", sa.Uuid),
    nullable("target_id", sa.Uuid),
    required("data", JSONB),  # Payload of the first event.
    required("title", sa.Text, default="''"),  # Of the most severe event.
    required("digest_key", sa.Text),
    required("is_digest", sa.Boolean),
    required("events", sa.Integer),
    required("event_ids", ARRAY(sa.Uuid)),  # The first events of a digest.
    required("entries", JSONB, default="'[]'"),  # The worst findings of a digest.
    required("occurred_at", Timestamp),  # Time of the newest event.
    created_at(),
    required("updated_at", Timestamp, default=NOW),
    nullable("read_at", Timestamp),
    index("notifications_changes", "seq", unique=True),
    index("notifications_list", "workspace_id, recipient, id"),
    index("notifications_unread", "workspace_id, recipient, id", where="read_at IS NULL"),
    index("notifications_by_digest_key", "workspace_id, recipient, digest_key, created_at"),
)

# The single row that records how far notifications were pruned.
notification_state = table(
    "notification_state",
    required("singleton", sa.Boolean, default="true"),
    required("pruned_seq", sa.BigInteger),  # Notifications up to here may have been deleted.
    sa.PrimaryKeyConstraint("singleton"),
)
