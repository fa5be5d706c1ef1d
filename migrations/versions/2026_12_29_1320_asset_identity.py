"""Identify an asset by its network and value instead of its target, and limit a run to one host.

Of the copies that overlapping targets made of an asset, the oldest is kept.
"""

from migrations.sql import execute, execute_across_tenants

revision = "1320_asset_identity"
down_revision = "1311_passwords"

# A dot ends each prefix that can be a target: a label, or one of the last ten bits (1,024 addresses).
FUNCTIONS = r"""
CREATE FUNCTION runlane_path(network uuid, value text) RETURNS text LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
AS $$
DECLARE
  root text := coalesce(network::text, '');
  bits text;
BEGIN
  IF NOT pg_input_is_valid(value, 'inet') THEN
    RETURN root || '/' || array_to_string(array_reverse(string_to_array(value, '.')), '.') || '.';
  END IF;
  bits := ('x' || encode(substr(inet_send(value::inet), 5), 'hex'))::varbit::text;
  RETURN root || ':' || left(bits, -10) || '.'
    || regexp_replace(substr(left(bits, masklen(value::inet)), length(bits) - 9), '.', '\&.', 'g');
END $$;

CREATE FUNCTION runlane_path_prefixes(path text) RETURNS text[]
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
  part text;
  prefix text := '';
  prefixes text[];
BEGIN
  FOREACH part IN ARRAY string_to_array(left(path, -1), '.') LOOP
    prefix := prefix || part || '.';
    prefixes := prefixes || prefix;
  END LOOP;
  RETURN prefixes;
END $$;
"""

PATH = "CASE WHEN deleted_at IS NULL THEN runlane_path(network_id, value) END"

COLUMNS = f"""
ALTER TABLE targets
  ADD COLUMN path text COLLATE "C" GENERATED ALWAYS AS ({PATH}) STORED,
  ADD COLUMN path_end text COLLATE "C" GENERATED ALWAYS AS ({PATH} || '~') STORED;
CREATE INDEX targets_path ON targets (workspace_id, path) WHERE path IS NOT NULL;

ALTER TABLE assets
  DROP COLUMN is_primary,
  DROP CONSTRAINT assets_workspace_id_target_id_value_key,
  ADD COLUMN network_id uuid,
  ADD COLUMN deleted_at timestamptz,
  ADD COLUMN path text COLLATE "C" GENERATED ALWAYS AS ({PATH}) STORED,
  ADD FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
    ON DELETE SET NULL (network_id);
CREATE INDEX assets_target ON assets (target_id);

ALTER TABLE job_histories ADD COLUMN host text, ADD COLUMN port integer, ADD COLUMN rescan_of uuid;
CREATE INDEX job_histories_rescans ON job_histories (rescan_of, id) WHERE rescan_of IS NOT NULL;
"""

# Deleting or moving a target requests a recount. The API still cannot write the counts.
GRANTS = """
GRANT INSERT (workspace_id, target_id), UPDATE (stale_since, invalidations) ON target_summaries
  TO runlane_api;
CREATE POLICY tenant_write ON target_summaries FOR ALL TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);
"""

BACKFILL = """
UPDATE assets a SET network_id = t.network_id, deleted_at = t.deleted_at
FROM targets t WHERE t.id = a.target_id;
DELETE FROM assets a USING assets b WHERE (a.workspace_id, a.path) = (b.workspace_id, b.path) AND a.id > b.id;
"""


def upgrade() -> None:
    execute(FUNCTIONS + COLUMNS + GRANTS)
    execute_across_tenants(BACKFILL, "assets", "targets")
    execute("ALTER TABLE assets ADD UNIQUE (workspace_id, path)")
