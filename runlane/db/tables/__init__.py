"""SQLAlchemy Core declarations of all tables. A column is written as `tables.jobs.c.status`.

The schema is created by the Alembic migrations, and a test checks that these declarations match it. Check
constraints, row-level security, grants, functions and storage parameters appear only in the migrations.
"""

from runlane.db.tables.automation import pending_triggers, run_triggers, schedule_firings, schedules
from runlane.db.tables.base import metadata
from runlane.db.tables.bus import (
    audit_archives,
    audit_events,
    bus_state,
    dead_letters,
    lane_checkpoints,
    lane_inbox,
    lane_reports,
    outbox_batches,
)
from runlane.db.tables.definitions import (
    connectors,
    definition_versions,
    release_workers,
    tools,
    worker_releases,
    workflow_definitions,
    workspace_releases,
)
from runlane.db.tables.execution import (
    compacted_jobs,
    dispatches,
    job_attempts,
    job_error_logs,
    job_results,
    jobs,
    run_outcomes,
    uploads,
)
from runlane.db.tables.fleet import (
    api_replicas,
    database_progress,
    gateway_replicas,
    outages,
    parked_units,
    process_heartbeats,
    upgrades,
    worker_losses,
    worker_polls,
    workers,
)
from runlane.db.tables.inboxes import (
    notification_mutes,
    notification_rules,
    notification_state,
    notifications,
)
from runlane.db.tables.inventory import (
    asset_addresses,
    asset_origins,
    asset_services,
    assets,
    finding_activity,
    finding_locations,
    former_coverage,
    host_marks,
    http_responses,
    pending_evidence,
    ports,
    related_domains,
    run_observations,
    screenshots,
    service_checks,
    silent_targets,
    technologies,
    url_observations,
    urls,
    vulnerabilities,
)
from runlane.db.tables.knowledge import (
    advisories,
    advisory_ranges,
    feeds,
    knowledge_articles,
    knowledge_artifacts,
    knowledge_claims,
    knowledge_docs,
    knowledge_names,
    knowledge_nodes,
    knowledge_publications,
    knowledge_revisions,
    knowledge_settings,
    knowledge_slots,
    knowledge_subjects,
    pending_matches,
    service_coverage,
)
from runlane.db.tables.outbound import (
    deliveries,
    delivery_attempts,
    delivery_windows,
    integration_secrets,
    integrations,
    tickets,
)
from runlane.db.tables.policies import (
    blackout_windows,
    declarations,
    exclusions,
    pauses,
    port_decisions,
    rate_shares,
    rate_waiters,
    rates,
)
from runlane.db.tables.runs import (
    commands,
    conversions,
    job_histories,
    message_counts,
    operations,
    pending_scan_events,
    run_hosts,
    run_needs,
    run_operation_items,
    run_operations,
    run_search_texts,
    run_shards,
    run_steps,
    run_targets,
    sent_values,
    step_hosts,
)
from runlane.db.tables.scope import (
    internal_networks,
    project_assets,
    project_rules,
    projects,
    source_records,
    sources,
    targets,
)
from runlane.db.tables.statistics import (
    daily_statistics,
    host_summaries,
    pending_summary_hosts,
    pending_summary_runs,
    target_summaries,
)
from runlane.db.tables.tenancy import (
    api_keys,
    idempotency_keys,
    members,
    passwords,
    permission_groups,
    second_factors,
    secret_bindings,
    secrets,
    sessions,
    sign_in_links,
    workspaces,
)
from runlane.db.tables.work import (
    channel_secret,
    large_value_holders,
    large_values,
    release_tasks,
    work_attempts,
    work_dead_letters,
    work_item_archive,
    work_item_details,
    work_item_edges,
    work_items,
    work_kinds,
    work_starts,
    worker_credentials,
)
