-- The schema that all migrations produce, for reading. `make schema` generates it, and nothing runs it.
--
-- Each table stands with its indexes, policies and grants. Left out are the outbox's daily partitions, the
-- grants to runlane_backup, the trigger `check_version` of every table (see fence.sql), and the policy
-- `migrations` of every table with row-level security.

-- advisories

CREATE TABLE advisories (
    feed text NOT NULL,
    serial bigint NOT NULL,
    key text NOT NULL,
    subject text NOT NULL,
    modified_at timestamp with time zone NOT NULL,
    title text NOT NULL,
    severity text,
    cvss_vector text,
    is_exploited boolean NOT NULL,
    epss_score double precision,
    is_rejected boolean NOT NULL,
    fingerprint text
);
ALTER TABLE ONLY advisories
    ADD CONSTRAINT advisories_pkey PRIMARY KEY (feed, serial);
CREATE INDEX advisories_subject ON advisories USING btree (subject);
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE advisories TO runlane_system;
GRANT SELECT ON TABLE advisories TO runlane_api;
GRANT SELECT ON TABLE advisories TO runlane_member;

-- advisory_ranges

CREATE TABLE advisory_ranges (
    feed text NOT NULL,
    serial bigint NOT NULL,
    vendor text NOT NULL,
    product text NOT NULL,
    publisher text NOT NULL,
    status text NOT NULL,
    versions text NOT NULL,
    fixes text NOT NULL,
    platforms text NOT NULL,
    release text NOT NULL,
    edition text NOT NULL
);
CREATE INDEX advisory_ranges_product ON advisory_ranges USING btree (product);
CREATE INDEX advisory_ranges_record ON advisory_ranges USING btree (feed, serial);
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE advisory_ranges TO runlane_system;
GRANT SELECT ON TABLE advisory_ranges TO runlane_api;
GRANT SELECT ON TABLE advisory_ranges TO runlane_member;

-- alembic_version

GRANT SELECT ON TABLE alembic_version TO runlane_api;
GRANT SELECT ON TABLE alembic_version TO runlane_worker;
GRANT SELECT ON TABLE alembic_version TO runlane_system;

-- api_keys

CREATE TABLE api_keys (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid,
    network_id uuid,
    name text NOT NULL,
    prefix text NOT NULL,
    digest bytea NOT NULL,
    permissions text[] DEFAULT '{}'::text[] NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    expires_at timestamp with time zone,
    revoked_at timestamp with time zone,
    last_used_at timestamp with time zone,
    issuers uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    is_single_use boolean DEFAULT false NOT NULL,
    holder text,
    CONSTRAINT api_keys_check CHECK (((network_id IS NULL) OR ((workspace_id IS NOT NULL) AND (permissions = '{worker:join}'::text[])))),
    CONSTRAINT api_keys_digest_check CHECK ((length(digest) = 32)),
    CONSTRAINT api_keys_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100))),
    CONSTRAINT api_keys_prefix_check CHECK (((length(prefix) >= 8) AND (length(prefix) <= 24)))
);

ALTER TABLE ONLY api_keys FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN api_keys.workspace_id IS 'NULL for platform keys.';
COMMENT ON COLUMN api_keys.network_id IS 'Workers enrolled with this key are bound to this network.';
COMMENT ON COLUMN api_keys.digest IS 'HMAC-SHA256 of the key, using the configured pepper.';
COMMENT ON COLUMN api_keys.holder IS 'The member who issued it, unless it is marked as a service''s key.';
ALTER TABLE ONLY api_keys
    ADD CONSTRAINT api_keys_pkey PRIMARY KEY (id);
ALTER TABLE ONLY api_keys
    ADD CONSTRAINT api_keys_prefix_key UNIQUE (prefix);
ALTER TABLE ONLY api_keys
    ADD CONSTRAINT api_keys_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY api_keys
    ADD CONSTRAINT api_keys_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY api_keys
    ADD CONSTRAINT api_keys_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
ALTER TABLE api_keys ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON api_keys FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON api_keys TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE api_keys TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE api_keys TO runlane_api;

-- api_replicas

CREATE TABLE api_replicas (
    replica text NOT NULL,
    healthy_since timestamp with time zone NOT NULL,
    seen_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);
COMMENT ON TABLE api_replicas IS 'An API process. Silent workers are declared lost only while one is healthy.';
ALTER TABLE ONLY api_replicas
    ADD CONSTRAINT api_replicas_pkey PRIMARY KEY (replica);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE api_replicas TO runlane_system;

-- asset_addresses

CREATE TABLE asset_addresses (
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    address inet NOT NULL,
    moved_at timestamp with time zone
);

ALTER TABLE ONLY asset_addresses FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN asset_addresses.moved_at IS 'When the name got this address, if it had others before.';
ALTER TABLE ONLY asset_addresses
    ADD CONSTRAINT asset_addresses_pkey PRIMARY KEY (asset_id, address);
CREATE INDEX asset_addresses_by_address ON asset_addresses USING btree (workspace_id, address, asset_id);
CREATE INDEX asset_addresses_moved ON asset_addresses USING btree (workspace_id, moved_at) WHERE (moved_at IS NOT NULL);
ALTER TABLE ONLY asset_addresses
    ADD CONSTRAINT asset_addresses_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE asset_addresses ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON asset_addresses FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = asset_addresses.asset_id)))));
CREATE POLICY tenant_read ON asset_addresses FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON asset_addresses TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON asset_addresses FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE asset_addresses TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE asset_addresses TO runlane_api;
GRANT SELECT ON TABLE asset_addresses TO runlane_member;
GRANT SELECT ON TABLE asset_addresses TO runlane_worker;

-- asset_origins

CREATE TABLE asset_origins (
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    kind text NOT NULL,
    reference text NOT NULL,
    first_via text NOT NULL,
    last_via text NOT NULL,
    records jsonb DEFAULT '{}'::jsonb NOT NULL,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    withdrawn_at timestamp with time zone,
    CONSTRAINT asset_origins_kind_check CHECK ((kind = ANY (ARRAY['guess'::text, 'zone_transfer'::text, 'dns_record'::text, 'certificate'::text, 'redirect'::text, 'link'::text, 'tool'::text, 'import'::text, 'source'::text])))
);

ALTER TABLE ONLY asset_origins FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN asset_origins.reference IS 'The ID of the source or tool; empty for other kinds.';
COMMENT ON COLUMN asset_origins.first_via IS 'The host, zone, tool, file or source that first named the asset.';
COMMENT ON COLUMN asset_origins.records IS 'The DNS records that a source lists.';
ALTER TABLE ONLY asset_origins
    ADD CONSTRAINT asset_origins_pkey PRIMARY KEY (workspace_id, asset_id, kind, reference);
CREATE INDEX asset_origins_by_source ON asset_origins USING btree (workspace_id, reference) WHERE (kind = 'source'::text);
ALTER TABLE ONLY asset_origins
    ADD CONSTRAINT asset_origins_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE asset_origins ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON asset_origins FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON asset_origins TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE asset_origins TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE asset_origins TO runlane_api;

-- asset_services

CREATE TABLE asset_services (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    run_id uuid,
    port integer NOT NULL,
    protocol text NOT NULL,
    address inet,
    banner text,
    is_tls boolean,
    scheme text,
    url text,
    status integer,
    title text,
    server text,
    tls jsonb,
    web_seen_at timestamp with time zone,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    missed integer DEFAULT 0 NOT NULL,
    closed_at timestamp with time zone,
    service text,
    product text,
    version text,
    cpe text[] DEFAULT '{}'::text[] NOT NULL,
    stale_at timestamp with time zone,
    identified_by text,
    tls_not_after text GENERATED ALWAYS AS ((tls ->> 'not_after'::text)) STORED,
    access text,
    CONSTRAINT asset_services_check CHECK ((first_seen <= last_seen)),
    CONSTRAINT asset_services_port_check CHECK (((port >= 1) AND (port <= 65535))),
    CONSTRAINT asset_services_protocol_check CHECK ((protocol = ANY (ARRAY['tcp'::text, 'udp'::text]))),
    CONSTRAINT asset_services_scheme_check CHECK ((scheme = ANY (ARRAY['http'::text, 'https'::text])))
);

ALTER TABLE ONLY asset_services FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN asset_services.web_seen_at IS 'Last HTTP response; NULL if there never was one.';
COMMENT ON COLUMN asset_services.access IS 'What the front page shows to a visitor without credentials.';
ALTER TABLE ONLY asset_services
    ADD CONSTRAINT asset_services_pkey PRIMARY KEY (id);
ALTER TABLE ONLY asset_services
    ADD CONSTRAINT asset_services_workspace_id_asset_id_port_protocol_key UNIQUE (workspace_id, asset_id, port, protocol);
ALTER TABLE ONLY asset_services
    ADD CONSTRAINT asset_services_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX asset_services_by_expiry ON asset_services USING btree (workspace_id, tls_not_after, id) WHERE (tls_not_after IS NOT NULL);
CREATE INDEX asset_services_by_port ON asset_services USING btree (workspace_id, ((port + 0)), id);
CREATE INDEX asset_services_closed ON asset_services USING btree (workspace_id, closed_at) WHERE (closed_at IS NOT NULL);
CREATE INDEX asset_services_shared ON asset_services USING btree (workspace_id, address, port, id) WHERE ((web_seen_at IS NULL) AND (tls IS NULL));
CREATE TRIGGER match_changed AFTER UPDATE ON asset_services FOR EACH ROW WHEN ((((((((((new.product IS DISTINCT FROM old.product) OR (new.version IS DISTINCT FROM old.version)) OR (new.cpe IS DISTINCT FROM old.cpe)) OR (new.server IS DISTINCT FROM old.server)) OR (new.banner IS DISTINCT FROM old.banner)) OR (new.status IS DISTINCT FROM old.status)) OR (new.title IS DISTINCT FROM old.title)) OR (new.missed IS DISTINCT FROM old.missed)) OR (new.closed_at IS DISTINCT FROM old.closed_at))) EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER match_new AFTER INSERT ON asset_services FOR EACH ROW EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER match_seen AFTER UPDATE ON asset_services FOR EACH ROW WHEN ((new.last_seen <> old.last_seen)) EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER summarize_changed AFTER UPDATE ON asset_services FOR EACH ROW WHEN (((((((((((((((new.asset_id IS DISTINCT FROM old.asset_id) OR (new.address IS DISTINCT FROM old.address)) OR (new.port IS DISTINCT FROM old.port)) OR (new.protocol IS DISTINCT FROM old.protocol)) OR (new.closed_at IS DISTINCT FROM old.closed_at)) OR ((new.web_seen_at IS NULL) IS DISTINCT FROM (old.web_seen_at IS NULL))) OR ((new.tls IS NULL) IS DISTINCT FROM (old.tls IS NULL))) OR (new.service IS DISTINCT FROM old.service)) OR (new.product IS DISTINCT FROM old.product)) OR (new.version IS DISTINCT FROM old.version)) OR (new.url IS DISTINCT FROM old.url)) OR (new.title IS DISTINCT FROM old.title)) OR (new.banner IS DISTINCT FROM old.banner)) OR (new.server IS DISTINCT FROM old.server))) EXECUTE FUNCTION runlane_summarize_asset_services();

ALTER TABLE asset_services ENABLE ALWAYS TRIGGER summarize_changed;
CREATE TRIGGER summarize_deleted AFTER DELETE ON asset_services REFERENCING OLD TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_asset_services();
CREATE TRIGGER summarize_new AFTER INSERT ON asset_services REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_asset_services();

ALTER TABLE asset_services ENABLE ALWAYS TRIGGER summarize_new;
ALTER TABLE ONLY asset_services
    ADD CONSTRAINT asset_services_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY asset_services
    ADD CONSTRAINT asset_services_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY asset_services
    ADD CONSTRAINT asset_services_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE SET NULL (run_id);
ALTER TABLE asset_services ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON asset_services FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = asset_services.asset_id)))));
CREATE POLICY tenant_read ON asset_services FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON asset_services TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON asset_services FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE asset_services TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE asset_services TO runlane_api;
GRANT SELECT ON TABLE asset_services TO runlane_member;
GRANT SELECT ON TABLE asset_services TO runlane_worker;

-- assets

CREATE TABLE assets (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    target_id uuid NOT NULL,
    run_id uuid,
    value text NOT NULL,
    enabled boolean DEFAULT true NOT NULL,
    records jsonb DEFAULT '{}'::jsonb NOT NULL,
    addresses inet[] DEFAULT '{}'::inet[] NOT NULL,
    tags text[] DEFAULT '{}'::text[] NOT NULL,
    note text DEFAULT ''::text NOT NULL,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    missed integer DEFAULT 0 NOT NULL,
    gone_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    stale_at timestamp with time zone,
    network_id uuid,
    deleted_at timestamp with time zone,
    path text GENERATED ALWAYS AS (
CASE
    WHEN (deleted_at IS NULL) THEN runlane_path(network_id, value)
    ELSE NULL::text
END) STORED COLLATE pg_catalog."C",
    CONSTRAINT assets_check CHECK ((first_seen <= last_seen)),
    CONSTRAINT assets_value_check CHECK (((length(value) >= 1) AND (length(value) <= 253)))
);

ALTER TABLE ONLY assets FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN assets.run_id IS 'The run that discovered it.';
COMMENT ON COLUMN assets.missed IS 'Consecutive complete scans that covered but did not find it.';
ALTER TABLE ONLY assets
    ADD CONSTRAINT assets_pkey PRIMARY KEY (id);
ALTER TABLE ONLY assets
    ADD CONSTRAINT assets_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY assets
    ADD CONSTRAINT assets_workspace_id_path_key UNIQUE (workspace_id, path);
CREATE INDEX assets_by_value ON assets USING btree (workspace_id, value, id);
CREATE INDEX assets_gone ON assets USING btree (workspace_id, gone_at) WHERE (gone_at IS NOT NULL);
CREATE INDEX assets_tagged ON assets USING btree (workspace_id) WHERE (tags <> '{}'::text[]);
CREATE INDEX assets_target ON assets USING btree (target_id);
CREATE TRIGGER insert_addresses AFTER INSERT ON assets REFERENCING NEW TABLE AS new_rows FOR EACH STATEMENT EXECUTE FUNCTION runlane_insert_addresses();
CREATE TRIGGER match_changed AFTER UPDATE ON assets FOR EACH ROW WHEN ((((new.addresses IS DISTINCT FROM old.addresses) OR (new.gone_at IS DISTINCT FROM old.gone_at)) OR (new.target_id IS DISTINCT FROM old.target_id))) EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER summarize_changed AFTER UPDATE ON assets FOR EACH ROW WHEN ((((((((new.value IS DISTINCT FROM old.value) OR (new.path IS DISTINCT FROM old.path)) OR (new.target_id IS DISTINCT FROM old.target_id)) OR (new.network_id IS DISTINCT FROM old.network_id)) OR (new.addresses IS DISTINCT FROM old.addresses)) OR (new.tags IS DISTINCT FROM old.tags)) OR (new.gone_at IS DISTINCT FROM old.gone_at))) EXECUTE FUNCTION runlane_summarize_assets();

ALTER TABLE assets ENABLE ALWAYS TRIGGER summarize_changed;
CREATE TRIGGER summarize_deleted AFTER DELETE ON assets REFERENCING OLD TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_assets();
CREATE TRIGGER summarize_new AFTER INSERT ON assets REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_assets();

ALTER TABLE assets ENABLE ALWAYS TRIGGER summarize_new;
CREATE TRIGGER update_addresses AFTER UPDATE ON assets FOR EACH ROW WHEN (((new.addresses <> old.addresses) OR ((new.addresses = '{}'::inet[]) AND ((new.missed IS DISTINCT FROM old.missed) OR (new.stale_at IS DISTINCT FROM old.stale_at))))) EXECUTE FUNCTION runlane_update_addresses();
ALTER TABLE ONLY assets
    ADD CONSTRAINT assets_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY assets
    ADD CONSTRAINT assets_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id) ON DELETE SET NULL (network_id);
ALTER TABLE ONLY assets
    ADD CONSTRAINT assets_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE SET NULL (run_id);
ALTER TABLE ONLY assets
    ADD CONSTRAINT assets_workspace_id_target_id_fkey FOREIGN KEY (workspace_id, target_id) REFERENCES targets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE assets ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON assets FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = assets.id)))));
CREATE POLICY tenant_read ON assets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON assets TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON assets FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE assets TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE assets TO runlane_api;
GRANT SELECT ON TABLE assets TO runlane_member;
GRANT SELECT ON TABLE assets TO runlane_worker;

-- audit_archives

CREATE TABLE audit_archives (
    first_id bigint NOT NULL,
    last_id bigint NOT NULL,
    events integer NOT NULL,
    object_key text NOT NULL,
    sha256 bytea NOT NULL,
    archived_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT audit_archives_check CHECK ((last_id >= first_id)),
    CONSTRAINT audit_archives_events_check CHECK ((events > 0)),
    CONSTRAINT audit_archives_sha256_check CHECK ((length(sha256) = 32))
);
COMMENT ON TABLE audit_archives IS 'A range of audit events that was moved to object storage.';
ALTER TABLE ONLY audit_archives
    ADD CONSTRAINT audit_archives_object_key_key UNIQUE (object_key);
ALTER TABLE ONLY audit_archives
    ADD CONSTRAINT audit_archives_pkey PRIMARY KEY (first_id);
GRANT SELECT ON TABLE audit_archives TO runlane_system;

-- audit_events

CREATE TABLE audit_events (
    audit_id bigint NOT NULL,
    workspace_id uuid NOT NULL,
    event_id uuid NOT NULL,
    bus_seq bigint NOT NULL,
    type text NOT NULL,
    subject text NOT NULL,
    actor_id text,
    actor_type text,
    outcome text,
    severity text NOT NULL,
    data jsonb NOT NULL,
    occurred_at timestamp with time zone NOT NULL,
    recorded_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    actor_issuers text
);

ALTER TABLE ONLY audit_events FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE audit_events IS 'An append-only audit log entry. It outlives its workspace.';
ALTER TABLE audit_events ALTER COLUMN audit_id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME audit_events_audit_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
ALTER TABLE ONLY audit_events
    ADD CONSTRAINT audit_events_event_id_key UNIQUE (event_id);
ALTER TABLE ONLY audit_events
    ADD CONSTRAINT audit_events_pkey PRIMARY KEY (audit_id);
CREATE INDEX audit_events_all ON audit_events USING btree (bus_seq);
CREATE INDEX audit_events_bus ON audit_events USING btree (workspace_id, bus_seq);
CREATE INDEX audit_events_list ON audit_events USING btree (workspace_id, audit_id DESC);
CREATE TRIGGER audit_events_append_only BEFORE DELETE OR UPDATE OR TRUNCATE ON audit_events FOR EACH STATEMENT EXECUTE FUNCTION runlane_refuse_change();
CREATE POLICY archive ON audit_events TO runlane USING (true);
ALTER TABLE audit_events ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON audit_events FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON audit_events TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT ON TABLE audit_events TO runlane_system;
GRANT SELECT ON TABLE audit_events TO runlane_api;

-- blackout_windows

CREATE TABLE blackout_windows (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    scope jsonb DEFAULT '{}'::jsonb NOT NULL,
    network_id uuid,
    starts_at timestamp with time zone,
    ends_at timestamp with time zone,
    weekdays smallint[],
    begins time without time zone,
    ends time without time zone,
    time_zone text,
    reason text,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT blackout_windows_check CHECK ((starts_at < ends_at)),
    CONSTRAINT blackout_windows_check1 CHECK (((num_nonnulls(starts_at, ends_at) = ANY (ARRAY[0, 2])) AND (num_nonnulls(weekdays, begins, ends, time_zone) = ANY (ARRAY[0, 4])))),
    CONSTRAINT blackout_windows_check2 CHECK (((starts_at IS NULL) <> (weekdays IS NULL)))
);

ALTER TABLE ONLY blackout_windows FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY blackout_windows
    ADD CONSTRAINT blackout_windows_pkey PRIMARY KEY (id);
ALTER TABLE ONLY blackout_windows
    ADD CONSTRAINT blackout_windows_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY blackout_windows
    ADD CONSTRAINT blackout_windows_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
ALTER TABLE blackout_windows ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON blackout_windows FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON blackout_windows TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE blackout_windows TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE blackout_windows TO runlane_api;

-- bus_state

CREATE TABLE bus_state (
    singleton boolean DEFAULT true NOT NULL,
    last_seq bigint DEFAULT 0 NOT NULL,
    published_seq bigint DEFAULT 0 NOT NULL,
    epoch integer DEFAULT 0 NOT NULL,
    base_seq bigint DEFAULT 1 NOT NULL,
    pruned_seq bigint DEFAULT 0 NOT NULL,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    leader_id uuid,
    leader_pid integer,
    leader_until timestamp with time zone,
    CONSTRAINT bus_state_singleton_check CHECK (singleton)
);
COMMENT ON COLUMN bus_state.published_seq IS 'All events up to here are on the stream.';
COMMENT ON COLUMN bus_state.epoch IS 'Incremented when an empty stream restarts at base_seq.';
COMMENT ON COLUMN bus_state.pruned_seq IS 'Outbox rows up to here may have been deleted.';
ALTER TABLE ONLY bus_state
    ADD CONSTRAINT bus_state_pkey PRIMARY KEY (singleton);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE bus_state TO runlane_system;
GRANT SELECT ON TABLE bus_state TO runlane_api;

-- channel_secret

CREATE TABLE channel_secret (
    singleton boolean DEFAULT true NOT NULL,
    secret text NOT NULL,
    CONSTRAINT channel_secret_singleton_check CHECK (singleton)
);
COMMENT ON TABLE channel_secret IS 'The end of the names of the channels that only server processes may use.';
ALTER TABLE ONLY channel_secret
    ADD CONSTRAINT channel_secret_pkey PRIMARY KEY (singleton);
GRANT SELECT ON TABLE channel_secret TO runlane_api;
GRANT SELECT ON TABLE channel_secret TO runlane_system;

-- commands

CREATE TABLE commands (
    id bigint NOT NULL,
    workspace_id uuid,
    kind text NOT NULL,
    workflow_id text NOT NULL,
    payload jsonb DEFAULT '{}'::jsonb NOT NULL,
    request_id text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    attempts integer DEFAULT 0 NOT NULL,
    error text,
    parked_at timestamp with time zone,
    done_at timestamp with time zone,
    CONSTRAINT commands_kind_check CHECK ((kind = ANY (ARRAY['start_run'::text, 'nudge'::text, 'schedule'::text, 'fire'::text, 'deliver'::text, 'trigger'::text, 'event_runs'::text, 'timeout'::text])))
);

ALTER TABLE ONLY commands FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE commands IS 'A command to relay to Temporal, retried with back-off while Temporal is unavailable.';
COMMENT ON COLUMN commands.parked_at IS 'When it began failing with an unexpected error.';
ALTER TABLE commands ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME commands_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
ALTER TABLE ONLY commands
    ADD CONSTRAINT commands_pkey PRIMARY KEY (id);
ALTER TABLE ONLY commands
    ADD CONSTRAINT commands_request_id_key UNIQUE (request_id);
CREATE INDEX commands_open ON commands USING btree (due_at, id) WHERE (done_at IS NULL);
ALTER TABLE ONLY commands
    ADD CONSTRAINT commands_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE commands ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON commands FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON commands TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE commands TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE commands TO runlane_api;

-- compacted_jobs

CREATE TABLE compacted_jobs (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    tool_id text NOT NULL,
    job_count integer NOT NULL,
    completed_at timestamp with time zone NOT NULL,
    checks jsonb,
    subject_ids uuid[],
    port integer,
    shared_with jsonb,
    CONSTRAINT compacted_jobs_job_count_check CHECK ((job_count > 0))
);

ALTER TABLE ONLY compacted_jobs FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE compacted_jobs IS 'Deleted routine jobs of one step that completed the same checks, if any.';
ALTER TABLE ONLY compacted_jobs
    ADD CONSTRAINT compacted_jobs_pkey PRIMARY KEY (id);
CREATE INDEX compacted_jobs_run ON compacted_jobs USING btree (workspace_id, run_id);
ALTER TABLE ONLY compacted_jobs
    ADD CONSTRAINT compacted_jobs_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES run_outcomes(workspace_id, run_id) ON DELETE CASCADE;
ALTER TABLE compacted_jobs ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON compacted_jobs FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE compacted_jobs TO runlane_system;
GRANT SELECT ON TABLE compacted_jobs TO runlane_api;

-- connectors

