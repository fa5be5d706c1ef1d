"""Tables for scan workers and whether they are online."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, JSONB

from runlane.db.tables.base import (
    NOW,
    Timestamp,
    index,
    nullable,
    required,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# An enrolled scan worker.
workers = table(
    "workers",
    uuid_pk(),
    required("tenancy", sa.Text),
    workspace_id(optional=True),
    nullable("network_id", sa.Uuid),
    required("name", sa.Text),
    nullable("key_id", sa.Uuid, sa.ForeignKey("api_keys.id")),  # Its enrollment key, or that key's successor.
    required("token_digest", sa.LargeBinary),
    required("token_issued_at", Timestamp, default=NOW),
    nullable("next_digest", sa.LargeBinary),  # Newly issued token; its first use replaces the old one.
    nullable("previous_digest", sa.LargeBinary),  # Replaced token, briefly valid for work in progress.
    nullable("previous_expires_at", Timestamp),
    nullable("rotation_requested_at", Timestamp),
    nullable("drained_at", Timestamp),  # When an operator drained it; survives restarts.
    nullable("incarnation", sa.Uuid),  # Identifies one process start; changes with every join.
    required("status", sa.Text, default="'offline'"),
    required("toolsets", ARRAY(sa.Text), default="'{}'"),
    required("slots", JSONB, default="'{}'"),  # Concurrency per toolset.
    required("tools", JSONB, default="'{}'"),  # Versions of the third-party tools on the host.
    required("container_mode", sa.Boolean, sa.Computed("'container' = ANY (toolsets)", persisted=True)),
    nullable("version", sa.Text),
    nullable("refusal", sa.Text),  # Why it gets no jobs. While this is set, it is never `online`.
    nullable("heartbeat_at", Timestamp),
    nullable("stream_seen_at", Timestamp),  # Last control stream activity; NULL if disconnected.
    nullable("stream_replica", sa.Text),
    required("joined_at", Timestamp, default=NOW),
    nullable("left_at", Timestamp),
    # Toolsets it is not polling despite waiting work.
    required("not_polling", ARRAY(sa.Text), default="'{}'"),
    nullable("not_polling_since", Timestamp),
    nullable("deleted_at", Timestamp),  # Soft delete, because attempts refer to the row.
    unique("workspace_id", "id"),
    tenant_fk("network_id", "internal_networks"),
    index("workers_live", "workspace_id", where="status IN ('online', 'draining')"),
)

# An API process. Silent workers are declared lost only while one is healthy.
api_replicas = table(
    "api_replicas",
    required("replica", sa.Text),
    required("healthy_since", Timestamp),
    required("seen_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("replica"),
)

# A gateway process. Missing polls count against a worker only while one is healthy.
gateway_replicas = table(
    "gateway_replicas",
    required("replica", sa.Text),
    required("healthy_since", Timestamp),
    required("seen_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("replica"),
)

# The last poll of a worker for a toolset, accurate to a few seconds.
worker_polls = table(
    "worker_polls",
    required("worker_id", sa.Uuid, sa.ForeignKey("workers.id", ondelete="CASCADE")),
    required("toolset", sa.Text),
    required("polled_at", Timestamp),
    sa.PrimaryKeyConstraint("worker_id", "toolset"),
)

# One loss of a worker, used to detect fleet-wide failures.
worker_losses = table(
    "worker_losses",
    uuid_pk(),
    required("worker_id", sa.Uuid, sa.ForeignKey("workers.id", ondelete="CASCADE")),
    required("live_workers", sa.Integer),  # Live workers of its class at the time, including itself.
    required("lost_at", Timestamp, default=NOW),
    index("worker_losses_time", "lost_at"),
)

# A period when a server was unavailable. Jobs are not blamed for losses near it.
outages = table(
    "outages",
    uuid_pk(),
    required("server", sa.Text),
    required("started_at", Timestamp),
    nullable("ended_at", Timestamp),
    index("outages_open", "server", where="ended_at IS NULL"),
)

# A server process or queue worker that has not been told to stop.
process_heartbeats = table(
    "process_heartbeats",
    required("id", sa.Uuid),
    required("host", sa.Text),
    required("role", sa.Text),  # Such as `api` or `queue`.
    required("started_at", Timestamp, default="statement_timestamp()"),
    required("steady_since", Timestamp, default="statement_timestamp()"),  # It has missed no heartbeat since.
    required("seen_at", Timestamp, default="statement_timestamp()"),
    required(
        "database_role", sa.Text, default="SESSION_USER"
    ),  # A worker sees only its own credential's rows.
    sa.PrimaryKeyConstraint("id"),
)

# A unit of background work whose latest attempt raised an unexpected error.
parked_units = table(
    "parked_units",
    required("loop", sa.Text),
    required("unit", sa.Text),  # Empty if the loop failed outside any unit.
    required("error", sa.Text),
    required("attempts", sa.Integer),
    required("retry_at", Timestamp),
    required("expires_at", Timestamp),  # A unit that has not failed again by then no longer exists.
    sa.PrimaryKeyConstraint("loop", "unit"),
)

# The last check for a restore. See `runlane.maintenance.restore_detection`.
database_progress = table(
    "database_progress",
    required("singleton", sa.Boolean, default="true"),
    required("copy_id", sa.Uuid),
    required("checked_at", Timestamp),
    required("marked_at", JSONB, default="'{}'"),
    nullable("restored_at", Timestamp),
    required("is_access_held", sa.Boolean, default="false"),
    nullable("lost_commits_at", Timestamp),
    sa.PrimaryKeyConstraint("singleton"),
)

# An upgrade of the installation. See `runlane.processes.workflow_replacement`.
upgrades = table(
    "upgrades",
    uuid_pk(),
    required("version", sa.Text),
    required("migrated_at", Timestamp, default=NOW),
    nullable("workflows_replaced_at", Timestamp),
)
