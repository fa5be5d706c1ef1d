"""Store outbox events as `json`, which is cheaper than `jsonb` to write and to read back whole.

This rewrites the outbox. The view `outbox` still shows `jsonb`, and processes of the previous version can
still record events.
"""

from migrations.sql import execute

revision = "1000_outbox_json"
down_revision = "0990_prefetched_attempts"

_VIEW = """
CREATE OR REPLACE VIEW outbox WITH (security_invoker = true) AS
SELECT b.id * 1000 + e.position AS id, b.created_at, b.workspace_id, (e.event ->> 0)::uuid AS event_id,
  e.event ->> 1 AS type, e.event ->> 2 AS subject, e.event -> 3 AS attributes, e.event -> 4 AS data,
  b.occurred_at, b.last_seq - b.size + e.position AS bus_seq,
  b.last_seq AS batch_last_seq, b.types AS batch_types
FROM outbox_batches b, jsonb_array_elements({events}) WITH ORDINALITY AS e (event, position);
"""

# Changing the type resets the column's compression method. A server built without LZ4 uses a slower one.
_CHANGE_TYPE = """
DO $$
DECLARE
  part regclass;
  method text := (SELECT CASE WHEN 'lz4' = ANY (enumvals) THEN 'lz4' ELSE 'pglz' END
                  FROM pg_settings WHERE name = 'default_toast_compression');
BEGIN
  PERFORM set_config('default_toast_compression', method, true);
  ALTER TABLE outbox_batches ALTER COLUMN events TYPE json;
  FOR part IN SELECT relid FROM pg_partition_tree('outbox_batches') LOOP
    EXECUTE format('ALTER TABLE %s ALTER COLUMN events SET COMPRESSION %s', part, method);
  END LOOP;
END $$;
"""


def upgrade() -> None:
    # A column that a view uses cannot change its type, and dropping the view would lose its grants.
    execute(_VIEW.format(events="NULL"))
    execute(_CHANGE_TYPE)
    execute(_VIEW.format(events="b.events::jsonb"))
