"""Tables for the event outbox, lanes, dead letters and the audit log."""

from typing import Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSON, JSONB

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

# Events of one workspace, written together in the transaction that caused them. Partitioned by day.
IS_NOT_ROUTINE: Final = (
    "NOT types <@ '{job.created,job.started,job.completed,job.retried,work_item.done,work_item.retried,"
    "workflow.step.completed,workflow.step.skipped,workflow.run.started,workflow.run.completed}'::text[]"
)
"""Selects the batches with an event that may be about a run that has long ended, such as a settled undo."""

# The view `outbox` shows one row per event.
outbox_batches = table(
    "outbox_batches",
    # Assigned under the row lock of the subject, which orders its events.
    required("id", sa.BigInteger, sa.Identity(always=True)),
    created_at(),
    required("workspace_id", sa.Uuid),
    required("types", ARRAY(sa.Text)),  # The distinct event types.
    required("events", JSON),  # One [id, type, subject, attributes, data] array per event, or one template.
    required("occurred_at", Timestamp, default=NOW),
    nullable("last_seq", sa.BigInteger),  # Bus position of the last event, assigned by the leading relay.
    required("size", sa.Integer, default="1"),  # The number of events.
    required("length", sa.Integer, default="0"),  # Characters of JSON in all events, or 0 if unknown.
    # Set if `events` holds a single template. See runlane/bridge/bus/outbox_rows.py.
    nullable("template_fields", ARRAY(sa.Text)),
    nullable("template_ids", ARRAY(sa.Uuid)),
    sa.PrimaryKeyConstraint("created_at", "id"),
    index("outbox_unsequenced", "id", where="last_seq IS NULL"),
    index("outbox_unsequenced_by_workspace", "workspace_id, id", where="last_seq IS NULL"),
    index("outbox_by_sequence", "last_seq", where="last_seq IS NOT NULL"),
    index("outbox_by_workspace", "workspace_id, last_seq", where="last_seq IS NOT NULL"),
    index("outbox_not_routine", "workspace_id, created_at", where=IS_NOT_ROUTINE),
    postgresql_partition_by="RANGE (created_at)",
)

# The single row that holds the sequence counters of the event bridge.
bus_state = table(
    "bus_state",
    required("singleton", sa.Boolean, default="true"),
    required("last_seq", sa.BigInteger, default="0"),
    required("published_seq", sa.BigInteger, default="0"),  # All events up to here are on the stream.
    required("epoch", sa.Integer, default="0"),  # Incremented when an empty stream restarts at base_seq.
    required("base_seq", sa.BigInteger, default="1"),
    required("pruned_seq", sa.BigInteger, default="0"),  # Outbox rows up to here may have been deleted.
    nullable("leader_id", sa.Uuid),  # The relay that holds the lease, and its PostgreSQL backend.
    nullable("leader_pid", sa.Integer),
    nullable("leader_until", Timestamp),
    required("updated_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("singleton"),
)

# The position of a lane on the bus.
lane_checkpoints = table(
    "lane_checkpoints",
    required("lane", sa.Text),
    required("last_seq", sa.BigInteger, default="0"),  # All events up to here were handled.
    required("read_seq", sa.BigInteger, default="0"),  # All events up to here were read; used to detect gaps.
    required("start_seq", sa.BigInteger, default="0"),  # Events up to here predate the lane.
    nullable("last_entry_id", sa.Text),
    required("lost", sa.BigInteger, default="0"),
    nullable("heartbeat_at", Timestamp),  # Expired events are kept for a lane with a recent heartbeat.
    nullable("paused_at", Timestamp),  # When an operator paused it; other lanes continue.
    nullable("paused_by", sa.Text),
    nullable("pause_reason", sa.Text),
    required("updated_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("lane"),
)

# An event that a lane has handled, kept for deduplication.
lane_inbox = table(
    "lane_inbox",
    required("lane", sa.Text),
    required("event_id", sa.Uuid),
    required("received_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("lane", "event_id"),
    index("lane_inbox_received", "received_at"),
)

# Metrics of a lane, separate from the checkpoint row that the running lane locks.
lane_reports = table(
    "lane_reports",
    required("lane", sa.Text),
    nullable("pending", sa.BigInteger),
    nullable("oldest_pending_s", sa.Double),
    required("acked", sa.BigInteger, default="0"),
    required("skipped", sa.BigInteger, default="0"),
    required("failed", sa.BigInteger, default="0"),
    required("dead", sa.BigInteger, default="0"),
    required("unknown", sa.BigInteger, default="0"),
    # Polls while another instance held the lane lock.
    required("lock_conflicts", sa.BigInteger, default="0"),
    required("locks_lost", sa.BigInteger, default="0"),  # Locks lost because the database was unreachable.
    nullable("last_error", sa.Text),
    nullable("last_error_at", Timestamp),
    required("reported_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("lane"),
)

# An event that a lane gave up on, written in the transaction that advances the lane.
dead_letters = table(
    "dead_letters",
    uuid_pk(),
    workspace_id(optional=True),  # NULL if the workspace or event is unknown.
    required("lane", sa.Text),
    nullable("event_id", sa.Uuid),
    nullable("bus_seq", sa.BigInteger),
    nullable("type", sa.Text),
    nullable("subject", sa.Text),
    nullable("entry_id", sa.Text),
    required("fields", JSONB),  # The full envelope, as stream entry fields.
    required("attempts", sa.Integer),
    required("error", sa.Text),
    required("status", sa.Text, default="'open'"),
    required("first_failed_at", Timestamp),
    created_at(),  # When the final attempt failed.
    nullable("requested_at", Timestamp),
    nullable("requested_by", sa.Text),
    required("redrives", sa.Integer, default="0"),
    nullable("redriven_at", Timestamp),
    nullable("redrive_error", sa.Text),
    index("dead_letters_unique_event", "lane, event_id", where="workspace_id IS NOT NULL", unique=True),
    index("dead_letters_entry", "entry_id", where="workspace_id IS NULL", unique=True),
    index("dead_letters_list", "workspace_id, created_at, id"),
    index("dead_letters_by_status", "lane, status, bus_seq"),
)

# An append-only audit log entry. It outlives its workspace.
audit_events = table(
    "audit_events",
    required("audit_id", sa.BigInteger, sa.Identity(always=True)),
    required("workspace_id", sa.Uuid),
    required("event_id", sa.Uuid),
    required("bus_seq", sa.BigInteger),
    required("type", sa.Text),
    required("subject", sa.Text),
    nullable("actor_id", sa.Text),
    nullable("actor_type", sa.Text),
    nullable("actor_issuers", sa.Text),  # Ids, separated by spaces.
    nullable("outcome", sa.Text),
    required("severity", sa.Text),
    required("data", JSONB),
    required("occurred_at", Timestamp),
    required("recorded_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("audit_id"),
    unique("event_id"),
    index("audit_events_list", "workspace_id, audit_id DESC"),
    index("audit_events_bus", "workspace_id, bus_seq"),
    index("audit_events_all", "bus_seq"),
)

# A range of audit events that was moved to object storage.
audit_archives = table(
    "audit_archives",
    required("first_id", sa.BigInteger),
    required("last_id", sa.BigInteger),
    required("events", sa.Integer),
    required("object_key", sa.Text),
    required("sha256", sa.LargeBinary),
    required("archived_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("first_id"),
    unique("object_key"),
)
