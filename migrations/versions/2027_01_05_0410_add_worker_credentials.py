# ruff: noqa: S608  # SQL interpolates only constants.
"""Limit the workers of applications to the workspaces of their credentials, and to what a worker does.

A credential is a login role that inherits `runlane_worker`. The policies identify it by `session_user`, which
a session cannot change, and they read no setting.
"""

from migrations.sql import execute

revision = "worker_credentials"
down_revision = "workspace_releases"

_EXEMPT = "-- expand-only: it concerns only the new role\n;"

_CREDENTIALS = f"""
CREATE TABLE worker_credentials (
  role text PRIMARY KEY,
  workspace_ids uuid[],
  verifier text NOT NULL,
  retired_verifiers text[] NOT NULL DEFAULT '{{}}',
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  rotated_at timestamptz,
  revoked_at timestamptz,
  is_locked boolean NOT NULL DEFAULT false
);
COMMENT ON TABLE worker_credentials IS 'A database role for the workers of applications, and its workspaces.';

CREATE FUNCTION runlane_worker_workspaces() RETURNS uuid[]
LANGUAGE plpgsql STABLE PARALLEL SAFE SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE
  own uuid[];
BEGIN
  SELECT workspace_ids INTO own FROM public.worker_credentials
  WHERE role = session_user::text AND revoked_at IS NULL AND NOT is_locked;
  RETURN CASE WHEN FOUND THEN own ELSE '{{}}' END;
END $$;
COMMENT ON FUNCTION runlane_worker_workspaces IS 'The workspaces of the session''s role, or null for all.';
REVOKE ALL ON FUNCTION runlane_worker_workspaces FROM PUBLIC;
GRANT EXECUTE ON FUNCTION runlane_worker_workspaces TO runlane_worker, runlane_system;

CREATE TABLE channel_secret (
  singleton boolean PRIMARY KEY DEFAULT true CHECK (singleton),
  secret text NOT NULL
);
COMMENT ON TABLE channel_secret IS 'The end of the names of the channels that only server processes may use.';
INSERT INTO channel_secret (secret) VALUES (replace(gen_random_uuid()::text, '-', ''));
GRANT SELECT ON channel_secret TO runlane_api, runlane_system;

ALTER TABLE process_heartbeats ADD database_role text NOT NULL DEFAULT session_user;
CALL runlane_enable_row_security('process_heartbeats') {_EXEMPT}
CALL runlane_enable_row_security('parked_units') {_EXEMPT}

GRANT USAGE ON SCHEMA public TO runlane_worker;
GRANT SELECT ON alembic_version TO runlane_worker;
"""

# The subquery runs once per statement. `coalesce` also keeps the planner from choosing an index for this
# condition instead of the one that a statement was written for.
_WORKSPACES = "(SELECT runlane_worker_workspaces())::uuid[]"
_IS_OWN = f"coalesce(workspace_id = ANY ({_WORKSPACES}), workspace_id IS NOT NULL)"
_SERVES_ONLY_OWN = f"""coalesce(workspace_ids <@ {_WORKSPACES}, {_WORKSPACES} IS NULL)
  AND workspace_ids IS DISTINCT FROM '{{}}'"""
_SERVES_ANY_OWN = f"coalesce(workspace_ids && {_WORKSPACES}, {_WORKSPACES} IS DISTINCT FROM '{{}}')"
_EXPIRES_SOON = "live_until < statement_timestamp() + interval '5 minutes'"

_READ_ONLY = """
  workflow_definitions workspace_releases release_tasks worker_releases pauses
  jobs job_error_logs run_steps run_needs run_targets run_hosts sent_values
  targets projects project_assets assets asset_addresses host_marks asset_services technologies
  ports service_checks run_observations vulnerabilities finding_locations host_summaries pending_summary_hosts
""".split()  # noqa: SIM905

_IS_NO_STEP = "jsonb_typeof(provenance) = 'object' AND NOT provenance ?| ARRAY['job', 'signature']"
_IS_NO_STEP_FUNCTION = """NOT EXISTS (
  SELECT FROM work_kinds k WHERE k.name = kind AND k.workflow <> ''
    AND (k.workspace_ids IS NULL OR workspace_id = ANY (k.workspace_ids)))"""
_IS_ARCHIVABLE = """EXISTS (
  SELECT FROM work_items w WHERE (w.workspace_id, w.id) = ({0}.workspace_id, item_id)
    AND w.ended_at < statement_timestamp() - interval '1 day')"""

# The relay publishes whatever is here, and lanes drop an event whose ID they have seen. So a worker may write
# only well-formed events of its own types, with version 8 IDs, which Runlane's other events never have.
_IS_WORKER_BATCH = r"""
size BETWEEN 1 AND 100 AND template_fields IS NULL AND template_ids IS NULL
AND octet_length(events::text) < 2097152 AND length BETWEEN 0 AND 2097152
AND jsonb_path_match(events::jsonb, 'strict $.size() == $size && !exists($.**{64})
  && !exists($.** ? (@.type() == "number" && @.abs() > 1e308)) && !exists($[*] ? (!exists(@ ? (
    @.size() == 5 && @[0] like_regex "^[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$"
    && @[1] == $types[*] && @[2].type() == "string" && @[3].type() == "object" && @[4].type() == "object"
    && !exists(@[3].keyvalue() ? (
      @.value.type() != "string" || @.key != "cause" && @.key != "hops" && @.key != "traceparent"))
    && (@[1] starts with "work_item." || @[1] == "application.emitted" || @[1] == "workflow.trigger.stopped"
      || @[1] == "operator.acted" && @[4].action == "work.cancel")))))',
  jsonb_build_object('size', size, 'types', types), true)"""

