"""Rename tables, columns, indexes and functions to standard terms, keeping all rows.

Stop all processes before this migration: older code uses the old names. Policies, grants, index predicates
and SQL-standard function bodies follow a rename automatically; PL/pgSQL bodies and jsonb keys do not.
"""

from migrations.sql import execute

revision = "0921_standard_names"
down_revision = "0920_first_gathered"

TABLES = {
    "gathered_targets": "pending_triggers",
    "schedule_fires": "schedule_firings",
    "summary_runs": "pending_summary_runs",
    "tool_profiles": "config_profiles",
    "untold_scans": "pending_scan_events",
}

COLUMNS = {
    "api_replicas": {"steady_since": "healthy_since"},
    "commands": {"aside_at": "parked_at", "tries": "attempts"},
    "connectors": {"changed_at": "updated_at"},
    "dead_letters": {"asked_at": "requested_at", "asked_by": "requested_by"},
    "deliveries": {"taken_at": "claimed_at"},
    "delivery_attempts": {"answer": "outcome"},
    "delivery_windows": {"began_at": "started_at"},
    "gateway_replicas": {"steady_since": "healthy_since"},
    "integrations": {"called_for": "wakeup_at", "least_severity": "min_severity"},
    "job_error_logs": {"last_at": "last_occurred_at", "times": "occurrences"},
    "jobs": {"alone": "isolated", "own_only": "workspace_workers_only"},
    "lane_checkpoints": {"live_at": "heartbeat_at"},
    "lane_reports": {"turns_lost": "locks_lost", "turns_refused": "lock_conflicts"},
    "notification_rules": {"is_on": "enabled", "least_severity": "min_severity"},
    "notification_state": {"is_only": "singleton"},
    "operations": {"moved_at": "progressed_at"},
    "outages": {"began_at": "started_at"},
    "pauses": {"lifted_at": "resumed_at", "lifted_by": "resumed_by"},
    "pending_triggers": {"gathered_at": "queued_at"},
    "projects": {
        "changed_at": "updated_at",
        "is_asked_again": "needs_reevaluation",
        "looked_up_to": "evaluation_cursor",
    },
    "rate_waiters": {"looked_at": "checked_at", "passed": "times_bypassed"},
    "schedule_firings": {"asked_by": "requested_by"},
    "target_summaries": {"marks": "invalidations"},
    "tools": {"wall_s": "timeout_s"},
    "vulnerabilities": {"judged": "triage"},
    "worker_losses": {"live": "live_workers"},
    "workers": {
        "beat_at": "heartbeat_at",
        "previous_until": "previous_expires_at",
        "rotation_asked_at": "rotation_requested_at",
    },
}

INDEXES = {
    "dead_letters_asked": "dead_letters_by_status",
    "dead_letters_once": "dead_letters_unique_event",
    "delivery_windows_began": "delivery_windows_started",
    "gathered_targets_of": "pending_triggers_by_definition",
    "gathered_targets_project": "pending_triggers_project",
    "job_histories_open_of": "job_histories_open_by_workspace",
    "jobs_own_only": "jobs_workspace_workers_only",
    "notifications_alike": "notifications_by_digest_key",
    "outbox_of_workspace": "outbox_by_workspace",
    "outbox_unsequenced_of_workspace": "outbox_unsequenced_by_workspace",
    "project_assets_of": "project_assets_by_asset",
    "schedule_fires_waiting": "schedule_firings_waiting",
    "summary_runs_due": "pending_summary_runs_due",
    "untold_scans_due": "pending_scan_events_due",
}

SQL = """
ALTER SEQUENCE gathered_targets_id_seq RENAME TO pending_triggers_id_seq;
ALTER FUNCTION runlane_effective RENAME TO runlane_effective_address;
ALTER FUNCTION runlane_is_inside RENAME TO runlane_is_in_network;

DO $$ BEGIN
  EXECUTE replace(pg_get_functiondef('runlane_drop_outbox_partition'::regproc), 'live_at', 'heartbeat_at');
END $$;

-- Forced row-level security would hide every row from the owner role.
ALTER TABLE connectors NO FORCE ROW LEVEL SECURITY;
UPDATE connectors
SET manifest = jsonb_set(manifest #- '{limits,wall_s}', '{limits,timeout_s}', manifest #> '{limits,wall_s}')
WHERE manifest -> 'limits' ? 'wall_s';
ALTER TABLE connectors FORCE ROW LEVEL SECURITY;

ALTER TABLE idempotency_keys NO FORCE ROW LEVEL SECURITY;
UPDATE idempotency_keys SET response = jsonb_set(response - 'asked_by', '{requested_by}', response -> 'asked_by')
WHERE response ? 'asked_by';
ALTER TABLE idempotency_keys FORCE ROW LEVEL SECURITY;
"""


def _rename_constraints(table: str, old_prefix: str, new_prefix: str) -> str:
    """Return SQL that updates the constraint names PostgreSQL derived from a table or column name."""
    return f"""
    DO $$ DECLARE old_name text; BEGIN
      FOR old_name IN SELECT conname FROM pg_constraint
                      WHERE conrelid = '{table}'::regclass AND starts_with(conname, '{old_prefix}_') LOOP
        EXECUTE format('ALTER TABLE {table} RENAME CONSTRAINT %I TO %I',
                       old_name, replace(old_name, '{old_prefix}', '{new_prefix}'));
      END LOOP;
    END $$;
    """  # noqa: S608 - the names are constants of this module


def upgrade() -> None:
    """Apply all renames atomically."""
    statements = [f"ALTER INDEX {old} RENAME TO {new};" for old, new in INDEXES.items()]
    for old, new in TABLES.items():
        statements += [f"ALTER TABLE {old} RENAME TO {new};", _rename_constraints(new, old, new)]
    for table, columns in COLUMNS.items():
        for old, new in columns.items():
            statements.append(f"ALTER TABLE {table} RENAME COLUMN {old} TO {new};")
            statements.append(_rename_constraints(table, f"{table}_{old}", f"{table}_{new}"))
    execute("\n".join([*statements, SQL]))
