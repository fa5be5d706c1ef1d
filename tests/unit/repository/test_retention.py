"""Every table has a retention rule, or a stated reason for having none."""

import re
from pathlib import Path

import pytest
from sqlalchemy import PrimaryKeyConstraint, UniqueConstraint

import runlane
from runlane.db.tables import metadata
from runlane.maintenance.model import Retention
from runlane.maintenance.retention import build_prune_rules

PRUNED_BY = {
    "maintenance/retention.py": "jobs job_results audit_events outbox_batches",
    "maintenance/compaction.py": "run_outcomes http_responses run_observations url_observations screenshots "
    "sent_values conversions",
    "maintenance/thin_runs.py": "run_targets run_hosts run_triggers run_steps",
    "work/large_values.py": "large_values large_value_holders",
    "bridge/bus/checkpoints.py": "lane_inbox",
    "bridge/bus/dead_letters.py": "dead_letters",
    "inventory/findings/silence.py": "pending_evidence",
    "inventory/lists/host_summaries.py": "host_summaries pending_summary_hosts",
    "inventory/statistics/summaries.py": "pending_summary_runs",
    "knowledge/exposures/service.py": "pending_matches",
    "knowledge/documents/maintenance.py": "knowledge_docs knowledge_artifacts",
    "registry/releases/registrations.py": "release_workers",
    "registry/automation/triggers.py": "pending_triggers",
    "registry/fleet/presence.py": "outages worker_losses",
    "registry/scan_jobs/staging.py": "uploads",
    "registry/scan_jobs/events.py": "pending_scan_events",
    "work/applications.py": "work_kinds",
    "work/limits.py": "work_starts",
    "work/sweeps.py": "work_item_details work_attempts",
    "workspaces/sessions.py": "sessions sign_in_links",
}
"""The tables that are not in `build_prune_rules`, by the module that deletes their old rows."""

DELETED_WITH = {
    "silent_targets": "targets",
    "run_operation_items": "run_operations",
    "worker_releases": "release_workers",
    "run_needs": "run_steps",
    "job_attempts": "jobs",
    "job_error_logs": "jobs",
    "compacted_jobs": "run_outcomes",
    "delivery_attempts": "deliveries",
    "knowledge_revisions": "knowledge_docs",
    "knowledge_nodes": "knowledge_revisions",
    "work_item_edges": "work_items",
    "work_item_archive": "work_items",
    "work_dead_letters": "work_items",
}

KEPT_BECAUSE = {
    "People create and delete these rows.": """
        workspaces members permission_groups passwords second_factors api_keys secrets internal_networks
        targets projects project_rules sources tools connectors workflow_definitions definition_versions
        schedules rates exclusions blackout_windows declarations port_decisions
        notification_rules integrations integration_secrets feeds
        knowledge_settings knowledge_publications worker_credentials secret_bindings""",
    "They have one row for each worker, lane or installation.": """
        workers worker_polls lane_checkpoints lane_reports bus_state notification_state channel_secret
        database_progress""",
    "They hold the inventory, which grows with discoveries and not with scans.": """
        asset_addresses asset_origins host_marks related_domains project_assets source_records ports
        asset_services technologies service_coverage target_summaries vulnerabilities finding_locations
        finding_activity tickets""",
    "They hold the current knowledge about advisories.": """
        advisories advisory_ranges knowledge_subjects knowledge_names knowledge_slots knowledge_claims
        knowledge_articles""",
    "The specification keeps runs, because findings refer to them.": "job_histories",
    "A thin run is still found by its key. Thinning removes its input from this text.": "run_search_texts",
    "A worker of a forgotten release would deploy it again.": "workspace_releases release_tasks",
    "A stopping process deletes its row, and an operator that of a lost one.": "process_heartbeats",
    "They protect a deleted target's hosts until a new target contains them.": "former_coverage",
    "A trigger deletes them when their step ends.": "step_hosts",
    "A message key that is accepted again must give new idempotency keys.": "message_counts",
    "They have one row for each upgrade.": "upgrades",
    "They name the archived objects.": "audit_archives",
}


def test_every_table_has_a_retention_rule_or_a_reason() -> None:
    listed = " ".join([*PRUNED_BY.values(), *DELETED_WITH, *KEPT_BECAUSE.values()]).split()
    ruled = [rule.table for rule in build_prune_rules(Retention())]

    assert sorted(listed + ruled) == sorted(metadata.tables), "Add a rule, or list the table in this file."


@pytest.mark.parametrize("module", PRUNED_BY)
def test_named_module_deletes_rows_and_uses_its_tables(module: str) -> None:
    source = (Path(runlane.__file__).parent / module).read_text()

    assert re.search(r"DELETE FROM|THEN DELETE|delete\(", source)
    assert [name for name in PRUNED_BY[module].split() if name not in source] == []


@pytest.mark.parametrize(("child", "parent"), DELETED_WITH.items())
def test_rows_are_deleted_with_their_parent(child: str, parent: str) -> None:
    keys = metadata.tables[child].foreign_key_constraints

    assert (parent, "CASCADE") in {(key.referred_table.name, key.ondelete) for key in keys}


def test_deleting_a_host_reads_no_whole_table() -> None:
    inventory = {"assets", "asset_services", "urls", "vulnerabilities"}
    unindexed = []
    for table in metadata.tables.values():
        keys = [
            each for each in table.constraints if isinstance(each, PrimaryKeyConstraint | UniqueConstraint)
        ]
        indexed = [
            [c.name for c in each.columns if c.name != "workspace_id"][:1] for each in (*keys, *table.indexes)
        ]
        for key in table.foreign_key_constraints:
            if key.referred_table.name in inventory and key.column_keys[-1:] not in indexed:
                unindexed.append((table.name, key.column_keys[-1]))

    assert unindexed == []