_ITEM_COLUMNS = "status, priority, key, body_hash, label, open_deps, run_after, limit_key"
_ITEM_STATE = """attempt, failures, losses, lease_token, lease_expires_at, worker, reason, ended_at,
  archived_at, aged, refused_by, is_unrepeatable, attempts_without_effect, held_limits, snoozes,
  snoozed_attempt, snoozed_since, release"""

_RULES: list[tuple[str, str, dict[str, str]]] = [
    # Each entry has a table, its privileges, and the condition of each command's policy.
    *((name, "SELECT", {"SELECT": _IS_OWN}) for name in _READ_ONLY),
    (
        "workspaces",
        "SELECT (id, name, created_at, deleted_at)",
        {"SELECT": _IS_OWN.replace("workspace_id", "id")},
    ),
    (  # A finding shows the name of its assignee.
        "members",
        "SELECT (id, workspace_id, subject)",
        {"SELECT": f"{_IS_OWN} AND EXISTS (SELECT FROM vulnerabilities v WHERE v.assignee_id = members.id)"},
    ),
    ("job_histories", "SELECT, UPDATE (validation, added_defaults)", {"ALL": _IS_OWN}),
    (
        "work_items",
        f"SELECT, INSERT (workspace_id, id, kind, lane, predecessor_id, {_ITEM_COLUMNS}), "
        f"UPDATE ({_ITEM_COLUMNS}, {_ITEM_STATE})",
        {"SELECT": _IS_OWN, "UPDATE": _IS_OWN, "INSERT": f"{_IS_OWN} AND {_IS_NO_STEP_FUNCTION}"},
    ),
    (
        "work_item_details",
        "SELECT, INSERT, DELETE, "
        "UPDATE (payload, provenance, usage, progress, result, last_error, pruned_usage)",
        {
            "SELECT": _IS_OWN,
            "UPDATE": _IS_OWN,
            "INSERT": f"{_IS_OWN} AND {_IS_NO_STEP}",
            "DELETE": f"{_IS_OWN} AND {_IS_ARCHIVABLE.format('work_item_details')}",
        },
    ),
    (
        "work_item_archive",
        "SELECT, INSERT",
        {"SELECT": _IS_OWN, "INSERT": f"{_IS_OWN} AND {_IS_ARCHIVABLE.format('work_item_archive')}"},
    ),
    ("work_item_edges", "SELECT, INSERT, UPDATE (satisfied_at)", {"ALL": _IS_OWN}),
    ("work_attempts", "SELECT, INSERT, UPDATE, DELETE", {"ALL": _IS_OWN}),
    ("work_starts", "SELECT, INSERT, DELETE", {"ALL": _IS_OWN}),
    ("work_dead_letters", "SELECT, INSERT", {"ALL": _IS_OWN}),
    (
        "outbox_batches",
        "INSERT (workspace_id, size, length, types, events, template_fields, template_ids)",
        {"INSERT": f"{_IS_OWN} AND {_IS_WORKER_BATCH}"},
    ),
    (
        "pending_triggers",
        "INSERT (workspace_id, definition_id, hops, event, event_id, input, supplied_by)",
        {
            "INSERT": f"""{_IS_OWN} AND (event ^@ 'emitted:' OR event = 'follow_up') AND hops > 0
              AND jsonb_typeof(input) = 'object'"""
        },
    ),
    (
        "work_kinds",
        "SELECT, DELETE, UPDATE (worker, live_until, workspace_ids), INSERT (name, spec, worker, modules, "
        "lanes, registered_at, live_until, triggered_since, signature, workflow, workspace_ids)",
        {
            "SELECT": _SERVES_ANY_OWN,
            "DELETE": _SERVES_ONLY_OWN,
            "UPDATE": f"{_SERVES_ONLY_OWN} AND {_EXPIRES_SOON}",
            "INSERT": f"""{_SERVES_ONLY_OWN} AND {_EXPIRES_SOON} AND spec ->> 'name' = name
              AND jsonb_typeof(spec -> 'on') = 'array' AND jsonb_typeof(spec -> 'limits') = 'array'""",
        },
    ),
    (
        "release_workers",
        "SELECT (worker, live_until, answered_at, refusal), UPDATE (live_until, reload_notice), "
        "INSERT (worker, workspace_ids, code, is_forced, live_until)",
        {
            "SELECT": _SERVES_ANY_OWN,
            "UPDATE": f"role = session_user AND {_EXPIRES_SOON}",
            "INSERT": f"{_SERVES_ONLY_OWN} AND {_EXPIRES_SOON} AND octet_length(code) < 67108864",
        },
    ),
    (
        "process_heartbeats",
        "SELECT, DELETE, INSERT (id, host, role), UPDATE (seen_at, steady_since)",
        {"ALL": "database_role = session_user AND seen_at <= clock_timestamp()"},
    ),
    (  # The loops of a credential have its name, so that it cannot hold back the units of any other.
        "parked_units",
        "SELECT, INSERT, DELETE, UPDATE (error, attempts, retry_at, expires_at)",
        {"ALL": "right(loop, length(session_user) + 4) = ' of ' || session_user"},
    ),
]


