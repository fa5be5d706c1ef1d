"""Tables for schedules and event triggers."""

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
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A recurring run.
schedules = table(
    "schedules",
    uuid_pk(),
    workspace_id(),
    required("name", sa.Text),
    nullable("definition_id", sa.Uuid),
    required("run", JSONB),  # Run template: definition, targets, groups, tags, config, priority.
    required("spec", JSONB),
    required("is_intrusive", sa.Boolean, default="false"),
    required("version", sa.Integer, default="1"),
    nullable("created_by", sa.Text),
    required("editors", JSONB, default="'{}'"),  # By part of `run`, the names of those whose edits stand.
    nullable("expected_at", Timestamp),  # Earliest firing not yet recorded, if any.
    nullable("paused_at", Timestamp),
    created_at(),
    nullable("deleted_at", Timestamp),
    unique("workspace_id", "id"),
    index("schedules_name", "workspace_id, name", where="deleted_at IS NULL", unique=True),
    index("schedules_expected", "expected_at", where="expected_at IS NOT NULL"),
)

# The outcome of a schedule at one due time.
schedule_firings = table(
    "schedule_firings",
    required("schedule_id", sa.Uuid),
    required("workspace_id", sa.Uuid),
    required("due_at", Timestamp),
    required("outcome", sa.Text),
    nullable("reason", sa.Text),
    nullable("error_code", sa.Text),  # Set only if its run was refused.
    nullable("run_id", sa.Uuid),
    nullable("workflow_id", sa.Text),  # Workflow to nudge when a buffered firing may run.
    nullable("requested_by", sa.Text),  # Set only for manual firings.
    required("is_backfill", sa.Boolean, default="false"),
    required("recorded_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("schedule_id", "due_at"),
    tenant_fk("schedule_id", "schedules", ondelete="CASCADE"),
    index("schedule_firings_waiting", "schedule_id", where="outcome = 'buffered'"),
)

# An event for one definition, deleted when the run it triggers starts.
pending_triggers = table(
    "pending_triggers",
    required("id", sa.BigInteger, sa.Identity(always=True)),
    required("workspace_id", sa.Uuid),
    required("definition_id", sa.Uuid),
    required("hops", sa.SmallInteger),
    required("event", sa.Text),
    nullable("event_id", sa.Uuid),
    nullable("rule", sa.SmallInteger),  # Index of the matching `on` entry in the definition.
    nullable("run_id", sa.Uuid),  # The run that caused the event; NULL for a user action.
    nullable("target_id", sa.Uuid),  # Null for an event that gets a run of its own, with `input`.
    nullable("host", sa.Text),  # Null if the event is about the whole target, or the trigger has no scope.
    nullable("project_id", sa.Uuid),  # Project of the run to start, if any.
    nullable("input", JSONB),
    required("supplied_by", ARRAY(sa.Text), default="'{}'"),  # Who chose the input.
    nullable("key", sa.Text),  # The run key that the event waits for.
    required("queued_at", Timestamp, default=NOW),
    sa.PrimaryKeyConstraint("id"),
    tenant_fk("definition_id", "workflow_definitions", ondelete="CASCADE"),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
    tenant_fk("project_id", "projects", ondelete="CASCADE"),
    index("pending_triggers_project", "definition_id, hops, project_id", where="project_id IS NOT NULL"),
    index("pending_triggers_by_definition", "definition_id, hops, queued_at", where="target_id IS NOT NULL"),
    index("pending_triggers_events", "definition_id, id", where="target_id IS NULL"),
)

# An event that started a run. Events about targets can share one run.
run_triggers = table(
    "run_triggers",
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("event_id", sa.Uuid),
    required("queued_at", Timestamp),  # Close to the event's time, which finds it in the outbox.
    sa.PrimaryKeyConstraint("run_id", "event_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    index("run_triggers_event", "event_id"),
)
