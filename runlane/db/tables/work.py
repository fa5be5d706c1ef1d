"""Tables for the work queue, which runs users' own Python functions as background tasks."""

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
    workspace_id,
)

ITEM_VERSION = "2 * attempt - (lease_expires_at IS NOT NULL)::int + failures + (ended_at IS NOT NULL)::int"
"""SQL for a number that grows whenever an attempt of a step's item starts or ends, or the item ends."""

# The planner expects an equality to match few rows. For `>` it would expect a third, and read the table.
IS_UNSEEN = f"label LIKE 'run/%' AND sign({ITEM_VERSION} - seen_version) = 1"

IS_UNSEEN_LATE_SUCCESS = "succeeded_late_at IS NOT NULL AND late_success_seen_at IS NULL"

# The scheduling state of a work item. The row remains after the item is archived.
work_items = table(
    "work_items",
    workspace_id(),
    required("id", sa.Uuid, default="uuidv7()"),
    required("kind", sa.Text),
    required("lane", sa.Text),  # The name of the item's queue.
    required("status", sa.Text),
    required("priority", sa.Integer),
    nullable("key", sa.Text),  # Idempotency key.
    nullable("body_hash", sa.LargeBinary),  # SHA-256 of the request that used the key.
    nullable("arguments_hash", sa.LargeBinary),  # A repeated call may match this instead. See `enqueue`.
    nullable("label", sa.Text),  # Subject of the item, as named by its producer.
    # Unfinished dependencies; at least the unsatisfied edges.
    required("open_deps", sa.Integer, default="0"),
    required("run_after", Timestamp, default=NOW),
    required("attempt", sa.Integer, default="0"),  # Incremented by each claim, never reset.
    required("failures", sa.Integer, default="0"),  # Transient failures since the enqueue or manual retry.
    required("losses", sa.Integer, default="0"),  # Consecutive claims whose worker never reported back.
    required("epoch", sa.Integer, default="0"),  # Number of manual retries.
    nullable("lease_token", sa.Uuid),  # Token of the last claim, unless that claim was voided.
    nullable("stopping_until", Timestamp),  # Until then, a cancelled attempt may still be running.
    nullable("lease_expires_at", Timestamp),
    nullable("worker", sa.Text),  # Worker incarnation that claimed it last.
    nullable("reason", sa.Text),  # Why it failed or was cancelled.
    created_at(),
    nullable("ended_at", Timestamp),
    nullable("archived_at", Timestamp),
    required("aged", sa.Integer, default="0"),  # Priority gained through ageing.
    required("earlier_attempts", sa.Integer, default="0"),  # Claims before the latest manual retry.
    nullable("refused_by", ARRAY(sa.Text)),  # The workers, and their releases, that it does not fit.
    nullable("limit_key", sa.BigInteger),  # Hash of the payload field that the kind's `per` names.
    nullable("predecessor_id", sa.Uuid),  # Previous holder of the key, which must end first.
    required("is_unrepeatable", sa.Boolean, default="false"),  # An at-most-once attempt has started.
    # Attempts that did not start, or whose handler raised `Skip`, `Snooze` or `PermanentError`.
    required("attempts_without_effect", sa.Integer, default="0"),
    nullable("held_limits", ARRAY(sa.Text)),  # The limits toward which the latest claim counts while it runs.
    nullable("seen_version", sa.Integer, default="0"),  # See `runlane.work.changes`.
    required("snoozes", sa.Integer, default="0"),  # Since the enqueue or manual retry.
    nullable("snoozed_attempt", sa.Integer),  # The claim that ended with the latest of those snoozes.
    nullable("snoozed_since", Timestamp),  # The time of the first of those snoozes.
    nullable("release", sa.Text),  # That of the worker that claimed it last.
    required("blocker", sa.Text, default="''"),  # See `runlane.work.lines`.
    sa.PrimaryKeyConstraint("workspace_id", "id"),
    index("work_items_unseen", "id", where=IS_UNSEEN),
    index("work_items_key", "workspace_id, key", where="key IS NOT NULL", unique=True),
    index("work_items_stopping", "stopping_until", where="stopping_until IS NOT NULL"),
    index("work_items_label", "workspace_id, label, id", where="label IS NOT NULL"),
    index("work_items_list", "workspace_id, status, id"),
    index("work_items_archival", "id, ended_at", where="ended_at IS NOT NULL AND archived_at IS NULL"),
    index("work_items_ended", "workspace_id, lane, kind, status", where="ended_at IS NOT NULL"),
    index("work_items_lost", "losses", where="losses > 0 AND ended_at IS NULL"),
    index(
        "work_items_runnable",
        "lane, kind, blocker, workspace_id, priority DESC, run_after, id",
        where="ended_at IS NULL AND lease_expires_at IS NULL AND open_deps = 0",
    ),
    index(
        "work_items_order",
        "limit_key, workspace_id, kind, id",
        where="limit_key IS NOT NULL AND ended_at IS NULL",
    ),
    index("work_items_leases", "lease_expires_at, workspace_id", where="lease_expires_at IS NOT NULL"),
)

