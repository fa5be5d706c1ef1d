"""Tables for the assets, services, URLs and findings that scans discovered, and which runs saw them."""

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY, INET, JSONB

from runlane.db.tables.base import (
    Timestamp,
    created_at,
    index,
    nullable,
    path_column,
    required,
    table,
    tenant_fk,
    unique,
    uuid_pk,
    workspace_id,
)

# A host name or address in a network. It belongs to every target that contains it.
assets = table(
    "assets",
    uuid_pk(),
    workspace_id(),
    required("target_id", sa.Uuid),
    nullable("run_id", sa.Uuid),  # The run that discovered it.
    required("value", sa.Text),
    nullable("network_id", sa.Uuid),
    nullable("deleted_at", Timestamp),  # When the last target that contained it was deleted.
    path_column("path"),
    required("enabled", sa.Boolean, default="true"),
    required("records", JSONB, default="'{}'"),
    required("addresses", ARRAY(INET), default="'{}'"),
    required("tags", ARRAY(sa.Text), default="'{}'"),
    required("note", sa.Text, default="''"),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    # Consecutive complete scans that covered but did not find it.
    required("missed", sa.Integer, default="0"),
    nullable("gone_at", Timestamp),
    nullable("stale_at", Timestamp),  # Set while no scan has confirmed the row for too long.
    created_at(),
    unique("workspace_id", "id"),
    unique("workspace_id", "path"),
    tenant_fk("network_id", "internal_networks", ondelete="SET NULL"),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
    index("assets_target", "target_id"),
    index("assets_tagged", "workspace_id", where="tags <> '{}'"),
    index("assets_by_value", "workspace_id, value, id"),
    index("assets_gone", "workspace_id, gone_at", where="gone_at IS NOT NULL"),
)

