-- The advisory pipeline: publications, their documents, and the claims and articles derived from them.

CREATE TABLE knowledge_settings (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  pack text,
  trust_model boolean NOT NULL DEFAULT false,
  daily_tokens integer,
  tokens_used bigint NOT NULL DEFAULT 0,
  tokens_day date,
  wiki_grant_id uuid DEFAULT uuidv7(),
  wiki_item_id uuid,
  PRIMARY KEY (workspace_id)
);

CREATE TABLE knowledge_publications (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  uri text NOT NULL,
  is_fetched boolean NOT NULL,
  publisher text,
  rank text NOT NULL DEFAULT 'vendor',
  mode text,
  doc_id uuid,
  submitted_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, uri),
  CHECK (rank IN ('vendor', 'analyst', 'database', 'prose')),
  CHECK (mode IN ('metadata', 'retrieval', 'graph'))
);

CREATE TABLE knowledge_docs (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  publication_id uuid NOT NULL,
  sha256 bytea NOT NULL,
  content bytea NOT NULL,
  generation integer NOT NULL DEFAULT 0,
  format text,
  mode text,
  title text,
  lineage text,
  modified_at timestamptz,
  revision_id uuid,
  is_current boolean NOT NULL DEFAULT false,
  is_withdrawn boolean NOT NULL DEFAULT false,
  publisher text,
  rank text,
  outcome text,
  reason text,
  warnings text[] NOT NULL DEFAULT '{}',
  confirmed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, sha256, publication_id),
  CHECK (mode IN ('metadata', 'retrieval', 'graph')),
  CHECK (lineage IS NOT NULL OR NOT is_current),
  FOREIGN KEY (workspace_id, publication_id) REFERENCES knowledge_publications (workspace_id, id) ON DELETE CASCADE
);
CREATE UNIQUE INDEX knowledge_docs_current ON knowledge_docs (workspace_id, lineage) WHERE is_current;
CREATE INDEX knowledge_docs_publication ON knowledge_docs (workspace_id, publication_id);

CREATE TABLE knowledge_revisions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  doc_id uuid NOT NULL,
  renderer_version integer NOT NULL,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, doc_id, renderer_version),
  FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs (workspace_id, id) ON DELETE CASCADE
);

CREATE TABLE knowledge_nodes (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  revision_id uuid NOT NULL,
  ordinal integer NOT NULL,
  parent integer,
  page integer,
  headings text[] NOT NULL,
  text text NOT NULL,
  data text,
  terms tsvector NOT NULL,
  UNIQUE (workspace_id, revision_id, ordinal),
  FOREIGN KEY (workspace_id, revision_id) REFERENCES knowledge_revisions (workspace_id, id) ON DELETE CASCADE
);

CREATE TABLE knowledge_artifacts (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  type text NOT NULL,
  key text NOT NULL,
  status text NOT NULL DEFAULT 'staged',
  body jsonb NOT NULL,
  doc_id uuid,
  plan_id uuid,
  node_id uuid,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, type, key),
  CHECK (status IN ('staged', 'valid', 'committed')),
  FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX knowledge_artifacts_doc ON knowledge_artifacts (workspace_id, doc_id, plan_id);

CREATE TABLE knowledge_subjects (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  subject text NOT NULL,
  title text NOT NULL,
  needs_article boolean NOT NULL,
  PRIMARY KEY (workspace_id, subject)
);
CREATE INDEX knowledge_subjects_changed ON knowledge_subjects (workspace_id, subject) WHERE needs_article;

CREATE TABLE knowledge_names (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  type text NOT NULL,
  name text NOT NULL,
  target text NOT NULL,
  PRIMARY KEY (workspace_id, type, name),
  CHECK (type IN ('subject', 'product')),
  CHECK (name <> target)
);
CREATE INDEX knowledge_names_target ON knowledge_names (workspace_id, type, target);

CREATE TABLE knowledge_slots (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  subject text NOT NULL,
  predicate text NOT NULL,
  product text NOT NULL,
  accepted text[] NOT NULL DEFAULT '{}',
  dissent text[] NOT NULL DEFAULT '{}',
  state text NOT NULL DEFAULT 'empty',
  reason text,
  pin text,
  input_hash text,
  is_pending boolean NOT NULL DEFAULT true,
  staleness double precision NOT NULL DEFAULT 0,
  is_stale boolean NOT NULL DEFAULT false,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, subject, predicate, product),
  CHECK (state IN ('empty', 'agreed', 'resolved', 'disputed', 'pinned')),
  CHECK ((state = 'empty') = (accepted = '{}'))
);

CREATE TABLE knowledge_claims (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  slot_id uuid NOT NULL,
  publication_id uuid NOT NULL,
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
  is_dissent boolean NOT NULL DEFAULT false,
  stated_at timestamptz NOT NULL,
  superseded_at timestamptz,
  UNIQUE (workspace_id, slot_id, fingerprint),
  CHECK (rank IN ('vendor', 'analyst', 'database', 'prose')),
  CHECK (status IN ('active', 'proposed', 'retracted')),
  FOREIGN KEY (workspace_id, slot_id) REFERENCES knowledge_slots (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, publication_id) REFERENCES knowledge_publications (workspace_id, id) ON DELETE CASCADE,
  FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs (workspace_id, id) ON DELETE SET NULL (doc_id)
);
CREATE INDEX knowledge_claims_doc ON knowledge_claims (workspace_id, doc_id);
CREATE INDEX knowledge_claims_lineage ON knowledge_claims (workspace_id, lineage);
CREATE INDEX knowledge_claims_publication ON knowledge_claims (workspace_id, publication_id);

CREATE TABLE knowledge_articles (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  subject text NOT NULL,
  revision integer NOT NULL,
  markdown text NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (workspace_id, subject, revision)
);