CREATE TABLE connectors (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid,
    slug text NOT NULL,
    tool_id text NOT NULL,
    image text,
    digest text,
    manifest jsonb NOT NULL,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY connectors FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN connectors.slug IS 'Name used in steps; differs from tool_id for workspace connectors.';
ALTER TABLE ONLY connectors
    ADD CONSTRAINT connectors_pkey PRIMARY KEY (id);
ALTER TABLE ONLY connectors
    ADD CONSTRAINT connectors_tool_id_key UNIQUE (tool_id);
ALTER TABLE ONLY connectors
    ADD CONSTRAINT connectors_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY connectors
    ADD CONSTRAINT connectors_workspace_id_slug_key UNIQUE NULLS NOT DISTINCT (workspace_id, slug);
ALTER TABLE ONLY connectors
    ADD CONSTRAINT connectors_tool_id_fkey FOREIGN KEY (tool_id) REFERENCES tools(id) ON DELETE CASCADE;
ALTER TABLE ONLY connectors
    ADD CONSTRAINT connectors_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE connectors ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON connectors FOR SELECT TO runlane_api USING (((workspace_id IS NULL) OR (workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)));
CREATE POLICY tenant_write ON connectors TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE connectors TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE connectors TO runlane_api;

-- conversions

CREATE TABLE conversions (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    source text NOT NULL,
    original text NOT NULL,
    value jsonb NOT NULL,
    snapshot text,
    release text NOT NULL,
    is_changed boolean NOT NULL,
    is_used boolean DEFAULT false NOT NULL,
    outdated_approvals text[] DEFAULT '{}'::text[] NOT NULL
);

ALTER TABLE ONLY conversions FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE conversions IS 'What an application has made of a stored value that its code cannot read.';
COMMENT ON COLUMN conversions.original IS 'Names the stored value, in a way that also holds in reruns.';
COMMENT ON COLUMN conversions.outdated_approvals IS 'The approvals that have yet to be asked again for it.';
ALTER TABLE ONLY conversions
    ADD CONSTRAINT conversions_pkey PRIMARY KEY (id);
CREATE INDEX conversions_outdating ON conversions USING btree (run_id) WHERE (cardinality(outdated_approvals) > 0);
CREATE INDEX conversions_run ON conversions USING btree (run_id, original);
ALTER TABLE ONLY conversions
    ADD CONSTRAINT conversions_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY conversions
    ADD CONSTRAINT conversions_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE conversions ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON conversions TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_all ON conversions TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
CREATE POLICY worker_unused ON conversions AS RESTRICTIVE FOR DELETE TO runlane_worker USING ((NOT is_used));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE conversions TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE conversions TO runlane_api;
GRANT SELECT,INSERT,DELETE ON TABLE conversions TO runlane_worker;
GRANT UPDATE(is_used) ON TABLE conversions TO runlane_worker;

-- daily_statistics

CREATE TABLE daily_statistics (
    workspace_id uuid NOT NULL,
    metric text NOT NULL,
    day date NOT NULL,
    value bigint NOT NULL,
    CONSTRAINT daily_statistics_metric_check CHECK (((length(metric) >= 1) AND (length(metric) <= 64))),
    CONSTRAINT daily_statistics_value_check CHECK ((value >= 0))
);

ALTER TABLE ONLY daily_statistics FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY daily_statistics
    ADD CONSTRAINT daily_statistics_pkey PRIMARY KEY (workspace_id, metric, day);
CREATE INDEX daily_statistics_day ON daily_statistics USING btree (day);
ALTER TABLE ONLY daily_statistics
    ADD CONSTRAINT daily_statistics_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE daily_statistics ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON daily_statistics FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE daily_statistics TO runlane_system;
GRANT SELECT ON TABLE daily_statistics TO runlane_api;

-- database_copy

GRANT SELECT ON TABLE database_copy TO runlane_system;

-- database_progress

CREATE TABLE database_progress (
    singleton boolean DEFAULT true NOT NULL,
    copy_id uuid NOT NULL,
    checked_at timestamp with time zone NOT NULL,
    marked_at jsonb DEFAULT '{}'::jsonb NOT NULL,
    restored_at timestamp with time zone,
    is_access_held boolean DEFAULT false NOT NULL,
    lost_commits_at timestamp with time zone,
    CONSTRAINT database_progress_singleton_check CHECK (singleton)
);
COMMENT ON TABLE database_progress IS 'The last check for a restore.';
COMMENT ON COLUMN database_progress.marked_at IS 'By server, the latest time that its mark may show.';
ALTER TABLE ONLY database_progress
    ADD CONSTRAINT database_progress_pkey PRIMARY KEY (singleton);
GRANT SELECT,INSERT,UPDATE ON TABLE database_progress TO runlane_system;

-- dead_letters

CREATE TABLE dead_letters (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid,
    lane text NOT NULL,
    event_id uuid,
    bus_seq bigint,
    type text,
    subject text,
    entry_id text,
    fields jsonb NOT NULL,
    attempts integer NOT NULL,
    error text NOT NULL,
    status text DEFAULT 'open'::text NOT NULL,
    first_failed_at timestamp with time zone NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    requested_at timestamp with time zone,
    requested_by text,
    redrives integer DEFAULT 0 NOT NULL,
    redriven_at timestamp with time zone,
    redrive_error text,
    CONSTRAINT dead_letters_attempts_check CHECK ((attempts >= 0)),
    CONSTRAINT dead_letters_check CHECK (((workspace_id IS NULL) OR ((event_id IS NOT NULL) AND (bus_seq IS NOT NULL) AND (type IS NOT NULL) AND (subject IS NOT NULL)))),
    CONSTRAINT dead_letters_check1 CHECK (((workspace_id IS NOT NULL) OR (entry_id IS NOT NULL))),
    CONSTRAINT dead_letters_error_check CHECK ((length(error) <= 500)),
    CONSTRAINT dead_letters_redrive_error_check CHECK ((length(redrive_error) <= 500)),
    CONSTRAINT dead_letters_status_check CHECK ((status = ANY (ARRAY['open'::text, 'redrive_requested'::text, 'redriven'::text, 'purging'::text])))
);

ALTER TABLE ONLY dead_letters FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE dead_letters IS 'An event that a lane gave up on, written in the transaction that advances the lane.';
COMMENT ON COLUMN dead_letters.workspace_id IS 'NULL if the workspace or event is unknown.';
COMMENT ON COLUMN dead_letters.fields IS 'The full envelope, as stream entry fields.';
COMMENT ON COLUMN dead_letters.created_at IS 'When the final attempt failed.';
ALTER TABLE ONLY dead_letters
    ADD CONSTRAINT dead_letters_pkey PRIMARY KEY (id);
CREATE INDEX dead_letters_by_status ON dead_letters USING btree (lane, status, bus_seq);
CREATE UNIQUE INDEX dead_letters_entry ON dead_letters USING btree (entry_id) WHERE (workspace_id IS NULL);
CREATE INDEX dead_letters_list ON dead_letters USING btree (workspace_id, created_at, id);
CREATE UNIQUE INDEX dead_letters_unique_event ON dead_letters USING btree (lane, event_id) WHERE (workspace_id IS NOT NULL);
ALTER TABLE ONLY dead_letters
    ADD CONSTRAINT dead_letters_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE dead_letters ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON dead_letters TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE dead_letters TO runlane_system;
GRANT SELECT,UPDATE ON TABLE dead_letters TO runlane_api;

-- declarations

CREATE TABLE declarations (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    scope jsonb DEFAULT '{}'::jsonb NOT NULL,
    network_id uuid,
    ports text,
    requires_login boolean NOT NULL,
    public_paths text[] NOT NULL,
    reason text,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY declarations FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE declarations IS 'The intended exposure of the hosts of a scope.';
COMMENT ON COLUMN declarations.ports IS 'The TCP ports that may be open, or none. NULL allows any.';
ALTER TABLE ONLY declarations
    ADD CONSTRAINT declarations_pkey PRIMARY KEY (id);
CREATE INDEX declarations_workspace ON declarations USING btree (workspace_id);
ALTER TABLE ONLY declarations
    ADD CONSTRAINT declarations_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY declarations
    ADD CONSTRAINT declarations_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
ALTER TABLE declarations ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON declarations TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE declarations TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE declarations TO runlane_api;

-- definition_versions

CREATE TABLE definition_versions (
    workspace_id uuid NOT NULL,
    definition_id uuid NOT NULL,
    version integer NOT NULL,
    body jsonb NOT NULL,
    saved_by text,
    saved_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY definition_versions FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE definition_versions IS 'One version of a saved workflow definition.';
ALTER TABLE ONLY definition_versions
    ADD CONSTRAINT definition_versions_pkey PRIMARY KEY (definition_id, version);
ALTER TABLE ONLY definition_versions
    ADD CONSTRAINT definition_versions_workspace_id_definition_id_fkey FOREIGN KEY (workspace_id, definition_id) REFERENCES workflow_definitions(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE definition_versions ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON definition_versions FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON definition_versions TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE definition_versions TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE definition_versions TO runlane_api;

-- deliveries

CREATE TABLE deliveries (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    integration_id uuid NOT NULL,
    event_id uuid NOT NULL,
    replay integer DEFAULT 0 NOT NULL,
    type text NOT NULL,
    severity text DEFAULT 'info'::text NOT NULL,
    subject text NOT NULL,
    sequence bigint NOT NULL,
    body jsonb NOT NULL,
    digest text,
    events integer DEFAULT 1 NOT NULL,
    entries jsonb DEFAULT '[]'::jsonb NOT NULL,
    state text DEFAULT 'pending'::text NOT NULL,
    attempts integer DEFAULT 0 NOT NULL,
    refusals integer DEFAULT 0 NOT NULL,
    losses integer DEFAULT 0 NOT NULL,
    claimed_at timestamp with time zone,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    status integer,
    error text,
    ticket text,
    duration_ms integer,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    ended_at timestamp with time zone,
    CONSTRAINT deliveries_check CHECK (((state = 'pending'::text) = (ended_at IS NULL))),
    CONSTRAINT deliveries_events_check CHECK ((events > 0)),
    CONSTRAINT deliveries_severity_check CHECK ((severity = ANY (ARRAY['info'::text, 'low'::text, 'medium'::text, 'high'::text, 'critical'::text]))),
    CONSTRAINT deliveries_state_check CHECK ((state = ANY (ARRAY['pending'::text, 'delivered'::text, 'failed'::text, 'skipped'::text])))
);

ALTER TABLE ONLY deliveries FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN deliveries.replay IS 'Manual redelivery number; 0 for the original.';
COMMENT ON COLUMN deliveries.digest IS 'Digest key: event type, run, window and integration version.';
COMMENT ON COLUMN deliveries.losses IS 'Attempts whose sender died before recording an outcome.';
COMMENT ON COLUMN deliveries.claimed_at IS 'Start of the attempt in progress.';
COMMENT ON COLUMN deliveries.due_at IS 'Next attempt, or lease expiry while sending.';
ALTER TABLE ONLY deliveries
    ADD CONSTRAINT deliveries_integration_id_event_id_replay_key UNIQUE (integration_id, event_id, replay);
ALTER TABLE ONLY deliveries
    ADD CONSTRAINT deliveries_pkey PRIMARY KEY (id);
ALTER TABLE ONLY deliveries
    ADD CONSTRAINT deliveries_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE UNIQUE INDEX deliveries_digest ON deliveries USING btree (integration_id, digest) WHERE ((digest IS NOT NULL) AND (replay = 0));
CREATE INDEX deliveries_ended ON deliveries USING btree (ended_at) WHERE (state <> 'pending'::text);
CREATE INDEX deliveries_list ON deliveries USING btree (integration_id, id DESC);
CREATE UNIQUE INDEX deliveries_open ON deliveries USING btree (integration_id, event_id) WHERE (state = 'pending'::text);
CREATE INDEX deliveries_ordered ON deliveries USING btree (integration_id, sequence, id) WHERE (state = 'pending'::text);
CREATE INDEX deliveries_pending ON deliveries USING btree (integration_id, due_at) WHERE (state = 'pending'::text);
ALTER TABLE ONLY deliveries
    ADD CONSTRAINT deliveries_workspace_id_integration_id_fkey FOREIGN KEY (workspace_id, integration_id) REFERENCES integrations(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE deliveries ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON deliveries FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON deliveries TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE deliveries TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE deliveries TO runlane_api;

-- delivery_attempts

CREATE TABLE delivery_attempts (
    workspace_id uuid NOT NULL,
    delivery_id uuid NOT NULL,
    attempt integer NOT NULL,
    outcome text NOT NULL,
    status integer,
    excerpt text,
    error text,
    duration_ms integer NOT NULL,
    ended_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT delivery_attempts_excerpt_check CHECK ((length(excerpt) <= 2048)),
    CONSTRAINT delivery_attempts_outcome_check CHECK ((outcome = ANY (ARRAY['accepted'::text, 'transient_failure'::text, 'refused'::text, 'gone'::text, 'lost'::text])))
);

ALTER TABLE ONLY delivery_attempts FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY delivery_attempts
    ADD CONSTRAINT delivery_attempts_pkey PRIMARY KEY (delivery_id, attempt);
ALTER TABLE ONLY delivery_attempts
    ADD CONSTRAINT delivery_attempts_workspace_id_delivery_id_fkey FOREIGN KEY (workspace_id, delivery_id) REFERENCES deliveries(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE delivery_attempts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON delivery_attempts FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON delivery_attempts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE delivery_attempts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE delivery_attempts TO runlane_api;

-- delivery_windows

CREATE TABLE delivery_windows (
    workspace_id uuid NOT NULL,
    integration_id uuid NOT NULL,
    type text NOT NULL,
    run_id uuid,
    started_at timestamp with time zone NOT NULL,
    events integer NOT NULL
);

ALTER TABLE ONLY delivery_windows FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE delivery_windows IS 'A count of the recent events for one chat, of one type and run. Above a threshold they become a digest.';
ALTER TABLE ONLY delivery_windows
    ADD CONSTRAINT delivery_windows_workspace_id_integration_id_type_run_id_key UNIQUE NULLS NOT DISTINCT (workspace_id, integration_id, type, run_id);
CREATE INDEX delivery_windows_started ON delivery_windows USING btree (started_at);
ALTER TABLE ONLY delivery_windows
    ADD CONSTRAINT delivery_windows_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE delivery_windows ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON delivery_windows FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON delivery_windows TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE delivery_windows TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE delivery_windows TO runlane_api;

-- dispatches

CREATE TABLE dispatches (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    workflow_id text NOT NULL,
    workflow_run_id text NOT NULL,
    call_number integer NOT NULL,
    task_queue text NOT NULL,
    priority smallint NOT NULL,
    size integer NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    closed_at timestamp with time zone
);

ALTER TABLE ONLY dispatches FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE dispatches IS 'A batch of jobs. Its ID is also the ID of the Temporal activity that runs it.';
ALTER TABLE ONLY dispatches
    ADD CONSTRAINT dispatches_pkey PRIMARY KEY (id);
ALTER TABLE ONLY dispatches
    ADD CONSTRAINT dispatches_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX dispatches_call ON dispatches USING btree (workflow_run_id, call_number);
CREATE INDEX dispatches_open ON dispatches USING btree (run_id) WHERE (closed_at IS NULL);
CREATE INDEX dispatches_queued ON dispatches USING btree (task_queue) WHERE (closed_at IS NULL);
ALTER TABLE ONLY dispatches
    ADD CONSTRAINT dispatches_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE dispatches ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON dispatches FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON dispatches TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE dispatches TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE dispatches TO runlane_api;

-- exclusions

CREATE TABLE exclusions (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid,
    scope jsonb DEFAULT '{}'::jsonb NOT NULL,
    network_id uuid,
    port integer,
    reason text,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT exclusions_check CHECK (((scope <> '{}'::jsonb) OR (port IS NOT NULL))),
    CONSTRAINT exclusions_check1 CHECK (((workspace_id IS NOT NULL) OR (((scope - 'hosts'::text) = '{}'::jsonb) AND (network_id IS NULL)))),
    CONSTRAINT exclusions_port_check CHECK (((port >= 1) AND (port <= 65535)))
);

ALTER TABLE ONLY exclusions FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE exclusions IS 'The hosts of a scope, or one of their ports, that a workspace or the platform never scans.';
ALTER TABLE ONLY exclusions
    ADD CONSTRAINT exclusions_pkey PRIMARY KEY (id);
CREATE INDEX exclusions_workspace ON exclusions USING btree (workspace_id);
ALTER TABLE ONLY exclusions
    ADD CONSTRAINT exclusions_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY exclusions
    ADD CONSTRAINT exclusions_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
ALTER TABLE exclusions ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON exclusions FOR SELECT TO runlane_api USING (((workspace_id IS NULL) OR (workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)));
CREATE POLICY tenant_write ON exclusions TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE exclusions TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE exclusions TO runlane_api;

-- feeds

CREATE TABLE feeds (
    name text NOT NULL,
    uri text NOT NULL,
    is_scheduled boolean NOT NULL,
    is_replacement boolean NOT NULL,
    status text NOT NULL,
    item_id uuid,
    error text,
    requested_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    synced_at timestamp with time zone,
    baseline_at timestamp with time zone,
    published_at timestamp with time zone,
    records integer DEFAULT 0 NOT NULL,
    active_serial bigint DEFAULT 0 NOT NULL,
    digest text,
    "position" integer DEFAULT 0 NOT NULL,
    skipped integer DEFAULT 0 NOT NULL,
    warning text,
    CONSTRAINT feeds_status_check CHECK ((status = ANY (ARRAY['queued'::text, 'running'::text, 'loaded'::text, 'failed'::text])))
);
ALTER TABLE ONLY feeds
    ADD CONSTRAINT feeds_pkey PRIMARY KEY (name);
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE feeds TO runlane_system;
GRANT SELECT ON TABLE feeds TO runlane_api;
GRANT SELECT ON TABLE feeds TO runlane_member;

-- finding_activity

CREATE TABLE finding_activity (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    finding_id uuid NOT NULL,
    actor text,
    changes jsonb NOT NULL,
    comment text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    cause text,
    previous_status text,
    status text,
    opened_at timestamp with time zone,
    due_on date,
    CONSTRAINT finding_activity_cause_check CHECK ((cause = ANY (ARRAY['scan'::text, 'person'::text, 'ticket'::text, 'advisory'::text, 'move'::text, 'time'::text]))),
    CONSTRAINT finding_activity_check CHECK ((num_nulls(previous_status, status, opened_at) = ANY (ARRAY[0, 3])))
);

ALTER TABLE ONLY finding_activity FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE finding_activity IS 'The timeline of a finding. Progress counts the entries that have a `status`.';
COMMENT ON COLUMN finding_activity.opened_at IS 'When the finding was first seen, or last returned.';
ALTER TABLE ONLY finding_activity
    ADD CONSTRAINT finding_activity_pkey PRIMARY KEY (id);
CREATE INDEX finding_activity_finding ON finding_activity USING btree (finding_id, id);
CREATE INDEX finding_activity_reopened ON finding_activity USING btree (workspace_id, finding_id) WHERE ((status = 'open'::text) AND (cause = 'scan'::text));
ALTER TABLE ONLY finding_activity
    ADD CONSTRAINT finding_activity_workspace_id_finding_id_fkey FOREIGN KEY (workspace_id, finding_id) REFERENCES vulnerabilities(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE finding_activity ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON finding_activity FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM vulnerabilities v
  WHERE (v.id = finding_activity.finding_id)))));
CREATE POLICY tenant_read ON finding_activity FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON finding_activity TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE finding_activity TO runlane_api;
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE finding_activity TO runlane_system;
GRANT SELECT ON TABLE finding_activity TO runlane_member;

-- finding_locations

CREATE TABLE finding_locations (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    finding_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    service_id uuid,
    address inet,
    port integer,
    key bytea NOT NULL,
    site bytea,
    url text,
    tool_id text,
    profile_key bytea,
    witness jsonb,
    siblings inet[] DEFAULT '{}'::inet[] NOT NULL,
    observed_id uuid NOT NULL,
    status text DEFAULT 'open'::text NOT NULL,
    status_reason text,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    missed integer DEFAULT 0 NOT NULL,
    missed_at timestamp with time zone,
    unseen_days integer DEFAULT 0 NOT NULL,
    rechecked_at timestamp with time zone,
    ended_at timestamp with time zone,
    contents text[],
    claimable text[] DEFAULT '{}'::text[] NOT NULL,
    claimed_at timestamp with time zone,
    places text[] DEFAULT '{}'::text[] NOT NULL,
    CONSTRAINT finding_locations_check CHECK (((status = 'open'::text) = (ended_at IS NULL))),
    CONSTRAINT finding_locations_status_check CHECK ((status = ANY (ARRAY['open'::text, 'resolved'::text, 'closed'::text]))),
    CONSTRAINT finding_locations_witness_check CHECK ((jsonb_typeof(witness) = 'object'::text))
);

ALTER TABLE ONLY finding_locations FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE finding_locations IS 'A host that has or had a finding, on one address and port.';
COMMENT ON COLUMN finding_locations.address IS 'NULL if it is unknown, or if the finding is about no port.';
COMMENT ON COLUMN finding_locations.key IS 'SHA-256 of the check, port, path and discriminator.';
COMMENT ON COLUMN finding_locations.site IS 'Identifies the site. Empty if no name matters, and may be NULL for an exposure.';
COMMENT ON COLUMN finding_locations.siblings IS 'The addresses that the host had when the finding was last seen here.';
COMMENT ON COLUMN finding_locations.observed_id IS 'Its entry in `run_observations`: for an exposure, the service.';
ALTER TABLE ONLY finding_locations
    ADD CONSTRAINT finding_locations_pkey PRIMARY KEY (id);
ALTER TABLE ONLY finding_locations
    ADD CONSTRAINT finding_locations_workspace_id_asset_id_key_address_key UNIQUE NULLS NOT DISTINCT (workspace_id, asset_id, key, address);
CREATE INDEX finding_locations_finding ON finding_locations USING btree (finding_id);
CREATE INDEX finding_locations_observed ON finding_locations USING btree (observed_id);
CREATE INDEX finding_locations_port ON finding_locations USING btree (workspace_id, address, port);
CREATE INDEX finding_locations_service ON finding_locations USING btree (workspace_id, address, site, key) WHERE (site IS NOT NULL);
CREATE TRIGGER summarize_changed AFTER UPDATE ON finding_locations FOR EACH ROW WHEN (((((new.finding_id IS DISTINCT FROM old.finding_id) OR (new.asset_id IS DISTINCT FROM old.asset_id)) OR (new.address IS DISTINCT FROM old.address)) OR (new.url IS DISTINCT FROM old.url))) EXECUTE FUNCTION runlane_summarize_finding_locations();

ALTER TABLE finding_locations ENABLE ALWAYS TRIGGER summarize_changed;
CREATE TRIGGER summarize_new AFTER INSERT ON finding_locations REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_finding_locations();

ALTER TABLE finding_locations ENABLE ALWAYS TRIGGER summarize_new;
ALTER TABLE ONLY finding_locations
    ADD CONSTRAINT finding_locations_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY finding_locations
    ADD CONSTRAINT finding_locations_workspace_id_finding_id_fkey FOREIGN KEY (workspace_id, finding_id) REFERENCES vulnerabilities(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE finding_locations ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON finding_locations FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = finding_locations.asset_id)))));
CREATE POLICY tenant_read ON finding_locations FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON finding_locations TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON finding_locations FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE finding_locations TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE finding_locations TO runlane_api;
GRANT SELECT ON TABLE finding_locations TO runlane_member;
GRANT SELECT ON TABLE finding_locations TO runlane_worker;

-- former_coverage

CREATE TABLE former_coverage (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    policy_id uuid NOT NULL,
    network_id uuid,
    value text NOT NULL,
    path text COLLATE pg_catalog."C"
);

ALTER TABLE ONLY former_coverage FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE former_coverage IS 'A host, *.DOMAIN or range that left a policy while no target contained it.';
COMMENT ON COLUMN former_coverage.path IS 'NULL for a range, which may be wider than a path can express.';
ALTER TABLE ONLY former_coverage
    ADD CONSTRAINT former_coverage_pkey PRIMARY KEY (id);
ALTER TABLE ONLY former_coverage
    ADD CONSTRAINT former_coverage_workspace_id_policy_id_network_id_value_key UNIQUE NULLS NOT DISTINCT (workspace_id, policy_id, network_id, value);
CREATE INDEX former_coverage_path ON former_coverage USING btree (workspace_id, path);
ALTER TABLE ONLY former_coverage
    ADD CONSTRAINT former_coverage_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY former_coverage
    ADD CONSTRAINT former_coverage_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE former_coverage ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON former_coverage TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE former_coverage TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE former_coverage TO runlane_api;

-- gateway_replicas

CREATE TABLE gateway_replicas (
    replica text NOT NULL,
    healthy_since timestamp with time zone NOT NULL,
    seen_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);
COMMENT ON TABLE gateway_replicas IS 'A gateway process. Missing polls count against a worker only while one is healthy.';
ALTER TABLE ONLY gateway_replicas
    ADD CONSTRAINT gateway_replicas_pkey PRIMARY KEY (replica);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE gateway_replicas TO runlane_system;

-- host_marks

CREATE TABLE host_marks (
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    mark text NOT NULL,
    CONSTRAINT host_marks_mark_check CHECK ((mark = ANY (ARRAY['unlisted'::text, 'dangling'::text, 'released'::text])))
);

ALTER TABLE ONLY host_marks FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY host_marks
    ADD CONSTRAINT host_marks_pkey PRIMARY KEY (asset_id, mark);
CREATE INDEX host_marks_by_mark ON host_marks USING btree (workspace_id, mark, asset_id);
ALTER TABLE ONLY host_marks
    ADD CONSTRAINT host_marks_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE host_marks ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON host_marks FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = host_marks.asset_id)))));
CREATE POLICY tenant_read ON host_marks FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON host_marks TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON host_marks FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE host_marks TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE host_marks TO runlane_api;
GRANT SELECT ON TABLE host_marks TO runlane_member;
GRANT SELECT ON TABLE host_marks TO runlane_worker;

-- host_summaries

CREATE TABLE host_summaries (
    asset_id uuid NOT NULL,
    workspace_id uuid NOT NULL,
    target_id uuid NOT NULL,
    is_live boolean NOT NULL,
    check_state text NOT NULL,
    tried_at timestamp with time zone,
    path text COLLATE pg_catalog."C",
    host_text text NOT NULL,
    service_text text NOT NULL,
    finding_text text NOT NULL
);

ALTER TABLE ONLY host_summaries FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE host_summaries IS 'Whether a host was checked, and the text that a search can find on it.';
ALTER TABLE ONLY host_summaries
    ADD CONSTRAINT host_summaries_pkey PRIMARY KEY (asset_id);
CREATE INDEX host_summaries_by_state ON host_summaries USING btree (workspace_id, check_state, path) INCLUDE (asset_id, target_id, is_live, tried_at);
ALTER TABLE ONLY host_summaries
    ADD CONSTRAINT host_summaries_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE host_summaries ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON host_summaries FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON host_summaries FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE host_summaries TO runlane_system;
GRANT SELECT ON TABLE host_summaries TO runlane_api;
GRANT SELECT ON TABLE host_summaries TO runlane_worker;

-- http_responses

CREATE TABLE http_responses (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    service_id uuid NOT NULL,
    job_id uuid NOT NULL,
    url text NOT NULL,
    status integer,
    response jsonb NOT NULL,
    observed_at timestamp with time zone NOT NULL
);

ALTER TABLE ONLY http_responses FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY http_responses
    ADD CONSTRAINT http_responses_pkey PRIMARY KEY (id);
ALTER TABLE ONLY http_responses
    ADD CONSTRAINT http_responses_run_id_service_id_job_id_key UNIQUE (run_id, service_id, job_id);
CREATE INDEX http_responses_service ON http_responses USING btree (service_id, observed_at);
ALTER TABLE ONLY http_responses
    ADD CONSTRAINT http_responses_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY http_responses
    ADD CONSTRAINT http_responses_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE http_responses ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON http_responses FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM asset_services s
  WHERE (s.id = http_responses.service_id)))));
CREATE POLICY tenant_read ON http_responses FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON http_responses TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE http_responses TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE http_responses TO runlane_api;
GRANT SELECT ON TABLE http_responses TO runlane_member;

-- idempotency_keys

CREATE TABLE idempotency_keys (
    workspace_id uuid NOT NULL,
    route text NOT NULL,
    key text NOT NULL,
    body_sha256 bytea NOT NULL,
    status integer NOT NULL,
    response jsonb NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT idempotency_keys_body_sha256_check CHECK ((length(body_sha256) = 32)),
    CONSTRAINT idempotency_keys_key_check CHECK (((length(key) >= 1) AND (length(key) <= 200)))
);

ALTER TABLE ONLY idempotency_keys FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY idempotency_keys
    ADD CONSTRAINT idempotency_keys_pkey PRIMARY KEY (workspace_id, route, key);
ALTER TABLE ONLY idempotency_keys
    ADD CONSTRAINT idempotency_keys_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE idempotency_keys ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON idempotency_keys FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON idempotency_keys TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE idempotency_keys TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE idempotency_keys TO runlane_api;

-- integration_secrets

CREATE TABLE integration_secrets (
    workspace_id uuid NOT NULL,
    integration_id uuid NOT NULL,
    name text NOT NULL,
    key_id text NOT NULL,
    nonce bytea NOT NULL,
    ciphertext bytea NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    expires_at timestamp with time zone,
    CONSTRAINT integration_secrets_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100)))
);

ALTER TABLE ONLY integration_secrets FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY integration_secrets
    ADD CONSTRAINT integration_secrets_pkey PRIMARY KEY (integration_id, name);
ALTER TABLE ONLY integration_secrets
    ADD CONSTRAINT integration_secrets_workspace_id_integration_id_fkey FOREIGN KEY (workspace_id, integration_id) REFERENCES integrations(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE integration_secrets ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON integration_secrets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON integration_secrets TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE integration_secrets TO runlane_system;
GRANT INSERT,DELETE,UPDATE ON TABLE integration_secrets TO runlane_api;
GRANT SELECT(workspace_id) ON TABLE integration_secrets TO runlane_api;
GRANT SELECT(integration_id) ON TABLE integration_secrets TO runlane_api;
GRANT SELECT(name) ON TABLE integration_secrets TO runlane_api;
GRANT SELECT(key_id) ON TABLE integration_secrets TO runlane_api;
GRANT SELECT(created_at) ON TABLE integration_secrets TO runlane_api;
GRANT SELECT(expires_at) ON TABLE integration_secrets TO runlane_api;

-- integrations

CREATE TABLE integrations (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    kind text NOT NULL,
    name text NOT NULL,
    config jsonb NOT NULL,
    filter jsonb DEFAULT '{}'::jsonb NOT NULL,
    is_ordered boolean DEFAULT false NOT NULL,
    status text DEFAULT 'active'::text NOT NULL,
    disabled_reason text,
    version integer DEFAULT 1 NOT NULL,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    deleted_at timestamp with time zone,
    failures integer DEFAULT 0 NOT NULL,
    failing_since timestamp with time zone,
    delivered_at timestamp with time zone,
    is_probing boolean DEFAULT false NOT NULL,
    paused_until timestamp with time zone,
    held_until timestamp with time zone,
    wakeup_at timestamp with time zone,
    polled_at timestamp with time zone,
    poll_error text,
    CONSTRAINT integrations_check CHECK (((status = 'disabled'::text) = (disabled_reason IS NOT NULL))),
    CONSTRAINT integrations_check1 CHECK (((failures = 0) = (failing_since IS NULL))),
    CONSTRAINT integrations_disabled_reason_check CHECK ((disabled_reason = ANY (ARRAY['manual'::text, 'gone'::text, 'failing'::text]))),
    CONSTRAINT integrations_kind_check CHECK ((kind = ANY (ARRAY['webhook'::text, 'slack'::text, 'teams'::text, 'discord'::text, 'telegram'::text, 'email'::text, 'github'::text, 'gitea'::text, 'jira'::text, 'linear'::text]))),
    CONSTRAINT integrations_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100))),
    CONSTRAINT integrations_status_check CHECK ((status = ANY (ARRAY['active'::text, 'disabled'::text])))
);

ALTER TABLE ONLY integrations FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN integrations.failures IS 'Consecutive failed attempts.';
COMMENT ON COLUMN integrations.is_probing IS 'Re-enabled, with no successful delivery since.';
COMMENT ON COLUMN integrations.paused_until IS 'Back-off after failures; a success clears it.';
COMMENT ON COLUMN integrations.held_until IS 'Retry-After or unable to send; a success keeps it.';
COMMENT ON COLUMN integrations.wakeup_at IS 'Due time of the queued deliver command, if any.';
COMMENT ON COLUMN integrations.polled_at IS 'The time up to which the changes of a tracker have been read.';
ALTER TABLE ONLY integrations
    ADD CONSTRAINT integrations_pkey PRIMARY KEY (id);
ALTER TABLE ONLY integrations
    ADD CONSTRAINT integrations_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE UNIQUE INDEX integrations_name ON integrations USING btree (workspace_id, name) WHERE (deleted_at IS NULL);
ALTER TABLE ONLY integrations
    ADD CONSTRAINT integrations_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE integrations ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON integrations FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON integrations TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE integrations TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE integrations TO runlane_api;

-- internal_networks

CREATE TABLE internal_networks (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    cidrs cidr[] DEFAULT '{}'::cidr[] NOT NULL,
    version integer DEFAULT 1 NOT NULL,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT internal_networks_cidrs_check CHECK ((cardinality(cidrs) <= 32)),
    CONSTRAINT internal_networks_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100)))
);

ALTER TABLE ONLY internal_networks FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN internal_networks.cidrs IS 'Ranges its workers may contact; networks may overlap.';
ALTER TABLE ONLY internal_networks
    ADD CONSTRAINT internal_networks_pkey PRIMARY KEY (id);
ALTER TABLE ONLY internal_networks
    ADD CONSTRAINT internal_networks_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY internal_networks
    ADD CONSTRAINT internal_networks_workspace_id_name_key UNIQUE (workspace_id, name);
ALTER TABLE ONLY internal_networks
    ADD CONSTRAINT internal_networks_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE internal_networks ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON internal_networks FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON internal_networks TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE internal_networks TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE internal_networks TO runlane_api;

-- job_attempts

CREATE TABLE job_attempts (
    job_id uuid NOT NULL,
    attempt integer NOT NULL,
    workspace_id uuid NOT NULL,
    dispatch_id uuid NOT NULL,
    worker_id uuid NOT NULL,
    incarnation uuid NOT NULL,
    claim_key text NOT NULL,
    claimed_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    observed_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    staged_at timestamp with time zone,
    staged_outcome text,
    staged_error text,
    coverage jsonb,
    is_complete boolean,
    is_reachable boolean,
    result_id uuid,
    body_job_id uuid,
    body_attempt integer,
    merge_failures integer DEFAULT 0 NOT NULL,
    ended_at timestamp with time zone,
    outcome text,
    charged boolean DEFAULT false NOT NULL,
    summary jsonb,
    argv text[],
    tool_version text,
    staged_reason text,
    staged_rejections jsonb,
    CONSTRAINT job_attempts_attempt_check CHECK ((attempt > 0)),
    CONSTRAINT job_attempts_check CHECK (((ended_at IS NULL) = (outcome IS NULL))),
    CONSTRAINT job_attempts_check1 CHECK (((staged_at IS NULL) = (staged_outcome IS NULL))),
    CONSTRAINT job_attempts_outcome_check CHECK ((outcome = ANY (ARRAY['completed'::text, 'tool_failed'::text, 'timed_out'::text, 'fatal'::text, 'skipped'::text, 'merge_failed'::text, 'lost'::text, 'released'::text, 'rejected'::text, 'cancelled'::text, 'stale'::text]))),
    CONSTRAINT job_attempts_staged_outcome_check CHECK ((staged_outcome = ANY (ARRAY['completed'::text, 'tool_failed'::text, 'timed_out'::text, 'fatal'::text, 'skipped'::text, 'rejected'::text, 'lost'::text])))
)
WITH (fillfactor='15');

ALTER TABLE ONLY job_attempts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE job_attempts IS 'One claim of a job. A low fill factor lets staging and finalizing use HOT updates.';
COMMENT ON COLUMN job_attempts.claim_key IS 'Idempotency key of the claiming activity task.';
COMMENT ON COLUMN job_attempts.observed_at IS 'Observation time of the result, set by the claim.';
COMMENT ON COLUMN job_attempts.body_job_id IS 'In a re-merge, the job that produced the result.';
ALTER TABLE ONLY job_attempts
    ADD CONSTRAINT job_attempts_pkey PRIMARY KEY (job_id, attempt);
