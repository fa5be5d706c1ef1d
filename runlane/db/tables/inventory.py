"""Tables for the assets, services, URLs and findings that scans discovered, and which runs saw them."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, INET, JSONB

from runlane.db.tables.base import (
    Timestamp,
    created_at,
    index,
    nullable,
    required,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A host name or address discovered under a target.
assets = table(
    "assets",
    uuid_pk(),
    workspace_id(),
    required("target_id", sa.Uuid),
    nullable("run_id", sa.Uuid),  # The run that discovered it.
    required("value", sa.Text),
    required("is_primary", sa.Boolean, default="false"),
    required("enabled", sa.Boolean, default="true"),
    required("records", JSONB, default="'{}'"),
    required("addresses", ARRAY(INET), default="'{}'"),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    # Consecutive complete scans that covered but did not find it.
    required("missed", sa.Integer, default="0"),
    nullable("gone_at", Timestamp),
    nullable("stale_at", Timestamp),  # Set while no scan has confirmed the row for too long.
    created_at(),
    unique("workspace_id", "id"),
    unique("workspace_id", "target_id", "value"),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
    index("assets_by_value", "workspace_id, value, id"),
)

# A port found open on one address of an asset.
ports = table(
    "ports",
    uuid_pk(),
    workspace_id(),
    required("asset_id", sa.Uuid),
    nullable("run_id", sa.Uuid),
    required("address", INET),
    required("port", sa.Integer),
    required("protocol", sa.Text),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    required("missed", sa.Integer, default="0"),
    nullable("closed_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "asset_id", "address", "port", "protocol"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
)

# A service on a port of an asset.
asset_services = table(
    "asset_services",
    uuid_pk(),
    workspace_id(),
    required("asset_id", sa.Uuid),
    nullable("run_id", sa.Uuid),
    required("port", sa.Integer),
    required("protocol", sa.Text),
    nullable("address", INET),
    nullable("banner", sa.Text),
    nullable("service", sa.Text),
    nullable("product", sa.Text),
    nullable("version", sa.Text),
    required("cpe", ARRAY(sa.Text), default="'{}'"),
    nullable("identified_by", sa.Text),  # The tool that reported the product and version.
    nullable("is_tls", sa.Boolean),
    nullable("scheme", sa.Text),
    nullable("url", sa.Text),
    nullable("status", sa.Integer),
    nullable("title", sa.Text),
    nullable("server", sa.Text),
    nullable("tls", JSONB),
    nullable("web_seen_at", Timestamp),  # Last HTTP response; NULL unless the port is a web service.
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    required("missed", sa.Integer, default="0"),
    nullable("closed_at", Timestamp),
    nullable("stale_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "asset_id", "port", "protocol"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
)

# A URL discovered on an asset.
urls = table(
    "urls",
    uuid_pk(),
    workspace_id(),
    required("asset_id", sa.Uuid),
    nullable("service_id", sa.Uuid),
    nullable("run_id", sa.Uuid),
    required("url", sa.Text),
    required("url_sha256", sa.LargeBinary),
    nullable("status", sa.Integer),
    nullable("content_type", sa.Text),
    nullable("source", sa.Text),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    required("missed", sa.Integer, default="0"),
    nullable("gone_at", Timestamp),
    nullable("stale_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "asset_id", "url_sha256"),
    index("urls_service", "service_id"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    tenant_fk("service_id", "asset_services", ondelete="SET NULL"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
)

# A technology detected on a service.
technologies = table(
    "technologies",
    uuid_pk(),
    workspace_id(),
    required("service_id", sa.Uuid),
    required("name", sa.Text),
    nullable("version", sa.Text),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    nullable("tool_id", sa.Text),  # The tool that last detected it. Only that tool can miss it.
    required("missed", sa.Integer, default="0"),
    nullable("gone_at", Timestamp),
    unique("workspace_id", "service_id", "name"),
    tenant_fk("service_id", "asset_services", ondelete="CASCADE"),
)

# A finding on a host, on a service (`port` is set) or at a URL (`url` is set too).
vulnerabilities = table(
    "vulnerabilities",
    uuid_pk(),
    workspace_id(),
    required("asset_id", sa.Uuid),
    nullable("service_id", sa.Uuid),
    nullable("run_id", sa.Uuid),
    nullable("tool_id", sa.Text),
    required("check_id", sa.Text),
    required("name", sa.Text),
    required("severity", sa.Text),
    required(
        "severity_rank",
        sa.Integer,
        sa.Computed("array_position('{info,low,medium,high,critical}'::text[], severity)", persisted=True),
    ),
    nullable("url", sa.Text),
    required("fingerprint", sa.LargeBinary),  # SHA-256 of the asset, check, location and discriminator.
    nullable("port", sa.Integer),
    nullable("protocol", sa.Text),
    nullable("discriminator", sa.Text),
    nullable("matched_at", sa.Text),
    nullable("reproduction", sa.Text),
    required("matches", JSONB, default="'[]'"),  # The latest scan's {matched_at, evidence, reproduction}.
    required("cve", ARRAY(sa.Text), default="'{}'"),
    nullable("cvss_score", sa.Double),
    nullable("cvss_vector", sa.Text),
    nullable("epss_score", sa.Double),
    required("cpe", ARRAY(sa.Text), default="'{}'"),
    required("tags", ARRAY(sa.Text), default="'{}'"),
    nullable("profile_key", sa.LargeBinary),  # Identifies the scan profile and location that reported it.
    nullable("description", sa.Text),
    nullable("evidence", sa.Text),
    nullable("remediation", sa.Text),
    required("reference_urls", ARRAY(sa.Text), default="'{}'"),
    required("cwe", ARRAY(sa.Text), default="'{}'"),
    required("status", sa.Text, default="'open'"),
    nullable("triage", JSONB),  # Manual triage (by, reason, at); NULL if scans set the status.
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    required("missed", sa.Integer, default="0"),
    nullable("resolved_at", Timestamp),
    nullable("stale_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "fingerprint"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    tenant_fk("service_id", "asset_services", ondelete="SET NULL"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
    index("vulnerabilities_by_severity", "workspace_id, severity_rank, id"),
    index("vulnerabilities_asset", "workspace_id, asset_id"),
)

# An asset, service or finding that a run saw, or was the first to miss.
run_observations = table(
    "run_observations",
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("entry_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    required("kind", sa.Text),
    required("is_present", sa.Boolean),
    required("attributes", JSONB, default="'{}'"),
    required("observed_at", Timestamp),
    sa.PrimaryKeyConstraint("run_id", "entry_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("run_observations_entry", "entry_id, observed_at"),
)

# The open ports that one job found on an asset.
port_observations = table(
    "port_observations",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    required("job_id", sa.Uuid),
    required("ports", ARRAY(sa.Integer)),
    required("is_complete", sa.Boolean),
    required("observed_at", Timestamp),
    unique("run_id", "asset_id", "job_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
)

# The HTTP response that one job received from a service.
http_responses = table(
    "http_responses",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("service_id", sa.Uuid),
    required("job_id", sa.Uuid),
    required("url", sa.Text),
    nullable("status", sa.Integer),
    required("response", JSONB),
    required("observed_at", Timestamp),
    unique("run_id", "service_id", "job_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("service_id", "asset_services", ondelete="CASCADE"),
    index("http_responses_service", "service_id, observed_at"),
)

# A URL that one run found.
url_observations = table(
    "url_observations",
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("url_id", sa.Uuid),
    required("job_id", sa.Uuid),
    nullable("status", sa.Integer),
    nullable("depth", sa.Integer),
    nullable("source", sa.Text),
    required("observed_at", Timestamp),
    sa.PrimaryKeyConstraint("run_id", "url_id"),
    index("url_observations_url", "url_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("url_id", "urls", ondelete="CASCADE"),
)

# A screenshot that one job took of a service.
screenshots = table(
    "screenshots",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("service_id", sa.Uuid),
    required("job_id", sa.Uuid),
    required("url", sa.Text),
    required("object_key", sa.Text),
    required("size_bytes", sa.Integer),
    required("sha256", sa.LargeBinary),
    required("width", sa.Integer),
    required("height", sa.Integer),
    required("observed_at", Timestamp),
    index("screenshots_list", "workspace_id, id"),
    unique("object_key"),
    unique("run_id", "service_id", "job_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("service_id", "asset_services", ondelete="CASCADE"),
)
