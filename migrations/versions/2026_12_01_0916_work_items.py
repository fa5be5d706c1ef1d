"""Create the work queue tables.

A `work_items` row is small and permanent; only details and attempts are archived. `lease_token` outlives the
lease so that a late completion can be verified.

Autovacuum runs early because the table only grows and claims must skip dead index entries. The runnable index
orders by workspace before time, so a claim never reads through the backlog of another workspace.
"""

from migrations.sql import execute, secure_tenant

revision = "0916_work_items"
down_revision = "0915_target_scans"

TABLES = (
    "work_items", "work_item_edges", "work_item_details", "work_attempts", "work_dead_letters",
    "work_item_archive",
)  # fmt: skip

SQL = """
CREATE TABLE work_items (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  id uuid NOT NULL DEFAULT uuidv7(),
  kind text NOT NULL CHECK (length(kind) BETWEEN 1 AND 100),
  lane text NOT NULL CHECK (length(lane) BETWEEN 1 AND 100),
  status text NOT NULL
    CHECK (status IN ('pending', 'runnable', 'running', 'done', 'failed', 'cancelled')),
  priority integer NOT NULL,
  key text CHECK (length(key) BETWEEN 1 AND 255),
  body_hash bytea CHECK (length(body_hash) = 32),
  source text CHECK (length(source) BETWEEN 1 AND 255),
  open_deps integer NOT NULL DEFAULT 0 CHECK (open_deps >= 0),
  run_after timestamptz NOT NULL DEFAULT clock_timestamp(),
  attempt integer NOT NULL DEFAULT 0 CHECK (attempt >= 0),
  failures integer NOT NULL DEFAULT 0 CHECK (failures >= 0),
  losses integer NOT NULL DEFAULT 0 CHECK (losses >= 0),
  epoch integer NOT NULL DEFAULT 0 CHECK (epoch >= 0),
  lease_token uuid,
  lease_expires_at timestamptz,
  worker text,
  reason text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  ended_at timestamptz,
  archived_at timestamptz,
  PRIMARY KEY (workspace_id, id),
  CHECK ((key IS NULL) = (body_hash IS NULL)),
  CHECK ((status IN ('done', 'failed', 'cancelled')) = (ended_at IS NOT NULL)),
  CHECK ((status = 'running') = (lease_expires_at IS NOT NULL)),
  CHECK (status <> 'running' OR (lease_token IS NOT NULL AND worker IS NOT NULL AND attempt > 0)),
  CHECK (CASE status WHEN 'pending' THEN open_deps > 0 WHEN 'cancelled' THEN true ELSE open_deps = 0 END),
  CHECK (archived_at IS NULL OR ended_at IS NOT NULL)
) WITH (autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 5000,
        autovacuum_analyze_scale_factor = 0.02);
COMMENT ON COLUMN work_items.key IS 'Idempotency key; never expires.';
COMMENT ON COLUMN work_items.body_hash IS 'SHA-256 of the request that used the key.';
COMMENT ON COLUMN work_items.source IS 'Subject of the item, as named by its producer.';
COMMENT ON COLUMN work_items.open_deps IS 'Unfinished dependencies; at least the unsatisfied edges.';
COMMENT ON COLUMN work_items.attempt IS 'Incremented by each claim, never reset.';
COMMENT ON COLUMN work_items.failures IS 'Transient failures since the enqueue or manual retry.';
COMMENT ON COLUMN work_items.losses IS 'Consecutive claims whose worker never reported back.';
COMMENT ON COLUMN work_items.epoch IS 'Number of manual retries.';
COMMENT ON COLUMN work_items.lease_token IS 'Token of the last claim, unless that claim was voided.';
COMMENT ON COLUMN work_items.worker IS 'Worker incarnation that claimed it last.';
COMMENT ON COLUMN work_items.reason IS 'Why it failed or was cancelled.';
CREATE INDEX work_items_runnable ON work_items (lane, priority, workspace_id, run_after, id)
  WHERE status = 'runnable';
CREATE INDEX work_items_leases ON work_items (lease_expires_at, workspace_id) WHERE status = 'running';
CREATE UNIQUE INDEX work_items_key ON work_items (workspace_id, key) WHERE key IS NOT NULL;
CREATE INDEX work_items_source ON work_items (workspace_id, source, id) WHERE source IS NOT NULL;
CREATE INDEX work_items_list ON work_items (workspace_id, status, id);
CREATE INDEX work_items_archival ON work_items (ended_at) WHERE ended_at IS NOT NULL AND archived_at IS NULL;

CREATE TABLE work_item_edges (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  dep_id uuid NOT NULL,
  satisfied_at timestamptz,
  PRIMARY KEY (workspace_id, item_id, dep_id),
  CHECK (item_id <> dep_id),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, dep_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
) WITH (fillfactor = 90);
COMMENT ON TABLE work_item_edges IS 'A dependency of a work item. A failed dependency is a barrier.';
CREATE INDEX work_item_edges_dependents ON work_item_edges (workspace_id, dep_id);

CREATE TABLE work_item_details (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  payload jsonb NOT NULL,
  provenance jsonb NOT NULL DEFAULT '{}',
  usage jsonb NOT NULL DEFAULT '{}',
  progress jsonb,
  last_error text,
  PRIMARY KEY (workspace_id, item_id),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
) WITH (fillfactor = 80);
COMMENT ON TABLE work_item_details IS 'The payload and progress of an unarchived work item.';
COMMENT ON COLUMN work_item_details.provenance IS 'Origin of the item.';
COMMENT ON COLUMN work_item_details.usage IS 'Resource usage summed over all attempts.';

CREATE TABLE work_attempts (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  attempt integer NOT NULL CHECK (attempt > 0),
  epoch integer NOT NULL,
  token uuid NOT NULL,
  worker text NOT NULL,
  claimed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  lease_until timestamptz NOT NULL,
  ended_at timestamptz,
  outcome text
    CHECK (outcome IN ('done', 'late_done', 'failed', 'retried', 'expired', 'released', 'cancelled')),
  error text,
  usage jsonb,
  PRIMARY KEY (workspace_id, item_id, attempt),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE,
  CHECK ((ended_at IS NULL) = (outcome IS NULL))
) WITH (fillfactor = 70);
COMMENT ON TABLE work_attempts IS 'One claim of an unarchived work item and its outcome.';
COMMENT ON COLUMN work_attempts.lease_until IS 'Initial lease expiry; the final one once the attempt ends.';

CREATE TABLE work_dead_letters (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  epoch integer NOT NULL,
  attempt integer NOT NULL,
  kind text NOT NULL,
  reason text NOT NULL,
  error text NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (workspace_id, item_id, epoch),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE work_dead_letters IS 'A permanent failure of a work item, kept after a manual retry.';
CREATE INDEX work_dead_letters_list ON work_dead_letters (workspace_id, created_at, item_id, epoch);

CREATE TABLE work_item_archive (
  workspace_id uuid NOT NULL,
  item_id uuid NOT NULL,
  details jsonb NOT NULL,
  attempts jsonb NOT NULL,
  PRIMARY KEY (workspace_id, item_id),
  FOREIGN KEY (workspace_id, item_id) REFERENCES work_items (workspace_id, id) ON DELETE CASCADE
);
COMMENT ON TABLE work_item_archive IS 'The details and attempts of an archived work item.';
"""


def upgrade() -> None:
    execute(SQL)
    execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {', '.join(TABLES)} TO runlane_system, runlane_api")
    for table in TABLES:
        execute(secure_tenant(table))