CREATE INDEX job_attempts_dispatch ON job_attempts USING btree (dispatch_id);
CREATE INDEX job_attempts_result ON job_attempts USING btree (result_id) WHERE (result_id IS NOT NULL);
ALTER TABLE ONLY job_attempts
    ADD CONSTRAINT job_attempts_workspace_id_job_id_fkey FOREIGN KEY (workspace_id, job_id) REFERENCES jobs(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY job_attempts
    ADD CONSTRAINT job_attempts_workspace_id_result_id_fkey FOREIGN KEY (workspace_id, result_id) REFERENCES job_results(workspace_id, id) ON DELETE SET NULL (result_id);
ALTER TABLE job_attempts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON job_attempts FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON job_attempts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_attempts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_attempts TO runlane_api;

-- job_error_logs

CREATE TABLE job_error_logs (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    job_id uuid NOT NULL,
    attempt integer NOT NULL,
    outcome text NOT NULL,
    message text NOT NULL,
    partial text,
    digest bytea NOT NULL,
    occurrences integer DEFAULT 1 NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    last_occurred_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT job_error_logs_digest_check CHECK ((length(digest) = 32))
);

ALTER TABLE ONLY job_error_logs FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN job_error_logs.digest IS 'SHA-256 of outcome and message, for deduplication.';
ALTER TABLE ONLY job_error_logs
    ADD CONSTRAINT job_error_logs_pkey PRIMARY KEY (id);
ALTER TABLE ONLY job_error_logs
    ADD CONSTRAINT job_error_logs_workspace_id_job_id_digest_key UNIQUE (workspace_id, job_id, digest);
ALTER TABLE ONLY job_error_logs
    ADD CONSTRAINT job_error_logs_workspace_id_job_id_fkey FOREIGN KEY (workspace_id, job_id) REFERENCES jobs(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE job_error_logs ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON job_error_logs FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON job_error_logs TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON job_error_logs FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_error_logs TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_error_logs TO runlane_api;
GRANT SELECT ON TABLE job_error_logs TO runlane_worker;

-- job_histories

CREATE TABLE job_histories (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    kind text DEFAULT 'workflow'::text NOT NULL,
    status text DEFAULT 'accepted'::text NOT NULL,
    definition jsonb NOT NULL,
    definition_id uuid,
    definition_version integer,
    project_id uuid,
    schedule_id uuid,
    trigger text DEFAULT 'request'::text NOT NULL,
    rerun_of uuid,
    successor_id uuid,
    hops integer DEFAULT 0 NOT NULL,
    priority smallint DEFAULT 2 NOT NULL,
    created_by text,
    nudged_at timestamp with time zone,
    owner text,
    owner_started_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    started_at timestamp with time zone,
    closed_at timestamp with time zone,
    jobs_pruned_at timestamp with time zone,
    exclusions jsonb DEFAULT '[]'::jsonb NOT NULL,
    rate_per_s integer,
    is_exact boolean DEFAULT false NOT NULL,
    max_age_days integer,
    port integer,
    rescan_of uuid,
    input jsonb DEFAULT '{}'::jsonb NOT NULL,
    key text,
    timeout_s integer,
    scheduled_at timestamp with time zone,
    failure text,
    owed_undos text[] DEFAULT '{}'::text[] NOT NULL,
    supplied_by text[] DEFAULT '{}'::text[] NOT NULL,
    overrides jsonb DEFAULT '{}'::jsonb NOT NULL,
    redacted_input jsonb,
    thinned_at timestamp with time zone,
    target_ids uuid[],
    input_digest bytea,
    validation jsonb,
    release text,
    earlier_runs uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    held_undos text[] DEFAULT '{}'::text[] NOT NULL,
    unknown_pivots text[] DEFAULT '{}'::text[] NOT NULL,
    blocked_reasons jsonb DEFAULT '[]'::jsonb NOT NULL,
    parent_id uuid,
    parent_job_id uuid,
    depth smallint DEFAULT 0 NOT NULL,
    expires_at timestamp with time zone,
    chain_id uuid,
    previous_id uuid,
    next_id uuid,
    iteration bigint DEFAULT 1 NOT NULL,
    burst_length integer DEFAULT 1 NOT NULL,
    added_defaults jsonb,
    key_seed uuid,
    utc_offset interval,
    is_reused boolean DEFAULT false NOT NULL,
    concurrency_key text,
    is_queued boolean DEFAULT false NOT NULL,
    failed_step text,
    error_type text,
    stop_request jsonb,
    message_seed uuid,
    is_given_up boolean DEFAULT false NOT NULL,
    concurrency_per text,
    key_wait text,
    redone_by uuid,
    CONSTRAINT job_histories_check CHECK (((status = ANY (ARRAY['completed'::text, 'failed'::text, 'cancelled'::text])) = (closed_at IS NOT NULL))),
    CONSTRAINT job_histories_hops_check CHECK (((hops >= 0) AND (hops <= 8))),
    CONSTRAINT job_histories_key_wait_check CHECK ((key_wait = ANY (ARRAY['wait'::text, 'replace'::text]))),
    CONSTRAINT job_histories_max_age_days_check CHECK ((max_age_days > 0)),
    CONSTRAINT job_histories_name_check CHECK (((length(name) >= 1) AND (length(name) <= 200))),
    CONSTRAINT job_histories_priority_check CHECK (((priority >= 0) AND (priority <= 4))),
    CONSTRAINT job_histories_status_check CHECK ((status = ANY (ARRAY['accepted'::text, 'running'::text, 'completed'::text, 'failed'::text, 'cancelled'::text]))),
    CONSTRAINT job_histories_timeout_s_check CHECK ((timeout_s > 0)),
    CONSTRAINT job_histories_trigger_check CHECK ((trigger = ANY (ARRAY['request'::text, 'schedule'::text, 'event'::text, 'rerun'::text, 'sweep'::text, 'parent'::text, 'repeat'::text])))
);

ALTER TABLE ONLY job_histories FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN job_histories.definition IS 'Snapshot taken when the run started.';
COMMENT ON COLUMN job_histories.definition_version IS 'Version of the saved definition it started from.';
COMMENT ON COLUMN job_histories.successor_id IS 'The only rerun of a failed or cancelled run.';
COMMENT ON COLUMN job_histories.nudged_at IS 'Set by a nudge; cleared when the workflow reads the run.';
COMMENT ON COLUMN job_histories.owner IS 'Temporal run ID of the current workflow; fences older ones.';
COMMENT ON COLUMN job_histories.jobs_pruned_at IS 'Pruned runs are not listed but stay readable by ID.';
COMMENT ON COLUMN job_histories.redacted_input IS 'The input without its credentials, if it has any.';
COMMENT ON COLUMN job_histories.target_ids IS 'The targets that a thin run no longer has in run_targets.';
COMMENT ON COLUMN job_histories.key_wait IS 'Set until a run that was started with if_running has its key.';
COMMENT ON COLUMN job_histories.redone_by IS 'Its correction, or the run that retries its last failed job.';
ALTER TABLE ONLY job_histories
    ADD CONSTRAINT job_histories_pkey PRIMARY KEY (id);
ALTER TABLE ONLY job_histories
    ADD CONSTRAINT job_histories_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX job_histories_by_key ON job_histories USING btree (workspace_id, key, created_at DESC, id DESC) WHERE (key IS NOT NULL);
CREATE INDEX job_histories_chain ON job_histories USING btree (chain_id, id) WHERE (chain_id IS NOT NULL);
CREATE INDEX job_histories_children ON job_histories USING btree (parent_id, parent_job_id, id) WHERE (parent_id IS NOT NULL);
CREATE INDEX job_histories_closed ON job_histories USING btree (workspace_id, closed_at) WHERE (closed_at IS NOT NULL);
CREATE UNIQUE INDEX job_histories_key ON job_histories USING btree (workspace_id, key, (
CASE
    WHEN (key_wait IS NULL) THEN workspace_id
    ELSE id
END)) WHERE ((key IS NOT NULL) AND (closed_at IS NULL));
CREATE INDEX job_histories_limited ON job_histories USING btree (definition_id, concurrency_per) WHERE ((concurrency_key IS NOT NULL) AND (closed_at IS NULL));
CREATE INDEX job_histories_list ON job_histories USING btree (workspace_id, created_at DESC, id DESC);
CREATE INDEX job_histories_open ON job_histories USING btree (created_at) WHERE (closed_at IS NULL);
CREATE INDEX job_histories_open_by_workspace ON job_histories USING btree (workspace_id) WHERE (closed_at IS NULL);
CREATE UNIQUE INDEX job_histories_open_chain ON job_histories USING btree (chain_id) WHERE ((chain_id IS NOT NULL) AND (closed_at IS NULL));
CREATE UNIQUE INDEX job_histories_open_child ON job_histories USING btree (parent_id, parent_job_id) WHERE ((parent_id IS NOT NULL) AND (closed_at IS NULL));
CREATE INDEX job_histories_owing ON job_histories USING btree (workspace_id) WHERE (cardinality(owed_undos) > 0);
CREATE INDEX job_histories_queued ON job_histories USING btree (workspace_id, concurrency_key, id) WHERE (is_queued AND (closed_at IS NULL));
CREATE INDEX job_histories_reruns ON job_histories USING btree (rerun_of) WHERE (rerun_of IS NOT NULL);
CREATE INDEX job_histories_rescans ON job_histories USING btree (rescan_of, id) WHERE (rescan_of IS NOT NULL);
CREATE INDEX job_histories_scans ON job_histories USING btree (id) WHERE ((jobs_pruned_at IS NULL) AND (kind <> 'tasks'::text));
CREATE INDEX job_histories_scheduled ON job_histories USING btree (workspace_id, scheduled_at) WHERE (scheduled_at IS NOT NULL);
CREATE INDEX job_histories_to_thin ON job_histories USING btree (id) WHERE ((jobs_pruned_at IS NOT NULL) AND (thinned_at IS NULL));
CREATE INDEX job_histories_triggered ON job_histories USING btree (definition_id, closed_at) WHERE ((trigger = 'event'::text) AND (closed_at IS NOT NULL));
CREATE INDEX job_histories_turns ON job_histories USING btree (workspace_id, concurrency_key, is_queued, id) WHERE ((concurrency_key IS NOT NULL) AND (closed_at IS NULL));
CREATE INDEX job_histories_unknown ON job_histories USING btree (workspace_id) WHERE (cardinality(unknown_pivots) > 0);
CREATE TRIGGER notify_waits AFTER UPDATE OF closed_at ON job_histories FOR EACH ROW WHEN (((old.closed_at IS NULL) AND (new.closed_at IS NOT NULL))) EXECUTE FUNCTION runlane_notify_run_change();
CREATE TRIGGER refuse_worker AFTER UPDATE OF validation ON job_histories FOR EACH ROW WHEN (((new.validation IS DISTINCT FROM old.validation) AND (NOT runlane_awaits_validation(old.id, old.validation)) AND starts_with((SESSION_USER)::text, 'runlane_worker_'::text))) EXECUTE FUNCTION runlane_refuse_worker();
CREATE TRIGGER store_search_text AFTER INSERT OR UPDATE OF key, name, input, redacted_input ON job_histories FOR EACH ROW EXECUTE FUNCTION runlane_store_search_text();
ALTER TABLE ONLY job_histories
    ADD CONSTRAINT job_histories_workspace_id_definition_id_fkey FOREIGN KEY (workspace_id, definition_id) REFERENCES workflow_definitions(workspace_id, id) ON DELETE SET NULL (definition_id);
ALTER TABLE ONLY job_histories
    ADD CONSTRAINT job_histories_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY job_histories
    ADD CONSTRAINT job_histories_workspace_id_project_id_fkey FOREIGN KEY (workspace_id, project_id) REFERENCES projects(workspace_id, id) ON DELETE SET NULL (project_id);
ALTER TABLE ONLY job_histories
    ADD CONSTRAINT job_histories_workspace_id_rerun_of_fkey FOREIGN KEY (workspace_id, rerun_of) REFERENCES job_histories(workspace_id, id) ON DELETE SET NULL (rerun_of);
ALTER TABLE ONLY job_histories
    ADD CONSTRAINT job_histories_workspace_id_schedule_id_fkey FOREIGN KEY (workspace_id, schedule_id) REFERENCES schedules(workspace_id, id) ON DELETE SET NULL (schedule_id);
ALTER TABLE job_histories ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON job_histories FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON job_histories TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_all ON job_histories TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_histories TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_histories TO runlane_api;
GRANT SELECT ON TABLE job_histories TO runlane_worker;
GRANT UPDATE(validation) ON TABLE job_histories TO runlane_worker;
GRANT UPDATE(added_defaults) ON TABLE job_histories TO runlane_worker;

-- job_results

CREATE TABLE job_results (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    category text NOT NULL,
    body bytea,
    object_key text,
    size_bytes bigint NOT NULL,
    sha256 bytea NOT NULL,
    kept boolean DEFAULT false NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT job_results_check CHECK (((body IS NULL) <> (object_key IS NULL))),
    CONSTRAINT job_results_sha256_check CHECK ((length(sha256) = 32)),
    CONSTRAINT job_results_size_bytes_check CHECK ((size_bytes >= 0))
);

ALTER TABLE ONLY job_results FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE job_results IS 'A staged result of a batch: inline if small, otherwise in object storage.';
COMMENT ON COLUMN job_results.kept IS 'The merge failed permanently; retained for a re-merge.';
ALTER TABLE ONLY job_results
    ADD CONSTRAINT job_results_object_key_key UNIQUE (object_key);
ALTER TABLE ONLY job_results
    ADD CONSTRAINT job_results_pkey PRIMARY KEY (id, workspace_id);
ALTER TABLE ONLY job_results
    ADD CONSTRAINT job_results_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY job_results
    ADD CONSTRAINT job_results_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE job_results ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON job_results FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON job_results TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_results TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE job_results TO runlane_api;

-- jobs

CREATE TABLE jobs (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    tool_id text NOT NULL,
    toolset text NOT NULL,
    category text NOT NULL,
    target_id uuid,
    asset_id uuid,
    service_id uuid,
    network_id uuid,
    workspace_workers_only boolean DEFAULT false NOT NULL,
    subject_id uuid NOT NULL,
    ordinal integer DEFAULT 0 NOT NULL,
    generation integer DEFAULT 0 NOT NULL,
    spec jsonb NOT NULL,
    status text DEFAULT 'pending'::text NOT NULL,
    priority smallint DEFAULT 2 NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    dispatch_id uuid,
    isolated boolean DEFAULT false NOT NULL,
    attempt integer DEFAULT 0 NOT NULL,
    failures integer DEFAULT 0 NOT NULL,
    failures_before integer DEFAULT 0 NOT NULL,
    free_attempts integer DEFAULT 0 NOT NULL,
    losses smallint DEFAULT 0 NOT NULL,
    retryable boolean DEFAULT false NOT NULL,
    quarantined boolean DEFAULT false NOT NULL,
    worker_id uuid,
    picked_at timestamp with time zone,
    completed_at timestamp with time zone,
    reason text,
    result_ref uuid,
    retry_of uuid,
    cause text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    work_item_id uuid,
    result jsonb,
    is_outcome_unknown boolean DEFAULT false NOT NULL,
    copied_from uuid,
    snapshot text,
    child_id uuid,
    release text,
    is_premature boolean DEFAULT false NOT NULL,
    awaited_run_id uuid,
    expires_at timestamp with time zone,
    CONSTRAINT jobs_check CHECK (((status = ANY (ARRAY['completed'::text, 'failed'::text, 'cancelled'::text, 'skipped'::text])) = (completed_at IS NOT NULL))),
    CONSTRAINT jobs_check1 CHECK (((status <> 'in_progress'::text) OR ((picked_at IS NOT NULL) AND (attempt > 0) AND (((worker_id IS NOT NULL) AND (dispatch_id IS NOT NULL)) OR (toolset = 'workflow'::text))))),
    CONSTRAINT jobs_check2 CHECK (((NOT retryable) OR (status = 'failed'::text))),
    CONSTRAINT jobs_failures_before_check CHECK ((failures_before >= 0)),
    CONSTRAINT jobs_failures_check CHECK ((failures >= 0)),
    CONSTRAINT jobs_free_attempts_check CHECK ((free_attempts >= 0)),
    CONSTRAINT jobs_losses_check CHECK ((losses >= 0)),
    CONSTRAINT jobs_priority_check CHECK (((priority >= 0) AND (priority <= 4))),
    CONSTRAINT jobs_status_check CHECK ((status = ANY (ARRAY['pending'::text, 'in_progress'::text, 'completed'::text, 'failed'::text, 'cancelled'::text, 'skipped'::text])))
)
WITH (fillfactor='30');

ALTER TABLE ONLY jobs FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE jobs IS 'One tool applied to one subject. The primary key serves both ID lookups and tenant foreign keys.';
COMMENT ON COLUMN jobs.workspace_workers_only IS 'Private address: shared workers may not run it.';
COMMENT ON COLUMN jobs.subject_id IS 'The target, asset or service to scan.';
COMMENT ON COLUMN jobs.spec IS 'Immutable tool input: target and options.';
COMMENT ON COLUMN jobs.isolated IS 'Dispatched in its own batch, after a batch was lost.';
COMMENT ON COLUMN jobs.attempt IS 'Fencing token: incremented by each claim, never reset.';
COMMENT ON COLUMN jobs.failures IS 'Attempts charged to the retry budget.';
COMMENT ON COLUMN jobs.failures_before IS 'Charged attempts of the job that this one reruns.';
COMMENT ON COLUMN jobs.free_attempts IS 'Uncharged attempts (lost, released, rejected).';
COMMENT ON COLUMN jobs.losses IS 'Attempts whose worker was lost; two suggest a poison job.';
COMMENT ON COLUMN jobs.work_item_id IS 'The work item that runs the job of a task step.';
COMMENT ON COLUMN jobs.result IS 'The return value of a task, or the decision on an approval.';
ALTER TABLE ONLY jobs
    ADD CONSTRAINT jobs_pkey PRIMARY KEY (id, workspace_id);
ALTER TABLE ONLY jobs
    ADD CONSTRAINT jobs_run_id_step_id_subject_id_ordinal_generation_key UNIQUE (run_id, step_id, subject_id, ordinal, generation);
CREATE INDEX jobs_asset ON jobs USING btree (asset_id) WHERE (asset_id IS NOT NULL);
CREATE INDEX jobs_awaiting ON jobs USING btree (run_id) WHERE ((awaited_run_id IS NOT NULL) AND (completed_at IS NULL));
CREATE INDEX jobs_by_item ON jobs USING btree (work_item_id) WHERE ((completed_at IS NULL) AND (work_item_id IS NOT NULL));
CREATE INDEX jobs_dispatchable ON jobs USING btree (run_id, step_id, priority, created_at, id) WHERE ((completed_at IS NULL) AND (dispatch_id IS NULL));
CREATE INDEX jobs_dispatched ON jobs USING btree (dispatch_id) WHERE ((completed_at IS NULL) AND (dispatch_id IS NOT NULL));
CREATE INDEX jobs_ended ON jobs USING btree (run_id, completed_at) WHERE (completed_at IS NOT NULL);
CREATE INDEX jobs_enqueued ON jobs USING btree (run_id, step_id, id) WHERE ((completed_at IS NULL) AND (work_item_id IS NOT NULL));
CREATE INDEX jobs_live ON jobs USING btree (run_id, step_id) WHERE (completed_at IS NULL);
CREATE INDEX jobs_retryable ON jobs USING btree (completed_at) WHERE retryable;
CREATE INDEX jobs_service ON jobs USING btree (service_id) WHERE (service_id IS NOT NULL);
CREATE INDEX jobs_suspect ON jobs USING btree (workspace_id, toolset) WHERE ((completed_at IS NULL) AND (losses >= 2));
CREATE INDEX jobs_unanswered ON jobs USING btree (run_id) WHERE (reason = ANY (ARRAY['unreachable'::text, 'out_of_scope'::text]));
CREATE INDEX jobs_workspace_workers_only ON jobs USING btree (run_id, step_id) WHERE ((completed_at IS NULL) AND workspace_workers_only);
ALTER TABLE ONLY jobs
    ADD CONSTRAINT jobs_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE SET NULL (asset_id);
ALTER TABLE ONLY jobs
    ADD CONSTRAINT jobs_workspace_id_run_id_step_id_fkey FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps(workspace_id, run_id, step_id) ON DELETE CASCADE;
ALTER TABLE ONLY jobs
    ADD CONSTRAINT jobs_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE SET NULL (service_id);
ALTER TABLE ONLY jobs
    ADD CONSTRAINT jobs_workspace_id_target_id_fkey FOREIGN KEY (workspace_id, target_id) REFERENCES targets(workspace_id, id) ON DELETE SET NULL (target_id);
ALTER TABLE jobs ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON jobs FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON jobs TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON jobs FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE jobs TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE jobs TO runlane_api;
GRANT SELECT ON TABLE jobs TO runlane_worker;

-- knowledge_articles

CREATE TABLE knowledge_articles (
    workspace_id uuid NOT NULL,
    subject text NOT NULL,
    revision integer NOT NULL,
    markdown text NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY knowledge_articles FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_articles
    ADD CONSTRAINT knowledge_articles_pkey PRIMARY KEY (workspace_id, subject, revision);
ALTER TABLE ONLY knowledge_articles
    ADD CONSTRAINT knowledge_articles_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_articles ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON knowledge_articles FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_articles TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_articles TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_articles TO runlane_api;

-- knowledge_artifacts

CREATE TABLE knowledge_artifacts (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    type text NOT NULL,
    key text NOT NULL,
    status text DEFAULT 'staged'::text NOT NULL,
    body jsonb NOT NULL,
    doc_id uuid,
    plan_id uuid,
    node_id uuid,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT knowledge_artifacts_status_check CHECK ((status = ANY (ARRAY['staged'::text, 'valid'::text, 'committed'::text])))
);

ALTER TABLE ONLY knowledge_artifacts FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_artifacts
    ADD CONSTRAINT knowledge_artifacts_pkey PRIMARY KEY (id);
ALTER TABLE ONLY knowledge_artifacts
    ADD CONSTRAINT knowledge_artifacts_workspace_id_type_key_key UNIQUE (workspace_id, type, key);
CREATE INDEX knowledge_artifacts_doc ON knowledge_artifacts USING btree (workspace_id, doc_id, plan_id);
ALTER TABLE ONLY knowledge_artifacts
    ADD CONSTRAINT knowledge_artifacts_workspace_id_doc_id_fkey FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY knowledge_artifacts
    ADD CONSTRAINT knowledge_artifacts_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_artifacts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON knowledge_artifacts FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_artifacts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_artifacts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_artifacts TO runlane_api;

-- knowledge_claims

CREATE TABLE knowledge_claims (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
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
    is_dissent boolean DEFAULT false NOT NULL,
    stated_at timestamp with time zone NOT NULL,
    superseded_at timestamp with time zone,
    CONSTRAINT knowledge_claims_rank_check CHECK ((rank = ANY (ARRAY['vendor'::text, 'analyst'::text, 'database'::text, 'prose'::text]))),
    CONSTRAINT knowledge_claims_status_check CHECK ((status = ANY (ARRAY['active'::text, 'proposed'::text, 'retracted'::text])))
);

ALTER TABLE ONLY knowledge_claims FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_claims
    ADD CONSTRAINT knowledge_claims_pkey PRIMARY KEY (id);
ALTER TABLE ONLY knowledge_claims
    ADD CONSTRAINT knowledge_claims_workspace_id_slot_id_fingerprint_key UNIQUE (workspace_id, slot_id, fingerprint);
CREATE INDEX knowledge_claims_doc ON knowledge_claims USING btree (workspace_id, doc_id);
CREATE INDEX knowledge_claims_lineage ON knowledge_claims USING btree (workspace_id, lineage);
CREATE INDEX knowledge_claims_publication ON knowledge_claims USING btree (workspace_id, publication_id);
ALTER TABLE ONLY knowledge_claims
    ADD CONSTRAINT knowledge_claims_workspace_id_doc_id_fkey FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs(workspace_id, id) ON DELETE SET NULL (doc_id);
ALTER TABLE ONLY knowledge_claims
    ADD CONSTRAINT knowledge_claims_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY knowledge_claims
    ADD CONSTRAINT knowledge_claims_workspace_id_publication_id_fkey FOREIGN KEY (workspace_id, publication_id) REFERENCES knowledge_publications(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY knowledge_claims
    ADD CONSTRAINT knowledge_claims_workspace_id_slot_id_fkey FOREIGN KEY (workspace_id, slot_id) REFERENCES knowledge_slots(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE knowledge_claims ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON knowledge_claims FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND true));
CREATE POLICY tenant_read ON knowledge_claims FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_claims TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_claims TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_claims TO runlane_api;
GRANT SELECT ON TABLE knowledge_claims TO runlane_member;

-- knowledge_docs

CREATE TABLE knowledge_docs (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    publication_id uuid NOT NULL,
    sha256 bytea NOT NULL,
    content bytea NOT NULL,
    generation integer DEFAULT 0 NOT NULL,
    format text,
    mode text,
    title text,
    lineage text,
    modified_at timestamp with time zone,
    revision_id uuid,
    is_current boolean DEFAULT false NOT NULL,
    is_withdrawn boolean DEFAULT false NOT NULL,
    publisher text,
    rank text,
    outcome text,
    reason text,
    warnings text[] DEFAULT '{}'::text[] NOT NULL,
    confirmed_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT knowledge_docs_check CHECK (((lineage IS NOT NULL) OR (NOT is_current))),
    CONSTRAINT knowledge_docs_mode_check CHECK ((mode = ANY (ARRAY['metadata'::text, 'retrieval'::text, 'graph'::text])))
);

ALTER TABLE ONLY knowledge_docs FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_docs
    ADD CONSTRAINT knowledge_docs_pkey PRIMARY KEY (id);
ALTER TABLE ONLY knowledge_docs
    ADD CONSTRAINT knowledge_docs_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY knowledge_docs
    ADD CONSTRAINT knowledge_docs_workspace_id_sha256_publication_id_key UNIQUE (workspace_id, sha256, publication_id);
CREATE UNIQUE INDEX knowledge_docs_current ON knowledge_docs USING btree (workspace_id, lineage) WHERE is_current;
CREATE INDEX knowledge_docs_publication ON knowledge_docs USING btree (workspace_id, publication_id);
ALTER TABLE ONLY knowledge_docs
    ADD CONSTRAINT knowledge_docs_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY knowledge_docs
    ADD CONSTRAINT knowledge_docs_workspace_id_publication_id_fkey FOREIGN KEY (workspace_id, publication_id) REFERENCES knowledge_publications(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE knowledge_docs ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON knowledge_docs FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_docs TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_docs TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_docs TO runlane_api;

-- knowledge_names

CREATE TABLE knowledge_names (
    workspace_id uuid NOT NULL,
    type text NOT NULL,
    name text NOT NULL,
    target text NOT NULL,
    CONSTRAINT knowledge_names_check CHECK ((name <> target)),
    CONSTRAINT knowledge_names_type_check CHECK ((type = ANY (ARRAY['subject'::text, 'product'::text])))
);

ALTER TABLE ONLY knowledge_names FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_names
    ADD CONSTRAINT knowledge_names_pkey PRIMARY KEY (workspace_id, type, name);
CREATE INDEX knowledge_names_target ON knowledge_names USING btree (workspace_id, type, target);
ALTER TABLE ONLY knowledge_names
    ADD CONSTRAINT knowledge_names_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_names ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON knowledge_names FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND true));
CREATE POLICY tenant_read ON knowledge_names FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_names TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_names TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_names TO runlane_api;
GRANT SELECT ON TABLE knowledge_names TO runlane_member;

-- knowledge_nodes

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
    terms tsvector NOT NULL
);

ALTER TABLE ONLY knowledge_nodes FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_nodes
    ADD CONSTRAINT knowledge_nodes_pkey PRIMARY KEY (id);
ALTER TABLE ONLY knowledge_nodes
    ADD CONSTRAINT knowledge_nodes_workspace_id_revision_id_ordinal_key UNIQUE (workspace_id, revision_id, ordinal);
ALTER TABLE ONLY knowledge_nodes
    ADD CONSTRAINT knowledge_nodes_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY knowledge_nodes
    ADD CONSTRAINT knowledge_nodes_workspace_id_revision_id_fkey FOREIGN KEY (workspace_id, revision_id) REFERENCES knowledge_revisions(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE knowledge_nodes ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON knowledge_nodes FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_nodes TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_nodes TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_nodes TO runlane_api;

-- knowledge_publications

CREATE TABLE knowledge_publications (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    uri text NOT NULL,
    is_fetched boolean NOT NULL,
    publisher text,
    rank text DEFAULT 'vendor'::text NOT NULL,
    mode text,
    doc_id uuid,
    submitted_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT knowledge_publications_mode_check CHECK ((mode = ANY (ARRAY['metadata'::text, 'retrieval'::text, 'graph'::text]))),
    CONSTRAINT knowledge_publications_rank_check CHECK ((rank = ANY (ARRAY['vendor'::text, 'analyst'::text, 'database'::text, 'prose'::text])))
);

ALTER TABLE ONLY knowledge_publications FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_publications
    ADD CONSTRAINT knowledge_publications_pkey PRIMARY KEY (id);
ALTER TABLE ONLY knowledge_publications
    ADD CONSTRAINT knowledge_publications_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY knowledge_publications
    ADD CONSTRAINT knowledge_publications_workspace_id_uri_key UNIQUE (workspace_id, uri);
ALTER TABLE ONLY knowledge_publications
    ADD CONSTRAINT knowledge_publications_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_publications ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON knowledge_publications FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_publications TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_publications TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_publications TO runlane_api;

-- knowledge_revisions

CREATE TABLE knowledge_revisions (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    doc_id uuid NOT NULL,
    renderer_version integer NOT NULL
);

ALTER TABLE ONLY knowledge_revisions FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_revisions
    ADD CONSTRAINT knowledge_revisions_pkey PRIMARY KEY (id);
ALTER TABLE ONLY knowledge_revisions
    ADD CONSTRAINT knowledge_revisions_workspace_id_doc_id_renderer_version_key UNIQUE (workspace_id, doc_id, renderer_version);
ALTER TABLE ONLY knowledge_revisions
    ADD CONSTRAINT knowledge_revisions_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY knowledge_revisions
    ADD CONSTRAINT knowledge_revisions_workspace_id_doc_id_fkey FOREIGN KEY (workspace_id, doc_id) REFERENCES knowledge_docs(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY knowledge_revisions
    ADD CONSTRAINT knowledge_revisions_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_revisions ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON knowledge_revisions FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_revisions TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_revisions TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_revisions TO runlane_api;

-- knowledge_settings

CREATE TABLE knowledge_settings (
    workspace_id uuid NOT NULL,
    pack text,
    trust_model boolean DEFAULT false NOT NULL,
    daily_tokens integer,
    tokens_used bigint DEFAULT 0 NOT NULL,
    tokens_day date,
    wiki_grant_id uuid DEFAULT uuidv7(),
    wiki_item_id uuid
);

ALTER TABLE ONLY knowledge_settings FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_settings
    ADD CONSTRAINT knowledge_settings_pkey PRIMARY KEY (workspace_id);
ALTER TABLE ONLY knowledge_settings
    ADD CONSTRAINT knowledge_settings_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_settings ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON knowledge_settings FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_settings TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_settings TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_settings TO runlane_api;

-- knowledge_slots

CREATE TABLE knowledge_slots (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    subject text NOT NULL,
    predicate text NOT NULL,
    product text NOT NULL,
    accepted text[] DEFAULT '{}'::text[] NOT NULL,
    dissent text[] DEFAULT '{}'::text[] NOT NULL,
    state text DEFAULT 'empty'::text NOT NULL,
    reason text,
    pin text,
    input_hash text,
    is_pending boolean DEFAULT true NOT NULL,
    staleness double precision DEFAULT 0 NOT NULL,
    is_stale boolean DEFAULT false NOT NULL,
    CONSTRAINT knowledge_slots_check CHECK (((state = 'empty'::text) = (accepted = '{}'::text[]))),
    CONSTRAINT knowledge_slots_state_check CHECK ((state = ANY (ARRAY['empty'::text, 'agreed'::text, 'resolved'::text, 'disputed'::text, 'pinned'::text])))
);

ALTER TABLE ONLY knowledge_slots FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_slots
    ADD CONSTRAINT knowledge_slots_pkey PRIMARY KEY (id);
ALTER TABLE ONLY knowledge_slots
    ADD CONSTRAINT knowledge_slots_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY knowledge_slots
    ADD CONSTRAINT knowledge_slots_workspace_id_subject_predicate_product_key UNIQUE (workspace_id, subject, predicate, product);
ALTER TABLE ONLY knowledge_slots
    ADD CONSTRAINT knowledge_slots_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_slots ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON knowledge_slots FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND true));
CREATE POLICY tenant_read ON knowledge_slots FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_slots TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_slots TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_slots TO runlane_api;
GRANT SELECT ON TABLE knowledge_slots TO runlane_member;

-- knowledge_subjects

CREATE TABLE knowledge_subjects (
    workspace_id uuid NOT NULL,
    subject text NOT NULL,
    title text NOT NULL,
    needs_article boolean NOT NULL
);

ALTER TABLE ONLY knowledge_subjects FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY knowledge_subjects
    ADD CONSTRAINT knowledge_subjects_pkey PRIMARY KEY (workspace_id, subject);
CREATE INDEX knowledge_subjects_changed ON knowledge_subjects USING btree (workspace_id, subject) WHERE needs_article;
ALTER TABLE ONLY knowledge_subjects
    ADD CONSTRAINT knowledge_subjects_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE knowledge_subjects ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON knowledge_subjects FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND true));
CREATE POLICY tenant_read ON knowledge_subjects FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON knowledge_subjects TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_subjects TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE knowledge_subjects TO runlane_api;
GRANT SELECT ON TABLE knowledge_subjects TO runlane_member;

-- lane_checkpoints

CREATE TABLE lane_checkpoints (
    lane text NOT NULL,
    last_seq bigint DEFAULT 0 NOT NULL,
    read_seq bigint DEFAULT 0 NOT NULL,
    start_seq bigint DEFAULT 0 NOT NULL,
    last_entry_id text,
    lost bigint DEFAULT 0 NOT NULL,
    heartbeat_at timestamp with time zone,
    paused_at timestamp with time zone,
    paused_by text,
    pause_reason text,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);
COMMENT ON COLUMN lane_checkpoints.last_seq IS 'All events up to here were handled.';
COMMENT ON COLUMN lane_checkpoints.read_seq IS 'All events up to here were read; used to detect gaps.';
COMMENT ON COLUMN lane_checkpoints.start_seq IS 'Events up to here predate the lane.';
COMMENT ON COLUMN lane_checkpoints.heartbeat_at IS 'Expired events are kept for a lane with a recent heartbeat.';
COMMENT ON COLUMN lane_checkpoints.paused_at IS 'When an operator paused it; other lanes continue.';
ALTER TABLE ONLY lane_checkpoints
    ADD CONSTRAINT lane_checkpoints_pkey PRIMARY KEY (lane);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE lane_checkpoints TO runlane_system;

-- lane_inbox

CREATE TABLE lane_inbox (
    lane text NOT NULL,
    event_id uuid NOT NULL,
    received_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);
ALTER TABLE ONLY lane_inbox
    ADD CONSTRAINT lane_inbox_pkey PRIMARY KEY (lane, event_id);
CREATE INDEX lane_inbox_received ON lane_inbox USING btree (received_at);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE lane_inbox TO runlane_system;

-- lane_reports

CREATE TABLE lane_reports (
    lane text NOT NULL,
    pending bigint,
    oldest_pending_s double precision,
    acked bigint DEFAULT 0 NOT NULL,
    skipped bigint DEFAULT 0 NOT NULL,
    failed bigint DEFAULT 0 NOT NULL,
    dead bigint DEFAULT 0 NOT NULL,
    unknown bigint DEFAULT 0 NOT NULL,
    lock_conflicts bigint DEFAULT 0 NOT NULL,
    locks_lost bigint DEFAULT 0 NOT NULL,
    last_error text,
    last_error_at timestamp with time zone,
    reported_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT lane_reports_last_error_check CHECK ((length(last_error) <= 500))
);
COMMENT ON TABLE lane_reports IS 'Metrics of a lane, separate from the checkpoint row that the running lane locks.';
COMMENT ON COLUMN lane_reports.lock_conflicts IS 'Polls while another instance held the lane lock.';
COMMENT ON COLUMN lane_reports.locks_lost IS 'Locks lost because the database was unreachable.';
ALTER TABLE ONLY lane_reports
    ADD CONSTRAINT lane_reports_pkey PRIMARY KEY (lane);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE lane_reports TO runlane_system;

-- large_value_holders

CREATE TABLE large_value_holders (
    holder_id uuid NOT NULL,
    workspace_id uuid NOT NULL,
    digest text NOT NULL
);

ALTER TABLE ONLY large_value_holders FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE large_value_holders IS 'A run or a queued signal that needs a large value.';
ALTER TABLE ONLY large_value_holders
    ADD CONSTRAINT large_value_holders_pkey PRIMARY KEY (workspace_id, digest, holder_id);
CREATE INDEX large_value_holders_by_holder ON large_value_holders USING btree (holder_id);
ALTER TABLE ONLY large_value_holders
    ADD CONSTRAINT large_value_holders_workspace_id_digest_fkey FOREIGN KEY (workspace_id, digest) REFERENCES large_values(workspace_id, digest) ON DELETE CASCADE;
ALTER TABLE large_value_holders ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON large_value_holders TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_all ON large_value_holders TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE large_value_holders TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE large_value_holders TO runlane_api;
GRANT SELECT,INSERT ON TABLE large_value_holders TO runlane_worker;

-- large_values

CREATE TABLE large_values (
    workspace_id uuid NOT NULL,
    digest text NOT NULL,
    text text NOT NULL,
    CONSTRAINT large_values_digest CHECK ((digest = encode(sha256(convert_to(text, 'UTF8'::name)), 'hex'::text))),
    CONSTRAINT large_values_size CHECK ((octet_length(text) <= 33554432))
);

ALTER TABLE ONLY large_values FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE large_values IS 'A large part of an input, a result or a signal, as JSON text.';
ALTER TABLE ONLY large_values
    ADD CONSTRAINT large_values_pkey PRIMARY KEY (workspace_id, digest);
ALTER TABLE ONLY large_values
    ADD CONSTRAINT large_values_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE large_values ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON large_values TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_all ON large_values TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE large_values TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE large_values TO runlane_api;
GRANT SELECT,INSERT ON TABLE large_values TO runlane_worker;

-- members

CREATE TABLE members (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    subject text NOT NULL,
    permission_group_id uuid,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    removed_at timestamp with time zone,
    invitation_expires_at timestamp with time zone,
    signed_in_at timestamp with time zone,
    oidc_issuer text,
    oidc_subject text,
    min_severity text DEFAULT 'info'::text NOT NULL,
    muted_types text[] DEFAULT '{}'::text[] NOT NULL,
    issuers uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    project_ids uuid[],
    CONSTRAINT members_subject_check CHECK (((length(subject) >= 1) AND (length(subject) <= 320)))
);

ALTER TABLE ONLY members FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN members.project_ids IS 'NULL for the whole workspace. A deleted project stays and matches nothing.';
ALTER TABLE ONLY members
    ADD CONSTRAINT members_pkey PRIMARY KEY (id);
ALTER TABLE ONLY members
    ADD CONSTRAINT members_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY members
    ADD CONSTRAINT members_workspace_id_subject_key UNIQUE (workspace_id, subject);
ALTER TABLE ONLY members
    ADD CONSTRAINT members_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY members
    ADD CONSTRAINT members_workspace_id_permission_group_id_fkey FOREIGN KEY (workspace_id, permission_group_id) REFERENCES permission_groups(workspace_id, id) ON DELETE SET NULL (permission_group_id);
ALTER TABLE members ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON members FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND ((project_ids IS NULL) OR (project_ids && (NULLIF(current_setting('runlane.projects'::text, true), ''::text))::uuid[]) OR (EXISTS ( SELECT
   FROM vulnerabilities v
  WHERE (v.assignee_id = members.id))))));
CREATE POLICY tenant_read ON members FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON members TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON members FOR SELECT TO runlane_worker USING ((COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)) AND (EXISTS ( SELECT
   FROM vulnerabilities v
  WHERE (v.assignee_id = members.id)))));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE members TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE members TO runlane_api;
GRANT SELECT ON TABLE members TO runlane_member;
GRANT SELECT(id) ON TABLE members TO runlane_worker;
GRANT SELECT(workspace_id) ON TABLE members TO runlane_worker;
GRANT SELECT(subject) ON TABLE members TO runlane_worker;

-- message_counts

CREATE TABLE message_counts (
    workspace_id uuid NOT NULL,
    digest uuid NOT NULL,
    accepted integer NOT NULL
);

ALTER TABLE ONLY message_counts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE message_counts IS 'How often a message key was accepted as new.';
ALTER TABLE ONLY message_counts
    ADD CONSTRAINT message_counts_pkey PRIMARY KEY (workspace_id, digest);
ALTER TABLE ONLY message_counts
    ADD CONSTRAINT message_counts_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE message_counts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON message_counts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE message_counts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE message_counts TO runlane_api;

-- notification_mutes

CREATE TABLE notification_mutes (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    rule text,
    filter jsonb DEFAULT '{}'::jsonb NOT NULL,
    until timestamp with time zone NOT NULL,
    reason text,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT notification_mutes_check CHECK (((rule IS NOT NULL) OR (filter <> '{}'::jsonb))),
    CONSTRAINT notification_mutes_rule_check CHECK (((length(rule) >= 1) AND (length(rule) <= 100)))
);

ALTER TABLE ONLY notification_mutes FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN notification_mutes.rule IS 'Rule name, because the default rule has no row.';
ALTER TABLE ONLY notification_mutes
    ADD CONSTRAINT notification_mutes_pkey PRIMARY KEY (id);
CREATE INDEX notification_mutes_list ON notification_mutes USING btree (workspace_id, until);
ALTER TABLE ONLY notification_mutes
    ADD CONSTRAINT notification_mutes_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE notification_mutes ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON notification_mutes FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON notification_mutes TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE notification_mutes TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE notification_mutes TO runlane_api;

-- notification_rules

CREATE TABLE notification_rules (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    filter jsonb DEFAULT '{}'::jsonb NOT NULL,
    recipients text[] DEFAULT '{}'::text[] NOT NULL,
    enabled boolean DEFAULT true NOT NULL,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT notification_rules_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100))),
    CONSTRAINT notification_rules_recipients_check CHECK ((cardinality(recipients) <= 100))
);

ALTER TABLE ONLY notification_rules FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN notification_rules.recipients IS 'API key names; empty means all readers.';
ALTER TABLE ONLY notification_rules
    ADD CONSTRAINT notification_rules_pkey PRIMARY KEY (id);
ALTER TABLE ONLY notification_rules
    ADD CONSTRAINT notification_rules_workspace_id_name_key UNIQUE (workspace_id, name);
ALTER TABLE ONLY notification_rules
    ADD CONSTRAINT notification_rules_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE notification_rules ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON notification_rules FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON notification_rules TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE notification_rules TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE notification_rules TO runlane_api;

-- notification_state

CREATE TABLE notification_state (
    singleton boolean DEFAULT true NOT NULL,
    pruned_seq bigint NOT NULL,
    CONSTRAINT notification_state_singleton_check CHECK (singleton)
);
COMMENT ON COLUMN notification_state.pruned_seq IS 'Notifications up to here may have been deleted.';
ALTER TABLE ONLY notification_state
    ADD CONSTRAINT notification_state_pkey PRIMARY KEY (singleton);
GRANT SELECT,UPDATE ON TABLE notification_state TO runlane_system;

-- notifications

CREATE TABLE notifications (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    recipient text NOT NULL,
    seq bigint NOT NULL,
    type text NOT NULL,
    severity text NOT NULL,
    subject text NOT NULL,
    run_id uuid,
    target_id uuid,
    data jsonb NOT NULL,
    digest_key text NOT NULL,
    is_digest boolean NOT NULL,
    events integer NOT NULL,
    event_ids uuid[] NOT NULL,
    entries jsonb DEFAULT '[]'::jsonb NOT NULL,
    occurred_at timestamp with time zone NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    read_at timestamp with time zone,
    title text DEFAULT ''::text NOT NULL,
    CONSTRAINT notifications_check CHECK ((is_digest OR (events = 1))),
    CONSTRAINT notifications_events_check CHECK ((events > 0)),
    CONSTRAINT notifications_recipient_check CHECK (((length(recipient) >= 1) AND (length(recipient) <= 100))),
    CONSTRAINT notifications_severity_check CHECK ((severity = ANY (ARRAY['info'::text, 'low'::text, 'medium'::text, 'high'::text, 'critical'::text])))
);

ALTER TABLE ONLY notifications FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN notifications.data IS 'Payload of the first event.';
COMMENT ON COLUMN notifications.event_ids IS 'The first events of a digest.';
COMMENT ON COLUMN notifications.occurred_at IS 'Time of the newest event.';
ALTER TABLE ONLY notifications ALTER COLUMN seq SET DEFAULT nextval('public.notifications_seq'::regclass);
ALTER TABLE ONLY notifications
    ADD CONSTRAINT notifications_pkey PRIMARY KEY (id);
CREATE INDEX notifications_by_digest_key ON notifications USING btree (workspace_id, recipient, digest_key, created_at);
CREATE UNIQUE INDEX notifications_changes ON notifications USING btree (seq);
CREATE INDEX notifications_list ON notifications USING btree (workspace_id, recipient, id);
CREATE INDEX notifications_unread ON notifications USING btree (workspace_id, recipient, id) WHERE (read_at IS NULL);
ALTER TABLE ONLY notifications
    ADD CONSTRAINT notifications_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE notifications ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON notifications FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON notifications TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE notifications TO runlane_system;
