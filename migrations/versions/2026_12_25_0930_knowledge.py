"""Create the tables of the knowledge pipeline and exposures."""

from migrations.sql import execute, secure_tenant

revision = "0930_knowledge"
down_revision = "0929_sessions"

SQL = """
CREATE TABLE knowledge_settings (
  workspace_id uuid NOT NULL,
  pack text,
  trust_model boolean DEFAULT false NOT NULL,
  daily_tokens integer,
  tokens_used bigint DEFAULT 0 NOT NULL,
  tokens_day date,
  wiki_grant_id uuid DEFAULT uuidv7(),
  wiki_item_id uuid,
  PRIMARY KEY (workspace_id),
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE
);

CREATE TABLE knowledge_sources (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  uri text NOT NULL,
  is_fetched boolean NOT NULL,
  publisher text,
  rank text DEFAULT 'vendor' NOT NULL,
  mode text,
  doc_id uuid,
  submitted_at timestamptz DEFAULT clock_timestamp() NOT NULL,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, uri),
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE,
  CHECK (rank IN ('vendor', 'analyst', 'database', 'prose')),
  CHECK (mode IN ('metadata', 'retrieval', 'graph'))
);

CREATE TABLE knowledge_docs (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  source_id uuid NOT NULL,
  sha256 bytea NOT NULL,
  content bytea NOT NULL,
  generation integer DEFAULT 0 NOT NULL,
  format text,
  mode text,
  title text,
  lineage text,
  modified_at timestamptz,
  revision_id uuid,
  is_current boolean DEFAULT false NOT NULL,
  is_withdrawn boolean DEFAULT false NOT NULL,
  publisher text,
  rank text,
  outcome text,
  reason text,
  warnings text[] DEFAULT '{}' NOT NULL,
  confirmed_at timestamptz DEFAULT clock_timestamp() NOT NULL,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, sha256, source_id),
  FOREIGN KEY (workspace_id, source_id) REFERENCES knowledge_sources (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE,
  CHECK (mode IN ('metadata', 'retrieval', 'graph')),
  CHECK (lineage IS NOT NULL OR NOT is_current)
);
CREATE UNIQUE INDEX knowledge_docs_current ON knowledge_docs (workspace_id, lineage) WHERE is_current;
CREATE INDEX knowledge_docs_source ON knowledge_docs (workspace_id, source_id);

CREATE TABLE knowledge_revisions (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  doc_id uuid NOT NULL,
  renderer_version integer NOT NULL,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, doc_id, renderer_version),
  FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE
);

CREATE TABLE knowledge_nodes (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  revision_id uuid NOT NULL,
  ordinal integer NOT NULL,
  parent integer,
  page integer,
  headings text[] NOT NULL,
  text text NOT NULL,
  data text,
  terms tsvector NOT NULL,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, revision_id, ordinal),
  FOREIGN KEY (workspace_id, revision_id) REFERENCES knowledge_revisions (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE
);

CREATE TABLE knowledge_artifacts (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  type text NOT NULL,
  key text NOT NULL,
  status text DEFAULT 'staged' NOT NULL,
  body jsonb NOT NULL,
  doc_id uuid,
  plan_id uuid,
  node_id uuid,
  created_at timestamptz DEFAULT clock_timestamp() NOT NULL,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, type, key),
  FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE,
  CHECK (status IN ('staged', 'valid', 'committed'))
);
CREATE INDEX knowledge_artifacts_doc ON knowledge_artifacts (workspace_id, doc_id, plan_id);

CREATE TABLE knowledge_subjects (
  workspace_id uuid NOT NULL,
  subject text NOT NULL,
  title text NOT NULL,
  needs_article boolean NOT NULL,
  PRIMARY KEY (workspace_id, subject),
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE
);
CREATE INDEX knowledge_subjects_changed ON knowledge_subjects (workspace_id, subject) WHERE needs_article;

CREATE TABLE knowledge_names (
  workspace_id uuid NOT NULL,
  type text NOT NULL,
  name text NOT NULL,
  target text NOT NULL,
  PRIMARY KEY (workspace_id, type, name),
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE,
  CHECK (type IN ('subject', 'product')),
  CHECK (name <> target)
);
CREATE INDEX knowledge_names_target ON knowledge_names (workspace_id, type, target);

CREATE TABLE knowledge_slots (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  subject text NOT NULL,
  predicate text NOT NULL,
  product text NOT NULL,
  accepted text[] DEFAULT '{}' NOT NULL,
  dissent text[] DEFAULT '{}' NOT NULL,
  state text DEFAULT 'empty' NOT NULL,
  reason text,
  pin text,
  input_hash text,
  is_pending boolean DEFAULT true NOT NULL,
  staleness double precision DEFAULT 0 NOT NULL,
  is_stale boolean DEFAULT false NOT NULL,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, subject, predicate, product),
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE,
  CHECK (state IN ('empty', 'agreed', 'resolved', 'disputed', 'pinned')),
  CHECK ((state = 'empty') = (accepted = '{}'))
);

CREATE TABLE knowledge_claims (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  slot_id uuid NOT NULL,
  source_id uuid NOT NULL,
  doc_id uuid,
  lineage text NOT NULL,
  fingerprint text NOT NULL,
  publisher text NOT NULL,
  rank text NOT NULL,
  method text NOT NULL,
  value text NOT NULL,
  title text NOT NULL,
  node_id uuid NOT NULL,
  locator text NOT NULL,
  quote text NOT NULL,
  status text NOT NULL,
  is_dissent boolean DEFAULT false NOT NULL,
  stated_at timestamptz NOT NULL,
  superseded_at timestamptz,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, slot_id, fingerprint),
  FOREIGN KEY (workspace_id, slot_id) REFERENCES knowledge_slots (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, source_id) REFERENCES knowledge_sources (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs (workspace_id, id) ON DELETE SET NULL (doc_id),
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE,
  CHECK (rank IN ('vendor', 'analyst', 'database', 'prose')),
  CHECK (status IN ('active', 'proposed', 'retracted'))
);
CREATE INDEX knowledge_claims_doc ON knowledge_claims (workspace_id, doc_id);
CREATE INDEX knowledge_claims_lineage ON knowledge_claims (workspace_id, lineage);
CREATE INDEX knowledge_claims_source ON knowledge_claims (workspace_id, source_id);

CREATE TABLE knowledge_articles (
  workspace_id uuid NOT NULL,
  subject text NOT NULL,
  revision integer NOT NULL,
  markdown text NOT NULL,
  created_at timestamptz DEFAULT clock_timestamp() NOT NULL,
  PRIMARY KEY (workspace_id, subject, revision),
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE
);

CREATE TABLE exposures (
  id uuid DEFAULT uuidv7() NOT NULL,
  workspace_id uuid NOT NULL,
  service_id uuid NOT NULL,
  subject text NOT NULL,
  product text NOT NULL,
  version text NOT NULL,
  verdict text NOT NULL,
  fixed_in text,
  severity text,
  exploitation text,
  title text NOT NULL,
  sources jsonb NOT NULL,
  opened_at timestamptz DEFAULT clock_timestamp() NOT NULL,
  closed_at timestamptz,
  PRIMARY KEY (id),
  UNIQUE (workspace_id, service_id, subject, product),
  FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id) REFERENCES workspaces (id) ON DELETE CASCADE,
  CHECK (verdict IN ('affected', 'disputed'))
);
CREATE INDEX exposures_subject ON exposures (workspace_id, subject);
"""

TABLES = (
    "knowledge_settings",
    "knowledge_sources",
    "knowledge_docs",
    "knowledge_revisions",
    "knowledge_nodes",
    "knowledge_artifacts",
    "knowledge_subjects",
    "knowledge_names",
    "knowledge_slots",
    "knowledge_claims",
    "knowledge_articles",
    "exposures",
)


def upgrade() -> None:
    execute(SQL)
    for table in TABLES:
        execute(f"GRANT SELECT, INSERT, UPDATE, DELETE ON {table} TO runlane_system, runlane_api")
        execute(secure_tenant(table))