def _are_times(columns: str) -> str:
    return " AND ".join(
        f"({name} BETWEEN '2000-01-01Z' AND '9000-01-01Z') IS NOT FALSE" for name in columns.split()
    )


def _are_lists(columns: str) -> str:
    return " AND ".join(
        f"CASE WHEN array_ndims({name}) > 1 THEN false ELSE array_position({name}, NULL) IS NULL END"
        for name in columns.split()
    )


# Loops that serve all workspaces read these rows, and Python has no value for the year 4000 BC or for a list
# of lists. Users choose `run_after`, so it may be any time that Python has.
_IS_READABLE = {
    "work_items": f"""{_are_times("ended_at archived_at lease_expires_at snoozed_since")}
      AND (run_after BETWEEN '0001-01-01Z' AND '9999-12-31 23:59:59.999999Z' OR NOT isfinite(run_after))
      AND {_are_lists("refused_by held_limits")}""",
    "work_attempts": _are_times("claimed_at lease_until ended_at succeeded_late_at"),
    "work_dead_letters": _are_times("created_at"),
    "work_kinds": f"""{_are_times("registered_at live_until triggered_since")}
      AND {_are_lists("modules lanes workspace_ids")}""",
    "release_workers": f"{_are_times('live_until')} AND {_are_lists('workspace_ids')}",
    "process_heartbeats": _are_times("seen_at steady_since"),
    "pending_triggers": _are_lists("supplied_by"),
    "outbox_batches": _are_lists("types"),
}

# A policy sees either the old row or the new one. These changes are forbidden because of both.
_FORBIDDEN_CHANGES = {
    ("work_items", "status, ended_at, lease_expires_at"): """OLD.ended_at IS NOT NULL
      AND (NEW.status, NEW.ended_at, NEW.lease_expires_at)
        IS DISTINCT FROM (OLD.status, OLD.ended_at, NULL)""",
    ("work_item_details", "payload, provenance"): """jsonb_typeof(NEW.provenance) <> 'object'
      OR (OLD.provenance || NEW.provenance) ?| ARRAY['job', 'signature']""",
    ("job_histories", "validation"): """NEW.validation IS DISTINCT FROM OLD.validation
      AND NOT runlane_awaits_validation(OLD.id, OLD.validation)""",
}

_REFUSAL = """
CREATE FUNCTION runlane_awaits_validation(run uuid, validation jsonb) RETURNS boolean LANGUAGE sql STABLE
RETURN validation ->> 'by' IS NULL
  AND NOT EXISTS (SELECT FROM run_steps WHERE run_id = run AND tool_id = 'approval' AND status = 'completed')
  AND EXISTS (
    SELECT FROM jobs j JOIN work_items w ON (w.workspace_id, w.id) = (j.workspace_id, j.work_item_id)
    WHERE j.run_id = run AND j.completed_at IS NULL AND w.attempt > 0 AND w.ended_at IS NULL);
COMMENT ON FUNCTION runlane_awaits_validation IS
  'Whether a worker may store a run''s validated input: once, during a step, and not after an approval.';

CREATE FUNCTION runlane_refuse_worker() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  RAISE insufficient_privilege USING MESSAGE =
    format('A worker may not make this change to %s.', TG_TABLE_NAME);
END $$;
"""


def upgrade() -> None:
    execute(_CREDENTIALS)
    execute(_REFUSAL)
    for table, privileges, policies in _RULES:
        execute(f"GRANT {privileges} ON {table} TO runlane_worker;")
        for command, condition in policies.items():
            clause = "WITH CHECK" if command == "INSERT" else "USING"
            policy = f"worker_{command.lower()} ON {table} FOR {command} TO runlane_worker"
            execute(f"CREATE POLICY {policy} {clause} ({condition}) {_EXEMPT}")
    for table, condition in _IS_READABLE.items():
        policy = f"worker_values ON {table} AS RESTRICTIVE TO runlane_worker"
        execute(f"CREATE POLICY {policy} USING (true) WITH CHECK ({condition}) {_EXEMPT}")
    for (table, columns), condition in _FORBIDDEN_CHANGES.items():
        execute(f"""
CREATE TRIGGER refuse_worker AFTER UPDATE OF {columns} ON {table} FOR EACH ROW
  WHEN (({condition}) AND starts_with(session_user, 'runlane_worker_'))
  EXECUTE FUNCTION runlane_refuse_worker() {_EXEMPT}""")
