"""Tables for integrations and their deliveries."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import JSONB

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    created_at,
    index,
    nullable,
    required,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# An external endpoint: a webhook, chat or issue tracker.
integrations = table(
    "integrations",
    uuid_pk(),
    workspace_id(),
    required("kind", sa.Text),
    required("name", sa.Text),
    required("config", JSONB),
    required("filter", JSONB, default="'{}'"),
    required("is_ordered", sa.Boolean, default="false"),
    required("status", sa.Text, default="'active'"),
    nullable("disabled_reason", sa.Text),
    required("version", sa.Integer, default="1"),
    nullable("created_by", sa.Text),
    created_at(),
    nullable("deleted_at", Timestamp),
    required("failures", sa.Integer, default="0"),  # Consecutive failed attempts.
    nullable("failing_since", Timestamp),
    nullable("delivered_at", Timestamp),
    required("is_probing", sa.Boolean, default="false"),  # Re-enabled, with no successful delivery since.
    nullable("paused_until", Timestamp),  # Back-off after failures; a success clears it.
    nullable("held_until", Timestamp),  # Retry-After or unable to send; a success keeps it.
    nullable("wakeup_at", Timestamp),  # Due time of the queued deliver command, or the sender's last claim.
    nullable("polled_at", Timestamp),  # The time up to which the changes of a tracker have been read.
    nullable("poll_error", sa.Text),
    unique("workspace_id", "id"),
    index("integrations_name", "workspace_id, name", where="deleted_at IS NULL", unique=True),
)

# An encrypted credential of an integration.
integration_secrets = table(
    "integration_secrets",
    required("workspace_id", sa.Uuid),
    required("integration_id", sa.Uuid),
    required("name", sa.Text),
    required("key_id", sa.Text),
    required("nonce", sa.LargeBinary),
    required("ciphertext", sa.LargeBinary),
    created_at(),
    nullable("expires_at", Timestamp),
    sa.PrimaryKeyConstraint("integration_id", "name"),
    tenant_fk("integration_id", "integrations", ondelete="CASCADE"),
)

# An event or digest to send to one integration.
deliveries = table(
    "deliveries",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("integration_id", sa.Uuid),
    required("event_id", sa.Uuid),
    required("replay", sa.Integer, default="0"),  # Manual redelivery number; 0 for the original.
    required("type", sa.Text),
    required("severity", sa.Text, default="'info'"),
    required("subject", sa.Text),
    required("sequence", sa.BigInteger),
    required("body", JSONB),
    nullable("digest", sa.Text),  # Digest key: event type, run, window and integration version.
    required("events", sa.Integer, default="1"),
    required("entries", JSONB, default="'[]'"),  # The worst findings of a digest.
    required("state", sa.Text, default="'pending'"),
    required("attempts", sa.Integer, default="0"),
    required("refusals", sa.Integer, default="0"),
    required("losses", sa.Integer, default="0"),  # Attempts whose sender died before recording an outcome.
    nullable("claimed_at", Timestamp),  # Start of the attempt in progress.
    required("due_at", Timestamp, default=NOW),  # Next attempt, or lease expiry while sending.
    nullable("status", sa.Integer),
    nullable("error", sa.Text),
    nullable("ticket", sa.Text),
    nullable("duration_ms", sa.Integer),
    created_at(),
    nullable("ended_at", Timestamp),
    unique("workspace_id", "id"),
    unique("integration_id", "event_id", "replay"),
    tenant_fk("integration_id", "integrations", ondelete="CASCADE"),
    index("deliveries_pending", "integration_id, due_at", where="state = 'pending'"),
    index("deliveries_ordered", "integration_id, sequence, id", where="state = 'pending'"),
    index("deliveries_list", "integration_id, id DESC"),
    index("deliveries_ended", "ended_at", where="state <> 'pending'"),
    index("deliveries_open", "integration_id, event_id", where="state = 'pending'", unique=True),
    index(
        "deliveries_digest", "integration_id, digest", where="digest IS NOT NULL AND replay = 0", unique=True
    ),
)

# One attempt to send a delivery.
delivery_attempts = table(
    "delivery_attempts",
    required("workspace_id", sa.Uuid),
    required("delivery_id", sa.Uuid),
    required("attempt", sa.Integer),
    required("outcome", sa.Text),
    nullable("status", sa.Integer),
    nullable("excerpt", sa.Text),
    nullable("error", sa.Text),
    required("duration_ms", sa.Integer),
    required("ended_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("delivery_id", "attempt"),
    tenant_fk("delivery_id", "deliveries", ondelete="CASCADE"),
)

# A finding that was announced to a tracker. It outlives the deliveries.
tickets = table(
    "tickets",
    required("workspace_id", sa.Uuid),
    required("integration_id", sa.Uuid),
    required("subject", sa.Text),
    required("state", sa.Text, default="'requested'"),
    nullable("key", sa.Text),
    nullable("url", sa.Text),
    nullable("link", sa.Text),  # Where people open it, if that is not `url`.
    nullable("updated_at", Timestamp),  # By the tracker's clock, like `closed_at`.
    nullable("closed_at", Timestamp),
    nullable("unfixed_reason", sa.Text),  # Why it was closed, if that is known not to be a fix.
    nullable("checked_at", Timestamp),
    nullable("attempted_at", Timestamp),  # The first attempt that may have created an unknown ticket.
    nullable("error", sa.Text),
    nullable("handled_closure", Timestamp),  # The latest `closed_at` that got its retest or needed none.
    nullable("handled_end", Timestamp),  # The end of an exposure for which the ticket was closed.
    nullable("retest", sa.Text),
    nullable("retested_at", Timestamp),
    sa.PrimaryKeyConstraint("integration_id", "subject"),
    tenant_fk("integration_id", "integrations", ondelete="CASCADE"),
    index("tickets_key", "integration_id, key"),
)

# A count of the recent events for one chat, of one type and run. Above a threshold they become a digest.
delivery_windows = table(
    "delivery_windows",
    workspace_id(),
    required("integration_id", sa.Uuid),
    required("type", sa.Text),
    nullable("run_id", sa.Uuid),
    required("started_at", Timestamp),
    required("events", sa.Integer),
    unique("workspace_id", "integration_id", "type", "run_id", nulls_equal=True),
    index("delivery_windows_started", "started_at"),
)