# A dependency of a work item. A failed dependency is a barrier.
work_item_edges = table(
    "work_item_edges",
    required("workspace_id", sa.Uuid),
    required("item_id", sa.Uuid),
    required("dep_id", sa.Uuid),
    nullable("satisfied_at", Timestamp),
    required("ordinal", sa.Integer, default="0"),  # Sorts an item's dependencies as its producer did.
    sa.PrimaryKeyConstraint("workspace_id", "item_id", "dep_id"),
    tenant_fk("item_id", "work_items", ondelete="CASCADE"),
    tenant_fk("dep_id", "work_items", ondelete="CASCADE"),
    index("work_item_edges_dependents", "workspace_id, dep_id"),
)

# The payload and progress of an unarchived work item.
work_item_details = table(
    "work_item_details",
    required("workspace_id", sa.Uuid),
    required("item_id", sa.Uuid),
    required("payload", JSONB),
    required("provenance", JSONB, default="'{}'"),  # Origin of the item.
    required("usage", JSONB, default="'{}'"),  # Resource usage summed over all attempts.
    nullable("progress", JSONB),
    nullable("result", JSONB),  # The value that the handler returned.
    nullable("last_error", sa.Text),
    nullable("pruned_usage", JSONB),  # The part of `usage` whose snoozes have left the history.
    sa.PrimaryKeyConstraint("workspace_id", "item_id"),
    tenant_fk("item_id", "work_items", ondelete="CASCADE"),
)

# One claim of an unarchived work item and its outcome.
work_attempts = table(
    "work_attempts",
    required("workspace_id", sa.Uuid),
    required("item_id", sa.Uuid),
    required("attempt", sa.Integer),
    required("epoch", sa.Integer),
    required("token", sa.Uuid),
    required("worker", sa.Text),
    required("claimed_at", Timestamp, default=NOW),
    required("lease_until", Timestamp),  # Initial lease expiry; the final one once the attempt ends.
    nullable("ended_at", Timestamp),
    nullable("outcome", sa.Text),
    nullable("error", sa.Text),
    nullable("usage", JSONB),
    nullable("may_be_unstarted", sa.Boolean),  # True if the item was prefetched and no start was recorded.
    nullable("log", sa.Text),  # The end of the handler's output.
    nullable("snoozed_until", Timestamp),  # Set for a snooze, whose stored outcome is `released`.
    nullable("release", sa.Text),  # That of the worker.
    nullable("succeeded_late_at", Timestamp),  # When it reported a success that no longer counted.
    nullable("late_success_seen_at", Timestamp),  # See `runlane.registry.runs.late_successes`.
    sa.PrimaryKeyConstraint("workspace_id", "item_id", "attempt"),
    index("work_attempts_late", "succeeded_late_at", where=IS_UNSEEN_LATE_SUCCESS),
    tenant_fk("item_id", "work_items", ondelete="CASCADE"),
)

# A permanent failure of a work item, kept after a manual retry.
work_dead_letters = table(
    "work_dead_letters",
    required("workspace_id", sa.Uuid),
    required("item_id", sa.Uuid),
    required("epoch", sa.Integer),
    required("attempt", sa.Integer),
    required("kind", sa.Text),
    required("reason", sa.Text),
    required("error", sa.Text),
    created_at(),
    sa.PrimaryKeyConstraint("workspace_id", "item_id", "epoch"),
    tenant_fk("item_id", "work_items", ondelete="CASCADE"),
    index("work_dead_letters_list", "workspace_id, created_at, item_id, epoch"),
)

