"""Let an outbox row hold a template and the ids of its events, and record the length of a row's events.

Processes of the previous version can still record events, but cannot publish those stored with a template.
"""

from migrations.sql import execute

revision = "1010_outbox_templates"
down_revision = "1000_outbox_json"

SQL = """
ALTER TABLE outbox_batches
  ADD COLUMN length integer NOT NULL DEFAULT 0,
  ADD COLUMN template_fields text[],
  ADD COLUMN template_ids uuid[] STORAGE EXTERNAL;  -- Random ids cannot be compressed.
COMMENT ON COLUMN outbox_batches.events IS
  'One [id, type, subject, attributes, data] array per event, or one template: see template_fields.';
COMMENT ON COLUMN outbox_batches.length IS 'Characters of JSON in all events, or 0 if unknown.';
COMMENT ON COLUMN outbox_batches.template_fields IS
  'If events holds a single template, the payload fields that differ. The first one also ends the subject.';
COMMENT ON COLUMN outbox_batches.template_ids IS 'For each event, its id and the values of template_fields.';

CREATE FUNCTION runlane_expand_events(template jsonb, fields text[], ids uuid[]) RETURNS jsonb
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE AS $$
DECLARE
  width integer := cardinality(fields) + 1;
  texts text[] := ids;
BEGIN
  RETURN (
    SELECT jsonb_agg(jsonb_build_array(
      texts[n], template -> 1, (template ->> 2) || texts[n + 1], template -> 3,
      (template -> 4) || jsonb_object(fields, texts[n + 1 : n + width - 1])))
    FROM generate_series(1, cardinality(texts), width) AS n);
END $$;
GRANT EXECUTE ON FUNCTION runlane_expand_events TO runlane_api, runlane_system;

CREATE OR REPLACE VIEW outbox WITH (security_invoker = true) AS
SELECT b.id * 1000 + e.position AS id, b.created_at, b.workspace_id, (e.event ->> 0)::uuid AS event_id,
  e.event ->> 1 AS type, e.event ->> 2 AS subject, e.event -> 3 AS attributes, e.event -> 4 AS data,
  b.occurred_at, b.last_seq - b.size + e.position AS bus_seq,
  b.last_seq AS batch_last_seq, b.types AS batch_types
FROM outbox_batches b, jsonb_array_elements(
  CASE WHEN b.template_fields IS NULL THEN b.events::jsonb
       ELSE runlane_expand_events(b.events::jsonb -> 0, b.template_fields, b.template_ids) END
) WITH ORDINALITY AS e (event, position);
"""


def upgrade() -> None:
    execute(SQL)
