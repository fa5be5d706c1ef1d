# SQL interpolates only constants.
"""Add a summary of each host, and the triggers that note when it is out of date.

Source: `docs/adr/0056-answer-exactly-at-any-size.md`.
"""

from migrations.sql import execute

revision = "host_summaries"
down_revision = "thin_runs"

_OWN = "workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid"
_SAFE = "-- expand-only: it only fills a new table"

# A deleted service has queued its host itself, so any ID will do.
_HOST_OF_SERVICE = "coalesce((SELECT asset_id FROM asset_services WHERE id = r.service_id), r.service_id)"
_HOST_OF_FINDING = "coalesce((SELECT asset_id FROM vulnerabilities WHERE id = r.finding_id), r.asset_id)"


def upgrade() -> None:
    execute(f"""
CREATE TABLE host_summaries (
  asset_id uuid PRIMARY KEY,
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  target_id uuid NOT NULL,
  is_live boolean NOT NULL,
  check_state text NOT NULL,
  tried_at timestamptz,
  path text COLLATE "C",
  host_text text NOT NULL,
  service_text text NOT NULL,
  finding_text text NOT NULL
);
COMMENT ON TABLE host_summaries IS 'Whether a host was checked, and the text that a search can find on it.';
CREATE INDEX host_summaries_by_state ON host_summaries (workspace_id, check_state, path)
  INCLUDE (asset_id, target_id, is_live, tried_at);

CREATE TABLE pending_summary_hosts (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL,
  asset_id uuid NOT NULL,
  address inet,
  port integer
);
COMMENT ON TABLE pending_summary_hosts IS
  'A host whose summary is out of date, as are those of the hosts that share this address and port.';
CREATE INDEX pending_summary_hosts_asset ON pending_summary_hosts (workspace_id, asset_id);

CALL runlane_enable_row_security('host_summaries');
CALL runlane_enable_row_security('pending_summary_hosts');
GRANT SELECT, INSERT, UPDATE, DELETE ON host_summaries, pending_summary_hosts TO runlane_system;
GRANT SELECT ON host_summaries TO runlane_api;
GRANT SELECT, INSERT ON pending_summary_hosts TO runlane_api;
CREATE POLICY tenant_read ON host_summaries FOR SELECT TO runlane_api USING ({_OWN});
CREATE POLICY tenant ON pending_summary_hosts TO runlane_api USING ({_OWN});
-- A cascading deletion fires its triggers as the owner.
CREATE POLICY cascades ON pending_summary_hosts FOR INSERT TO CURRENT_USER
  WITH CHECK (pg_trigger_depth() > 0);
""")
    _watch("assets", "r.id", "value, path, target_id, network_id, addresses, tags, gone_at", deletions=True)
    _watch(
        "asset_services",
        "r.asset_id",
        "asset_id, address, port, protocol, closed_at, web_seen_at IS NULL, tls IS NULL, "
        "service, product, version, url, title, banner, server",
        deletions=True,
    )
    _watch(
        "service_checks",
        f"coalesce(r.asset_id, {_HOST_OF_SERVICE})",
        "service_id, asset_id, tool_id, address, network_id, port, tried_at, checked_at, reason",
        endpoint="r.address, r.port",
        deletions=True,
    )
    # These give only text. Text that remains does no harm, because a search checks the rows themselves.
    _watch("technologies", _HOST_OF_SERVICE, "service_id, name, version")
    _watch("vulnerabilities", "r.asset_id", "asset_id, check_id, name, url, cve")
    _watch("finding_locations", _HOST_OF_FINDING, "finding_id, asset_id, address, url")
    execute("INSERT INTO pending_summary_hosts (workspace_id, asset_id) SELECT workspace_id, id FROM assets")


def _watch(
    table: str, host: str, columns: str, *, endpoint: str = "NULL::inet, NULL::int", deletions: bool = False
) -> None:
    """Queue the `host` of each row `r` that is inserted, or in which one of `columns` changes.

    That includes bulk loads with `session_replication_role = replica`.
    """
    function = f"runlane_summarize_{table}()"
    queue = f"""INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, {host}, {endpoint}"""
    old = ", ".join(f"OLD.{column}" for column in columns.split(", "))
    new = old.replace("OLD.", "NEW.")
    execute(f"""
CREATE FUNCTION {function} RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    {queue} FROM unnest(ARRAY[OLD, NEW]) r;
  ELSE
    {queue} FROM changed r;
  END IF;
  RETURN NULL;
END $$ SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan;

CREATE TRIGGER summarize_new {_SAFE}
  AFTER INSERT ON {table} REFERENCING NEW TABLE AS changed EXECUTE FUNCTION {function};
CREATE TRIGGER summarize_changed {_SAFE}
  AFTER UPDATE ON {table} FOR EACH ROW WHEN (({new}) IS DISTINCT FROM ({old})) EXECUTE FUNCTION {function};
ALTER TABLE {table} {_SAFE}
  ENABLE ALWAYS TRIGGER summarize_new, ENABLE ALWAYS TRIGGER summarize_changed;
""")
    if deletions:
        execute(f"""
CREATE TRIGGER summarize_deleted {_SAFE}
  AFTER DELETE ON {table} REFERENCING OLD TABLE AS changed EXECUTE FUNCTION {function};
""")