# The details and attempts of an archived work item.
work_item_archive = table(
    "work_item_archive",
    required("workspace_id", sa.Uuid),
    required("item_id", sa.Uuid),
    required("details", JSONB),
    required("attempts", JSONB),
    sa.PrimaryKeyConstraint("workspace_id", "item_id"),
    tenant_fk("item_id", "work_items", ondelete="CASCADE"),
)

# A work kind that a queue worker has loaded from an application.
work_kinds = table(
    "work_kinds",
    required("name", sa.Text),
    required("spec", JSONB),
    required("registered_at", Timestamp),  # When any worker first declared this spec.
    required("worker", sa.Text),
    required("modules", ARRAY(sa.Text)),  # The modules that the worker was told to load.
    required("lanes", ARRAY(sa.Text)),  # The queues that the worker serves, or empty for all.
    required("live_until", Timestamp),
    nullable("triggered_since", Timestamp),  # When any worker first declared this `cron` or `on`.
    required("signature", sa.Text, default="''"),
    required("workflow", sa.Text, default="''"),  # Set for a step's own function, and empty for a task.
    required("role", sa.Text, default="SESSION_USER"),  # The database role with which the worker connects.
    nullable("workspace_ids", ARRAY(sa.Uuid)),  # Those that the worker serves. NULL for all.
    nullable("full_slots", sa.Text),  # The claim lane of the kind's slots, while none of them is free.
    sa.PrimaryKeyConstraint("name", "worker"),
)

# A claim that counts toward a rate limit.
work_starts = table(
    "work_starts",
    workspace_id(),
    required("token", sa.Uuid),
    required("limit_name", sa.Text),  # A kind, or `shared/NAME`.
    nullable("limit_key", sa.BigInteger),
    required("expires_at", Timestamp),
    sa.PrimaryKeyConstraint("workspace_id", "token", "limit_name"),
    index("work_starts_expiry", "limit_name, expires_at"),
)

# A task or step function that a worker of a release has loaded.
release_tasks = table(
    "release_tasks",
    required("workspace_id", sa.Uuid),
    required("release", sa.Text),
    required("name", sa.Text),
    required("types", JSONB),  # The SDK's `TaskTypes`.
    required("modules", ARRAY(sa.Text)),  # The `--app` modules that lead to it.
    required("queues", ARRAY(sa.Text)),  # Those that the release has had workers for, or empty for all.
    sa.PrimaryKeyConstraint("workspace_id", "release", "name"),
    release_fk(),
    index("release_tasks_name", "workspace_id, name"),
)

# A database role for the workers of applications. See `runlane.work.credentials`.
worker_credentials = table(
    "worker_credentials",
    required("role", sa.Text),
    nullable("workspace_ids", ARRAY(sa.Uuid)),  # NULL for all, including future ones.
    required("verifier", sa.Text),  # The password's SCRAM hash, from which a restore recreates the role.
    required("retired_verifiers", ARRAY(sa.Text), default="'{}'"),
    created_at(),
    nullable("rotated_at", Timestamp),
    nullable("revoked_at", Timestamp),
    required("is_locked", sa.Boolean, default="false"),  # Sessions of an earlier password may still be open.
    sa.PrimaryKeyConstraint("role"),
)

# The single row with the end of the names of the server's own channels. See `runlane.db.listener`.
channel_secret = table(
    "channel_secret",
    required("singleton", sa.Boolean, default="true"),
    required("secret", sa.Text),
    sa.PrimaryKeyConstraint("singleton"),
)

# A large part of an input, a result or a signal. See `runlane.work.large_values`.
large_values = table(
    "large_values",
    workspace_id(),
    required("digest", sa.Text),  # The SHA-256 of `text`, in hexadecimal.
    required("text", sa.Text),
    sa.PrimaryKeyConstraint("workspace_id", "digest"),
)

# A run or a row of `sent_values` that needs a large value.
large_value_holders = table(
    "large_value_holders",
    required("holder_id", sa.Uuid),
    required("workspace_id", sa.Uuid),
    required("digest", sa.Text),
    sa.PrimaryKeyConstraint("workspace_id", "digest", "holder_id"),
    sa.ForeignKeyConstraint(
        ["workspace_id", "digest"], ["large_values.workspace_id", "large_values.digest"], ondelete="CASCADE"
    ),
    index("large_value_holders_by_holder", "holder_id"),
)