# A current address of a name, or the value of an asset that is an address. Triggers write it.
asset_addresses = table(
    "asset_addresses",
    required("workspace_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    required("address", INET),
    nullable("moved_at", Timestamp),  # When the name got this address, if it had others before.
    sa.PrimaryKeyConstraint("asset_id", "address"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("asset_addresses_by_address", "workspace_id, address, asset_id"),
    index("asset_addresses_moved", "workspace_id, moved_at", where="moved_at IS NOT NULL"),
)

# A domain outside the targets. The certificate or redirect of `host` has `name`.
related_domains = table(
    "related_domains",
    uuid_pk(),
    workspace_id(),
    nullable("network_id", sa.Uuid),
    required("value", sa.Text),
    required("status", sa.Text, default="'pending'"),
    required("kind", sa.Text),
    required("host", sa.Text),
    required("name", sa.Text),
    nullable("doubt", sa.Text),
    required("domain_count", sa.Integer),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    nullable("decided_by", sa.Text),
    nullable("decided_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "value"),
    tenant_fk("network_id", "internal_networks", ondelete="SET NULL"),
    index("related_domains_pending", "workspace_id, host", where="status = 'pending'"),
)

# One way in which an asset was found.
asset_origins = table(
    "asset_origins",
    required("workspace_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    required("kind", sa.Text),
    required("reference", sa.Text),  # The ID of the source or tool; empty for other kinds.
    required("first_via", sa.Text),  # The host, zone, tool, file or source that first named the asset.
    required("last_via", sa.Text),
    required("records", JSONB, default="'{}'"),  # The DNS records that a source lists.
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    nullable("withdrawn_at", Timestamp),
    sa.PrimaryKeyConstraint("workspace_id", "asset_id", "kind", "reference"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("asset_origins_by_source", "workspace_id, reference", where="kind = 'source'"),
)

# A way in which sources and scans disagree about an asset.
host_marks = table(
    "host_marks",
    required("workspace_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    required("mark", sa.Text),
    sa.PrimaryKeyConstraint("asset_id", "mark"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("host_marks_by_mark", "workspace_id, mark, asset_id"),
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
    nullable("service", sa.Text),
    nullable("is_tls", sa.Boolean),
    unique("workspace_id", "id"),
    unique("workspace_id", "asset_id", "address", "port", "protocol"),
    index("ports_by_address", "workspace_id, address, port, id"),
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
    nullable("access", sa.Text),
    nullable("server", sa.Text),
    nullable("tls", JSONB),
    nullable(
        "tls_not_after", sa.Text, sa.Computed("tls ->> 'not_after'", persisted=True)
    ),  # ISO 8601 in UTC.
    nullable("web_seen_at", Timestamp),  # Last HTTP response; NULL unless the port is a web service.
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    required("missed", sa.Integer, default="0"),
    nullable("closed_at", Timestamp),
    nullable("stale_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "asset_id", "port", "protocol"),
    index("asset_services_by_expiry", "workspace_id, tls_not_after, id", where="tls_not_after IS NOT NULL"),
    index(
        "asset_services_shared",
        "workspace_id, address, port, id",
        where="web_seen_at IS NULL AND tls IS NULL",
    ),
    index("asset_services_by_port", "workspace_id, (port + 0), id"),
    index("asset_services_closed", "workspace_id, closed_at", where="closed_at IS NOT NULL"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
)

# When a tool last examined a service on one address.
service_checks = table(
    "service_checks",
    required("workspace_id", sa.Uuid),
    nullable("service_id", sa.Uuid),
    nullable("asset_id", sa.Uuid),
    required("tool_id", sa.Text),
    required("options", sa.Text),
    nullable("address", INET),
    nullable("network_id", sa.Uuid),
    nullable("port", sa.Integer),
    nullable("state", sa.Text),
    required("tried_at", Timestamp),
    nullable("settled_at", Timestamp),
    nullable("checked_at", Timestamp),
    nullable("reason", sa.Text),
    unique("service_id", "tool_id", "options", "address", "asset_id", nulls_equal=True),
    index("service_checks_by_asset", "asset_id", where="asset_id IS NOT NULL"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("service_checks_by_address", "workspace_id, address, port"),
    tenant_fk("service_id", "asset_services", ondelete="CASCADE"),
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
    nullable("found_in", sa.Text),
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

_RANK = "array_position('{info,low,medium,high,critical}'::text[], coalesce(severity_override, severity))"
OPEN_RISK, COUNTED_RISK = 10_000_000, 2_000_000
_RISK = (
    f"(status = ANY (ARRAY['open', 'confirmed']))::int * {OPEN_RISK}"
    f" + (verdict IS DISTINCT FROM 'possible')::int * {COUNTED_RISK}"
    f" + is_exploited::int * 1000000 + {_RANK} * 100000"
    " + (coalesce(epss_score, 0) * 10000)::int"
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
    required("severity", sa.Text),  # As reported by the tool or advisory.
    nullable("severity_override", sa.Text),
    nullable("last_open_severity", sa.Text),  # The severity with which a user closed the finding.
    required(
        "effective_severity", sa.Text, sa.Computed("coalesce(severity_override, severity)", persisted=True)
    ),
    required("severity_rank", sa.Integer, sa.Computed(_RANK, persisted=True)),
    required("risk", sa.Integer, sa.Computed(_RISK, persisted=True)),  # The order of the triage queue.
    required("group_key", sa.Text, sa.Computed("left(coalesce(upgrade, check_id), 250)", persisted=True)),
    required("is_alerted", sa.Boolean, default="false"),  # An event has reported this exposure as open.
    required("is_exploited", sa.Boolean, default="false"),
    # These six are set for an exposure: a finding that was inferred from a version and an advisory.
    nullable("verdict", sa.Text),
    nullable("upgrade", sa.Text),  # The title of the exposures that one upgrade closes.
    nullable("product", sa.Text),
    nullable("version", sa.Text),
    nullable("fixed_in", sa.Text),
    required("citations", JSONB, default="'[]'"),
    nullable("url", sa.Text),
    required("fingerprint", sa.LargeBinary),  # SHA-256 of the check and of where it was first seen.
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
    nullable("description", sa.Text),
    nullable("evidence", sa.Text),
    nullable("remediation", sa.Text),
    required("reference_urls", ARRAY(sa.Text), default="'{}'"),
    required("cwe", ARRAY(sa.Text), default="'{}'"),
    required("status", sa.Text, default="'open'"),
    nullable("triage", JSONB),  # Manual triage (by, reason, at); NULL if scans set the status.
    nullable("assignee_id", sa.Uuid),
    nullable("assigned_by", sa.Text),  # Who set or cleared the assignee: `project` or `user`.
    nullable("due_on", sa.Date),
    nullable("dated_by", sa.Text),  # Likewise for the due date.
    nullable("due_from", sa.Date),  # The day from which a project counts its days to fix.
    nullable(
        "project_due_on", sa.Date
    ),  # The date that those days give. Moving the due date does not change it.
    nullable("last_reminder", sa.Text),  # The kind, due date and assignee of the last reminder.
    nullable("accepted_until", sa.Date),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    required("missed", sa.Integer, default="0"),
    nullable("status_reason", sa.Text),  # Why it has ended, or what the scan at `rechecked_at` learned.
    nullable("rechecked_at", Timestamp),
    nullable("fix_reported_at", Timestamp),
    nullable("changed_at", Timestamp),  # When the status last changed.
    nullable("reopened_at", Timestamp),
    nullable("ended_at", Timestamp),
    required("judged_servers", ARRAY(sa.Text), default="'{}'"),  # Where its dismissal applies.
    nullable("stale_at", Timestamp),
    unique("workspace_id", "id"),
    unique("workspace_id", "fingerprint"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    tenant_fk("service_id", "asset_services", ondelete="SET NULL"),
    tenant_fk("run_id", "job_histories", ondelete="SET NULL"),
    tenant_fk("assignee_id", "members", ondelete="SET NULL"),
    index("vulnerabilities_by_risk", "workspace_id, risk, id, severity_rank"),
    index("vulnerabilities_by_severity", "workspace_id, severity_rank, risk, id"),
    index(
        "vulnerabilities_by_group",
        "group_key, workspace_id, risk, LEAST(project_due_on,due_on), id, assignee_id",
        include="severity_rank, is_exploited, due_on, project_due_on, asset_id, status",
    ),
    index(
        "vulnerabilities_for_totals",
        "workspace_id, id",
        include="first_seen, risk, due_on, project_due_on, status, effective_severity, verdict, asset_id",
    ),
    index("vulnerabilities_service", "service_id"),
    index("vulnerabilities_exploited", "workspace_id, risk, id", where="is_exploited"),
    index("vulnerabilities_run", "run_id"),
    index("vulnerabilities_first_seen", "first_seen"),
    index("vulnerabilities_assigned", "assignee_id, risk, id", where="assignee_id IS NOT NULL"),
    index("vulnerabilities_due", "workspace_id, risk, id", where="least(project_due_on, due_on) IS NOT NULL"),
    index("vulnerabilities_reported", "id", where="fix_reported_at IS NOT NULL"),
    index("vulnerabilities_accepted", "accepted_until", where="accepted_until IS NOT NULL"),
    index("vulnerabilities_asset", "workspace_id, asset_id"),
)

# A host that has or had a finding, on one address and port. See `runlane.inventory.findings.locations`.
finding_locations = table(
    "finding_locations",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("finding_id", sa.Uuid),
    required("asset_id", sa.Uuid),
    nullable("service_id", sa.Uuid),
    nullable("address", INET),  # NULL if it is unknown, or if the finding is about no port.
    nullable("port", sa.Integer),
    required("key", sa.LargeBinary),  # SHA-256 of the check, port, path and discriminator.
    nullable("site", sa.LargeBinary),  # Identifies the site. Empty if no name matters.
    nullable("url", sa.Text),
    nullable("tool_id", sa.Text),
    nullable("profile_key", sa.LargeBinary),  # Identifies the scan profile and location that reported it.
    nullable("witness", JSONB),  # What the application looked like when the finding was last seen.
    nullable("contents", ARRAY(sa.Text)),  # Digests of the names and secrets of its exposed files.
    required("claimable", ARRAY(sa.Text), default="'{}'"),  # The names through which anyone could take over.
    nullable("claimed_at", Timestamp),  # When a scan first saw that one of them has an owner.
    required("places", ARRAY(sa.Text), default="'{}'"),  # The URLs other than `url` that it covers.
    required("siblings", ARRAY(INET), default="'{}'"),  # The addresses that the host had then.
    required("observed_id", sa.Uuid),  # Its entry in `run_observations`: for an exposure, the service.
    required("status", sa.Text, default="'open'"),
    nullable("status_reason", sa.Text),
    required("first_seen", Timestamp),
    required("last_seen", Timestamp),
    required("missed", sa.Integer, default="0"),
    nullable("missed_at", Timestamp),
    required("unseen_days", sa.Integer, default="0"),
    nullable("rechecked_at", Timestamp),
    nullable("ended_at", Timestamp),
    unique("workspace_id", "asset_id", "key", "address", nulls_equal=True),
    tenant_fk("finding_id", "vulnerabilities", ondelete="CASCADE"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("finding_locations_finding", "finding_id"),
    index("finding_locations_service", "workspace_id, address, site, key", where="site IS NOT NULL"),
    index("finding_locations_port", "workspace_id, address, port"),
    index("finding_locations_observed", "observed_id"),
)

# An entry in a finding's timeline. An automatic change has no actor.
finding_activity = table(
    "finding_activity",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("finding_id", sa.Uuid),
    nullable("actor", sa.Text),
    required("changes", JSONB),  # New values by field name.
    nullable("comment", sa.Text),
    created_at(),
    nullable("cause", sa.Text),
    # These four are set for a change of the status.
    nullable("previous_status", sa.Text),
    nullable("status", sa.Text),
    nullable("opened_at", Timestamp),  # When the finding was first seen, or last returned.
    nullable("due_on", sa.Date),
    tenant_fk("finding_id", "vulnerabilities", ondelete="CASCADE"),
    index(
        "finding_activity_reopened", "workspace_id, finding_id", where="status = 'open' AND cause = 'scan'"
    ),
    index("finding_activity_finding", "finding_id, id"),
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
    nullable("severity", sa.Text, sa.Computed("attributes ->> 'severity'", persisted=True)),
    sa.PrimaryKeyConstraint("run_id", "entry_id"),
    index(
        "run_observations_severity",
        "workspace_id, run_id, severity, observed_at",
        where="severity IS NOT NULL",
    ),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("asset_id", "assets", ondelete="CASCADE"),
    index("run_observations_asset", "asset_id"),
    index("run_observations_entry", "entry_id, observed_at"),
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
    nullable("found_in", sa.Text),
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
    index("screenshots_service", "service_id, observed_at"),
    index("screenshots_list", "workspace_id, id"),
    unique("object_key"),
    unique("run_id", "service_id", "job_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("service_id", "asset_services", ondelete="CASCADE"),
)

# An unanswered try to see a finding, until its run ends.
pending_evidence = table(
    "pending_evidence",
    uuid_pk(),
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("location_id", sa.Uuid),
    required("observed_at", Timestamp),
    required("reason", sa.Text),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    index("pending_evidence_run", "workspace_id, run_id"),
)

# The addresses of a target that were silent together in a run.
silent_targets = table(
    "silent_targets",
    required("workspace_id", sa.Uuid),
    required("run_id", sa.Uuid),
    required("target_id", sa.Uuid),
    required("addresses", ARRAY(INET)),
    required("is_current", sa.Boolean, default="true"),  # No later run has had an answer from them.
    required("is_quiet", sa.Boolean, default="false"),  # They may be turnover, and the run does not warn.
    sa.PrimaryKeyConstraint("run_id", "target_id"),
    tenant_fk("run_id", "job_histories", ondelete="CASCADE"),
    tenant_fk("target_id", "targets", ondelete="CASCADE"),
    index("silent_targets_target", "workspace_id, target_id, is_current"),
)

# A host, `*.DOMAIN` or range that left a policy while no target contained it.
former_coverage = table(
    "former_coverage",
    uuid_pk(),
    workspace_id(),
    required("policy_id", sa.Uuid),  # An exclusion, blackout window, pause, rate limit or declaration.
    nullable("network_id", sa.Uuid),
    required("value", sa.Text),
    nullable("path", sa.Text(collation="C")),  # NULL for a range.
    unique("workspace_id", "policy_id", "network_id", "value", nulls_equal=True),
    tenant_fk("network_id", "internal_networks", ondelete="CASCADE"),
    index("former_coverage_path", "workspace_id, path"),
)