GRANT SELECT,DELETE ON TABLE notifications TO runlane_api;
GRANT UPDATE(read_at) ON TABLE notifications TO runlane_api;

-- operations

CREATE TABLE operations (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    action text NOT NULL,
    filter jsonb NOT NULL,
    reason text,
    created_by text,
    actor jsonb,
    as_of timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    matched integer DEFAULT 0 NOT NULL,
    changed integer DEFAULT 0 NOT NULL,
    is_aborted boolean DEFAULT false NOT NULL,
    progressed_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    finished_at timestamp with time zone,
    CONSTRAINT operations_action_check CHECK ((action = ANY (ARRAY['jobs.cancel'::text, 'run.cancel'::text, 'step.cancel'::text])))
);

ALTER TABLE ONLY operations FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE operations IS 'A bulk action on jobs, applied in chunks of one transaction each.';
COMMENT ON COLUMN operations.as_of IS 'Jobs created after this time are not affected.';
ALTER TABLE ONLY operations
    ADD CONSTRAINT operations_pkey PRIMARY KEY (id);
ALTER TABLE ONLY operations
    ADD CONSTRAINT operations_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX operations_open ON operations USING btree (progressed_at) WHERE (finished_at IS NULL);
ALTER TABLE ONLY operations
    ADD CONSTRAINT operations_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE operations ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON operations FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON operations TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE operations TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE operations TO runlane_api;

-- outages

CREATE TABLE outages (
    id uuid DEFAULT uuidv7() NOT NULL,
    server text NOT NULL,
    started_at timestamp with time zone NOT NULL,
    ended_at timestamp with time zone,
    CONSTRAINT outages_check CHECK ((started_at <= ended_at)),
    CONSTRAINT outages_server_check CHECK ((server = ANY (ARRAY['postgresql'::text, 'temporal'::text])))
);
COMMENT ON TABLE outages IS 'A period when a server was unavailable. Jobs are not blamed for losses near it.';
ALTER TABLE ONLY outages
    ADD CONSTRAINT outages_pkey PRIMARY KEY (id);
CREATE INDEX outages_open ON outages USING btree (server) WHERE (ended_at IS NULL);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE outages TO runlane_system;

-- outbox

CREATE TRIGGER insert_event INSTEAD OF INSERT ON outbox FOR EACH ROW EXECUTE FUNCTION runlane_insert_outbox_event();
GRANT SELECT,INSERT ON TABLE outbox TO runlane_api;
GRANT SELECT,INSERT ON TABLE outbox TO runlane_system;

-- outbox_batches

CREATE TABLE outbox_batches (
    id bigint NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    workspace_id uuid NOT NULL,
    types text[] NOT NULL,
    events json NOT NULL,
    occurred_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    last_seq bigint,
    size integer DEFAULT 1 NOT NULL,
    length integer DEFAULT 0 NOT NULL,
    template_fields text[],
    template_ids uuid[]
)
PARTITION BY RANGE (created_at);
ALTER TABLE ONLY outbox_batches ALTER COLUMN events SET COMPRESSION pglz;
ALTER TABLE ONLY outbox_batches ALTER COLUMN template_ids SET STORAGE EXTERNAL;

ALTER TABLE ONLY outbox_batches FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN outbox_batches.id IS 'Assigned under the row lock of the subject, which orders its events.';
COMMENT ON COLUMN outbox_batches.events IS 'One [id, type, subject, attributes, data] array per event, or one template: see template_fields.';
COMMENT ON COLUMN outbox_batches.last_seq IS 'Bus position of the last event, assigned by the leading relay.';
COMMENT ON COLUMN outbox_batches.length IS 'Characters of JSON in all events, or 0 if unknown.';
COMMENT ON COLUMN outbox_batches.template_fields IS 'If events holds a single template, the payload fields that differ. The first one also ends the subject.';
COMMENT ON COLUMN outbox_batches.template_ids IS 'For each event, its id and the values of template_fields.';
ALTER TABLE outbox_batches ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME outbox_batches_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
ALTER TABLE ONLY outbox_batches ATTACH PARTITION outbox_default DEFAULT;
ALTER TABLE ONLY outbox_batches
    ADD CONSTRAINT outbox_batches_pkey PRIMARY KEY (created_at, id);
CREATE INDEX outbox_unsequenced ON ONLY outbox_batches USING btree (id) WHERE (last_seq IS NULL);
CREATE INDEX outbox_by_sequence ON ONLY outbox_batches USING btree (last_seq) WHERE (last_seq IS NOT NULL);
CREATE INDEX outbox_not_routine ON ONLY outbox_batches USING btree (workspace_id, created_at) WHERE (NOT (types <@ '{job.created,job.started,job.completed,job.retried,work_item.done,work_item.retried,workflow.step.completed,workflow.step.skipped,workflow.run.started,workflow.run.completed}'::text[]));
CREATE INDEX outbox_unsequenced_by_workspace ON ONLY outbox_batches USING btree (workspace_id, id) WHERE (last_seq IS NULL);
CREATE INDEX outbox_by_workspace ON ONLY outbox_batches USING btree (workspace_id, last_seq) WHERE (last_seq IS NOT NULL);
ALTER TABLE outbox_batches ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON outbox_batches FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON outbox_batches TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_insert ON outbox_batches FOR INSERT TO runlane_worker WITH CHECK ((COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)) AND ((size >= 1) AND (size <= 100)) AND (template_fields IS NULL) AND (template_ids IS NULL) AND (octet_length((events)::text) < 2097152) AND ((length >= 0) AND (length <= 2097152)) AND jsonb_path_match((events)::jsonb, 'strict ((($.size() == $"size" && !(exists ($.**{64}))) && !(exists ($.**?(@.type() == "number" && @.abs() > 100000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000000)))) && !(exists ($[*]?(!(exists (@?(((((((@.size() == 5 && @[0] like_regex "^[0-9a-f]{8}-[0-9a-f]{4}-8[0-9a-f]{3}-[0-9a-f]{4}-[0-9a-f]{12}$") && @[1] == $"types"[*]) && @[2].type() == "string") && @[3].type() == "object") && @[4].type() == "object") && !(exists (@[3].keyvalue()?(@."value".type() != "string" || (@."key" != "cause" && @."key" != "hops") && @."key" != "traceparent")))) && (((@[1] starts with "work_item." || @[1] == "application.emitted") || @[1] == "workflow.trigger.stopped") || @[1] == "operator.acted" && @[4]."action" == "work.cancel"))))))))'::jsonpath, jsonb_build_object('size', size, 'types', types), true)));
CREATE POLICY worker_values ON outbox_batches AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK (
CASE
    WHEN (array_ndims(types) > 1) THEN false
    ELSE (array_position(types, NULL::text) IS NULL)
END);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE outbox_batches TO runlane_system;
GRANT SELECT,INSERT ON TABLE outbox_batches TO runlane_api;
GRANT INSERT(workspace_id) ON TABLE outbox_batches TO runlane_worker;
GRANT INSERT(types) ON TABLE outbox_batches TO runlane_worker;
GRANT INSERT(events) ON TABLE outbox_batches TO runlane_worker;
GRANT INSERT(size) ON TABLE outbox_batches TO runlane_worker;
GRANT INSERT(length) ON TABLE outbox_batches TO runlane_worker;
GRANT INSERT(template_fields) ON TABLE outbox_batches TO runlane_worker;
GRANT INSERT(template_ids) ON TABLE outbox_batches TO runlane_worker;

-- outbox_default

CREATE TABLE outbox_default (
    id bigint CONSTRAINT outbox_batches_id_not_null NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() CONSTRAINT outbox_batches_created_at_not_null NOT NULL,
    workspace_id uuid CONSTRAINT outbox_batches_workspace_id_not_null NOT NULL,
    types text[] CONSTRAINT outbox_batches_types_not_null NOT NULL,
    events json CONSTRAINT outbox_batches_events_not_null NOT NULL,
    occurred_at timestamp with time zone DEFAULT clock_timestamp() CONSTRAINT outbox_batches_occurred_at_not_null NOT NULL,
    last_seq bigint,
    size integer DEFAULT 1 CONSTRAINT outbox_batches_size_not_null NOT NULL,
    length integer DEFAULT 0 CONSTRAINT outbox_batches_length_not_null NOT NULL,
    template_fields text[],
    template_ids uuid[]
);
ALTER TABLE ONLY outbox_default ALTER COLUMN events SET COMPRESSION pglz;
ALTER TABLE ONLY outbox_default ALTER COLUMN template_ids SET STORAGE EXTERNAL;
ALTER TABLE ONLY outbox_default
    ADD CONSTRAINT outbox_default_pkey PRIMARY KEY (created_at, id);
CREATE INDEX outbox_default_id_idx ON outbox_default USING btree (id) WHERE (last_seq IS NULL);
CREATE INDEX outbox_default_last_seq_idx ON outbox_default USING btree (last_seq) WHERE (last_seq IS NOT NULL);
CREATE INDEX outbox_default_not_routine ON outbox_default USING btree (workspace_id, created_at) WHERE (NOT (types <@ '{job.created,job.started,job.completed,job.retried,work_item.done,work_item.retried,workflow.step.completed,workflow.step.skipped,workflow.run.started,workflow.run.completed}'::text[]));
CREATE INDEX outbox_default_workspace_id_id_idx ON outbox_default USING btree (workspace_id, id) WHERE (last_seq IS NULL);
CREATE INDEX outbox_default_workspace_id_last_seq_idx ON outbox_default USING btree (workspace_id, last_seq) WHERE (last_seq IS NOT NULL);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE outbox_default TO runlane_system;

-- parked_units

CREATE TABLE parked_units (
    loop text NOT NULL,
    unit text NOT NULL,
    error text NOT NULL,
    attempts integer NOT NULL,
    retry_at timestamp with time zone NOT NULL,
    expires_at timestamp with time zone NOT NULL
);

ALTER TABLE ONLY parked_units FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE parked_units IS 'A unit of background work whose latest attempt raised an unexpected error.';
ALTER TABLE ONLY parked_units
    ADD CONSTRAINT parked_units_pkey PRIMARY KEY (loop, unit);
ALTER TABLE parked_units ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_all ON parked_units TO runlane_worker USING (("right"(loop, (length((SESSION_USER)::text) + 4)) = (' of '::text || (SESSION_USER)::text)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE parked_units TO runlane_system;
GRANT SELECT,INSERT,DELETE ON TABLE parked_units TO runlane_worker;
GRANT UPDATE(error) ON TABLE parked_units TO runlane_worker;
GRANT UPDATE(attempts) ON TABLE parked_units TO runlane_worker;
GRANT UPDATE(retry_at) ON TABLE parked_units TO runlane_worker;
GRANT UPDATE(expires_at) ON TABLE parked_units TO runlane_worker;

-- passwords

CREATE TABLE passwords (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    member_id uuid NOT NULL,
    hash text NOT NULL,
    issuers uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    max_permissions text[],
    failures integer DEFAULT 0 NOT NULL,
    blocked_until timestamp with time zone
);

ALTER TABLE ONLY passwords FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY passwords
    ADD CONSTRAINT passwords_pkey PRIMARY KEY (id);
ALTER TABLE ONLY passwords
    ADD CONSTRAINT passwords_workspace_id_member_id_key UNIQUE (workspace_id, member_id);
ALTER TABLE ONLY passwords
    ADD CONSTRAINT passwords_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY passwords
    ADD CONSTRAINT passwords_workspace_id_member_id_fkey FOREIGN KEY (workspace_id, member_id) REFERENCES members(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE passwords ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON passwords FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON passwords TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE passwords TO runlane_system;
GRANT INSERT,DELETE,UPDATE ON TABLE passwords TO runlane_api;
GRANT SELECT(id) ON TABLE passwords TO runlane_api;
GRANT SELECT(workspace_id) ON TABLE passwords TO runlane_api;
GRANT SELECT(member_id) ON TABLE passwords TO runlane_api;
GRANT SELECT(issuers) ON TABLE passwords TO runlane_api;
GRANT SELECT(max_permissions) ON TABLE passwords TO runlane_api;

-- pauses

CREATE TABLE pauses (
    id uuid DEFAULT uuidv7() NOT NULL,
    level text NOT NULL,
    workspace_id uuid,
    run_id uuid,
    toolset text,
    scope jsonb DEFAULT '{}'::jsonb NOT NULL,
    reason text,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    resumed_at timestamp with time zone,
    resumed_by text,
    inherited_from uuid,
    CONSTRAINT pauses_check CHECK (((level = 'platform'::text) = (workspace_id IS NULL))),
    CONSTRAINT pauses_check1 CHECK (((level = 'run'::text) = (run_id IS NOT NULL))),
    CONSTRAINT pauses_check2 CHECK (((level = 'toolset'::text) = (toolset IS NOT NULL))),
    CONSTRAINT pauses_check3 CHECK (((level = 'workspace'::text) OR (scope = '{}'::jsonb))),
    CONSTRAINT pauses_level_check CHECK ((level = ANY (ARRAY['run'::text, 'toolset'::text, 'workspace'::text, 'platform'::text, 'restore'::text])))
);

ALTER TABLE ONLY pauses FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY pauses
    ADD CONSTRAINT pauses_pkey PRIMARY KEY (id);
CREATE INDEX pauses_active ON pauses USING btree (workspace_id, run_id, toolset) WHERE (resumed_at IS NULL);
ALTER TABLE ONLY pauses
    ADD CONSTRAINT pauses_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY pauses
    ADD CONSTRAINT pauses_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE pauses ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON pauses FOR SELECT TO runlane_api USING (((workspace_id IS NULL) OR (workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)));
CREATE POLICY tenant_write ON pauses TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON pauses FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pauses TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pauses TO runlane_api;
GRANT SELECT ON TABLE pauses TO runlane_worker;

-- pending_evidence

CREATE TABLE pending_evidence (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    location_id uuid NOT NULL,
    observed_at timestamp with time zone NOT NULL,
    reason text NOT NULL
);

ALTER TABLE ONLY pending_evidence FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE pending_evidence IS 'An unanswered try to see a finding, until its run ends.';
ALTER TABLE ONLY pending_evidence
    ADD CONSTRAINT pending_evidence_pkey PRIMARY KEY (id);
CREATE INDEX pending_evidence_run ON pending_evidence USING btree (workspace_id, run_id);
ALTER TABLE ONLY pending_evidence
    ADD CONSTRAINT pending_evidence_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE pending_evidence ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON pending_evidence FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_evidence TO runlane_system;
GRANT SELECT ON TABLE pending_evidence TO runlane_api;

-- pending_matches

CREATE TABLE pending_matches (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    is_urgent boolean NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY pending_matches FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE pending_matches IS 'A host whose services must be matched with advisories again.';
COMMENT ON COLUMN pending_matches.is_urgent IS 'Whether a run of the host waits for that before it ends.';
ALTER TABLE ONLY pending_matches
    ADD CONSTRAINT pending_matches_pkey PRIMARY KEY (id);
CREATE INDEX pending_matches_asset ON pending_matches USING btree (asset_id);
CREATE INDEX pending_matches_urgent ON pending_matches USING btree (workspace_id, due_at) WHERE is_urgent;
ALTER TABLE ONLY pending_matches
    ADD CONSTRAINT pending_matches_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE pending_matches ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON pending_matches FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON pending_matches TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_matches TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_matches TO runlane_api;

-- pending_scan_events

CREATE TABLE pending_scan_events (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    after_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    is_start boolean DEFAULT false NOT NULL
);

ALTER TABLE ONLY pending_scan_events FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE pending_scan_events IS 'A closed run whose per-target scan events have not all been emitted.';
COMMENT ON COLUMN pending_scan_events.after_id IS 'Last processed target.';
ALTER TABLE ONLY pending_scan_events
    ADD CONSTRAINT pending_scan_events_pkey PRIMARY KEY (run_id, is_start);
CREATE INDEX pending_scan_events_due ON pending_scan_events USING btree (due_at);
ALTER TABLE ONLY pending_scan_events
    ADD CONSTRAINT pending_scan_events_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE pending_scan_events ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON pending_scan_events FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_scan_events TO runlane_system;
GRANT SELECT ON TABLE pending_scan_events TO runlane_api;

-- pending_summary_hosts

CREATE TABLE pending_summary_hosts (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    address inet,
    port integer
);

ALTER TABLE ONLY pending_summary_hosts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE pending_summary_hosts IS 'A host whose summary is out of date, as are those of the hosts that share this address and port.';
ALTER TABLE ONLY pending_summary_hosts
    ADD CONSTRAINT pending_summary_hosts_pkey PRIMARY KEY (id);
CREATE INDEX pending_summary_hosts_asset ON pending_summary_hosts USING btree (workspace_id, asset_id);
CREATE POLICY cascades ON pending_summary_hosts FOR INSERT TO runlane WITH CHECK ((pg_trigger_depth() > 0));
ALTER TABLE pending_summary_hosts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON pending_summary_hosts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON pending_summary_hosts FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_summary_hosts TO runlane_system;
GRANT SELECT,INSERT ON TABLE pending_summary_hosts TO runlane_api;
GRANT SELECT ON TABLE pending_summary_hosts TO runlane_worker;

-- pending_summary_runs

CREATE TABLE pending_summary_runs (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    after_id uuid DEFAULT '00000000-0000-0000-0000-000000000000'::uuid NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY pending_summary_runs FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE pending_summary_runs IS 'A run not yet applied to the summaries of all its targets.';
COMMENT ON COLUMN pending_summary_runs.after_id IS 'Last processed target.';
ALTER TABLE ONLY pending_summary_runs
    ADD CONSTRAINT pending_summary_runs_pkey PRIMARY KEY (workspace_id, run_id);
CREATE INDEX pending_summary_runs_due ON pending_summary_runs USING btree (due_at);
ALTER TABLE ONLY pending_summary_runs
    ADD CONSTRAINT pending_summary_runs_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE pending_summary_runs ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON pending_summary_runs FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_summary_runs TO runlane_system;
GRANT SELECT ON TABLE pending_summary_runs TO runlane_api;

-- pending_triggers

CREATE TABLE pending_triggers (
    id bigint NOT NULL,
    workspace_id uuid NOT NULL,
    definition_id uuid NOT NULL,
    hops smallint NOT NULL,
    event text NOT NULL,
    rule smallint,
    run_id uuid,
    target_id uuid,
    host text,
    project_id uuid,
    input jsonb,
    key text,
    queued_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    supplied_by text[] DEFAULT '{}'::text[] NOT NULL,
    event_id uuid,
    CONSTRAINT pending_triggers_check CHECK (((target_id IS NULL) = (input IS NOT NULL))),
    CONSTRAINT pending_triggers_hops_check CHECK ((hops > 0))
);

ALTER TABLE ONLY pending_triggers FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE pending_triggers IS 'An event for one definition, deleted when the run it triggers starts.';
COMMENT ON COLUMN pending_triggers.rule IS 'Index of the matching `on` entry in the definition.';
COMMENT ON COLUMN pending_triggers.run_id IS 'The run that caused the event; NULL for a user action.';
COMMENT ON COLUMN pending_triggers.target_id IS 'NULL for an event that gets a run of its own, with `input`.';
COMMENT ON COLUMN pending_triggers.project_id IS 'Project of the run to start, if any.';
COMMENT ON COLUMN pending_triggers.key IS 'The run key that the event waits for.';
ALTER TABLE pending_triggers ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY (
    SEQUENCE NAME pending_triggers_id_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1
);
ALTER TABLE ONLY pending_triggers
    ADD CONSTRAINT pending_triggers_pkey PRIMARY KEY (id);
CREATE INDEX pending_triggers_by_definition ON pending_triggers USING btree (definition_id, hops, queued_at) WHERE (target_id IS NOT NULL);
CREATE INDEX pending_triggers_events ON pending_triggers USING btree (definition_id, id) WHERE (target_id IS NULL);
CREATE INDEX pending_triggers_project ON pending_triggers USING btree (definition_id, hops, project_id) WHERE (project_id IS NOT NULL);
ALTER TABLE ONLY pending_triggers
    ADD CONSTRAINT pending_triggers_workspace_id_definition_id_fkey FOREIGN KEY (workspace_id, definition_id) REFERENCES workflow_definitions(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY pending_triggers
    ADD CONSTRAINT pending_triggers_workspace_id_project_id_fkey FOREIGN KEY (workspace_id, project_id) REFERENCES projects(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY pending_triggers
    ADD CONSTRAINT pending_triggers_workspace_id_target_id_fkey FOREIGN KEY (workspace_id, target_id) REFERENCES targets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE pending_triggers ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON pending_triggers FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON pending_triggers TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_insert ON pending_triggers FOR INSERT TO runlane_worker WITH CHECK ((COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)) AND ((event ^@ 'emitted:'::text) OR (event = 'follow_up'::text)) AND (hops > 0) AND (jsonb_typeof(input) = 'object'::text)));
CREATE POLICY worker_values ON pending_triggers AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK (
CASE
    WHEN (array_ndims(supplied_by) > 1) THEN false
    ELSE (array_position(supplied_by, NULL::text) IS NULL)
END);
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_triggers TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE pending_triggers TO runlane_api;
GRANT INSERT(workspace_id) ON TABLE pending_triggers TO runlane_worker;
GRANT INSERT(definition_id) ON TABLE pending_triggers TO runlane_worker;
GRANT INSERT(hops) ON TABLE pending_triggers TO runlane_worker;
GRANT INSERT(event) ON TABLE pending_triggers TO runlane_worker;
GRANT INSERT(input) ON TABLE pending_triggers TO runlane_worker;
GRANT INSERT(supplied_by) ON TABLE pending_triggers TO runlane_worker;
GRANT INSERT(event_id) ON TABLE pending_triggers TO runlane_worker;

-- permission_groups

CREATE TABLE permission_groups (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    permissions text[] DEFAULT '{}'::text[] NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT permission_groups_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100)))
);

ALTER TABLE ONLY permission_groups FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY permission_groups
    ADD CONSTRAINT permission_groups_pkey PRIMARY KEY (id);
ALTER TABLE ONLY permission_groups
    ADD CONSTRAINT permission_groups_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY permission_groups
    ADD CONSTRAINT permission_groups_workspace_id_name_key UNIQUE (workspace_id, name);
ALTER TABLE ONLY permission_groups
    ADD CONSTRAINT permission_groups_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE permission_groups ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON permission_groups FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON permission_groups TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE permission_groups TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE permission_groups TO runlane_api;

-- port_decisions

CREATE TABLE port_decisions (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    network_id uuid,
    host text NOT NULL,
    port integer NOT NULL,
    decision text NOT NULL,
    CONSTRAINT port_decisions_decision_check CHECK ((decision = ANY (ARRAY['public'::text, 'open'::text, 'login'::text, 'closed'::text])))
);

ALTER TABLE ONLY port_decisions FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE port_decisions IS 'What a person has said about one port of one host.';
ALTER TABLE ONLY port_decisions
    ADD CONSTRAINT port_decisions_pkey PRIMARY KEY (id);
ALTER TABLE ONLY port_decisions
    ADD CONSTRAINT port_decisions_workspace_id_host_network_id_port_key UNIQUE NULLS NOT DISTINCT (workspace_id, host, network_id, port);
ALTER TABLE ONLY port_decisions
    ADD CONSTRAINT port_decisions_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY port_decisions
    ADD CONSTRAINT port_decisions_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE port_decisions ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON port_decisions TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE port_decisions TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE port_decisions TO runlane_api;

-- ports

CREATE TABLE ports (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    run_id uuid,
    address inet NOT NULL,
    port integer NOT NULL,
    protocol text NOT NULL,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    missed integer DEFAULT 0 NOT NULL,
    closed_at timestamp with time zone,
    service text,
    is_tls boolean,
    CONSTRAINT ports_check CHECK ((first_seen <= last_seen)),
    CONSTRAINT ports_port_check CHECK (((port >= 1) AND (port <= 65535))),
    CONSTRAINT ports_protocol_check CHECK ((protocol = ANY (ARRAY['tcp'::text, 'udp'::text])))
);

ALTER TABLE ONLY ports FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE ports IS 'A service, which is a port of an address, as one host reaches it.';
ALTER TABLE ONLY ports
    ADD CONSTRAINT ports_pkey PRIMARY KEY (id);
ALTER TABLE ONLY ports
    ADD CONSTRAINT ports_workspace_id_asset_id_address_port_protocol_key UNIQUE (workspace_id, asset_id, address, port, protocol);
ALTER TABLE ONLY ports
    ADD CONSTRAINT ports_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX ports_by_address ON ports USING btree (workspace_id, address, port, id);
CREATE TRIGGER insert_addresses AFTER INSERT ON ports REFERENCING NEW TABLE AS new_rows FOR EACH STATEMENT EXECUTE FUNCTION runlane_update_addresses();
CREATE TRIGGER match_changed AFTER UPDATE ON ports FOR EACH ROW WHEN ((new.missed IS DISTINCT FROM old.missed)) EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER match_new AFTER INSERT ON ports FOR EACH ROW EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER update_addresses AFTER UPDATE ON ports FOR EACH ROW WHEN ((((new.missed = 0) AND (new.closed_at IS NULL)) <> ((old.missed = 0) AND (old.closed_at IS NULL)))) EXECUTE FUNCTION runlane_update_addresses();
ALTER TABLE ONLY ports
    ADD CONSTRAINT ports_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY ports
    ADD CONSTRAINT ports_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY ports
    ADD CONSTRAINT ports_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE SET NULL (run_id);
ALTER TABLE ports ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON ports FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = ports.asset_id)))));
CREATE POLICY tenant_read ON ports FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON ports TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON ports FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE ports TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE ports TO runlane_api;
GRANT SELECT ON TABLE ports TO runlane_member;
GRANT SELECT ON TABLE ports TO runlane_worker;

-- process_heartbeats

CREATE TABLE process_heartbeats (
    id uuid NOT NULL,
    host text NOT NULL,
    role text NOT NULL,
    started_at timestamp with time zone DEFAULT statement_timestamp() NOT NULL,
    steady_since timestamp with time zone DEFAULT statement_timestamp() NOT NULL,
    seen_at timestamp with time zone DEFAULT statement_timestamp() NOT NULL,
    database_role text DEFAULT SESSION_USER NOT NULL
);

ALTER TABLE ONLY process_heartbeats FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE process_heartbeats IS 'A server process or queue worker that has not been told to stop.';
ALTER TABLE ONLY process_heartbeats
    ADD CONSTRAINT process_heartbeats_pkey PRIMARY KEY (id);
