"""Keep the searchable text of each run in a narrow table, and show the text of each batch of events."""

from migrations.sql import execute

revision = "search_texts"
down_revision = "snoozes"


def upgrade() -> None:
    execute("""
CREATE TABLE run_search_texts (
  run_id uuid PRIMARY KEY,
  workspace_id uuid NOT NULL,
  text text NOT NULL,
  FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE run_search_texts IS 'The key, name and redacted input of a run, as lower-case JSON.';

CALL runlane_enable_row_security('run_search_texts');
GRANT SELECT, INSERT, UPDATE, DELETE ON run_search_texts TO runlane_system, runlane_api;
CREATE POLICY tenant ON run_search_texts TO runlane_api
  USING (workspace_id = nullif(current_setting('runlane.workspace', true), '')::uuid);

CREATE FUNCTION runlane_search_text(key text, name text, input jsonb) RETURNS text LANGUAGE sql STABLE
  RETURN lower(concat_ws(chr(10), to_jsonb(key), to_jsonb(name), input));

-- A trigger also sees the runs that a process of 0.2.0 starts, and the inputs that its retention deletes.
CREATE FUNCTION runlane_store_search_text() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  INSERT INTO public.run_search_texts (run_id, workspace_id, text)
  VALUES (NEW.id, NEW.workspace_id,
          public.runlane_search_text(NEW.key, NEW.name, coalesce(NEW.redacted_input, NEW.input)))
  ON CONFLICT (run_id) DO UPDATE SET text = excluded.text;
  RETURN NULL;
END $$;
CREATE TRIGGER store_search_text AFTER INSERT OR UPDATE OF key, name, input, redacted_input ON job_histories
  FOR EACH ROW EXECUTE FUNCTION runlane_store_search_text()
  -- expand-only: it writes only to the new table, as both roles may
;

CREATE OR REPLACE VIEW outbox WITH (security_invoker = true) AS
SELECT b.id * 1000 + e.position AS id, b.created_at, b.workspace_id, (e.event ->> 0)::uuid AS event_id,
  e.event ->> 1 AS type, e.event ->> 2 AS subject, e.event -> 3 AS attributes, e.event -> 4 AS data,
  b.occurred_at, b.last_seq - b.size + e.position AS bus_seq,
  b.last_seq AS batch_last_seq, b.types AS batch_types,
  CASE WHEN b.template_fields IS NULL THEN b.events::text
       ELSE concat(b.events, b.template_fields, b.template_ids) END AS batch_text
FROM outbox_batches b, jsonb_array_elements(
  CASE WHEN b.template_fields IS NULL THEN b.events::jsonb
       ELSE runlane_expand_events(b.events::jsonb -> 0, b.template_fields, b.template_ids) END
) WITH ORDINALITY AS e (event, position)
-- expand-only: it only adds the last column
;
""")
