-- Workspaces, their members, credentials and internal networks.
-- Foreign keys between tenant rows include `workspace_id`, so a row cannot refer to another workspace.

CREATE TABLE workspaces (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 200),
  allow_shared boolean NOT NULL DEFAULT false,
  allowed_networks cidr[] NOT NULL DEFAULT '{}',
  authorities text NOT NULL DEFAULT '',
  max_open_runs integer NOT NULL DEFAULT 100 CHECK (max_open_runs > 0),
  shared_slot_share real NOT NULL DEFAULT 0.5 CHECK (shared_slot_share > 0 AND shared_slot_share <= 1),
  requires_second_factor boolean NOT NULL DEFAULT false,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  deleted_at timestamptz,
  purged_at timestamptz
);
COMMENT ON COLUMN workspaces.allow_shared IS 'Whether shared scan workers may run its jobs.';
COMMENT ON COLUMN workspaces.allowed_networks IS 'Non-public networks that targets may be in.';
COMMENT ON COLUMN workspaces.authorities IS 'PEM certificates of the private authorities that scans trust.';

CREATE TABLE permission_groups (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  permissions text[] NOT NULL DEFAULT '{}',
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, name)
);

CREATE TABLE members (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  subject text NOT NULL CHECK (length(subject) BETWEEN 1 AND 320),
  permission_group_id uuid,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  removed_at timestamptz,
  invitation_expires_at timestamptz,
  signed_in_at timestamptz,
  oidc_issuer text,
  oidc_subject text,
  min_severity text NOT NULL DEFAULT 'info',
  muted_types text[] NOT NULL DEFAULT '{}',
  issuers uuid[] NOT NULL DEFAULT '{}',
  project_ids uuid[],
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, subject),
  FOREIGN KEY (workspace_id, permission_group_id) REFERENCES permission_groups (workspace_id, id)
    ON DELETE SET NULL (permission_group_id)
);
COMMENT ON COLUMN members.project_ids IS 'NULL for the whole workspace. A deleted project stays and matches nothing.';

CREATE TABLE sessions (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  member_id uuid NOT NULL,
  digest bytea NOT NULL UNIQUE,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  active_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  expires_at timestamptz NOT NULL,
  max_permissions text[],
  issuers uuid[] NOT NULL DEFAULT '{}',
  used_password boolean NOT NULL DEFAULT false,
  code_verified_at timestamptz,
  failures integer NOT NULL DEFAULT 0,
  blocked_until timestamptz,
  FOREIGN KEY (workspace_id, member_id) REFERENCES members (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX sessions_by_member ON sessions (workspace_id, member_id);

CREATE TABLE sign_in_links (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  member_id uuid NOT NULL,
  digest bytea NOT NULL UNIQUE,
  expires_at timestamptz NOT NULL,
  max_permissions text[],
  issuers uuid[] NOT NULL DEFAULT '{}',
  FOREIGN KEY (workspace_id, member_id) REFERENCES members (workspace_id, id) ON DELETE CASCADE
);
CREATE INDEX sign_in_links_by_member ON sign_in_links (workspace_id, member_id);

CREATE TABLE passwords (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  member_id uuid NOT NULL,
  hash text NOT NULL,
  issuers uuid[] NOT NULL DEFAULT '{}',
  max_permissions text[],
  failures integer NOT NULL DEFAULT 0,
  blocked_until timestamptz,
  UNIQUE (workspace_id, member_id),
  FOREIGN KEY (workspace_id, member_id) REFERENCES members (workspace_id, id) ON DELETE CASCADE
);

CREATE TABLE second_factors (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  member_id uuid NOT NULL,
  key_id text NOT NULL,
  nonce bytea NOT NULL,
  ciphertext bytea NOT NULL,
  totp_step bigint NOT NULL,
  recovery_digests bytea[] NOT NULL DEFAULT '{}',
  failures integer NOT NULL DEFAULT 0,
  blocked_until timestamptz,
  UNIQUE (workspace_id, member_id),
  FOREIGN KEY (workspace_id, member_id) REFERENCES members (workspace_id, id) ON DELETE CASCADE
);

CREATE TABLE internal_networks (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  cidrs cidr[] NOT NULL DEFAULT '{}' CHECK (cardinality(cidrs) <= 32),
  version integer NOT NULL DEFAULT 1,
  created_by text,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, name)
);
COMMENT ON COLUMN internal_networks.cidrs IS 'Ranges its workers may contact; networks may overlap.';

CREATE TABLE api_keys (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid REFERENCES workspaces ON DELETE CASCADE,
  network_id uuid,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  prefix text NOT NULL UNIQUE CHECK (length(prefix) BETWEEN 8 AND 24),
  digest bytea NOT NULL CHECK (length(digest) = 32),
  permissions text[] NOT NULL DEFAULT '{}',
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  expires_at timestamptz,
  revoked_at timestamptz,
  last_used_at timestamptz,
  issuers uuid[] NOT NULL DEFAULT '{}',
  -- An enrollment key that expires when its first scan worker joins.
  is_single_use boolean NOT NULL DEFAULT false,
  UNIQUE (workspace_id, id),
  CHECK (network_id IS NULL OR (workspace_id IS NOT NULL AND permissions = '{worker:join}')),
  FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks (workspace_id, id)
);
COMMENT ON COLUMN api_keys.network_id IS 'Workers enrolled with this key are bound to this network.';
COMMENT ON COLUMN api_keys.workspace_id IS 'NULL for platform keys.';
COMMENT ON COLUMN api_keys.digest IS 'HMAC-SHA256 of the key, using the configured pepper.';

CREATE TABLE secrets (
  id uuid PRIMARY KEY DEFAULT uuidv7(),
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  name text NOT NULL CHECK (length(name) BETWEEN 1 AND 100),
  key_id text NOT NULL,
  nonce bytea NOT NULL,
  ciphertext bytea NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  rotated_at timestamptz,
  UNIQUE (workspace_id, id),
  UNIQUE (workspace_id, name)
);

CREATE TABLE idempotency_keys (
  workspace_id uuid NOT NULL REFERENCES workspaces ON DELETE CASCADE,
  route text NOT NULL,
  key text NOT NULL CHECK (length(key) BETWEEN 1 AND 200),
  body_sha256 bytea NOT NULL CHECK (length(body_sha256) = 32),
  status integer NOT NULL,
  response jsonb NOT NULL,
  created_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (workspace_id, route, key)
);