ALTER TABLE process_heartbeats ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_all ON process_heartbeats TO runlane_worker USING (((database_role = SESSION_USER) AND (seen_at <= clock_timestamp())));
CREATE POLICY worker_values ON process_heartbeats AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK (((((seen_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (seen_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((steady_since >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (steady_since <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE process_heartbeats TO runlane_system;
GRANT SELECT,DELETE ON TABLE process_heartbeats TO runlane_worker;
GRANT INSERT(id) ON TABLE process_heartbeats TO runlane_worker;
GRANT INSERT(host) ON TABLE process_heartbeats TO runlane_worker;
GRANT INSERT(role) ON TABLE process_heartbeats TO runlane_worker;
GRANT UPDATE(steady_since) ON TABLE process_heartbeats TO runlane_worker;
GRANT UPDATE(seen_at) ON TABLE process_heartbeats TO runlane_worker;

-- project_assets

CREATE TABLE project_assets (
    workspace_id uuid NOT NULL,
    project_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY project_assets FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY project_assets
    ADD CONSTRAINT project_assets_pkey PRIMARY KEY (project_id, asset_id);
CREATE INDEX project_assets_by_asset ON project_assets USING btree (workspace_id, asset_id);
ALTER TABLE ONLY project_assets
    ADD CONSTRAINT project_assets_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY project_assets
    ADD CONSTRAINT project_assets_workspace_id_project_id_fkey FOREIGN KEY (workspace_id, project_id) REFERENCES projects(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE project_assets ENABLE ROW LEVEL SECURITY;
CREATE POLICY project_read ON project_assets FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (project_id = ANY ((NULLIF(current_setting('runlane.projects'::text, true), ''::text))::uuid[]))));
CREATE POLICY tenant_read ON project_assets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON project_assets TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON project_assets FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE project_assets TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE project_assets TO runlane_api;
GRANT SELECT ON TABLE project_assets TO runlane_member;
GRANT SELECT ON TABLE project_assets TO runlane_worker;

-- project_rules

CREATE TABLE project_rules (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    project_id uuid NOT NULL,
    kind text NOT NULL,
    value text NOT NULL,
    CONSTRAINT project_rules_kind_check CHECK ((kind = ANY (ARRAY['domain'::text, 'cidr'::text, 'target'::text, 'tag'::text, 'port'::text, 'technology'::text, 'severity'::text]))),
    CONSTRAINT project_rules_value_check CHECK (((length(value) >= 1) AND (length(value) <= 253)))
);

ALTER TABLE ONLY project_rules FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE project_rules IS 'A project rule. An asset that matches any rule belongs to the project.';
ALTER TABLE ONLY project_rules
    ADD CONSTRAINT project_rules_pkey PRIMARY KEY (id);
ALTER TABLE ONLY project_rules
    ADD CONSTRAINT project_rules_project_id_kind_value_key UNIQUE (project_id, kind, value);
ALTER TABLE ONLY project_rules
    ADD CONSTRAINT project_rules_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY project_rules
    ADD CONSTRAINT project_rules_workspace_id_project_id_fkey FOREIGN KEY (workspace_id, project_id) REFERENCES projects(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE project_rules ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON project_rules FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON project_rules TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE project_rules TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE project_rules TO runlane_api;

-- projects

CREATE TABLE projects (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    version integer DEFAULT 1 NOT NULL,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    updated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    due_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    evaluation_cursor uuid,
    needs_reevaluation boolean DEFAULT false NOT NULL,
    owner_id uuid,
    days_to_fix jsonb DEFAULT '{}'::jsonb NOT NULL,
    weekly_summary boolean DEFAULT false NOT NULL,
    summarized_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    deleted_at timestamp with time zone,
    CONSTRAINT projects_days_to_fix_check CHECK ((jsonb_typeof(days_to_fix) = 'object'::text)),
    CONSTRAINT projects_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100)))
);

ALTER TABLE ONLY projects FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN projects.updated_at IS 'When its rules were last edited.';
COMMENT ON COLUMN projects.due_at IS 'When membership is next evaluated.';
COMMENT ON COLUMN projects.evaluation_cursor IS 'Last evaluated asset; NULL before the first.';
COMMENT ON COLUMN projects.needs_reevaluation IS 'Inputs changed during the current pass.';
COMMENT ON COLUMN projects.days_to_fix IS 'Days by severity. A severity that is missing gets no due date.';
ALTER TABLE ONLY projects
    ADD CONSTRAINT projects_pkey PRIMARY KEY (id);
ALTER TABLE ONLY projects
    ADD CONSTRAINT projects_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX projects_due ON projects USING btree (due_at) WHERE (deleted_at IS NULL);
CREATE UNIQUE INDEX projects_name ON projects USING btree (workspace_id, name) WHERE (deleted_at IS NULL);
ALTER TABLE ONLY projects
    ADD CONSTRAINT projects_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY projects
    ADD CONSTRAINT projects_workspace_id_owner_id_fkey FOREIGN KEY (workspace_id, owner_id) REFERENCES members(workspace_id, id) ON DELETE SET NULL (owner_id);
CREATE POLICY project_read ON projects FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (id = ANY ((NULLIF(current_setting('runlane.projects'::text, true), ''::text))::uuid[]))));
ALTER TABLE projects ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON projects FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON projects TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON projects FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE projects TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE projects TO runlane_api;
GRANT SELECT ON TABLE projects TO runlane_member;
GRANT SELECT ON TABLE projects TO runlane_worker;

-- rate_shares

CREATE TABLE rate_shares (
    job_id uuid NOT NULL,
    attempt integer NOT NULL,
    workspace_id uuid NOT NULL,
    per_second integer NOT NULL,
    CONSTRAINT rate_shares_per_second_check CHECK ((per_second > 0))
);

ALTER TABLE ONLY rate_shares FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE rate_shares IS 'The rate granted to a job attempt, counted while the attempt is in progress.';
ALTER TABLE ONLY rate_shares
    ADD CONSTRAINT rate_shares_pkey PRIMARY KEY (job_id, attempt);
CREATE INDEX rate_shares_workspace ON rate_shares USING btree (workspace_id);
ALTER TABLE ONLY rate_shares
    ADD CONSTRAINT rate_shares_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE rate_shares ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON rate_shares FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON rate_shares TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE rate_shares TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE rate_shares TO runlane_api;

-- rate_waiters

CREATE TABLE rate_waiters (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    key uuid NOT NULL,
    times_bypassed integer DEFAULT 0 NOT NULL,
    since timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    checked_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY rate_waiters FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE rate_waiters IS 'A step waiting for a share of the rate limit with the ID, target or workspace in `key`.';
COMMENT ON COLUMN rate_waiters.times_bypassed IS 'Shares granted to other steps while this one waited.';
ALTER TABLE ONLY rate_waiters
    ADD CONSTRAINT rate_waiters_pkey PRIMARY KEY (workspace_id, run_id, step_id, key);
ALTER TABLE ONLY rate_waiters
    ADD CONSTRAINT rate_waiters_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY rate_waiters
    ADD CONSTRAINT rate_waiters_workspace_id_run_id_step_id_fkey FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps(workspace_id, run_id, step_id) ON DELETE CASCADE;
ALTER TABLE rate_waiters ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON rate_waiters FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON rate_waiters TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE rate_waiters TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE rate_waiters TO runlane_api;

-- rates

CREATE TABLE rates (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid,
    scope jsonb DEFAULT '{}'::jsonb NOT NULL,
    network_id uuid,
    per_second integer NOT NULL,
    created_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT rates_check CHECK (((workspace_id IS NOT NULL) OR ((scope = '{}'::jsonb) AND (network_id IS NULL)))),
    CONSTRAINT rates_per_second_check CHECK (((per_second >= 1) AND (per_second <= 1000000)))
);

ALTER TABLE ONLY rates FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE rates IS 'A per-second rate limit that the hosts of a scope share, or (no workspace) one for every target.';
ALTER TABLE ONLY rates
    ADD CONSTRAINT rates_pkey PRIMARY KEY (id);
CREATE INDEX rates_workspace ON rates USING btree (workspace_id);
ALTER TABLE ONLY rates
    ADD CONSTRAINT rates_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY rates
    ADD CONSTRAINT rates_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
ALTER TABLE rates ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON rates FOR SELECT TO runlane_api USING (((workspace_id IS NULL) OR (workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)));
CREATE POLICY tenant_write ON rates TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE rates TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE rates TO runlane_api;

-- related_domains

CREATE TABLE related_domains (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    network_id uuid,
    value text NOT NULL,
    status text DEFAULT 'pending'::text NOT NULL,
    kind text NOT NULL,
    host text NOT NULL,
    name text NOT NULL,
    doubt text,
    domain_count integer NOT NULL,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    decided_by text,
    decided_at timestamp with time zone,
    CONSTRAINT related_domains_kind_check CHECK ((kind = ANY (ARRAY['certificate'::text, 'redirect'::text]))),
    CONSTRAINT related_domains_status_check CHECK ((status = ANY (ARRAY['pending'::text, 'accepted'::text, 'rejected'::text]))),
    CONSTRAINT related_domains_value_check CHECK (((length(value) >= 1) AND (length(value) <= 253)))
);

ALTER TABLE ONLY related_domains FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE related_domains IS 'A domain outside the targets. The certificate or redirect of `host` has `name`.';
ALTER TABLE ONLY related_domains
    ADD CONSTRAINT related_domains_pkey PRIMARY KEY (id);
ALTER TABLE ONLY related_domains
    ADD CONSTRAINT related_domains_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY related_domains
    ADD CONSTRAINT related_domains_workspace_id_value_key UNIQUE (workspace_id, value);
CREATE INDEX related_domains_pending ON related_domains USING btree (workspace_id, host) WHERE (status = 'pending'::text);
ALTER TABLE ONLY related_domains
    ADD CONSTRAINT related_domains_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY related_domains
    ADD CONSTRAINT related_domains_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id) ON DELETE SET NULL (network_id);
ALTER TABLE related_domains ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON related_domains FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON related_domains TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE related_domains TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE related_domains TO runlane_api;

-- release_tasks

CREATE TABLE release_tasks (
    workspace_id uuid NOT NULL,
    release text NOT NULL,
    name text NOT NULL,
    types jsonb NOT NULL,
    modules text[] NOT NULL,
    queues text[] NOT NULL
);

ALTER TABLE ONLY release_tasks FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE release_tasks IS 'A task or step function that a worker of a release has loaded.';
ALTER TABLE ONLY release_tasks
    ADD CONSTRAINT release_tasks_pkey PRIMARY KEY (workspace_id, release, name);
CREATE INDEX release_tasks_name ON release_tasks USING btree (workspace_id, name);
ALTER TABLE ONLY release_tasks
    ADD CONSTRAINT release_tasks_workspace_id_release_fkey FOREIGN KEY (workspace_id, release) REFERENCES workspace_releases(workspace_id, name) ON DELETE CASCADE;
ALTER TABLE release_tasks ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON release_tasks FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON release_tasks FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE release_tasks TO runlane_system;
GRANT SELECT ON TABLE release_tasks TO runlane_api;
GRANT SELECT ON TABLE release_tasks TO runlane_worker;

-- release_workers

CREATE TABLE release_workers (
    worker text NOT NULL,
    live_until timestamp with time zone NOT NULL,
    reload_notice text,
    role text DEFAULT SESSION_USER NOT NULL,
    workspace_ids uuid[],
    code text NOT NULL,
    is_forced boolean DEFAULT false NOT NULL,
    answered_at timestamp with time zone,
    refusal text
);

ALTER TABLE ONLY release_workers FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE release_workers IS 'A queue worker that has loaded a release.';
ALTER TABLE ONLY release_workers
    ADD CONSTRAINT release_workers_pkey PRIMARY KEY (worker);
ALTER TABLE release_workers ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON release_workers FOR SELECT TO runlane_api USING (((workspace_ids IS NULL) OR ((NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid = ANY (workspace_ids))));
CREATE POLICY worker_insert ON release_workers FOR INSERT TO runlane_worker WITH CHECK ((COALESCE((workspace_ids <@ ( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)), (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces) IS NULL)) AND (workspace_ids IS DISTINCT FROM '{}'::uuid[]) AND (live_until < (statement_timestamp() + '00:05:00'::interval)) AND (octet_length(code) < 67108864)));
CREATE POLICY worker_select ON release_workers FOR SELECT TO runlane_worker USING (COALESCE((workspace_ids && ( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)), (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces) IS DISTINCT FROM '{}'::uuid[])));
CREATE POLICY worker_update ON release_workers FOR UPDATE TO runlane_worker USING (((role = SESSION_USER) AND (live_until < (statement_timestamp() + '00:05:00'::interval))));
CREATE POLICY worker_values ON release_workers AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK (((((live_until >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (live_until <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND
CASE
    WHEN (array_ndims(workspace_ids) > 1) THEN false
    ELSE (array_position(workspace_ids, NULL::uuid) IS NULL)
END));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE release_workers TO runlane_system;
GRANT SELECT ON TABLE release_workers TO runlane_api;
GRANT SELECT(worker),INSERT(worker) ON TABLE release_workers TO runlane_worker;
GRANT SELECT(live_until),INSERT(live_until),UPDATE(live_until) ON TABLE release_workers TO runlane_worker;
GRANT UPDATE(reload_notice) ON TABLE release_workers TO runlane_worker;
GRANT INSERT(workspace_ids) ON TABLE release_workers TO runlane_worker;
GRANT INSERT(code) ON TABLE release_workers TO runlane_worker;
GRANT INSERT(is_forced) ON TABLE release_workers TO runlane_worker;
GRANT SELECT(answered_at) ON TABLE release_workers TO runlane_worker;
GRANT SELECT(refusal) ON TABLE release_workers TO runlane_worker;

-- run_hosts

CREATE TABLE run_hosts (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    target_id uuid NOT NULL,
    host text NOT NULL
);

ALTER TABLE ONLY run_hosts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE run_hosts IS 'A host that a run selected by itself, or *.DOMAIN for all hosts under a name.';
ALTER TABLE ONLY run_hosts
    ADD CONSTRAINT run_hosts_pkey PRIMARY KEY (run_id, target_id, host);
ALTER TABLE ONLY run_hosts
    ADD CONSTRAINT run_hosts_run_id_id_key UNIQUE (run_id, id);
ALTER TABLE ONLY run_hosts
    ADD CONSTRAINT run_hosts_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE run_hosts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_hosts FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON run_hosts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON run_hosts FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_hosts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_hosts TO runlane_api;
GRANT SELECT ON TABLE run_hosts TO runlane_worker;

-- run_needs

CREATE TABLE run_needs (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    needs text NOT NULL,
    CONSTRAINT run_needs_check CHECK ((step_id <> needs))
);

ALTER TABLE ONLY run_needs FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY run_needs
    ADD CONSTRAINT run_needs_pkey PRIMARY KEY (run_id, step_id, needs);
ALTER TABLE ONLY run_needs
    ADD CONSTRAINT run_needs_workspace_id_run_id_needs_fkey FOREIGN KEY (workspace_id, run_id, needs) REFERENCES run_steps(workspace_id, run_id, step_id) ON DELETE CASCADE;
ALTER TABLE ONLY run_needs
    ADD CONSTRAINT run_needs_workspace_id_run_id_step_id_fkey FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps(workspace_id, run_id, step_id) ON DELETE CASCADE;
ALTER TABLE run_needs ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_needs FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON run_needs TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON run_needs FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_needs TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_needs TO runlane_api;
GRANT SELECT ON TABLE run_needs TO runlane_worker;

-- run_observations

CREATE TABLE run_observations (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    entry_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    kind text NOT NULL,
    is_present boolean NOT NULL,
    attributes jsonb DEFAULT '{}'::jsonb NOT NULL,
    observed_at timestamp with time zone NOT NULL,
    severity text GENERATED ALWAYS AS ((attributes ->> 'severity'::text)) STORED,
    CONSTRAINT run_observations_kind_check CHECK ((kind = ANY (ARRAY['host'::text, 'service'::text, 'finding'::text])))
);

ALTER TABLE ONLY run_observations FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE run_observations IS 'An asset, service or finding that a run saw, or was the first to miss.';
ALTER TABLE ONLY run_observations
    ADD CONSTRAINT run_observations_pkey PRIMARY KEY (run_id, entry_id);
CREATE INDEX run_observations_asset ON run_observations USING btree (asset_id);
CREATE INDEX run_observations_entry ON run_observations USING btree (entry_id, observed_at);
CREATE INDEX run_observations_severity ON run_observations USING btree (workspace_id, run_id, severity, observed_at) WHERE (severity IS NOT NULL);
CREATE TRIGGER match_finding AFTER INSERT ON run_observations FOR EACH ROW WHEN ((new.kind = 'finding'::text)) EXECUTE FUNCTION runlane_request_match();
ALTER TABLE ONLY run_observations
    ADD CONSTRAINT run_observations_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY run_observations
    ADD CONSTRAINT run_observations_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY project_read ON run_observations FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = run_observations.asset_id)))));
ALTER TABLE run_observations ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_observations FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON run_observations FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE run_observations TO runlane_system;
GRANT SELECT ON TABLE run_observations TO runlane_api;
GRANT SELECT ON TABLE run_observations TO runlane_member;
GRANT SELECT ON TABLE run_observations TO runlane_worker;

-- run_operation_items

CREATE TABLE run_operation_items (
    workspace_id uuid NOT NULL,
    operation_id uuid NOT NULL,
    run_id uuid NOT NULL,
    code text,
    detail text
);

ALTER TABLE ONLY run_operation_items FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE run_operation_items IS 'A run that a bulk action has yet to change, or has skipped.';
ALTER TABLE ONLY run_operation_items
    ADD CONSTRAINT run_operation_items_pkey PRIMARY KEY (operation_id, run_id);
CREATE INDEX run_operation_items_pending ON run_operation_items USING btree (operation_id, run_id) WHERE (code IS NULL);
ALTER TABLE ONLY run_operation_items
    ADD CONSTRAINT run_operation_items_workspace_id_operation_id_fkey FOREIGN KEY (workspace_id, operation_id) REFERENCES run_operations(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE run_operation_items ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON run_operation_items TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_operation_items TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_operation_items TO runlane_api;

-- run_operations

CREATE TABLE run_operations (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    action text NOT NULL,
    audit jsonb NOT NULL,
    matched integer DEFAULT 0 NOT NULL,
    changed integer DEFAULT 0 NOT NULL,
    skipped integer DEFAULT 0 NOT NULL,
    is_aborted boolean DEFAULT false NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    progressed_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    finished_at timestamp with time zone,
    CONSTRAINT run_operations_action_check CHECK ((action = ANY (ARRAY['cancel'::text, 'rerun'::text, 'rerun_failed'::text])))
);

ALTER TABLE ONLY run_operations FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE run_operations IS 'A bulk action on runs, applied in chunks of one transaction each.';
ALTER TABLE ONLY run_operations
    ADD CONSTRAINT run_operations_pkey PRIMARY KEY (id);
ALTER TABLE ONLY run_operations
    ADD CONSTRAINT run_operations_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX run_operations_open ON run_operations USING btree (progressed_at) WHERE (finished_at IS NULL);
ALTER TABLE ONLY run_operations
    ADD CONSTRAINT run_operations_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE run_operations ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON run_operations TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_operations TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_operations TO runlane_api;

-- run_outcomes

CREATE TABLE run_outcomes (
    run_id uuid NOT NULL,
    workspace_id uuid NOT NULL,
    outcome jsonb NOT NULL,
    port_scan jsonb NOT NULL
);

ALTER TABLE ONLY run_outcomes FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE run_outcomes IS 'What a run did not scan, saved within a minute of its end.';
ALTER TABLE ONLY run_outcomes
    ADD CONSTRAINT run_outcomes_pkey PRIMARY KEY (run_id);
ALTER TABLE ONLY run_outcomes
    ADD CONSTRAINT run_outcomes_workspace_id_run_id_key UNIQUE (workspace_id, run_id);
ALTER TABLE ONLY run_outcomes
    ADD CONSTRAINT run_outcomes_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE run_outcomes ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_outcomes FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_outcomes TO runlane_system;
GRANT SELECT ON TABLE run_outcomes TO runlane_api;

-- run_search_texts

CREATE TABLE run_search_texts (
    run_id uuid NOT NULL,
    workspace_id uuid NOT NULL,
    text text NOT NULL
);

ALTER TABLE ONLY run_search_texts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE run_search_texts IS 'The key, name and redacted input of a run, as lower-case JSON.';
ALTER TABLE ONLY run_search_texts
    ADD CONSTRAINT run_search_texts_pkey PRIMARY KEY (run_id);
ALTER TABLE ONLY run_search_texts
    ADD CONSTRAINT run_search_texts_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE run_search_texts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON run_search_texts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_search_texts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_search_texts TO runlane_api;

-- run_shards

CREATE TABLE run_shards (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    number integer NOT NULL,
    workflow_id text NOT NULL,
    nudged_at timestamp with time zone,
    opened_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    closed_at timestamp with time zone
);

ALTER TABLE ONLY run_shards FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY run_shards
    ADD CONSTRAINT run_shards_pkey PRIMARY KEY (run_id, step_id, number);
ALTER TABLE ONLY run_shards
    ADD CONSTRAINT run_shards_workflow_id_key UNIQUE (workflow_id);
ALTER TABLE ONLY run_shards
    ADD CONSTRAINT run_shards_workspace_id_run_id_step_id_fkey FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps(workspace_id, run_id, step_id) ON DELETE CASCADE;
ALTER TABLE run_shards ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_shards FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON run_shards TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_shards TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_shards TO runlane_api;

-- run_steps

CREATE TABLE run_steps (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    "position" integer NOT NULL,
    name text NOT NULL,
    tool_id text NOT NULL,
    status text DEFAULT 'waiting'::text NOT NULL,
    config jsonb DEFAULT '{}'::jsonb NOT NULL,
    tolerance text,
    condition text DEFAULT 'success'::text NOT NULL,
    task text,
    for_each text,
    warning text,
    scope_as_of timestamp with time zone,
    admit_cursor uuid,
    admitted_at timestamp with time zone,
    is_flowing boolean DEFAULT false NOT NULL,
    late_round smallint DEFAULT 0 NOT NULL,
    late_since timestamp with time zone,
    opened_at timestamp with time zone,
    closed_at timestamp with time zone,
    jobs_total integer DEFAULT 0 NOT NULL,
    jobs_unchanged integer DEFAULT 0 NOT NULL,
    jobs_failed integer,
    copied_from uuid,
    resumes uuid[],
    is_cancelling boolean DEFAULT false NOT NULL,
    fail_fast boolean DEFAULT false NOT NULL,
    handles_unknown boolean DEFAULT false NOT NULL,
    is_forced boolean DEFAULT false NOT NULL,
    key_seed uuid,
    settlement text,
    received jsonb,
    is_watched boolean DEFAULT false NOT NULL,
    is_pivot boolean DEFAULT false NOT NULL,
    is_partial boolean DEFAULT false NOT NULL,
    unless text,
    is_slow boolean DEFAULT false NOT NULL,
    woken_at timestamp with time zone,
    CONSTRAINT run_steps_check CHECK (((status = ANY (ARRAY['completed'::text, 'failed'::text, 'skipped'::text, 'cancelled'::text])) = (closed_at IS NOT NULL))),
    CONSTRAINT run_steps_check1 CHECK (((status <> 'running'::text) OR ((opened_at IS NOT NULL) AND (scope_as_of IS NOT NULL)))),
    CONSTRAINT run_steps_condition_check CHECK ((condition = ANY (ARRAY['success'::text, 'any'::text, 'failure'::text, 'always'::text, 'undo'::text]))),
    CONSTRAINT run_steps_status_check CHECK ((status = ANY (ARRAY['waiting'::text, 'running'::text, 'completed'::text, 'failed'::text, 'skipped'::text, 'cancelled'::text]))),
    CONSTRAINT run_steps_step_id_check CHECK ((step_id ~ '^[a-z0-9_-]{1,64}$'::text))
);

ALTER TABLE ONLY run_steps FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN run_steps.for_each IS 'host, service, finding, or the step whose result has the elements.';
COMMENT ON COLUMN run_steps.warning IS 'Why the oldest work item of a task step cannot progress.';
COMMENT ON COLUMN run_steps.scope_as_of IS 'Subjects created after this time are out of scope.';
COMMENT ON COLUMN run_steps.admit_cursor IS 'Last admitted subject.';
COMMENT ON COLUMN run_steps.is_flowing IS 'Earlier steps are still passing hosts on to it.';
COMMENT ON COLUMN run_steps.late_round IS 'How often it has been given the names that the run found late.';
COMMENT ON COLUMN run_steps.late_since IS 'The latest such round scans the names found after this time.';
COMMENT ON COLUMN run_steps.jobs_total IS 'Jobs admitted so far.';
COMMENT ON COLUMN run_steps.copied_from IS 'The earlier run that has the jobs of a step that was not repeated.';
COMMENT ON COLUMN run_steps.resumes IS 'The earlier runs whose finished jobs of this step are not repeated.';
COMMENT ON COLUMN run_steps.is_cancelling IS 'It ends as cancelled once its started jobs have finished.';
COMMENT ON COLUMN run_steps.is_watched IS 'It may need more items even if none of its items changes.';
COMMENT ON COLUMN run_steps.is_slow IS 'Its workflow sleeps until the lanes process wakes it.';
COMMENT ON COLUMN run_steps.woken_at IS 'The time of a wake-up that the workflow has yet to answer.';
ALTER TABLE ONLY run_steps
    ADD CONSTRAINT run_steps_pkey PRIMARY KEY (run_id, step_id);
ALTER TABLE ONLY run_steps
    ADD CONSTRAINT run_steps_workspace_id_run_id_step_id_key UNIQUE (workspace_id, run_id, step_id);
CREATE INDEX run_steps_retests ON run_steps USING btree (run_id) WHERE ((tool_id = 'retest'::text) AND (status = 'running'::text));
CREATE INDEX run_steps_tasks ON run_steps USING btree (run_id) WHERE ((task IS NOT NULL) AND (status = 'running'::text));
CREATE INDEX run_steps_watched ON run_steps USING btree (run_id) WHERE ((task IS NOT NULL) AND (status = 'running'::text) AND is_watched);
CREATE TRIGGER forget_hosts AFTER UPDATE OF closed_at ON run_steps FOR EACH ROW WHEN ((new.closed_at IS NOT NULL)) EXECUTE FUNCTION runlane_forget_step_hosts();
CREATE TRIGGER notify_waits AFTER UPDATE OF status ON run_steps FOR EACH ROW WHEN ((old.status <> new.status)) EXECUTE FUNCTION runlane_notify_run_change();
ALTER TABLE ONLY run_steps
    ADD CONSTRAINT run_steps_tool_id_fkey FOREIGN KEY (tool_id) REFERENCES tools(id);
ALTER TABLE ONLY run_steps
    ADD CONSTRAINT run_steps_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE run_steps ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_steps FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON run_steps TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON run_steps FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_steps TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_steps TO runlane_api;
GRANT SELECT ON TABLE run_steps TO runlane_worker;

-- run_targets

CREATE TABLE run_targets (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    target_id uuid NOT NULL,
    is_new boolean DEFAULT false NOT NULL,
    is_partial boolean DEFAULT false NOT NULL
);

ALTER TABLE ONLY run_targets FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN run_targets.is_new IS 'Its initial assets have not been created yet.';
COMMENT ON COLUMN run_targets.is_partial IS 'Only its hosts in run_hosts are scanned.';
ALTER TABLE ONLY run_targets
    ADD CONSTRAINT run_targets_pkey PRIMARY KEY (run_id, target_id);
CREATE INDEX run_targets_new ON run_targets USING btree (run_id, target_id) WHERE is_new;
ALTER TABLE ONLY run_targets
    ADD CONSTRAINT run_targets_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY run_targets
    ADD CONSTRAINT run_targets_workspace_id_target_id_fkey FOREIGN KEY (workspace_id, target_id) REFERENCES targets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE run_targets ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_targets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON run_targets TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON run_targets FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_targets TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_targets TO runlane_api;
GRANT SELECT ON TABLE run_targets TO runlane_worker;

-- run_triggers

CREATE TABLE run_triggers (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    event_id uuid NOT NULL,
    queued_at timestamp with time zone NOT NULL
);

ALTER TABLE ONLY run_triggers FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE run_triggers IS 'An event that started a run.';
ALTER TABLE ONLY run_triggers
    ADD CONSTRAINT run_triggers_pkey PRIMARY KEY (run_id, event_id);
CREATE INDEX run_triggers_event ON run_triggers USING btree (event_id);
ALTER TABLE ONLY run_triggers
    ADD CONSTRAINT run_triggers_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE run_triggers ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON run_triggers FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE run_triggers TO runlane_system;
GRANT SELECT ON TABLE run_triggers TO runlane_api;

-- schedule_firings

CREATE TABLE schedule_firings (
    schedule_id uuid NOT NULL,
    workspace_id uuid NOT NULL,
    due_at timestamp with time zone NOT NULL,
    outcome text NOT NULL,
    reason text,
    run_id uuid,
    workflow_id text,
    requested_by text,
    recorded_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    error_code text,
    is_backfill boolean DEFAULT false NOT NULL,
    CONSTRAINT schedule_firings_outcome_check CHECK ((outcome = ANY (ARRAY['ran'::text, 'skipped'::text, 'buffered'::text, 'missed'::text])))
);

ALTER TABLE ONLY schedule_firings FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN schedule_firings.workflow_id IS 'Workflow to nudge when a buffered firing may run.';
COMMENT ON COLUMN schedule_firings.requested_by IS 'Set only for manual firings.';
ALTER TABLE ONLY schedule_firings
    ADD CONSTRAINT schedule_firings_pkey PRIMARY KEY (schedule_id, due_at);
CREATE INDEX schedule_firings_waiting ON schedule_firings USING btree (schedule_id) WHERE (outcome = 'buffered'::text);
ALTER TABLE ONLY schedule_firings
    ADD CONSTRAINT schedule_firings_workspace_id_schedule_id_fkey FOREIGN KEY (workspace_id, schedule_id) REFERENCES schedules(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE schedule_firings ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON schedule_firings FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON schedule_firings TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE schedule_firings TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE schedule_firings TO runlane_api;

-- schedules

CREATE TABLE schedules (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    definition_id uuid,
    run jsonb NOT NULL,
    spec jsonb NOT NULL,
    is_intrusive boolean DEFAULT false NOT NULL,
    version integer DEFAULT 1 NOT NULL,
    created_by text,
    expected_at timestamp with time zone,
    paused_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    deleted_at timestamp with time zone,
    editors jsonb DEFAULT '{}'::jsonb NOT NULL,
    CONSTRAINT schedules_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100)))
);

ALTER TABLE ONLY schedules FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN schedules.run IS 'Run template: definition, scope, config, priority.';
COMMENT ON COLUMN schedules.expected_at IS 'Earliest firing not yet recorded, if any.';
ALTER TABLE ONLY schedules
    ADD CONSTRAINT schedules_pkey PRIMARY KEY (id);
ALTER TABLE ONLY schedules
    ADD CONSTRAINT schedules_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX schedules_expected ON schedules USING btree (expected_at) WHERE (expected_at IS NOT NULL);
CREATE UNIQUE INDEX schedules_name ON schedules USING btree (workspace_id, name) WHERE (deleted_at IS NULL);
ALTER TABLE ONLY schedules
    ADD CONSTRAINT schedules_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE schedules ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON schedules FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON schedules TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE schedules TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE schedules TO runlane_api;

-- schema_revision

CREATE TABLE schema_revision (
    version_num character varying(32) NOT NULL
);
ALTER TABLE ONLY schema_revision
    ADD CONSTRAINT schema_revision_pkc PRIMARY KEY (version_num);

-- screenshots

CREATE TABLE screenshots (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    service_id uuid NOT NULL,
    job_id uuid NOT NULL,
    url text NOT NULL,
    object_key text NOT NULL,
    size_bytes integer NOT NULL,
    sha256 bytea NOT NULL,
    width integer NOT NULL,
    height integer NOT NULL,
    observed_at timestamp with time zone NOT NULL,
    CONSTRAINT screenshots_sha256_check CHECK ((length(sha256) = 32))
);

ALTER TABLE ONLY screenshots FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY screenshots
    ADD CONSTRAINT screenshots_object_key_key UNIQUE (object_key);
ALTER TABLE ONLY screenshots
    ADD CONSTRAINT screenshots_pkey PRIMARY KEY (id);
ALTER TABLE ONLY screenshots
    ADD CONSTRAINT screenshots_run_id_service_id_job_id_key UNIQUE (run_id, service_id, job_id);
CREATE INDEX screenshots_list ON screenshots USING btree (workspace_id, id);
CREATE INDEX screenshots_service ON screenshots USING btree (service_id, observed_at);
ALTER TABLE ONLY screenshots
    ADD CONSTRAINT screenshots_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY screenshots
    ADD CONSTRAINT screenshots_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY project_read ON screenshots FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM asset_services s
  WHERE (s.id = screenshots.service_id)))));
ALTER TABLE screenshots ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON screenshots FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON screenshots TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE screenshots TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE screenshots TO runlane_api;
GRANT SELECT ON TABLE screenshots TO runlane_member;

-- second_factors

CREATE TABLE second_factors (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    member_id uuid NOT NULL,
    key_id text NOT NULL,
    nonce bytea NOT NULL,
    ciphertext bytea NOT NULL,
    totp_step bigint NOT NULL,
    recovery_digests bytea[] DEFAULT '{}'::bytea[] NOT NULL,
    failures integer DEFAULT 0 NOT NULL,
    blocked_until timestamp with time zone
);

ALTER TABLE ONLY second_factors FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY second_factors
    ADD CONSTRAINT second_factors_pkey PRIMARY KEY (id);
ALTER TABLE ONLY second_factors
    ADD CONSTRAINT second_factors_workspace_id_member_id_key UNIQUE (workspace_id, member_id);
ALTER TABLE ONLY second_factors
    ADD CONSTRAINT second_factors_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY second_factors
    ADD CONSTRAINT second_factors_workspace_id_member_id_fkey FOREIGN KEY (workspace_id, member_id) REFERENCES members(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE second_factors ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON second_factors FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON second_factors TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE second_factors TO runlane_system;
GRANT INSERT,DELETE,UPDATE ON TABLE second_factors TO runlane_api;
GRANT SELECT(id) ON TABLE second_factors TO runlane_api;
GRANT SELECT(workspace_id) ON TABLE second_factors TO runlane_api;
GRANT SELECT(member_id) ON TABLE second_factors TO runlane_api;
GRANT SELECT(recovery_digests) ON TABLE second_factors TO runlane_api;

-- secret_bindings

CREATE TABLE secret_bindings (
    workspace_id uuid NOT NULL,
    secret text NOT NULL,
    destination text NOT NULL
);

ALTER TABLE ONLY secret_bindings FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE secret_bindings IS 'A destination to which the secret of that name may be sent.';
ALTER TABLE ONLY secret_bindings
    ADD CONSTRAINT secret_bindings_pkey PRIMARY KEY (workspace_id, secret, destination);
ALTER TABLE ONLY secret_bindings
    ADD CONSTRAINT secret_bindings_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE secret_bindings ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON secret_bindings TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE secret_bindings TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE secret_bindings TO runlane_api;

-- secrets

CREATE TABLE secrets (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    key_id text NOT NULL,
    nonce bytea NOT NULL,
    ciphertext bytea NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    rotated_at timestamp with time zone,
    CONSTRAINT secrets_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100)))
);

ALTER TABLE ONLY secrets FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY secrets
    ADD CONSTRAINT secrets_pkey PRIMARY KEY (id);
ALTER TABLE ONLY secrets
    ADD CONSTRAINT secrets_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY secrets
    ADD CONSTRAINT secrets_workspace_id_name_key UNIQUE (workspace_id, name);
ALTER TABLE ONLY secrets
    ADD CONSTRAINT secrets_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE secrets ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON secrets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON secrets TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE secrets TO runlane_system;
GRANT INSERT,DELETE,UPDATE ON TABLE secrets TO runlane_api;
GRANT SELECT(id) ON TABLE secrets TO runlane_api;
GRANT SELECT(workspace_id) ON TABLE secrets TO runlane_api;
GRANT SELECT(name) ON TABLE secrets TO runlane_api;
GRANT SELECT(key_id) ON TABLE secrets TO runlane_api;
GRANT SELECT(created_at) ON TABLE secrets TO runlane_api;
GRANT SELECT(rotated_at) ON TABLE secrets TO runlane_api;

-- sent_values

CREATE TABLE sent_values (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    chain_id uuid NOT NULL,
    step_id text NOT NULL,
    key text NOT NULL,
    value jsonb NOT NULL,
    sent_by text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    run_id uuid,
    run_key text,
    start_request jsonb,
    undo_id text,
    is_discarded boolean DEFAULT false NOT NULL,
    key_seed uuid NOT NULL,
    is_put_back boolean DEFAULT false NOT NULL,
    release text
);

ALTER TABLE ONLY sent_values FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE sent_values IS 'A value that was sent to a chain of runs, and the run that has received it.';
COMMENT ON COLUMN sent_values.release IS 'The release that has accepted it, if its chain has left that.';
ALTER TABLE ONLY sent_values
    ADD CONSTRAINT sent_values_pkey PRIMARY KEY (id);
ALTER TABLE ONLY sent_values
    ADD CONSTRAINT sent_values_workspace_id_chain_id_step_id_key_key UNIQUE (workspace_id, chain_id, step_id, key);
CREATE INDEX sent_values_by_run_key ON sent_values USING btree (workspace_id, run_key, key) WHERE (run_key IS NOT NULL);
CREATE INDEX sent_values_received ON sent_values USING btree (run_id) WHERE (run_id IS NOT NULL);
CREATE INDEX sent_values_unread ON sent_values USING btree (chain_id, step_id, id) WHERE (run_id IS NULL);
ALTER TABLE ONLY sent_values
    ADD CONSTRAINT sent_values_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE sent_values ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant ON sent_values TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON sent_values FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sent_values TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sent_values TO runlane_api;
GRANT SELECT ON TABLE sent_values TO runlane_worker;

-- service_checks

CREATE TABLE service_checks (
    workspace_id uuid NOT NULL,
    service_id uuid,
    asset_id uuid,
    tool_id text NOT NULL,
    options text NOT NULL,
    address inet,
    network_id uuid,
    port integer,
    state text,
    tried_at timestamp with time zone NOT NULL,
    settled_at timestamp with time zone,
    checked_at timestamp with time zone,
    reason text
);

ALTER TABLE ONLY service_checks FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN service_checks.asset_id IS 'Set instead of service_id and port for a port scan.';
COMMENT ON COLUMN service_checks.options IS 'A digest of the options of the step.';
COMMENT ON COLUMN service_checks.state IS 'A digest of the service at settled_at. Empty if a later job was inconclusive.';
COMMENT ON COLUMN service_checks.settled_at IS 'The last job that a repetition would not have improved.';
COMMENT ON COLUMN service_checks.checked_at IS 'The last job that completed its checks.';
COMMENT ON COLUMN service_checks.reason IS 'Why the job at tried_at did not finish its scan.';
ALTER TABLE ONLY service_checks
    ADD CONSTRAINT service_checks_service_id_tool_id_options_address_asset_id_key UNIQUE NULLS NOT DISTINCT (service_id, tool_id, options, address, asset_id);
CREATE INDEX service_checks_by_address ON service_checks USING btree (workspace_id, address, port);
CREATE INDEX service_checks_by_asset ON service_checks USING btree (asset_id) WHERE (asset_id IS NOT NULL);
CREATE TRIGGER summarize_changed AFTER UPDATE ON service_checks FOR EACH ROW WHEN ((((((((((new.service_id IS DISTINCT FROM old.service_id) OR (new.asset_id IS DISTINCT FROM old.asset_id)) OR (new.tool_id IS DISTINCT FROM old.tool_id)) OR (new.address IS DISTINCT FROM old.address)) OR (new.network_id IS DISTINCT FROM old.network_id)) OR (new.port IS DISTINCT FROM old.port)) OR (new.tried_at IS DISTINCT FROM old.tried_at)) OR (new.checked_at IS DISTINCT FROM old.checked_at)) OR (new.reason IS DISTINCT FROM old.reason))) EXECUTE FUNCTION runlane_summarize_service_checks();

ALTER TABLE service_checks ENABLE ALWAYS TRIGGER summarize_changed;
CREATE TRIGGER summarize_deleted AFTER DELETE ON service_checks REFERENCING OLD TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_service_checks();
CREATE TRIGGER summarize_new AFTER INSERT ON service_checks REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_service_checks();

ALTER TABLE service_checks ENABLE ALWAYS TRIGGER summarize_new;
ALTER TABLE ONLY service_checks
    ADD CONSTRAINT service_checks_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY service_checks
    ADD CONSTRAINT service_checks_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY project_read ON service_checks FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM asset_services s
  WHERE (s.id = service_checks.service_id)))));
ALTER TABLE service_checks ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON service_checks FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON service_checks FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE service_checks TO runlane_system;
GRANT SELECT ON TABLE service_checks TO runlane_api;
GRANT SELECT ON TABLE service_checks TO runlane_member;
GRANT SELECT ON TABLE service_checks TO runlane_worker;

-- service_coverage

CREATE TABLE service_coverage (
    workspace_id uuid NOT NULL,
    service_id uuid NOT NULL,
    products jsonb NOT NULL,
    digest text NOT NULL
);

ALTER TABLE ONLY service_coverage FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY service_coverage
    ADD CONSTRAINT service_coverage_pkey PRIMARY KEY (workspace_id, service_id);
ALTER TABLE ONLY service_coverage
    ADD CONSTRAINT service_coverage_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY service_coverage
    ADD CONSTRAINT service_coverage_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY project_read ON service_coverage FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM asset_services s
  WHERE (s.id = service_coverage.service_id)))));
ALTER TABLE service_coverage ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON service_coverage FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON service_coverage TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE service_coverage TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE service_coverage TO runlane_api;
GRANT SELECT ON TABLE service_coverage TO runlane_member;

-- sessions

CREATE TABLE sessions (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    member_id uuid NOT NULL,
    digest bytea NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    active_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    expires_at timestamp with time zone NOT NULL,
    max_permissions text[],
    issuers uuid[] DEFAULT '{}'::uuid[] NOT NULL,
    used_password boolean DEFAULT false NOT NULL,
    code_verified_at timestamp with time zone,
    failures integer DEFAULT 0 NOT NULL,
    blocked_until timestamp with time zone
);

ALTER TABLE ONLY sessions FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY sessions
    ADD CONSTRAINT sessions_digest_key UNIQUE (digest);
ALTER TABLE ONLY sessions
    ADD CONSTRAINT sessions_pkey PRIMARY KEY (id);
CREATE INDEX sessions_by_member ON sessions USING btree (workspace_id, member_id);
ALTER TABLE ONLY sessions
    ADD CONSTRAINT sessions_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY sessions
    ADD CONSTRAINT sessions_workspace_id_member_id_fkey FOREIGN KEY (workspace_id, member_id) REFERENCES members(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE sessions ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON sessions FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON sessions TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sessions TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sessions TO runlane_api;

-- sign_in_links

CREATE TABLE sign_in_links (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    member_id uuid NOT NULL,
    digest bytea NOT NULL,
    expires_at timestamp with time zone NOT NULL,
    max_permissions text[],
    issuers uuid[] DEFAULT '{}'::uuid[] NOT NULL
);

ALTER TABLE ONLY sign_in_links FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY sign_in_links
    ADD CONSTRAINT sign_in_links_digest_key UNIQUE (digest);
ALTER TABLE ONLY sign_in_links
    ADD CONSTRAINT sign_in_links_pkey PRIMARY KEY (id);
CREATE INDEX sign_in_links_by_member ON sign_in_links USING btree (workspace_id, member_id);
ALTER TABLE ONLY sign_in_links
    ADD CONSTRAINT sign_in_links_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY sign_in_links
    ADD CONSTRAINT sign_in_links_workspace_id_member_id_fkey FOREIGN KEY (workspace_id, member_id) REFERENCES members(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE sign_in_links ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON sign_in_links FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON sign_in_links TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sign_in_links TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sign_in_links TO runlane_api;

-- silent_targets

CREATE TABLE silent_targets (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    target_id uuid NOT NULL,
    addresses inet[] NOT NULL,
    is_current boolean DEFAULT true NOT NULL,
    is_quiet boolean DEFAULT false NOT NULL
);

ALTER TABLE ONLY silent_targets FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE silent_targets IS 'A target of whose known addresses none answered a run.';
ALTER TABLE ONLY silent_targets
    ADD CONSTRAINT silent_targets_pkey PRIMARY KEY (run_id, target_id);
CREATE INDEX silent_targets_target ON silent_targets USING btree (workspace_id, target_id, is_current);
ALTER TABLE ONLY silent_targets
    ADD CONSTRAINT silent_targets_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY silent_targets
    ADD CONSTRAINT silent_targets_workspace_id_target_id_fkey FOREIGN KEY (workspace_id, target_id) REFERENCES targets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE silent_targets ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON silent_targets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE silent_targets TO runlane_system;
GRANT SELECT ON TABLE silent_targets TO runlane_api;

-- source_records

CREATE TABLE source_records (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    source_id uuid NOT NULL,
    name text NOT NULL,
    type text NOT NULL,
    value text NOT NULL,
    path text NOT NULL COLLATE pg_catalog."C",
    is_dangling boolean NOT NULL,
    is_released boolean DEFAULT false NOT NULL,
    is_outside boolean NOT NULL,
    dangling_reason text
);

ALTER TABLE ONLY source_records FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY source_records
    ADD CONSTRAINT source_records_pkey PRIMARY KEY (id);
ALTER TABLE ONLY source_records
    ADD CONSTRAINT source_records_source_id_name_type_value_key UNIQUE (source_id, name, type, value);
CREATE INDEX source_records_by_path ON source_records USING btree (workspace_id, path);
CREATE INDEX source_records_by_value ON source_records USING btree (value, workspace_id);
CREATE INDEX source_records_dangling ON source_records USING btree (source_id, name) WHERE (dangling_reason IS NOT NULL);
CREATE INDEX source_records_outside ON source_records USING btree (source_id, name) WHERE is_outside;
CREATE INDEX source_records_released ON source_records USING btree (workspace_id) WHERE is_released;
ALTER TABLE ONLY source_records
    ADD CONSTRAINT source_records_workspace_id_source_id_fkey FOREIGN KEY (workspace_id, source_id) REFERENCES sources(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE source_records ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON source_records FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON source_records TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE source_records TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE source_records TO runlane_api;

-- sources

CREATE TABLE sources (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    kind text NOT NULL,
    url text,
    secret text,
    zones text[] NOT NULL,
    regions text[] NOT NULL,
    file bytea,
    network_id uuid,
    create_targets boolean NOT NULL,
    interval_hours integer NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    requested_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    item_id uuid,
    error text,
    warning text,
    synced_at timestamp with time zone,
    hosts integer DEFAULT 0 NOT NULL,
    outside integer DEFAULT 0 NOT NULL,
    CONSTRAINT sources_interval_hours_check CHECK ((interval_hours > 0)),
    CONSTRAINT sources_name_check CHECK (((length(name) >= 1) AND (length(name) <= 50)))
);

ALTER TABLE ONLY sources FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY sources
    ADD CONSTRAINT sources_pkey PRIMARY KEY (id);
ALTER TABLE ONLY sources
    ADD CONSTRAINT sources_workspace_id_id_key UNIQUE (workspace_id, id);
ALTER TABLE ONLY sources
    ADD CONSTRAINT sources_workspace_id_name_key UNIQUE (workspace_id, name);
ALTER TABLE ONLY sources
    ADD CONSTRAINT sources_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY sources
    ADD CONSTRAINT sources_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
ALTER TABLE sources ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON sources FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON sources TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sources TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE sources TO runlane_api;

-- step_hosts

CREATE TABLE step_hosts (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    step_id text NOT NULL,
    asset_id uuid NOT NULL
);

ALTER TABLE ONLY step_hosts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE step_hosts IS 'A host whose jobs a step created while it was flowing. Deleted when the step ends.';
ALTER TABLE ONLY step_hosts
    ADD CONSTRAINT step_hosts_pkey PRIMARY KEY (run_id, step_id, asset_id);
ALTER TABLE ONLY step_hosts
    ADD CONSTRAINT step_hosts_workspace_id_run_id_step_id_fkey FOREIGN KEY (workspace_id, run_id, step_id) REFERENCES run_steps(workspace_id, run_id, step_id) ON DELETE CASCADE;
ALTER TABLE step_hosts ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON step_hosts FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON step_hosts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE step_hosts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE step_hosts TO runlane_api;

-- target_summaries

CREATE TABLE target_summaries (
    workspace_id uuid NOT NULL,
    target_id uuid NOT NULL,
    assets bigint DEFAULT 0 NOT NULL,
    ports bigint DEFAULT 0 NOT NULL,
    services bigint DEFAULT 0 NOT NULL,
    own_ports bigint DEFAULT 0 NOT NULL,
    own_services bigint DEFAULT 0 NOT NULL,
    findings_info bigint DEFAULT 0 NOT NULL,
    findings_low bigint DEFAULT 0 NOT NULL,
    findings_medium bigint DEFAULT 0 NOT NULL,
    findings_high bigint DEFAULT 0 NOT NULL,
    findings_critical bigint DEFAULT 0 NOT NULL,
    last_run_id uuid,
    last_run_at timestamp with time zone,
    scanned_at timestamp with time zone,
    stale_since timestamp with time zone DEFAULT clock_timestamp(),
    invalidations bigint DEFAULT 0 NOT NULL,
    refreshed_at timestamp with time zone
)
WITH (fillfactor='45');

ALTER TABLE ONLY target_summaries FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN target_summaries.own_ports IS 'Those that its hosts reached first, so that a sum counts each once.';
COMMENT ON COLUMN target_summaries.last_run_id IS 'The newest run on the target.';
COMMENT ON COLUMN target_summaries.scanned_at IS 'When a run on the target last completed.';
COMMENT ON COLUMN target_summaries.stale_since IS 'NULL if the counts are current.';
ALTER TABLE ONLY target_summaries
    ADD CONSTRAINT target_summaries_pkey PRIMARY KEY (workspace_id, target_id);
CREATE INDEX target_summaries_stale ON target_summaries USING btree (stale_since) WHERE (stale_since IS NOT NULL);
ALTER TABLE ONLY target_summaries
    ADD CONSTRAINT target_summaries_workspace_id_target_id_fkey FOREIGN KEY (workspace_id, target_id) REFERENCES targets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE target_summaries ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON target_summaries FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON target_summaries TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE target_summaries TO runlane_system;
GRANT SELECT ON TABLE target_summaries TO runlane_api;
GRANT INSERT(workspace_id) ON TABLE target_summaries TO runlane_api;
GRANT INSERT(target_id) ON TABLE target_summaries TO runlane_api;
GRANT UPDATE(stale_since) ON TABLE target_summaries TO runlane_api;
GRANT UPDATE(invalidations) ON TABLE target_summaries TO runlane_api;

-- targets

CREATE TABLE targets (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    kind text NOT NULL,
    value text NOT NULL,
    network_id uuid,
    tags text[] DEFAULT '{}'::text[] NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    deleted_at timestamp with time zone,
    path text GENERATED ALWAYS AS (
CASE
    WHEN (deleted_at IS NULL) THEN runlane_path(network_id, value)
    ELSE NULL::text
END) STORED COLLATE pg_catalog."C",
    path_end text GENERATED ALWAYS AS ((
CASE
    WHEN (deleted_at IS NULL) THEN runlane_path(network_id, value)
    ELSE NULL::text
END || '~'::text)) STORED COLLATE pg_catalog."C",
    CONSTRAINT targets_kind_check CHECK ((kind = ANY (ARRAY['domain'::text, 'ip'::text, 'cidr'::text]))),
    CONSTRAINT targets_value_check CHECK (((length(value) >= 1) AND (length(value) <= 253)))
);

ALTER TABLE ONLY targets FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY targets
    ADD CONSTRAINT targets_pkey PRIMARY KEY (id);
ALTER TABLE ONLY targets
    ADD CONSTRAINT targets_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX targets_deleted ON targets USING btree (workspace_id, id) WHERE (deleted_at IS NOT NULL);
CREATE INDEX targets_network ON targets USING btree (network_id) WHERE (network_id IS NOT NULL);
CREATE INDEX targets_path ON targets USING btree (workspace_id, path) WHERE (path IS NOT NULL);
CREATE UNIQUE INDEX targets_value ON targets USING btree (workspace_id, value, network_id) NULLS NOT DISTINCT WHERE (deleted_at IS NULL);
ALTER TABLE ONLY targets
    ADD CONSTRAINT targets_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY targets
    ADD CONSTRAINT targets_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
CREATE POLICY project_read ON targets FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND ((EXISTS ( SELECT
   FROM assets a
  WHERE (a.target_id = targets.id))) OR (EXISTS ( SELECT
   FROM assets a
  WHERE ((a.path >= targets.path) AND (a.path < targets.path_end)))))));
ALTER TABLE targets ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON targets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON targets TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON targets FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE targets TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE targets TO runlane_api;
GRANT SELECT ON TABLE targets TO runlane_member;
GRANT SELECT ON TABLE targets TO runlane_worker;

-- technologies

CREATE TABLE technologies (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    service_id uuid NOT NULL,
    name text NOT NULL,
    version text,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    tool_id text,
    missed integer DEFAULT 0 NOT NULL,
    gone_at timestamp with time zone,
    CONSTRAINT technologies_check CHECK ((first_seen <= last_seen)),
    CONSTRAINT technologies_name_check CHECK (((length(name) >= 1) AND (length(name) <= 200)))
);

ALTER TABLE ONLY technologies FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY technologies
    ADD CONSTRAINT technologies_pkey PRIMARY KEY (id);
ALTER TABLE ONLY technologies
    ADD CONSTRAINT technologies_workspace_id_service_id_name_key UNIQUE (workspace_id, service_id, name);
CREATE TRIGGER match_changed AFTER UPDATE ON technologies FOR EACH ROW WHEN (((new.version IS DISTINCT FROM old.version) OR (new.gone_at IS DISTINCT FROM old.gone_at))) EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER match_new AFTER INSERT ON technologies FOR EACH ROW EXECUTE FUNCTION runlane_request_match();
CREATE TRIGGER summarize_changed AFTER UPDATE ON technologies FOR EACH ROW WHEN ((((new.service_id IS DISTINCT FROM old.service_id) OR (new.name IS DISTINCT FROM old.name)) OR (new.version IS DISTINCT FROM old.version))) EXECUTE FUNCTION runlane_summarize_technologies();

ALTER TABLE technologies ENABLE ALWAYS TRIGGER summarize_changed;
CREATE TRIGGER summarize_new AFTER INSERT ON technologies REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_technologies();

ALTER TABLE technologies ENABLE ALWAYS TRIGGER summarize_new;
ALTER TABLE ONLY technologies
    ADD CONSTRAINT technologies_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY technologies
    ADD CONSTRAINT technologies_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY project_read ON technologies FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM asset_services s
  WHERE (s.id = technologies.service_id)))));
ALTER TABLE technologies ENABLE ROW LEVEL SECURITY;
CREATE POLICY tenant_read ON technologies FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON technologies TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON technologies FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE technologies TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE technologies TO runlane_api;
GRANT SELECT ON TABLE technologies TO runlane_member;
GRANT SELECT ON TABLE technologies TO runlane_worker;

-- tickets

CREATE TABLE tickets (
    workspace_id uuid NOT NULL,
    integration_id uuid NOT NULL,
    subject text NOT NULL,
    state text DEFAULT 'requested'::text NOT NULL,
    key text,
    url text,
    updated_at timestamp with time zone,
    closed_at timestamp with time zone,
    checked_at timestamp with time zone,
    attempted_at timestamp with time zone,
    error text,
    handled_closure timestamp with time zone,
    handled_end timestamp with time zone,
    retest text,
    retested_at timestamp with time zone,
    unfixed_reason text,
    link text,
    CONSTRAINT tickets_check CHECK (((state = 'requested'::text) = (key IS NULL))),
    CONSTRAINT tickets_retest_check CHECK ((retest = ANY (ARRAY['running'::text, 'inconclusive'::text]))),
    CONSTRAINT tickets_state_check CHECK ((state = ANY (ARRAY['requested'::text, 'open'::text, 'closed'::text, 'missing'::text])))
);

ALTER TABLE ONLY tickets FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE tickets IS 'A finding that was announced to a tracker. It outlives the deliveries.';
COMMENT ON COLUMN tickets.updated_at IS 'By the clock of the tracker, like `closed_at`. An older version is ignored.';
COMMENT ON COLUMN tickets.attempted_at IS 'The first attempt that may have created a ticket of which we do not know.';
COMMENT ON COLUMN tickets.handled_closure IS 'The latest `closed_at` that got its retest or needed none.';
COMMENT ON COLUMN tickets.handled_end IS 'The end of an exposure for which the ticket was closed.';
ALTER TABLE ONLY tickets
    ADD CONSTRAINT tickets_pkey PRIMARY KEY (integration_id, subject);
CREATE INDEX tickets_key ON tickets USING btree (integration_id, key);
ALTER TABLE ONLY tickets
    ADD CONSTRAINT tickets_workspace_id_integration_id_fkey FOREIGN KEY (workspace_id, integration_id) REFERENCES integrations(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON tickets FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON tickets TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE tickets ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE tickets TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE tickets TO runlane_api;

-- tools

CREATE TABLE tools (
    id text NOT NULL,
    workspace_id uuid,
    category text NOT NULL,
    fans_out text NOT NULL,
    toolset text NOT NULL,
    version text NOT NULL,
    timeout_s double precision NOT NULL,
    parallelism integer NOT NULL,
    max_batch integer NOT NULL,
    large_max_batch integer NOT NULL,
    enabled boolean DEFAULT true NOT NULL,
    CONSTRAINT tools_check CHECK (((large_max_batch >= max_batch) AND (large_max_batch <= 100))),
    CONSTRAINT tools_fans_out_check CHECK ((fans_out = ANY (ARRAY['targets'::text, 'hosts'::text, 'services'::text, 'web_services'::text]))),
    CONSTRAINT tools_id_check CHECK ((id ~ '^[a-z0-9_-]{1,80}$'::text)),
    CONSTRAINT tools_max_batch_check CHECK ((max_batch > 0)),
    CONSTRAINT tools_parallelism_check CHECK ((parallelism > 0)),
    CONSTRAINT tools_timeout_s_check CHECK ((timeout_s > (0)::double precision))
);

ALTER TABLE ONLY tools FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN tools.workspace_id IS 'NULL for tools available to all workspaces.';
COMMENT ON COLUMN tools.timeout_s IS 'Time limit of one job.';
ALTER TABLE ONLY tools
    ADD CONSTRAINT tools_pkey PRIMARY KEY (id);
ALTER TABLE ONLY tools
    ADD CONSTRAINT tools_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON tools FOR SELECT TO runlane_api USING (((workspace_id IS NULL) OR (workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)));
CREATE POLICY tenant_write ON tools TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE tools ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE tools TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE tools TO runlane_api;

-- upgrades

CREATE TABLE upgrades (
    id uuid DEFAULT uuidv7() NOT NULL,
    version text NOT NULL,
    migrated_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    workflows_replaced_at timestamp with time zone
);
COMMENT ON TABLE upgrades IS 'An upgrade of the installation, and whether Temporal has its workflows yet.';
ALTER TABLE ONLY upgrades
    ADD CONSTRAINT upgrades_pkey PRIMARY KEY (id);
GRANT SELECT,UPDATE ON TABLE upgrades TO runlane_system;

-- uploads

CREATE TABLE uploads (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    worker_id uuid NOT NULL,
    dispatch_id uuid NOT NULL,
    object_key text NOT NULL,
    size_bytes bigint NOT NULL,
    sha256 bytea NOT NULL,
    expires_at timestamp with time zone NOT NULL,
    staged_at timestamp with time zone,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    CONSTRAINT uploads_sha256_check CHECK ((length(sha256) = 32)),
    CONSTRAINT uploads_size_bytes_check CHECK ((size_bytes > 0))
);

ALTER TABLE ONLY uploads FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE uploads IS 'An object key that a worker may upload a result to until its URL expires.';
ALTER TABLE ONLY uploads
    ADD CONSTRAINT uploads_object_key_key UNIQUE (object_key);
ALTER TABLE ONLY uploads
    ADD CONSTRAINT uploads_pkey PRIMARY KEY (id);
CREATE INDEX uploads_outstanding ON uploads USING btree (worker_id) WHERE (staged_at IS NULL);
ALTER TABLE ONLY uploads
    ADD CONSTRAINT uploads_worker_id_fkey FOREIGN KEY (worker_id) REFERENCES workers(id);
ALTER TABLE ONLY uploads
    ADD CONSTRAINT uploads_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON uploads FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON uploads TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE uploads ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE uploads TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE uploads TO runlane_api;

-- url_observations

CREATE TABLE url_observations (
    workspace_id uuid NOT NULL,
    run_id uuid NOT NULL,
    url_id uuid NOT NULL,
    job_id uuid NOT NULL,
    status integer,
    depth integer,
    found_in text,
    observed_at timestamp with time zone NOT NULL
);

ALTER TABLE ONLY url_observations FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY url_observations
    ADD CONSTRAINT url_observations_pkey PRIMARY KEY (run_id, url_id);
CREATE INDEX url_observations_url ON url_observations USING btree (url_id);
ALTER TABLE ONLY url_observations
    ADD CONSTRAINT url_observations_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY url_observations
    ADD CONSTRAINT url_observations_workspace_id_url_id_fkey FOREIGN KEY (workspace_id, url_id) REFERENCES urls(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY project_read ON url_observations FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM urls u
  WHERE (u.id = url_observations.url_id)))));
CREATE POLICY tenant_read ON url_observations FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON url_observations TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE url_observations ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE url_observations TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE url_observations TO runlane_api;
GRANT SELECT ON TABLE url_observations TO runlane_member;

-- urls

CREATE TABLE urls (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    service_id uuid,
    run_id uuid,
    url text NOT NULL,
    url_sha256 bytea NOT NULL,
    status integer,
    content_type text,
    found_in text,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    missed integer DEFAULT 0 NOT NULL,
    gone_at timestamp with time zone,
    stale_at timestamp with time zone,
    CONSTRAINT urls_check CHECK ((first_seen <= last_seen)),
    CONSTRAINT urls_url_sha256_check CHECK ((length(url_sha256) = 32))
);

ALTER TABLE ONLY urls FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY urls
    ADD CONSTRAINT urls_pkey PRIMARY KEY (id);
ALTER TABLE ONLY urls
    ADD CONSTRAINT urls_workspace_id_asset_id_url_sha256_key UNIQUE (workspace_id, asset_id, url_sha256);
ALTER TABLE ONLY urls
    ADD CONSTRAINT urls_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX urls_service ON urls USING btree (service_id);
ALTER TABLE ONLY urls
    ADD CONSTRAINT urls_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY urls
    ADD CONSTRAINT urls_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY urls
    ADD CONSTRAINT urls_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE SET NULL (run_id);
ALTER TABLE ONLY urls
    ADD CONSTRAINT urls_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE SET NULL (service_id);
CREATE POLICY project_read ON urls FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM project_assets m
  WHERE (m.asset_id = urls.asset_id)))));
CREATE POLICY tenant_read ON urls FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON urls TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE urls ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE urls TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE urls TO runlane_api;
GRANT SELECT ON TABLE urls TO runlane_member;

-- vulnerabilities

CREATE TABLE vulnerabilities (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid NOT NULL,
    asset_id uuid NOT NULL,
    service_id uuid,
    run_id uuid,
    tool_id text,
    check_id text NOT NULL,
    name text NOT NULL,
    severity text NOT NULL,
    url text,
    fingerprint bytea NOT NULL,
    description text,
    evidence text,
    remediation text,
    reference_urls text[] DEFAULT '{}'::text[] NOT NULL,
    cwe text[] DEFAULT '{}'::text[] NOT NULL,
    status text DEFAULT 'open'::text NOT NULL,
    status_reason text,
    triage jsonb,
    first_seen timestamp with time zone NOT NULL,
    last_seen timestamp with time zone NOT NULL,
    missed integer DEFAULT 0 NOT NULL,
    rechecked_at timestamp with time zone,
    fix_reported_at timestamp with time zone,
    changed_at timestamp with time zone,
    reopened_at timestamp with time zone,
    ended_at timestamp with time zone,
    judged_servers text[] DEFAULT '{}'::text[] NOT NULL,
    port integer,
    protocol text,
    discriminator text,
    matched_at text,
    reproduction text,
    matches jsonb DEFAULT '[]'::jsonb NOT NULL,
    cve text[] DEFAULT '{}'::text[] NOT NULL,
    cvss_score double precision,
    cvss_vector text,
    epss_score double precision,
    cpe text[] DEFAULT '{}'::text[] NOT NULL,
    tags text[] DEFAULT '{}'::text[] NOT NULL,
    stale_at timestamp with time zone,
    severity_rank integer GENERATED ALWAYS AS (array_position('{info,low,medium,high,critical}'::text[], COALESCE(severity_override, severity))) STORED NOT NULL,
    verdict text,
    is_exploited boolean DEFAULT false NOT NULL,
    upgrade text,
    product text,
    version text,
    fixed_in text,
    citations jsonb DEFAULT '[]'::jsonb NOT NULL,
    assignee_id uuid,
    assigned_by text,
    due_on date,
    dated_by text,
    due_from date,
    project_due_on date,
    last_reminder text,
    accepted_until date,
    severity_override text,
    last_open_severity text,
    effective_severity text GENERATED ALWAYS AS (COALESCE(severity_override, severity)) STORED NOT NULL,
    group_key text GENERATED ALWAYS AS ("left"(COALESCE(upgrade, check_id), 250)) STORED NOT NULL,
    is_alerted boolean DEFAULT false NOT NULL,
    risk integer GENERATED ALWAYS AS ((((((((status = ANY (ARRAY['open'::text, 'confirmed'::text])))::integer * 10000000) + (((verdict IS DISTINCT FROM 'possible'::text))::integer * 2000000)) + ((is_exploited)::integer * 1000000)) + (array_position('{info,low,medium,high,critical}'::text[], COALESCE(severity_override, severity)) * 100000)) + ((COALESCE(epss_score, (0)::double precision) * (10000)::double precision))::integer)) STORED NOT NULL,
    CONSTRAINT vulnerabilities_assigned_by_check CHECK ((assigned_by = ANY (ARRAY['project'::text, 'user'::text]))),
    CONSTRAINT vulnerabilities_check CHECK ((first_seen <= last_seen)),
    CONSTRAINT vulnerabilities_check1 CHECK (((status = ANY (ARRAY['resolved'::text, 'closed'::text])) = (ended_at IS NOT NULL))),
    CONSTRAINT vulnerabilities_cvss_score_check CHECK (((cvss_score >= (0)::double precision) AND (cvss_score <= (10)::double precision))),
    CONSTRAINT vulnerabilities_dated_by_check CHECK ((dated_by = ANY (ARRAY['project'::text, 'user'::text]))),
    CONSTRAINT vulnerabilities_epss_score_check CHECK (((epss_score >= (0)::double precision) AND (epss_score <= (1)::double precision))),
    CONSTRAINT vulnerabilities_fingerprint_check CHECK ((length(fingerprint) = 32)),
    CONSTRAINT vulnerabilities_port_check CHECK (((port >= 1) AND (port <= 65535))),
    CONSTRAINT vulnerabilities_protocol_check CHECK ((protocol = ANY (ARRAY['tcp'::text, 'udp'::text]))),
    CONSTRAINT vulnerabilities_severity_check CHECK ((severity = ANY (ARRAY['info'::text, 'low'::text, 'medium'::text, 'high'::text, 'critical'::text]))),
    CONSTRAINT vulnerabilities_severity_override_check CHECK ((severity_override = ANY (ARRAY['info'::text, 'low'::text, 'medium'::text, 'high'::text, 'critical'::text]))),
    CONSTRAINT vulnerabilities_status_check CHECK ((status = ANY (ARRAY['open'::text, 'confirmed'::text, 'accepted'::text, 'false_positive'::text, 'resolved'::text, 'closed'::text]))),
    CONSTRAINT vulnerabilities_triage_check CHECK ((jsonb_typeof(triage) = 'object'::text)),
    CONSTRAINT vulnerabilities_verdict_check CHECK ((verdict = ANY (ARRAY['confirmed'::text, 'affected'::text, 'possible'::text, 'disputed'::text, 'fixed'::text])))
);

ALTER TABLE ONLY vulnerabilities FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN vulnerabilities.asset_id IS 'The host that it is named after. `finding_locations` has all of them.';
COMMENT ON COLUMN vulnerabilities.fingerprint IS 'SHA-256 of the check and of where it was first seen.';
COMMENT ON COLUMN vulnerabilities.triage IS 'Manual triage (by, reason, at); NULL if scans set the status.';
COMMENT ON COLUMN vulnerabilities.changed_at IS 'When the status last changed.';
COMMENT ON COLUMN vulnerabilities.judged_servers IS 'The addresses and sites to which its dismissal applies.';
COMMENT ON COLUMN vulnerabilities.assigned_by IS 'Who set or cleared the assignee. `dated_by` is for the due date.';
COMMENT ON COLUMN vulnerabilities.due_from IS 'The day from which a project counts its days to fix.';
COMMENT ON COLUMN vulnerabilities.project_due_on IS 'The date that those days give. Moving the due date does not change it.';
COMMENT ON COLUMN vulnerabilities.last_reminder IS 'The kind, due date and assignee of the last reminder.';
COMMENT ON COLUMN vulnerabilities.is_alerted IS 'Whether an event has reported this exposure as open.';
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_pkey PRIMARY KEY (id);
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_workspace_id_fingerprint_key UNIQUE (workspace_id, fingerprint);
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX vulnerabilities_accepted ON vulnerabilities USING btree (accepted_until) WHERE (accepted_until IS NOT NULL);
CREATE INDEX vulnerabilities_asset ON vulnerabilities USING btree (workspace_id, asset_id);
CREATE INDEX vulnerabilities_assigned ON vulnerabilities USING btree (assignee_id, risk, id) WHERE (assignee_id IS NOT NULL);
CREATE INDEX vulnerabilities_by_group ON vulnerabilities USING btree (group_key, workspace_id, risk, LEAST(project_due_on, due_on), id, assignee_id) INCLUDE (severity_rank, is_exploited, due_on, project_due_on, asset_id, status);
CREATE INDEX vulnerabilities_by_risk ON vulnerabilities USING btree (workspace_id, risk, id, severity_rank);
CREATE INDEX vulnerabilities_by_severity ON vulnerabilities USING btree (workspace_id, severity_rank, risk, id);
CREATE INDEX vulnerabilities_due ON vulnerabilities USING btree (workspace_id, risk, id) WHERE (LEAST(project_due_on, due_on) IS NOT NULL);
CREATE INDEX vulnerabilities_exploited ON vulnerabilities USING btree (workspace_id, risk, id) WHERE is_exploited;
CREATE INDEX vulnerabilities_first_seen ON vulnerabilities USING btree (first_seen);
CREATE INDEX vulnerabilities_for_totals ON vulnerabilities USING btree (workspace_id, id) INCLUDE (first_seen, risk, due_on, project_due_on, status, effective_severity, verdict, asset_id);
CREATE INDEX vulnerabilities_reported ON vulnerabilities USING btree (id) WHERE (fix_reported_at IS NOT NULL);
CREATE INDEX vulnerabilities_run ON vulnerabilities USING btree (run_id);
CREATE INDEX vulnerabilities_service ON vulnerabilities USING btree (service_id);
CREATE TRIGGER summarize_changed AFTER UPDATE ON vulnerabilities FOR EACH ROW WHEN ((((((new.asset_id IS DISTINCT FROM old.asset_id) OR (new.check_id IS DISTINCT FROM old.check_id)) OR (new.name IS DISTINCT FROM old.name)) OR (new.url IS DISTINCT FROM old.url)) OR (new.cve IS DISTINCT FROM old.cve))) EXECUTE FUNCTION runlane_summarize_vulnerabilities();

ALTER TABLE vulnerabilities ENABLE ALWAYS TRIGGER summarize_changed;
CREATE TRIGGER summarize_new AFTER INSERT ON vulnerabilities REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_summarize_vulnerabilities();

ALTER TABLE vulnerabilities ENABLE ALWAYS TRIGGER summarize_new;
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_workspace_id_asset_id_fkey FOREIGN KEY (workspace_id, asset_id) REFERENCES assets(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_workspace_id_assignee_id_fkey FOREIGN KEY (workspace_id, assignee_id) REFERENCES members(workspace_id, id) ON DELETE SET NULL (assignee_id);
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_workspace_id_run_id_fkey FOREIGN KEY (workspace_id, run_id) REFERENCES job_histories(workspace_id, id) ON DELETE SET NULL (run_id);
ALTER TABLE ONLY vulnerabilities
    ADD CONSTRAINT vulnerabilities_workspace_id_service_id_fkey FOREIGN KEY (workspace_id, service_id) REFERENCES asset_services(workspace_id, id) ON DELETE SET NULL (service_id);
CREATE POLICY project_read ON vulnerabilities FOR SELECT TO runlane_member USING (((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid) AND (EXISTS ( SELECT
   FROM finding_locations l
  WHERE ((l.finding_id = vulnerabilities.id) AND runlane_location_applies(l.status, vulnerabilities.status))))));
CREATE POLICY tenant_read ON vulnerabilities FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON vulnerabilities TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE vulnerabilities ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_select ON vulnerabilities FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,MAINTAIN,UPDATE ON TABLE vulnerabilities TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE vulnerabilities TO runlane_api;
GRANT SELECT ON TABLE vulnerabilities TO runlane_member;
GRANT SELECT ON TABLE vulnerabilities TO runlane_worker;

-- work_attempts

CREATE TABLE work_attempts (
    workspace_id uuid NOT NULL,
    item_id uuid NOT NULL,
    attempt integer NOT NULL,
    epoch integer NOT NULL,
    token uuid NOT NULL,
    worker text NOT NULL,
    claimed_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    lease_until timestamp with time zone NOT NULL,
    ended_at timestamp with time zone,
    outcome text,
    error text,
    usage jsonb,
    may_be_unstarted boolean,
    log text,
    snoozed_until timestamp with time zone,
    release text,
    succeeded_late_at timestamp with time zone,
    late_success_seen_at timestamp with time zone,
    CONSTRAINT work_attempts_attempt_check CHECK ((attempt > 0)),
    CONSTRAINT work_attempts_check CHECK (((ended_at IS NULL) = (outcome IS NULL))),
    CONSTRAINT work_attempts_outcome_check CHECK ((outcome = ANY (ARRAY['done'::text, 'late_done'::text, 'failed'::text, 'retried'::text, 'expired'::text, 'released'::text, 'cancelled'::text])))
)
WITH (fillfactor='70');

ALTER TABLE ONLY work_attempts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE work_attempts IS 'One claim of an unarchived work item and its outcome.';
COMMENT ON COLUMN work_attempts.lease_until IS 'Initial lease expiry; the final one once the attempt ends.';
ALTER TABLE ONLY work_attempts
    ADD CONSTRAINT work_attempts_pkey PRIMARY KEY (workspace_id, item_id, attempt);
CREATE INDEX work_attempts_late ON work_attempts USING btree (succeeded_late_at) WHERE ((succeeded_late_at IS NOT NULL) AND (late_success_seen_at IS NULL));
ALTER TABLE ONLY work_attempts
    ADD CONSTRAINT work_attempts_workspace_id_item_id_fkey FOREIGN KEY (workspace_id, item_id) REFERENCES work_items(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON work_attempts FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON work_attempts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE work_attempts ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_all ON work_attempts TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
CREATE POLICY worker_values ON work_attempts AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK (((((claimed_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (claimed_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((lease_until >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (lease_until <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((ended_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (ended_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((succeeded_late_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (succeeded_late_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_attempts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_attempts TO runlane_api;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_attempts TO runlane_worker;

-- work_dead_letters

CREATE TABLE work_dead_letters (
    workspace_id uuid NOT NULL,
    item_id uuid NOT NULL,
    epoch integer NOT NULL,
    attempt integer NOT NULL,
    kind text NOT NULL,
    reason text NOT NULL,
    error text NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);

ALTER TABLE ONLY work_dead_letters FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE work_dead_letters IS 'A permanent failure of a work item, kept after a manual retry.';
ALTER TABLE ONLY work_dead_letters
    ADD CONSTRAINT work_dead_letters_pkey PRIMARY KEY (workspace_id, item_id, epoch);
CREATE INDEX work_dead_letters_list ON work_dead_letters USING btree (workspace_id, created_at, item_id, epoch);
ALTER TABLE ONLY work_dead_letters
    ADD CONSTRAINT work_dead_letters_workspace_id_item_id_fkey FOREIGN KEY (workspace_id, item_id) REFERENCES work_items(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON work_dead_letters FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON work_dead_letters TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE work_dead_letters ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_all ON work_dead_letters TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
CREATE POLICY worker_values ON work_dead_letters AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK ((((created_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (created_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_dead_letters TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_dead_letters TO runlane_api;
GRANT SELECT,INSERT ON TABLE work_dead_letters TO runlane_worker;

-- work_item_archive

CREATE TABLE work_item_archive (
    workspace_id uuid NOT NULL,
    item_id uuid NOT NULL,
    details jsonb NOT NULL,
    attempts jsonb NOT NULL
);

ALTER TABLE ONLY work_item_archive FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE work_item_archive IS 'The details and attempts of an archived work item.';
ALTER TABLE ONLY work_item_archive
    ADD CONSTRAINT work_item_archive_pkey PRIMARY KEY (workspace_id, item_id);
ALTER TABLE ONLY work_item_archive
    ADD CONSTRAINT work_item_archive_workspace_id_item_id_fkey FOREIGN KEY (workspace_id, item_id) REFERENCES work_items(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON work_item_archive FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON work_item_archive TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE work_item_archive ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_insert ON work_item_archive FOR INSERT TO runlane_worker WITH CHECK ((COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)) AND (EXISTS ( SELECT
   FROM work_items w
  WHERE (((w.workspace_id = work_item_archive.workspace_id) AND (w.id = work_item_archive.item_id)) AND (w.ended_at < (statement_timestamp() - '1 day'::interval)))))));
CREATE POLICY worker_select ON work_item_archive FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_item_archive TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_item_archive TO runlane_api;
GRANT SELECT,INSERT ON TABLE work_item_archive TO runlane_worker;

-- work_item_details

CREATE TABLE work_item_details (
    workspace_id uuid NOT NULL,
    item_id uuid NOT NULL,
    payload jsonb NOT NULL,
    provenance jsonb DEFAULT '{}'::jsonb NOT NULL,
    usage jsonb DEFAULT '{}'::jsonb NOT NULL,
    progress jsonb,
    last_error text,
    result jsonb,
    pruned_usage jsonb
)
WITH (fillfactor='80');

ALTER TABLE ONLY work_item_details FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE work_item_details IS 'The payload and progress of an unarchived work item.';
COMMENT ON COLUMN work_item_details.provenance IS 'Origin of the item.';
COMMENT ON COLUMN work_item_details.usage IS 'Resource usage summed over all attempts.';
COMMENT ON COLUMN work_item_details.result IS 'The value that the handler returned.';
ALTER TABLE ONLY work_item_details
    ADD CONSTRAINT work_item_details_pkey PRIMARY KEY (workspace_id, item_id);
CREATE TRIGGER refuse_worker AFTER UPDATE OF payload, provenance ON work_item_details FOR EACH ROW WHEN ((((jsonb_typeof(new.provenance) <> 'object'::text) OR ((old.provenance || new.provenance) ?| ARRAY['job'::text, 'signature'::text])) AND starts_with((SESSION_USER)::text, 'runlane_worker_'::text))) EXECUTE FUNCTION runlane_refuse_worker();
ALTER TABLE ONLY work_item_details
    ADD CONSTRAINT work_item_details_workspace_id_item_id_fkey FOREIGN KEY (workspace_id, item_id) REFERENCES work_items(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY enqueue ON work_item_details FOR INSERT TO runlane WITH CHECK (true);
CREATE POLICY tenant_read ON work_item_details FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON work_item_details TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE work_item_details ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_delete ON work_item_details FOR DELETE TO runlane_worker USING ((COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)) AND (EXISTS ( SELECT
   FROM work_items w
  WHERE (((w.workspace_id = work_item_details.workspace_id) AND (w.id = work_item_details.item_id)) AND (w.ended_at < (statement_timestamp() - '1 day'::interval)))))));
CREATE POLICY worker_insert ON work_item_details FOR INSERT TO runlane_worker WITH CHECK ((COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)) AND (jsonb_typeof(provenance) = 'object'::text) AND (NOT (provenance ?| ARRAY['job'::text, 'signature'::text]))));
CREATE POLICY worker_select ON work_item_details FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
CREATE POLICY worker_update ON work_item_details FOR UPDATE TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_item_details TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_item_details TO runlane_api;
GRANT SELECT,INSERT,DELETE ON TABLE work_item_details TO runlane_worker;
GRANT UPDATE(payload) ON TABLE work_item_details TO runlane_worker;
GRANT UPDATE(provenance) ON TABLE work_item_details TO runlane_worker;
GRANT UPDATE(usage) ON TABLE work_item_details TO runlane_worker;
GRANT UPDATE(progress) ON TABLE work_item_details TO runlane_worker;
GRANT UPDATE(last_error) ON TABLE work_item_details TO runlane_worker;
GRANT UPDATE(result) ON TABLE work_item_details TO runlane_worker;
GRANT UPDATE(pruned_usage) ON TABLE work_item_details TO runlane_worker;

-- work_item_edges

CREATE TABLE work_item_edges (
    workspace_id uuid NOT NULL,
    item_id uuid NOT NULL,
    dep_id uuid NOT NULL,
    satisfied_at timestamp with time zone,
    ordinal integer DEFAULT 0 NOT NULL,
    CONSTRAINT work_item_edges_check CHECK ((item_id <> dep_id))
)
WITH (fillfactor='90');

ALTER TABLE ONLY work_item_edges FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE work_item_edges IS 'A dependency of a work item. A failed dependency is a barrier.';
ALTER TABLE ONLY work_item_edges
    ADD CONSTRAINT work_item_edges_pkey PRIMARY KEY (workspace_id, item_id, dep_id);
CREATE INDEX work_item_edges_dependents ON work_item_edges USING btree (workspace_id, dep_id);
ALTER TABLE ONLY work_item_edges
    ADD CONSTRAINT work_item_edges_workspace_id_dep_id_fkey FOREIGN KEY (workspace_id, dep_id) REFERENCES work_items(workspace_id, id) ON DELETE CASCADE;
ALTER TABLE ONLY work_item_edges
    ADD CONSTRAINT work_item_edges_workspace_id_item_id_fkey FOREIGN KEY (workspace_id, item_id) REFERENCES work_items(workspace_id, id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON work_item_edges FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON work_item_edges TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE work_item_edges ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_all ON work_item_edges TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_item_edges TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_item_edges TO runlane_api;
GRANT SELECT,INSERT ON TABLE work_item_edges TO runlane_worker;
GRANT UPDATE(satisfied_at) ON TABLE work_item_edges TO runlane_worker;

-- work_items

CREATE TABLE work_items (
    workspace_id uuid NOT NULL,
    id uuid DEFAULT uuidv7() NOT NULL,
    kind text NOT NULL,
    lane text NOT NULL,
    status text NOT NULL,
    priority integer NOT NULL,
    key text,
    body_hash bytea,
    label text,
    open_deps integer DEFAULT 0 NOT NULL,
    run_after timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    attempt integer DEFAULT 0 NOT NULL,
    failures integer DEFAULT 0 NOT NULL,
    losses integer DEFAULT 0 NOT NULL,
    epoch integer DEFAULT 0 NOT NULL,
    lease_token uuid,
    lease_expires_at timestamp with time zone,
    worker text,
    reason text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    ended_at timestamp with time zone,
    archived_at timestamp with time zone,
    aged integer DEFAULT 0 NOT NULL,
    earlier_attempts integer DEFAULT 0 NOT NULL,
    refused_by text[],
    limit_key bigint,
    predecessor_id uuid,
    is_unrepeatable boolean DEFAULT false NOT NULL,
    held_limits text[],
    attempts_without_effect integer DEFAULT 0 NOT NULL,
    seen_version integer DEFAULT 0,
    snoozes integer DEFAULT 0 NOT NULL,
    snoozed_attempt integer,
    snoozed_since timestamp with time zone,
    release text,
    arguments_hash bytea,
    stopping_until timestamp with time zone,
    blocker text DEFAULT ''::text NOT NULL,
    CONSTRAINT work_items_aged_check CHECK ((aged >= 0)),
    CONSTRAINT work_items_attempt_check CHECK ((attempt >= 0)),
    CONSTRAINT work_items_body_hash_check CHECK ((length(body_hash) = 32)),
    CONSTRAINT work_items_check CHECK (((key IS NULL) = (body_hash IS NULL))),
    CONSTRAINT work_items_check1 CHECK (((status = ANY (ARRAY['done'::text, 'failed'::text, 'cancelled'::text])) = (ended_at IS NOT NULL))),
    CONSTRAINT work_items_check2 CHECK (((status = 'running'::text) = (lease_expires_at IS NOT NULL))),
    CONSTRAINT work_items_check3 CHECK (((status <> 'running'::text) OR ((lease_token IS NOT NULL) AND (worker IS NOT NULL) AND (attempt > 0)))),
    CONSTRAINT work_items_check4 CHECK (
CASE status
    WHEN 'pending'::text THEN (open_deps > 0)
    WHEN 'cancelled'::text THEN true
    ELSE (open_deps = 0)
END),
    CONSTRAINT work_items_check5 CHECK (((archived_at IS NULL) OR (ended_at IS NOT NULL))),
    CONSTRAINT work_items_epoch_check CHECK ((epoch >= 0)),
    CONSTRAINT work_items_failures_check CHECK ((failures >= 0)),
    CONSTRAINT work_items_key_check CHECK (((length(key) >= 1) AND (length(key) <= 255))),
    CONSTRAINT work_items_kind_check CHECK (((length(kind) >= 1) AND (length(kind) <= 200))),
    CONSTRAINT work_items_label_check CHECK (((length(label) >= 1) AND (length(label) <= 255))),
    CONSTRAINT work_items_lane_check CHECK (((length(lane) >= 1) AND (length(lane) <= 100))),
    CONSTRAINT work_items_losses_check CHECK ((losses >= 0)),
    CONSTRAINT work_items_open_deps_check CHECK ((open_deps >= 0)),
    CONSTRAINT work_items_status_check CHECK ((status = ANY (ARRAY['pending'::text, 'runnable'::text, 'running'::text, 'done'::text, 'failed'::text, 'cancelled'::text]))),
    CONSTRAINT work_items_stopping_until_check CHECK (((stopping_until >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (stopping_until <= '9001-01-01 00:00:00+00'::timestamp with time zone)))
)
WITH (autovacuum_vacuum_threshold='5000', autovacuum_analyze_scale_factor='0.02', autovacuum_vacuum_scale_factor='0', vacuum_index_cleanup='on');

ALTER TABLE ONLY work_items FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN work_items.key IS 'Idempotency key; never expires.';
COMMENT ON COLUMN work_items.body_hash IS 'SHA-256 of the request that used the key.';
COMMENT ON COLUMN work_items.label IS 'Subject of the item, as named by its producer.';
COMMENT ON COLUMN work_items.open_deps IS 'Unfinished dependencies; at least the unsatisfied edges.';
COMMENT ON COLUMN work_items.attempt IS 'Incremented by each claim, never reset.';
COMMENT ON COLUMN work_items.failures IS 'Transient failures since the enqueue or manual retry.';
COMMENT ON COLUMN work_items.losses IS 'Consecutive claims whose worker never reported back.';
COMMENT ON COLUMN work_items.epoch IS 'Number of manual retries.';
COMMENT ON COLUMN work_items.lease_token IS 'Token of the last claim, unless that claim was voided.';
COMMENT ON COLUMN work_items.worker IS 'Worker incarnation that claimed it last.';
COMMENT ON COLUMN work_items.reason IS 'Why it failed or was cancelled.';
COMMENT ON COLUMN work_items.aged IS 'Priority gained through ageing.';
COMMENT ON COLUMN work_items.predecessor_id IS 'Previous holder of the key, which must end before this item starts.';
COMMENT ON COLUMN work_items.is_unrepeatable IS 'An attempt that may run at most once has started.';
COMMENT ON COLUMN work_items.arguments_hash IS 'A repeated call may match this instead of `body_hash`.';
COMMENT ON COLUMN work_items.stopping_until IS 'Until then, a cancelled attempt may still be running.';
COMMENT ON COLUMN work_items.blocker IS 'What it last waited for. Only decides its place in the index.';
ALTER TABLE ONLY work_items
    ADD CONSTRAINT work_items_pkey PRIMARY KEY (workspace_id, id);
CREATE INDEX work_items_archival ON work_items USING btree (id, ended_at) WHERE ((ended_at IS NOT NULL) AND (archived_at IS NULL));
CREATE INDEX work_items_ended ON work_items USING btree (workspace_id, lane, kind, status) WHERE (ended_at IS NOT NULL);
CREATE UNIQUE INDEX work_items_key ON work_items USING btree (workspace_id, key) WHERE (key IS NOT NULL);
CREATE INDEX work_items_label ON work_items USING btree (workspace_id, label, id) WHERE (label IS NOT NULL);
CREATE INDEX work_items_leases ON work_items USING btree (lease_expires_at, workspace_id) WHERE (lease_expires_at IS NOT NULL);
CREATE INDEX work_items_list ON work_items USING btree (workspace_id, status, id);
CREATE INDEX work_items_lost ON work_items USING btree (losses) WHERE ((losses > 0) AND (ended_at IS NULL));
CREATE INDEX work_items_order ON work_items USING btree (limit_key, workspace_id, kind, id) WHERE ((limit_key IS NOT NULL) AND (ended_at IS NULL));
CREATE INDEX work_items_runnable ON work_items USING btree (lane, kind, blocker, workspace_id, priority DESC, run_after, id) WHERE ((ended_at IS NULL) AND (lease_expires_at IS NULL) AND (open_deps = 0));
CREATE INDEX work_items_stopping ON work_items USING btree (stopping_until) WHERE (stopping_until IS NOT NULL);
CREATE INDEX work_items_unseen ON work_items USING btree (id) WHERE ((label ~~ 'run/%'::text) AND (sign(((((((2 * attempt) - ((lease_expires_at IS NOT NULL))::integer) + failures) + ((ended_at IS NOT NULL))::integer) - seen_version))::double precision) = (1)::double precision));
CREATE TRIGGER notify_waits AFTER UPDATE ON work_items REFERENCING NEW TABLE AS changed FOR EACH STATEMENT EXECUTE FUNCTION runlane_notify_ended_items();
CREATE TRIGGER refuse_worker AFTER UPDATE OF status, ended_at, lease_expires_at ON work_items FOR EACH ROW WHEN (((old.ended_at IS NOT NULL) AND (((new.status IS DISTINCT FROM old.status) OR (new.ended_at IS DISTINCT FROM old.ended_at)) OR (new.lease_expires_at IS DISTINCT FROM NULL::timestamp with time zone)) AND starts_with((SESSION_USER)::text, 'runlane_worker_'::text))) EXECUTE FUNCTION runlane_refuse_worker();
ALTER TABLE ONLY work_items
    ADD CONSTRAINT work_items_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
CREATE POLICY enqueue ON work_items FOR INSERT TO runlane WITH CHECK (true);
CREATE POLICY tenant_read ON work_items FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON work_items TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE work_items ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_insert ON work_items FOR INSERT TO runlane_worker WITH CHECK ((COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)) AND (NOT (EXISTS ( SELECT
   FROM work_kinds k
  WHERE ((k.name = work_items.kind) AND (k.workflow <> ''::text) AND ((k.workspace_ids IS NULL) OR (work_items.workspace_id = ANY (k.workspace_ids)))))))));
CREATE POLICY worker_select ON work_items FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
CREATE POLICY worker_update ON work_items FOR UPDATE TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
CREATE POLICY worker_values ON work_items AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK (((((ended_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (ended_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((archived_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (archived_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((lease_expires_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (lease_expires_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((snoozed_since >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (snoozed_since <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((run_after >= '0001-01-01 00:00:00+00'::timestamp with time zone) AND (run_after <= '9999-12-31 23:59:59.999999+00'::timestamp with time zone)) OR (NOT isfinite(run_after))) AND
CASE
    WHEN (array_ndims(refused_by) > 1) THEN false
    ELSE (array_position(refused_by, NULL::text) IS NULL)
END AND
CASE
    WHEN (array_ndims(held_limits) > 1) THEN false
    ELSE (array_position(held_limits, NULL::text) IS NULL)
END));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_items TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_items TO runlane_api;
GRANT SELECT ON TABLE work_items TO runlane_worker;
GRANT INSERT(workspace_id) ON TABLE work_items TO runlane_worker;
GRANT INSERT(id) ON TABLE work_items TO runlane_worker;
GRANT INSERT(kind) ON TABLE work_items TO runlane_worker;
GRANT INSERT(lane) ON TABLE work_items TO runlane_worker;
GRANT INSERT(status),UPDATE(status) ON TABLE work_items TO runlane_worker;
GRANT INSERT(priority),UPDATE(priority) ON TABLE work_items TO runlane_worker;
GRANT INSERT(key),UPDATE(key) ON TABLE work_items TO runlane_worker;
GRANT INSERT(body_hash),UPDATE(body_hash) ON TABLE work_items TO runlane_worker;
GRANT INSERT(label),UPDATE(label) ON TABLE work_items TO runlane_worker;
GRANT INSERT(open_deps),UPDATE(open_deps) ON TABLE work_items TO runlane_worker;
GRANT INSERT(run_after),UPDATE(run_after) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(attempt) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(failures) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(losses) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(lease_token) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(lease_expires_at) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(worker) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(reason) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(ended_at) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(archived_at) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(aged) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(refused_by) ON TABLE work_items TO runlane_worker;
GRANT INSERT(limit_key),UPDATE(limit_key) ON TABLE work_items TO runlane_worker;
GRANT INSERT(predecessor_id) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(is_unrepeatable) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(held_limits) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(attempts_without_effect) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(snoozes) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(snoozed_attempt) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(snoozed_since) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(release) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(arguments_hash) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(stopping_until) ON TABLE work_items TO runlane_worker;
GRANT UPDATE(blocker) ON TABLE work_items TO runlane_worker;

-- work_kinds

CREATE TABLE work_kinds (
    name text NOT NULL,
    spec jsonb NOT NULL,
    registered_at timestamp with time zone NOT NULL,
    worker text NOT NULL,
    modules text[] NOT NULL,
    lanes text[] NOT NULL,
    live_until timestamp with time zone NOT NULL,
    triggered_since timestamp with time zone,
    signature text DEFAULT ''::text NOT NULL,
    workflow text DEFAULT ''::text NOT NULL,
    role text DEFAULT SESSION_USER NOT NULL,
    workspace_ids uuid[],
    full_slots text
);

ALTER TABLE ONLY work_kinds FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE work_kinds IS 'A work kind that a queue worker has loaded from an application.';
ALTER TABLE ONLY work_kinds
    ADD CONSTRAINT work_kinds_pkey PRIMARY KEY (name, worker);
CREATE POLICY enqueue ON work_kinds FOR SELECT TO runlane USING (true);
CREATE POLICY tenant_read ON work_kinds FOR SELECT TO runlane_api USING (((workspace_ids IS NULL) OR ((NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid = ANY (workspace_ids))));
ALTER TABLE work_kinds ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_delete ON work_kinds FOR DELETE TO runlane_worker USING ((COALESCE((workspace_ids <@ ( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)), (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces) IS NULL)) AND (workspace_ids IS DISTINCT FROM '{}'::uuid[])));
CREATE POLICY worker_insert ON work_kinds FOR INSERT TO runlane_worker WITH CHECK ((COALESCE((workspace_ids <@ ( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)), (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces) IS NULL)) AND (workspace_ids IS DISTINCT FROM '{}'::uuid[]) AND (live_until < (statement_timestamp() + '00:05:00'::interval)) AND ((spec ->> 'name'::text) = name) AND (jsonb_typeof((spec -> 'on'::text)) = 'array'::text) AND (jsonb_typeof((spec -> 'limits'::text)) = 'array'::text)));
CREATE POLICY worker_select ON work_kinds FOR SELECT TO runlane_worker USING (COALESCE((workspace_ids && ( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)), (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces) IS DISTINCT FROM '{}'::uuid[])));
CREATE POLICY worker_update ON work_kinds FOR UPDATE TO runlane_worker USING ((COALESCE((workspace_ids <@ ( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)), (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces) IS NULL)) AND (workspace_ids IS DISTINCT FROM '{}'::uuid[]) AND (live_until < (statement_timestamp() + '00:05:00'::interval))));
CREATE POLICY worker_values ON work_kinds AS RESTRICTIVE TO runlane_worker USING (true) WITH CHECK (((((registered_at >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (registered_at <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((live_until >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (live_until <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND (((triggered_since >= '2000-01-01 00:00:00+00'::timestamp with time zone) AND (triggered_since <= '9000-01-01 00:00:00+00'::timestamp with time zone)) IS NOT FALSE) AND
CASE
    WHEN (array_ndims(modules) > 1) THEN false
    ELSE (array_position(modules, NULL::text) IS NULL)
END AND
CASE
    WHEN (array_ndims(lanes) > 1) THEN false
    ELSE (array_position(lanes, NULL::text) IS NULL)
END AND
CASE
    WHEN (array_ndims(workspace_ids) > 1) THEN false
    ELSE (array_position(workspace_ids, NULL::uuid) IS NULL)
END));
GRANT SELECT ON TABLE work_kinds TO runlane_api;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_kinds TO runlane_system;
GRANT SELECT,DELETE ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(name) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(spec) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(registered_at) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(worker),UPDATE(worker) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(modules) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(lanes) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(live_until),UPDATE(live_until) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(triggered_since) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(signature) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(workflow) ON TABLE work_kinds TO runlane_worker;
GRANT INSERT(workspace_ids),UPDATE(workspace_ids) ON TABLE work_kinds TO runlane_worker;
GRANT UPDATE(full_slots) ON TABLE work_kinds TO runlane_worker;

-- work_starts

CREATE TABLE work_starts (
    workspace_id uuid NOT NULL,
    token uuid NOT NULL,
    limit_name text NOT NULL,
    limit_key bigint,
    expires_at timestamp with time zone NOT NULL
);

ALTER TABLE ONLY work_starts FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE work_starts IS 'A claim that counts toward a rate limit.';
ALTER TABLE ONLY work_starts
    ADD CONSTRAINT work_starts_pkey PRIMARY KEY (workspace_id, token, limit_name);
CREATE INDEX work_starts_expiry ON work_starts USING btree (limit_name, expires_at);
ALTER TABLE ONLY work_starts
    ADD CONSTRAINT work_starts_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON work_starts FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON work_starts TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE work_starts ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_all ON work_starts TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_starts TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE work_starts TO runlane_api;
GRANT SELECT,INSERT,DELETE ON TABLE work_starts TO runlane_worker;

-- worker_credentials

CREATE TABLE worker_credentials (
    role text NOT NULL,
    workspace_ids uuid[],
    verifier text NOT NULL,
    retired_verifiers text[] DEFAULT '{}'::text[] NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    rotated_at timestamp with time zone,
    revoked_at timestamp with time zone,
    is_locked boolean DEFAULT false NOT NULL
);
COMMENT ON TABLE worker_credentials IS 'A database role for the workers of applications, and its workspaces.';
ALTER TABLE ONLY worker_credentials
    ADD CONSTRAINT worker_credentials_pkey PRIMARY KEY (role);

-- worker_losses

CREATE TABLE worker_losses (
    id uuid DEFAULT uuidv7() NOT NULL,
    worker_id uuid NOT NULL,
    live_workers integer NOT NULL,
    lost_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL
);
COMMENT ON COLUMN worker_losses.live_workers IS 'Live workers of its class at the time, including itself.';
ALTER TABLE ONLY worker_losses
    ADD CONSTRAINT worker_losses_pkey PRIMARY KEY (id);
CREATE INDEX worker_losses_time ON worker_losses USING btree (lost_at);
ALTER TABLE ONLY worker_losses
    ADD CONSTRAINT worker_losses_worker_id_fkey FOREIGN KEY (worker_id) REFERENCES workers(id) ON DELETE CASCADE;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE worker_losses TO runlane_system;

-- worker_polls

CREATE TABLE worker_polls (
    worker_id uuid NOT NULL,
    toolset text NOT NULL,
    polled_at timestamp with time zone NOT NULL
);
COMMENT ON TABLE worker_polls IS 'The last poll of a worker for a toolset, accurate to a few seconds.';
ALTER TABLE ONLY worker_polls
    ADD CONSTRAINT worker_polls_pkey PRIMARY KEY (worker_id, toolset);
ALTER TABLE ONLY worker_polls
    ADD CONSTRAINT worker_polls_worker_id_fkey FOREIGN KEY (worker_id) REFERENCES workers(id) ON DELETE CASCADE;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE worker_polls TO runlane_system;

-- worker_releases

CREATE TABLE worker_releases (
    worker text NOT NULL,
    workspace_id uuid NOT NULL,
    release text NOT NULL,
    digests text[] NOT NULL
);

ALTER TABLE ONLY worker_releases FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE worker_releases IS 'The release to which a queue worker belongs in one workspace.';
ALTER TABLE ONLY worker_releases
    ADD CONSTRAINT worker_releases_pkey PRIMARY KEY (worker, workspace_id);
CREATE INDEX worker_releases_by_release ON worker_releases USING btree (workspace_id, release);
ALTER TABLE ONLY worker_releases
    ADD CONSTRAINT worker_releases_worker_fkey FOREIGN KEY (worker) REFERENCES release_workers(worker) ON DELETE CASCADE;
ALTER TABLE ONLY worker_releases
    ADD CONSTRAINT worker_releases_workspace_id_release_fkey FOREIGN KEY (workspace_id, release) REFERENCES workspace_releases(workspace_id, name) ON DELETE CASCADE;
CREATE POLICY tenant_read ON worker_releases FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE worker_releases ENABLE ROW LEVEL SECURITY;
CREATE POLICY worker_select ON worker_releases FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE worker_releases TO runlane_system;
GRANT SELECT ON TABLE worker_releases TO runlane_api;
GRANT SELECT ON TABLE worker_releases TO runlane_worker;

-- workers

CREATE TABLE workers (
    id uuid DEFAULT uuidv7() NOT NULL,
    tenancy text NOT NULL,
    workspace_id uuid,
    network_id uuid,
    name text NOT NULL,
    token_digest bytea NOT NULL,
    token_issued_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    next_digest bytea,
    previous_digest bytea,
    previous_expires_at timestamp with time zone,
    rotation_requested_at timestamp with time zone,
    drained_at timestamp with time zone,
    incarnation uuid,
    status text DEFAULT 'offline'::text NOT NULL,
    toolsets text[] DEFAULT '{}'::text[] NOT NULL,
    slots jsonb DEFAULT '{}'::jsonb NOT NULL,
    tools jsonb DEFAULT '{}'::jsonb NOT NULL,
    container_mode boolean GENERATED ALWAYS AS (('container'::text = ANY (toolsets))) STORED NOT NULL,
    version text,
    refusal text,
    heartbeat_at timestamp with time zone,
    stream_seen_at timestamp with time zone,
    stream_replica text,
    joined_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    left_at timestamp with time zone,
    not_polling text[] DEFAULT '{}'::text[] NOT NULL,
    not_polling_since timestamp with time zone,
    deleted_at timestamp with time zone,
    key_id uuid,
    CONSTRAINT workers_check CHECK (((not_polling = '{}'::text[]) = (not_polling_since IS NULL))),
    CONSTRAINT workers_check1 CHECK (((tenancy = 'workspace'::text) = (workspace_id IS NOT NULL))),
    CONSTRAINT workers_check2 CHECK (((network_id IS NULL) OR (tenancy = 'workspace'::text))),
    CONSTRAINT workers_check3 CHECK (((previous_digest IS NULL) = (previous_expires_at IS NULL))),
    CONSTRAINT workers_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100))),
    CONSTRAINT workers_next_digest_check CHECK ((length(next_digest) = 32)),
    CONSTRAINT workers_previous_digest_check CHECK ((length(previous_digest) = 32)),
    CONSTRAINT workers_refusal_check CHECK ((refusal = ANY (ARRAY['outdated'::text, 'wrong_clock'::text]))),
    CONSTRAINT workers_status_check CHECK ((status = ANY (ARRAY['offline'::text, 'online'::text, 'draining'::text, 'revoked'::text]))),
    CONSTRAINT workers_tenancy_check CHECK ((tenancy = ANY (ARRAY['workspace'::text, 'shared'::text]))),
    CONSTRAINT workers_token_digest_check CHECK ((length(token_digest) = 32))
);

ALTER TABLE ONLY workers FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN workers.next_digest IS 'Newly issued token; its first use replaces the old one.';
COMMENT ON COLUMN workers.previous_digest IS 'Replaced token, briefly valid for work in progress.';
COMMENT ON COLUMN workers.drained_at IS 'When an operator drained it; survives restarts.';
COMMENT ON COLUMN workers.incarnation IS 'Identifies one process start; changes with every join.';
COMMENT ON COLUMN workers.slots IS 'Concurrency per toolset.';
COMMENT ON COLUMN workers.tools IS 'Versions of the third-party tools on the host.';
COMMENT ON COLUMN workers.stream_seen_at IS 'Last control stream activity; NULL if disconnected.';
COMMENT ON COLUMN workers.not_polling IS 'Toolsets it is not polling despite waiting work.';
COMMENT ON COLUMN workers.deleted_at IS 'Soft delete, because attempts refer to the row.';
ALTER TABLE ONLY workers
    ADD CONSTRAINT workers_pkey PRIMARY KEY (id);
ALTER TABLE ONLY workers
    ADD CONSTRAINT workers_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE INDEX workers_live ON workers USING btree (workspace_id) WHERE (status = ANY (ARRAY['online'::text, 'draining'::text]));
ALTER TABLE ONLY workers
    ADD CONSTRAINT workers_key_id_fkey FOREIGN KEY (key_id) REFERENCES api_keys(id);
ALTER TABLE ONLY workers
    ADD CONSTRAINT workers_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
ALTER TABLE ONLY workers
    ADD CONSTRAINT workers_workspace_id_network_id_fkey FOREIGN KEY (workspace_id, network_id) REFERENCES internal_networks(workspace_id, id);
CREATE POLICY tenant_read ON workers FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON workers TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
ALTER TABLE workers ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE workers TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE workers TO runlane_api;

-- workflow_definitions

CREATE TABLE workflow_definitions (
    id uuid DEFAULT uuidv7() NOT NULL,
    workspace_id uuid,
    name text NOT NULL,
    version integer DEFAULT 1 NOT NULL,
    body jsonb NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    deleted_at timestamp with time zone,
    release text,
    declaration jsonb,
    CONSTRAINT workflow_definitions_name_check CHECK (((length(name) >= 1) AND (length(name) <= 100)))
);

ALTER TABLE ONLY workflow_definitions FORCE ROW LEVEL SECURITY;
ALTER TABLE ONLY workflow_definitions
    ADD CONSTRAINT workflow_definitions_pkey PRIMARY KEY (id);
ALTER TABLE ONLY workflow_definitions
    ADD CONSTRAINT workflow_definitions_workspace_id_id_key UNIQUE (workspace_id, id);
CREATE UNIQUE INDEX workflow_definitions_name ON workflow_definitions USING btree (workspace_id, name) NULLS NOT DISTINCT WHERE (deleted_at IS NULL);
CREATE INDEX workflow_definitions_triggered ON workflow_definitions USING btree (id) WHERE (body ? 'on'::text);
ALTER TABLE ONLY workflow_definitions
    ADD CONSTRAINT workflow_definitions_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON workflow_definitions FOR SELECT TO runlane_api USING (((workspace_id IS NULL) OR (workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)));
CREATE POLICY tenant_write ON workflow_definitions TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON workflow_definitions FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
ALTER TABLE workflow_definitions ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE workflow_definitions TO runlane_system;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE workflow_definitions TO runlane_api;
GRANT SELECT ON TABLE workflow_definitions TO runlane_worker;

-- workspace_releases

CREATE TABLE workspace_releases (
    workspace_id uuid NOT NULL,
    name text NOT NULL,
    application text NOT NULL,
    revision text NOT NULL,
    modules text[] NOT NULL,
    workflows jsonb NOT NULL,
    previous text,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    current_since timestamp with time zone
);

ALTER TABLE ONLY workspace_releases FORCE ROW LEVEL SECURITY;
COMMENT ON TABLE workspace_releases IS 'One version of an application, with its workflows in one workspace.';
ALTER TABLE ONLY workspace_releases
    ADD CONSTRAINT workspace_releases_pkey PRIMARY KEY (workspace_id, name);
CREATE UNIQUE INDEX workspace_releases_current ON workspace_releases USING btree (workspace_id, application) WHERE (current_since IS NOT NULL);
ALTER TABLE ONLY workspace_releases
    ADD CONSTRAINT workspace_releases_workspace_id_fkey FOREIGN KEY (workspace_id) REFERENCES workspaces(id) ON DELETE CASCADE;
CREATE POLICY tenant_read ON workspace_releases FOR SELECT TO runlane_api USING ((workspace_id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON workspace_releases FOR SELECT TO runlane_worker USING (COALESCE((workspace_id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (workspace_id IS NOT NULL)));
ALTER TABLE workspace_releases ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE workspace_releases TO runlane_system;
GRANT SELECT ON TABLE workspace_releases TO runlane_api;
GRANT SELECT ON TABLE workspace_releases TO runlane_worker;

-- workspaces

CREATE TABLE workspaces (
    id uuid DEFAULT uuidv7() NOT NULL,
    name text NOT NULL,
    allow_shared boolean DEFAULT false NOT NULL,
    allowed_networks cidr[] DEFAULT '{}'::cidr[] NOT NULL,
    authorities text DEFAULT ''::text NOT NULL,
    max_open_runs integer DEFAULT 100 NOT NULL,
    shared_slot_share real DEFAULT 0.5 NOT NULL,
    requires_second_factor boolean DEFAULT false NOT NULL,
    created_at timestamp with time zone DEFAULT clock_timestamp() NOT NULL,
    deleted_at timestamp with time zone,
    purged_at timestamp with time zone,
    max_open_workflows integer DEFAULT 10000 NOT NULL,
    CONSTRAINT workspaces_max_open_runs_check CHECK ((max_open_runs > 0)),
    CONSTRAINT workspaces_name_check CHECK (((length(name) >= 1) AND (length(name) <= 200))),
    CONSTRAINT workspaces_shared_slot_share_check CHECK (((shared_slot_share > (0)::double precision) AND (shared_slot_share <= (1)::double precision)))
);

ALTER TABLE ONLY workspaces FORCE ROW LEVEL SECURITY;
COMMENT ON COLUMN workspaces.allow_shared IS 'Whether shared scan workers may run its jobs.';
COMMENT ON COLUMN workspaces.allowed_networks IS 'Non-public networks that targets may be in.';
COMMENT ON COLUMN workspaces.authorities IS 'PEM certificates of the private authorities that scans trust.';
ALTER TABLE ONLY workspaces
    ADD CONSTRAINT workspaces_pkey PRIMARY KEY (id);
CREATE POLICY enqueue ON workspaces FOR SELECT TO runlane USING (((current_setting('runlane.enqueue_in'::text, true) = (id)::text) OR (current_setting('runlane.enqueue_in'::text, true) = name)));
CREATE POLICY tenant_read ON workspaces FOR SELECT TO runlane_api USING ((id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY tenant_write ON workspaces TO runlane_api USING ((id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid)) WITH CHECK ((id = (NULLIF(current_setting('runlane.workspace'::text, true), ''::text))::uuid));
CREATE POLICY worker_select ON workspaces FOR SELECT TO runlane_worker USING (COALESCE((id = ANY (( SELECT runlane_worker_workspaces() AS runlane_worker_workspaces)::uuid[])), (id IS NOT NULL)));
ALTER TABLE workspaces ENABLE ROW LEVEL SECURITY;
GRANT SELECT,INSERT,DELETE,UPDATE ON TABLE workspaces TO runlane_system;
GRANT SELECT ON TABLE workspaces TO runlane_api;
GRANT SELECT(id) ON TABLE workspaces TO runlane_worker;
GRANT SELECT(name) ON TABLE workspaces TO runlane_worker;
GRANT UPDATE(requires_second_factor) ON TABLE workspaces TO runlane_api;
GRANT SELECT(created_at) ON TABLE workspaces TO runlane_worker;
GRANT SELECT(deleted_at) ON TABLE workspaces TO runlane_worker;

-- Types, functions and views

CREATE SCHEMA runlane_member;
CREATE FUNCTION runlane_awaits_validation(run uuid, validation jsonb) RETURNS boolean
    LANGUAGE sql STABLE
    RETURN (((validation ->> 'by'::text) IS NULL) AND (NOT (EXISTS (SELECT FROM run_steps WHERE ((run_steps.run_id = runlane_awaits_validation.run) AND (run_steps.tool_id = 'approval'::text) AND (run_steps.status = 'completed'::text))))) AND (EXISTS (SELECT FROM (public.jobs j JOIN work_items w ON (((w.workspace_id = j.workspace_id) AND (w.id = j.work_item_id)))) WHERE ((j.run_id = runlane_awaits_validation.run) AND (j.completed_at IS NULL) AND (w.attempt > 0) AND (w.ended_at IS NULL)))));
COMMENT ON FUNCTION runlane_awaits_validation(run uuid, validation jsonb) IS 'Whether a worker may store a run''s validated input: once, during a step, and not after an approval.';
CREATE FUNCTION runlane_check_version() RETURNS trigger
    LANGUAGE plpgsql
    AS $_$
BEGIN
  IF split_part(current_setting('application_name'), ' ', 2) = runlane_version() THEN
    RETURN NULL;
  END IF;
  IF current_setting('application_name') ^@ 'runlane' AND session_user ~ '^runlane(|_api|_system|_worker_.+)$'
      AND (session_user <> 'runlane' OR current_setting('runlane.migrating', true) IS DISTINCT FROM 'on') THEN
    PERFORM runlane_refuse_version();
  END IF;
  RETURN NULL;
END $_$;
COMMENT ON FUNCTION runlane_check_version() IS 'The trigger `check_version` of every table.';
CREATE FUNCTION runlane_drop_archived_audit(first bigint, last bigint, count integer, key text, digest bytea) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'public', 'pg_temp'
    AS $$
DECLARE
  gone integer;
BEGIN
  IF EXISTS (SELECT FROM audit_events WHERE audit_id BETWEEN first AND last
             AND recorded_at > clock_timestamp() - interval '90 days') THEN
    RAISE EXCEPTION 'audit events stay for 90 days' USING ERRCODE = 'insufficient_privilege';
  END IF;
  DELETE FROM audit_events WHERE audit_id BETWEEN first AND last;
  GET DIAGNOSTICS gone = ROW_COUNT;
  IF gone <> count THEN
    RAISE EXCEPTION 'the archive has % events, the table %', count, gone USING ERRCODE = 'data_exception';
  END IF;
  INSERT INTO audit_archives (first_id, last_id, events, object_key, sha256)
  VALUES (first, last, count, key, digest);
END $$;
COMMENT ON FUNCTION runlane_drop_archived_audit(first bigint, last bigint, count integer, key text, digest bytea) IS 'Delete archived audit events older than 90 days. There is no other way to delete them.';
CREATE FUNCTION runlane_drop_outbox_partition(partition text) RETURNS boolean
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'public', 'pg_temp'
    SET "TimeZone" TO 'UTC'
    SET lock_timeout TO '1s'
    AS $_$
DECLARE
  handled bigint;
  newest bigint;
  is_waiting boolean;
BEGIN
  IF partition !~ '^outbox_[0-9]{8}$' THEN
    RAISE EXCEPTION 'not a partition of one day: %', partition USING ERRCODE = 'invalid_parameter_value';
  END IF;
  IF to_date(right(partition, 8), 'YYYYMMDD') + 1 > clock_timestamp() - interval '7 days' THEN
    RETURN false;
  END IF;
  SELECT least(published_seq, (SELECT min(last_seq) FROM lane_checkpoints
                               WHERE heartbeat_at > clock_timestamp() - interval '10 minutes'))
    INTO handled FROM bus_state;
  EXECUTE format('SELECT max(last_seq), EXISTS (SELECT FROM %1$I WHERE last_seq IS NULL) FROM %1$I',
                 partition) INTO newest, is_waiting;
  IF is_waiting OR newest > handled THEN
    RETURN false;
  END IF;
  -- Lock the parent first, like all readers and writers, to avoid a deadlock.
  LOCK TABLE ONLY outbox_batches IN ACCESS EXCLUSIVE MODE;
  EXECUTE format('DROP TABLE %I', partition);
  UPDATE bus_state SET pruned_seq = greatest(pruned_seq, coalesce(newest, 0));
  RETURN true;
END $_$;
COMMENT ON FUNCTION runlane_drop_outbox_partition(partition text) IS 'Drop a partition older than 7 days once published and handled by all live lanes; otherwise return false.';
CREATE FUNCTION runlane_effective_address(place inet) RETURNS inet
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN CASE WHEN ((family(place) = 4) OR (masklen(place) < 128)) THEN place WHEN ((place << '::ffff:0.0.0.0/96'::inet) OR (place << '64:ff9b::/96'::inet)) THEN ('0.0.0.0'::inet + (((((get_byte(inet_send(place), 16))::bigint * 16777216) + (get_byte(inet_send(place), 17) * 65536)) + (get_byte(inet_send(place), 18) * 256)) + get_byte(inet_send(place), 19))) WHEN (place << '2002::/16'::inet) THEN ('0.0.0.0'::inet + (((((get_byte(inet_send(place), 6))::bigint * 16777216) + (get_byte(inet_send(place), 7) * 65536)) + (get_byte(inet_send(place), 8) * 256)) + get_byte(inet_send(place), 9))) ELSE place END;
COMMENT ON FUNCTION runlane_effective_address(place inet) IS 'Return the IPv4 address embedded in an IPv4-mapped, NAT64 or 6to4 address.';
CREATE FUNCTION runlane_enqueue(workspace text, kind text, payload jsonb DEFAULT '{}'::jsonb, delay interval DEFAULT '00:00:00'::interval) RETURNS uuid
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $_$
DECLARE
  item uuid := uuidv7();
  matches uuid[];
  versions jsonb[];
  spec jsonb;
  per text[];
  field jsonb;
BEGIN
  PERFORM set_config('runlane.enqueue_in', workspace, true);
  matches := ARRAY(
    SELECT id FROM workspaces WHERE workspace IN (id::text, name) AND deleted_at IS NULL);
  versions := ARRAY(
    SELECT k.spec FROM work_kinds k
    WHERE k.name = kind AND (k.workspace_ids IS NULL OR matches[1] = ANY (k.workspace_ids))
    ORDER BY least(k.live_until, statement_timestamp()) DESC, k.registered_at DESC);
  spec := versions[1];
  per := (SELECT string_to_array(v ->> 'per', '.') FROM unnest(versions) AS v
          WHERE coalesce(v ->> 'concurrency', v ->> 'rate', v ->> 'per') IS NOT NULL LIMIT 1);
  field := coalesce(payload -> per[1], spec #> ARRAY['payload_schema', 'properties', per[1], 'default']);
  IF cardinality(matches) <> 1 THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('%s workspaces match %L. Pass the id of a workspace.', cardinality(matches), workspace);
  ELSIF spec IS NULL THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('Unknown work kind %L. Load its module with --app.', kind);
  ELSIF (delay BETWEEN '0' AND '366 days') IS NOT TRUE THEN
    RAISE invalid_parameter_value USING MESSAGE =
      format('The delay must be from 0 to 366 days, not %L.', delay);
  ELSIF jsonb_typeof(payload) IS DISTINCT FROM 'object' OR octet_length(payload::text) > 262144
      OR payload @? 'strict $.**{17}' OR payload @? 'strict $.** ? (@.abs() > 9223372036854775807)' THEN
    RAISE invalid_parameter_value USING MESSAGE =
      'The payload must be a JSON object with at most 256 KiB, 16 levels and 64-bit numbers.';
  END IF;
  INSERT INTO work_items (workspace_id, id, kind, lane, status, priority, run_after, limit_key)
  VALUES (matches[1], item, kind, spec ->> 'lane', 'runnable', (spec ->> 'priority')::int,
    clock_timestamp() + delay,
    CASE WHEN per IS NOT NULL THEN runlane_limit_key(coalesce(field #> per[2:], 'null')) END);
  INSERT INTO work_item_details (workspace_id, item_id, payload, provenance)
  VALUES (matches[1], item, payload, jsonb_build_object('role', session_user));
  PERFORM pg_notify('runlane_work', left(encode(sha256(convert_to(kind, 'UTF8')), 'hex'), 4));
  RETURN item;
END $_$;
CREATE FUNCTION runlane_ensure_outbox_partitions(days integer) RETURNS integer
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'public', 'pg_temp'
    AS $$
DECLARE
  day date;
  made integer := 0;
BEGIN
  FOR day IN SELECT generate_series(current_date, current_date + days, interval '1 day')::date LOOP
    IF to_regclass(format('public.outbox_%s', to_char(day, 'YYYYMMDD'))) IS NULL THEN
      BEGIN
        EXECUTE format('CREATE TABLE outbox_%s PARTITION OF outbox_batches FOR VALUES FROM (%L) TO (%L)',
                       to_char(day, 'YYYYMMDD'), day::timestamptz, (day + 1)::timestamptz);
        made := made + 1;
      EXCEPTION WHEN check_violation THEN
        -- The default partition already has rows for this day. Continue with the next.
        RAISE NOTICE 'events of % stay in the default partition', day;
      END;
    END IF;
  END LOOP;
  RETURN made;
END $$;
CREATE FUNCTION runlane_expand_events(template jsonb, fields text[], ids uuid[]) RETURNS jsonb
    LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE
    AS $$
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
CREATE FUNCTION runlane_forget_step_hosts() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  DELETE FROM step_hosts WHERE run_id = NEW.run_id AND step_id = NEW.step_id;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_in_scope(scope jsonb, workspace uuid, network uuid, host text) RETURNS boolean
    LANGUAGE plpgsql STABLE PARALLEL SAFE
    AS $_$
DECLARE
  host_path text COLLATE "C";
BEGIN
  IF NOT scope @? '$.*[*]' OR runlane_is_listed(scope -> 'hosts', host) THEN
    RETURN true;
  ELSIF host IS NULL THEN
    RETURN false;
  END IF;
  host_path := runlane_path(network, host);
  RETURN scope ?| '{targets,tags}' AND EXISTS (
      SELECT FROM unnest(runlane_path_prefixes(host_path)) AS prefix,
        LATERAL (SELECT id, tags FROM targets WHERE workspace_id = workspace AND path = prefix OFFSET 0) t
      WHERE scope -> 'targets' ? t.id::text OR scope -> 'tags' ?| t.tags)
    OR scope ? 'tags' AND EXISTS (
      SELECT FROM (SELECT tags FROM assets WHERE workspace_id = workspace AND path = host_path OFFSET 0) a
      WHERE scope -> 'tags' ?| a.tags)
    OR scope ? 'projects' AND EXISTS (
      SELECT FROM (SELECT id FROM assets WHERE workspace_id = workspace AND path = host_path OFFSET 0) a,
        LATERAL (SELECT project_id FROM project_assets WHERE workspace_id = workspace AND asset_id = a.id OFFSET 0) m
      WHERE scope -> 'projects' ? m.project_id::text);
END $_$;
CREATE FUNCTION runlane_insert_addresses() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  INSERT INTO asset_addresses (workspace_id, asset_id, address)
  SELECT DISTINCT workspace_id, id,
    unnest(CASE WHEN pg_input_is_valid(value, 'inet') THEN ARRAY[value::inet] ELSE addresses END)
  FROM new_rows;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_insert_outbox_event() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  IF num_nulls(NEW.event_id, NEW.type, NEW.subject, NEW.data) > 0 THEN
    RAISE not_null_violation USING MESSAGE = 'An event needs an event_id, a type, a subject and data.';
  END IF;
  INSERT INTO outbox_batches (created_at, occurred_at, workspace_id, last_seq, types, events)
  VALUES (coalesce(NEW.created_at, clock_timestamp()), coalesce(NEW.occurred_at, clock_timestamp()),
          NEW.workspace_id, NEW.bus_seq, ARRAY[NEW.type],
          jsonb_build_array(jsonb_build_array(
            NEW.event_id, NEW.type, NEW.subject, coalesce(NEW.attributes, '{}'), NEW.data)));
  RETURN NEW;
END $$;
CREATE FUNCTION runlane_is_in_network(place text, network text) RETURNS boolean
    LANGUAGE sql STABLE PARALLEL SAFE
    RETURN CASE WHEN pg_input_is_valid(place, 'inet'::text) THEN (((place)::inet <<= (network)::inet) OR (public.runlane_effective_address((place)::inet) <<= (network)::inet)) ELSE false END;
COMMENT ON FUNCTION runlane_is_in_network(place text, network text) IS 'Check that a text is an address or network fully contained in a network.';
CREATE FUNCTION runlane_is_listed(hosts jsonb, host text) RETURNS boolean
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
    AS $$
DECLARE
  address inet;
BEGIN
  IF hosts IS NULL OR host IS NULL THEN
    RETURN false;
  ELSIF pg_input_is_valid(host, 'inet') THEN
    address := host;
  END IF;
  RETURN hosts ? host OR EXISTS (
    SELECT FROM jsonb_array_elements_text(hosts) entry
    WHERE CASE WHEN entry ^@ '*.' THEN right('.' || host, length(entry) - 1) = substr(entry, 2)
               WHEN entry LIKE '%/%' THEN address <<= entry::inet END);
END $$;
CREATE FUNCTION runlane_is_unchecked() RETURNS boolean
    LANGUAGE plpgsql STABLE SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
BEGIN
  RETURN EXISTS (
    SELECT FROM database_progress p, database_copy c
    WHERE p.copy_id <> c.id OR p.checked_at < pg_postmaster_start_time() - interval '1 minute'
      AND statement_timestamp() < pg_postmaster_start_time() + interval '5 minutes');
END $$;
COMMENT ON FUNCTION runlane_is_unchecked() IS 'Whether it may have been restored since the last check.';
CREATE FUNCTION runlane_job_entries(workspace uuid, network uuid, spec jsonb) RETURNS jsonb[]
    LANGUAGE plpgsql STABLE PARALLEL SAFE
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
  host text := spec ->> 'host';
  address text := coalesce(spec ->> 'address', host);
  root text := coalesce(network::text, '');
  paths text[] := ARRAY[runlane_path(network, host)];
BEGIN
  -- An address takes a lookup per prefix, which is wasted in a network without address targets.
  IF address <> host AND (
    SELECT path FROM targets WHERE workspace_id = workspace AND path >= root || ':' ORDER BY path LIMIT 1
  ) ^@ (root || ':') THEN
    paths := paths || runlane_path(network, address);
  END IF;
  RETURN ARRAY(
    WITH owners AS (
      SELECT t.* FROM unnest(runlane_path_prefixes(paths[1]) || runlane_path_prefixes(paths[2])) AS prefix,
        LATERAL (SELECT id, tags FROM targets WHERE workspace_id = workspace AND path = prefix OFFSET 0) t
    ), hosts AS (
      SELECT a.* FROM unnest(paths) AS wanted,
        LATERAL (SELECT id, tags FROM assets WHERE workspace_id = workspace AND path = wanted OFFSET 0) a
    ), tagged (tag) AS (
      SELECT unnest(tags) FROM owners UNION ALL SELECT unnest(tags) FROM hosts
    )
    SELECT jsonb_build_object('targets', ARRAY[id]) FROM owners
    UNION ALL SELECT jsonb_build_object('tags', ARRAY[tag]) FROM tagged
    UNION ALL SELECT jsonb_build_object('projects', ARRAY[m.project_id]) FROM hosts a,
      LATERAL (SELECT project_id FROM project_assets WHERE workspace_id = workspace AND asset_id = a.id OFFSET 0) m
    -- A new host becomes a member only after a delay, in which it could already be scanned.
    UNION ALL SELECT jsonb_build_object('projects', ARRAY[r.project_id]) FROM project_rules r
    WHERE r.workspace_id = workspace AND CASE r.kind
      WHEN 'domain' THEN right('.' || host, length(r.value) + 1) = '.' || r.value
      WHEN 'cidr' THEN runlane_is_in_network(address, r.value)
      WHEN 'target' THEN r.value IN (SELECT id::text FROM owners)
      WHEN 'tag' THEN r.value IN (SELECT tag FROM tagged) END);
END $$;
CREATE FUNCTION runlane_limit_key(key jsonb) RETURNS bigint
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN jsonb_hash_extended(CASE WHEN ((key #>> '{}'::text[]) ~ '^(0|-?[1-9][0-9]{0,19})$'::text) THEN ((key #>> '{}'::text[]))::jsonb ELSE key END, (0)::bigint);
CREATE FUNCTION runlane_location_applies(location_status text, finding_status text) RETURNS boolean
    LANGUAGE sql IMMUTABLE PARALLEL SAFE
    RETURN ((location_status = 'open'::text) OR (finding_status <> ALL (ARRAY['open'::text, 'confirmed'::text])));
CREATE FUNCTION runlane_notify_ended_items() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'public', 'pg_temp'
    AS $$
DECLARE
  ids uuid[] := ARRAY(SELECT id FROM changed WHERE ended_at >= statement_timestamp());
BEGIN
  FOR n IN 1..cardinality(ids) BY 200 LOOP
    PERFORM pg_notify('runlane_waits_' || secret, array_to_string(ids[n:n + 199], ' '))
    FROM channel_secret;
  END LOOP;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_notify_run_change() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'public', 'pg_temp'
    AS $$
BEGIN
  IF TG_TABLE_NAME = 'run_steps' THEN
    PERFORM pg_notify('runlane_waits_' || secret, NEW.run_id || '/' || NEW.step_id) FROM channel_secret;
  ELSE
    PERFORM pg_notify('runlane_waits_' || secret, NEW.id::text) FROM channel_secret;
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_path(network uuid, value text) RETURNS text
    LANGUAGE plpgsql IMMUTABLE PARALLEL SAFE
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
    LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE
    AS $$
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
CREATE FUNCTION runlane_probe_disk() RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
BEGIN
  CREATE TEMPORARY TABLE probe ON COMMIT DROP AS SELECT repeat('x', 1000) FROM generate_series(1, 1000);
END $$;
COMMENT ON FUNCTION runlane_probe_disk() IS 'Write about 1 MB, which fails if the disk is full.';
CREATE FUNCTION runlane_refuse_change() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  -- The two roles differ only inside a SECURITY DEFINER function of the owner.
  IF TG_OP = 'DELETE' AND current_user <> session_user THEN
    RETURN NULL;
  END IF;
  RAISE EXCEPTION 'audit_events is append-only' USING ERRCODE = 'insufficient_privilege';
END $$;
CREATE FUNCTION runlane_refuse_version() RETURNS text
    LANGUAGE plpgsql
    AS $$
BEGIN
  -- Processes take this error for a failover, so they keep logging it, and an API answers with 503.
  RAISE read_only_sql_transaction USING MESSAGE =
    'This database belongs to another version of Runlane, so this process runs nothing. '
    'Install that version here or rebuild this image with it. To roll back, restore the backup.';
END $$;
CREATE FUNCTION runlane_refuse_worker() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  RAISE insufficient_privilege USING MESSAGE =
    format('A worker may not make this change to %s.', TG_TABLE_NAME);
END $$;
CREATE FUNCTION runlane_request_match() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
DECLARE
  host uuid;
  is_urgent boolean := true;
BEGIN
  IF NOT EXISTS (SELECT FROM feeds)
     AND NOT EXISTS (SELECT FROM knowledge_settings WHERE workspace_id = NEW.workspace_id) THEN
    RETURN NULL;
  ELSIF TG_TABLE_NAME = 'assets' THEN
    host := NEW.id;
  ELSIF TG_TABLE_NAME = 'technologies' THEN
    host := (SELECT asset_id FROM asset_services WHERE id = NEW.service_id);
  ELSE
    host := NEW.asset_id;
  END IF;
  -- Seeing an unchanged service matters only to its exposures, and only moves `last_seen` of those that are settled.
  IF TG_NAME = 'match_seen' THEN
    SELECT bool_or(coalesce(v.changed_at >= OLD.last_seen, false) OR v.ended_at IS NULL AND num_nonnulls(
             v.status_reason, v.fix_reported_at, v.stale_at, l.status_reason) > 0) INTO is_urgent
    FROM finding_locations l, LATERAL (SELECT * FROM vulnerabilities WHERE id = l.finding_id OFFSET 0) v
    WHERE l.observed_id = NEW.id AND (v.ended_at IS NULL OR v.ended_at >= OLD.last_seen OR v.changed_at >= OLD.last_seen);
  -- A scanner's finding about a CVE can confirm an exposure, and gets KEV and EPSS data.
  ELSIF TG_NAME = 'match_finding' THEN
    SELECT asset_id, (run_id = NEW.run_id OR changed_at >= NEW.observed_at) IS TRUE INTO host, is_urgent
    FROM vulnerabilities WHERE id = NEW.entry_id AND cve <> '{}';
  END IF;
  IF is_urgent IS NOT NULL THEN
    INSERT INTO pending_matches (workspace_id, asset_id, is_urgent) VALUES (NEW.workspace_id, host, is_urgent);
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_search_text(key text, name text, input jsonb) RETURNS text
    LANGUAGE sql STABLE
    RETURN lower(concat_ws(chr(10), to_jsonb(key), to_jsonb(name), input));
CREATE FUNCTION runlane_store_search_text() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  INSERT INTO run_search_texts (run_id, workspace_id, text)
  VALUES (NEW.id, NEW.workspace_id,
          runlane_search_text(NEW.key, NEW.name, coalesce(NEW.redacted_input, NEW.input)))
  ON CONFLICT (run_id) DO UPDATE SET text = excluded.text;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_summarize_asset_services() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, r.asset_id, NULL::inet, NULL::int FROM unnest(ARRAY[OLD, NEW]) r;
  ELSE
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, r.asset_id, NULL::inet, NULL::int FROM changed r;
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_summarize_assets() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, r.id, NULL::inet, NULL::int FROM unnest(ARRAY[OLD, NEW]) r;
  ELSE
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, r.id, NULL::inet, NULL::int FROM changed r;
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_summarize_finding_locations() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, coalesce((SELECT asset_id FROM vulnerabilities WHERE id = r.finding_id), r.asset_id), NULL::inet, NULL::int FROM unnest(ARRAY[OLD, NEW]) r;
  ELSE
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, coalesce((SELECT asset_id FROM vulnerabilities WHERE id = r.finding_id), r.asset_id), NULL::inet, NULL::int FROM changed r;
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_summarize_service_checks() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, coalesce(r.asset_id, coalesce((SELECT asset_id FROM asset_services WHERE id = r.service_id), r.service_id)), r.address, r.port FROM unnest(ARRAY[OLD, NEW]) r;
  ELSE
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, coalesce(r.asset_id, coalesce((SELECT asset_id FROM asset_services WHERE id = r.service_id), r.service_id)), r.address, r.port FROM changed r;
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_summarize_technologies() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, coalesce((SELECT asset_id FROM asset_services WHERE id = r.service_id), r.service_id), NULL::inet, NULL::int FROM unnest(ARRAY[OLD, NEW]) r;
  ELSE
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, coalesce((SELECT asset_id FROM asset_services WHERE id = r.service_id), r.service_id), NULL::inet, NULL::int FROM changed r;
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_summarize_vulnerabilities() RETURNS trigger
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
  IF TG_OP = 'UPDATE' THEN
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, r.asset_id, NULL::inet, NULL::int FROM unnest(ARRAY[OLD, NEW]) r;
  ELSE
    INSERT INTO pending_summary_hosts (workspace_id, asset_id, address, port)
    SELECT DISTINCT r.workspace_id, r.asset_id, NULL::inet, NULL::int FROM changed r;
  END IF;
  RETURN NULL;
END $$;
CREATE FUNCTION runlane_sync_addresses(ids uuid[], has_moved boolean) RETURNS void
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    AS $$
BEGIN
  WITH name AS MATERIALIZED (
    SELECT workspace_id, id, last_seen, CASE WHEN addresses <> '{}' OR missed > 0 OR stale_at IS NOT NULL THEN addresses
      ELSE ARRAY(SELECT DISTINCT address FROM ports p
                 WHERE p.workspace_id = a.workspace_id AND p.asset_id = a.id AND p.missed = 0 AND p.closed_at IS NULL
                   AND p.asset_id BETWEEN a.id AND a.id)  -- See `of_asset_sql`.
      END AS addresses
    FROM unnest(ids) AS wanted, LATERAL (SELECT * FROM assets WHERE id = wanted OFFSET 0) a
    WHERE NOT pg_input_is_valid(value, 'inet')
  ), removed AS (
    DELETE FROM asset_addresses WHERE ctid = ANY (ARRAY(
      SELECT d.ctid FROM name, LATERAL (
        SELECT ctid FROM asset_addresses WHERE asset_id = name.id AND address <> ALL (name.addresses) OFFSET 0) d))
  )
  INSERT INTO asset_addresses (workspace_id, asset_id, address, moved_at)
  SELECT workspace_id, id, unnest(addresses), CASE WHEN has_moved THEN last_seen END FROM name ORDER BY 2, 3
  ON CONFLICT DO NOTHING;
END $$;
CREATE FUNCTION runlane_update_addresses() RETURNS trigger
    LANGUAGE plpgsql
    AS $$
BEGIN
  IF TG_TABLE_NAME = 'assets' THEN
    PERFORM runlane_sync_addresses(ARRAY[NEW.id], OLD.addresses <> '{}');
  ELSIF TG_OP = 'UPDATE' THEN
    PERFORM runlane_sync_addresses(ARRAY[NEW.asset_id], false);
  ELSE
    PERFORM runlane_sync_addresses(ARRAY(SELECT DISTINCT asset_id FROM new_rows), false);
  END IF;
  RETURN NULL;
END $$;
COMMENT ON FUNCTION runlane_version() IS 'The version that may write. NULL until its upgrade has finished.';
CREATE FUNCTION runlane_worker_workspaces() RETURNS uuid[]
    LANGUAGE plpgsql STABLE SECURITY DEFINER PARALLEL SAFE
    SET search_path TO 'pg_catalog', 'pg_temp'
    AS $$
DECLARE
  own uuid[];
BEGIN
  SELECT workspace_ids INTO own FROM worker_credentials
  WHERE role = session_user::text AND revoked_at IS NULL AND NOT is_locked;
  RETURN CASE WHEN FOUND THEN own ELSE '{}' END;
END $$;
COMMENT ON FUNCTION runlane_worker_workspaces() IS 'The workspaces of the session''s role, or null for all.';
CREATE VIEW alembic_version AS
 SELECT runlane_refuse_version() AS version_num;
CREATE MATERIALIZED VIEW database_copy AS
 SELECT gen_random_uuid() AS id
  WITH NO DATA;
COMMENT ON MATERIALIZED VIEW database_copy IS 'An ID that changes when a dump is loaded. Never refresh it.';
CREATE SEQUENCE notifications_seq
    START WITH 1
    INCREMENT BY 1
    NO MINVALUE
    NO MAXVALUE
    CACHE 1;
ALTER SEQUENCE notifications_seq OWNED BY notifications.seq;
CREATE VIEW outbox WITH (security_invoker='true') AS
 SELECT ((b.id * 1000) + e."position") AS id,
    b.created_at,
    b.workspace_id,
    ((e.event ->> 0))::uuid AS event_id,
    (e.event ->> 1) AS type,
    (e.event ->> 2) AS subject,
    (e.event -> 3) AS attributes,
    (e.event -> 4) AS data,
    b.occurred_at,
    ((b.last_seq - b.size) + e."position") AS bus_seq,
    b.last_seq AS batch_last_seq,
    b.types AS batch_types,
        CASE
            WHEN (b.template_fields IS NULL) THEN (b.events)::text
            ELSE concat(b.events, b.template_fields, b.template_ids)
        END AS batch_text
   FROM outbox_batches b,
    LATERAL jsonb_array_elements(
        CASE
            WHEN (b.template_fields IS NULL) THEN (b.events)::jsonb
            ELSE runlane_expand_events(((b.events)::jsonb -> 0), b.template_fields, b.template_ids)
        END) WITH ORDINALITY e(event, "position");
COMMENT ON VIEW outbox IS 'One row per event. Only workspace_id, created_at and batch_last_seq are indexed.';
CREATE VIEW runlane_member.vulnerabilities WITH (security_invoker='true') AS
 SELECT v.id,
    v.workspace_id,
        CASE
            WHEN (own.asset_id IS NULL) THEN v.asset_id
            ELSE own.asset_id
        END AS asset_id,
        CASE
            WHEN (own.asset_id IS NULL) THEN v.service_id
            ELSE own.service_id
        END AS service_id,
    v.run_id,
    v.tool_id,
    v.check_id,
    v.name,
    v.severity,
        CASE
            WHEN (own.asset_id IS NULL) THEN v.url
            ELSE own.url
        END AS url,
    v.fingerprint,
    v.description,
        CASE
            WHEN ((own.asset_id IS NULL) AND (( SELECT COALESCE(jsonb_agg(m.value), '[]'::jsonb) AS "coalesce"
               FROM jsonb_array_elements(v.matches) m(value)
              WHERE
                    CASE
                        WHEN (m.value ? 'host_id'::text) THEN (EXISTS ( SELECT
                           FROM project_assets
                          WHERE (project_assets.asset_id = ((m.value ->> 'host_id'::text))::uuid)))
                        ELSE (own.asset_id IS NULL)
                    END) = v.matches)) THEN v.evidence
            ELSE ((( SELECT COALESCE(jsonb_agg(m.value), '[]'::jsonb) AS "coalesce"
               FROM jsonb_array_elements(v.matches) m(value)
              WHERE
                    CASE
                        WHEN (m.value ? 'host_id'::text) THEN (EXISTS ( SELECT
                           FROM project_assets
                          WHERE (project_assets.asset_id = ((m.value ->> 'host_id'::text))::uuid)))
                        ELSE (own.asset_id IS NULL)
                    END) -> 0) ->> 'evidence'::text)
        END AS evidence,
    v.remediation,
    v.reference_urls,
    v.cwe,
    v.status,
    v.status_reason,
    v.triage,
    v.first_seen,
    v.last_seen,
    v.missed,
    v.rechecked_at,
    v.fix_reported_at,
    v.changed_at,
    v.reopened_at,
    v.ended_at,
    '{}'::text[] AS judged_servers,
    v.port,
    v.protocol,
    v.discriminator,
        CASE
            WHEN ((own.asset_id IS NULL) AND (( SELECT COALESCE(jsonb_agg(m.value), '[]'::jsonb) AS "coalesce"
               FROM jsonb_array_elements(v.matches) m(value)
              WHERE
                    CASE
                        WHEN (m.value ? 'host_id'::text) THEN (EXISTS ( SELECT
                           FROM project_assets
                          WHERE (project_assets.asset_id = ((m.value ->> 'host_id'::text))::uuid)))
                        ELSE (own.asset_id IS NULL)
                    END) = v.matches)) THEN v.matched_at
            ELSE ((( SELECT COALESCE(jsonb_agg(m.value), '[]'::jsonb) AS "coalesce"
               FROM jsonb_array_elements(v.matches) m(value)
              WHERE
                    CASE
                        WHEN (m.value ? 'host_id'::text) THEN (EXISTS ( SELECT
                           FROM project_assets
                          WHERE (project_assets.asset_id = ((m.value ->> 'host_id'::text))::uuid)))
                        ELSE (own.asset_id IS NULL)
                    END) -> 0) ->> 'matched_at'::text)
        END AS matched_at,
        CASE
            WHEN ((own.asset_id IS NULL) AND (( SELECT COALESCE(jsonb_agg(m.value), '[]'::jsonb) AS "coalesce"
               FROM jsonb_array_elements(v.matches) m(value)
              WHERE
                    CASE
                        WHEN (m.value ? 'host_id'::text) THEN (EXISTS ( SELECT
                           FROM project_assets
                          WHERE (project_assets.asset_id = ((m.value ->> 'host_id'::text))::uuid)))
                        ELSE (own.asset_id IS NULL)
                    END) = v.matches)) THEN v.reproduction
            ELSE ((( SELECT COALESCE(jsonb_agg(m.value), '[]'::jsonb) AS "coalesce"
               FROM jsonb_array_elements(v.matches) m(value)
              WHERE
                    CASE
                        WHEN (m.value ? 'host_id'::text) THEN (EXISTS ( SELECT
                           FROM project_assets
                          WHERE (project_assets.asset_id = ((m.value ->> 'host_id'::text))::uuid)))
                        ELSE (own.asset_id IS NULL)
                    END) -> 0) ->> 'reproduction'::text)
        END AS reproduction,
    ( SELECT COALESCE(jsonb_agg(m.value), '[]'::jsonb) AS "coalesce"
           FROM jsonb_array_elements(v.matches) m(value)
          WHERE
                CASE
                    WHEN (m.value ? 'host_id'::text) THEN (EXISTS ( SELECT
                       FROM project_assets
                      WHERE (project_assets.asset_id = ((m.value ->> 'host_id'::text))::uuid)))
                    ELSE (own.asset_id IS NULL)
                END) AS matches,
    v.cve,
    v.cvss_score,
    v.cvss_vector,
    v.epss_score,
    v.cpe,
    v.tags,
    v.stale_at,
    v.severity_rank,
    v.verdict,
    v.is_exploited,
    v.upgrade,
    v.product,
    v.version,
    v.fixed_in,
    v.citations,
    v.assignee_id,
    v.assigned_by,
    v.due_on,
    v.dated_by,
    v.due_from,
    v.project_due_on,
    v.last_reminder,
    v.accepted_until,
    v.severity_override,
    v.last_open_severity,
    v.effective_severity,
    v.group_key,
    v.is_alerted,
    v.risk
   FROM (public.vulnerabilities v
     LEFT JOIN LATERAL ( SELECT finding_locations.asset_id,
            finding_locations.service_id,
            finding_locations.url
           FROM finding_locations
          WHERE ((finding_locations.finding_id = v.id) AND (NOT (EXISTS ( SELECT
                   FROM project_assets m
                  WHERE (m.asset_id = v.asset_id)))))
          ORDER BY (finding_locations.status <> 'open'::text), finding_locations.id
         LIMIT 1) own ON (true))
  WHERE (v.id IN ( SELECT finding_locations.finding_id
           FROM (public.finding_locations
             JOIN project_assets USING (workspace_id, asset_id))));
ALTER INDEX outbox_unsequenced ATTACH PARTITION outbox_default_id_idx;
ALTER INDEX outbox_by_sequence ATTACH PARTITION outbox_default_last_seq_idx;
ALTER INDEX outbox_not_routine ATTACH PARTITION outbox_default_not_routine;
ALTER INDEX outbox_batches_pkey ATTACH PARTITION outbox_default_pkey;
ALTER INDEX outbox_unsequenced_by_workspace ATTACH PARTITION outbox_default_workspace_id_id_idx;
ALTER INDEX outbox_by_workspace ATTACH PARTITION outbox_default_workspace_id_last_seq_idx;
GRANT USAGE ON SCHEMA public TO runlane_api;
GRANT USAGE ON SCHEMA public TO runlane_system;
GRANT USAGE ON SCHEMA public TO runlane_member;
GRANT USAGE ON SCHEMA public TO runlane_worker;
GRANT USAGE ON SCHEMA runlane_member TO runlane_member;
REVOKE ALL ON FUNCTION runlane_drop_archived_audit(first bigint, last bigint, count integer, key text, digest bytea) FROM PUBLIC;
GRANT ALL ON FUNCTION runlane_drop_archived_audit(first bigint, last bigint, count integer, key text, digest bytea) TO runlane_system;
REVOKE ALL ON FUNCTION runlane_drop_outbox_partition(partition text) FROM PUBLIC;
GRANT ALL ON FUNCTION runlane_drop_outbox_partition(partition text) TO runlane_system;
REVOKE ALL ON PROCEDURE runlane_enable_row_security(IN name text) FROM PUBLIC;
REVOKE ALL ON FUNCTION runlane_enqueue(workspace text, kind text, payload jsonb, delay interval) FROM PUBLIC;
REVOKE ALL ON FUNCTION runlane_ensure_outbox_partitions(days integer) FROM PUBLIC;
GRANT ALL ON FUNCTION runlane_ensure_outbox_partitions(days integer) TO runlane_system;
GRANT ALL ON FUNCTION runlane_expand_events(template jsonb, fields text[], ids uuid[]) TO runlane_api;
GRANT ALL ON FUNCTION runlane_expand_events(template jsonb, fields text[], ids uuid[]) TO runlane_system;
REVOKE ALL ON FUNCTION runlane_is_unchecked() FROM PUBLIC;
GRANT ALL ON FUNCTION runlane_is_unchecked() TO runlane_system;
GRANT ALL ON FUNCTION runlane_is_unchecked() TO runlane_api;
GRANT ALL ON FUNCTION runlane_is_unchecked() TO runlane_worker;
GRANT ALL ON FUNCTION runlane_is_unchecked() TO runlane_member;
REVOKE ALL ON FUNCTION runlane_notify_ended_items() FROM PUBLIC;
REVOKE ALL ON FUNCTION runlane_notify_run_change() FROM PUBLIC;
REVOKE ALL ON FUNCTION runlane_probe_disk() FROM PUBLIC;
GRANT ALL ON FUNCTION runlane_probe_disk() TO runlane_system;
REVOKE ALL ON FUNCTION runlane_worker_workspaces() FROM PUBLIC;
GRANT ALL ON FUNCTION runlane_worker_workspaces() TO runlane_worker;
GRANT ALL ON FUNCTION runlane_worker_workspaces() TO runlane_system;
GRANT USAGE ON SEQUENCE audit_events_audit_id_seq TO runlane_api;
GRANT USAGE ON SEQUENCE audit_events_audit_id_seq TO runlane_system;
GRANT USAGE ON SEQUENCE commands_id_seq TO runlane_api;
GRANT USAGE ON SEQUENCE commands_id_seq TO runlane_system;
GRANT USAGE ON SEQUENCE notifications_seq TO runlane_system;
GRANT USAGE ON SEQUENCE outbox_batches_id_seq TO runlane_api;
GRANT USAGE ON SEQUENCE outbox_batches_id_seq TO runlane_system;
GRANT USAGE ON SEQUENCE pending_triggers_id_seq TO runlane_api;
GRANT USAGE ON SEQUENCE pending_triggers_id_seq TO runlane_system;
GRANT SELECT ON TABLE runlane_member.vulnerabilities TO runlane_member;
