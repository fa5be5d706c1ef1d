"""Every console action, submitted through its form."""

import csv
from typing import Final

import pytest

from api.console.app import load_routes
from api.console.routing import find_route
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import (
    MEMBER,
    ConsoleClient,
    form_values,
    new_password,
    select,
    signed_in,
    text_of,
)
from tests.support.console.seed import HOSTILE, fill_path, run_lanes
from tests.support.factories import insert_pending_run

pytestmark = pytest.mark.integration
STEPS: Final[list[tuple[str, dict[str, str], str]]] = [
    (
        "/findings/triage?ids={finding_id}&ids={other_finding_id}&_back=/findings/{finding_id}",
        {"status": "false_positive", "reason": "Decoy"},
        "Marked as false positive. Decoy",
    ),
    (
        "/findings/assign?ids={finding_id}&_back=/findings/{finding_id}",
        {"assignee": MEMBER},
        f"Assigned to {MEMBER}",
    ),
    (
        "/findings/comment?ids={finding_id}&_back=/findings/{finding_id}",
        {"comment": "Asked"},
        "Commented. Asked",
    ),
    ("/findings/triage-all", {"due_on": "2020-01-01"}, " days late"),
    ("/targets/new", {"text": "acme.test\nnew.test,blue"}, "new.test blue ? Not scanned 0 Never"),
    ("/targets/{target_id}/tags", {"add": "production, eu"}, "Tags eu, production Added"),
    (
        "/inventory/hosts/{host_id}/edit?_back=/inventory/hosts/{host_id}",
        {"tags": "pci", "note": "Ask Bo"},
        "pci Note Ask Bo",
    ),
    (
        "/inventory/hosts/{host_id}/edit?_back=/inventory/hosts/{host_id}",
        {"tags": "", "note": ""},
        "not Ask Bo",
    ),
    ("/related-domains/reject?ids={related_id}", {}, "not acme-brand.test"),
    ("/related-domains/accept?ids={related_id}", {}, "Accepted 1 domain."),
    ("/inventory/hosts/{idle_host_id}/delete", {}, "not 127.8.0.9"),
    ("/runs/new", {"target": "ACME.test\r\nother.test"}, "Targets acme.test , other.test"),
    ("/runs/new", {"tag": "blue", "ports": "80,443", "screenshots": "true"}, "screenshots (screenshot)"),
    ("/targets/{other_target_id}/delete", {}, "not 127.8.0.0/28"),
    ("/runs/start", {"workflow": "{definition_id}"}, "Run “weekly”."),
    ("/runs/{open_run_id}/pause", {}, "Release check ! Paused"),
    ("/runs/{open_run_id}/resume", {}, "Release check ◐ Running"),
    ("/jobs/{pending_job_id}/cancel", {}, "– Cancelled"),
    ("/runs/{open_run_id}/cancel", {"reason": "Wrong target"}, "Release check – Cancelled"),
    ("/inventory/hosts/{host_id}/rescan", {}, "Rescanning this host"),
    ("/findings/{finding_id}/retest", {}, "Retesting."),
    ("/jobs/{job_id}/rerun", {}, "Rerun of"),
    ("/runs/{run_id}/rerun", {"from_step": "http"}, "Rerun of"),
    ("/schedules/new", {"name": "Blue", "tag": "blue"}, "Scope tag blue"),
    ("/schedules/{schedule_id}/edit", {"time_zone": "Asia/Tokyo"}, "17:00:00 UTC"),
    ("/schedules/workflow", {"workflow": "{definition_id}"}, "Tags and projects are evaluated"),
    ("/workflows/{definition_id}/schedule", {"name": "Weekly", "tag": "blue"}, "Definition weekly"),
    ("/schedules/{schedule_id}/backfill", {"start": "2020-01-01", "end": "2020-01-02"}, "Queued 2 runs."),
    ("/schedules/{schedule_id}/stop-backfill", {}, "Skipped 2 runs."),
    ("/schedules/{schedule_id}/run", {}, "Run started."),
    ("/schedules/{schedule_id}/pause", {}, "! Paused"),
    ("/schedules/{schedule_id}/resume", {}, "✓ Active"),
    ("/schedules/{schedule_id}/delete", {}, "not Nightly scan"),
    ("/projects/new", {"name": "Web", "port": "80", "tag": "blue"}, "Tags blue Open ports 80"),
    ("/projects/{project_id}/edit", {"tag": "eu"}, "Domains shop.acme.test Tags eu"),
    ("/projects/{project_id}/delete", {}, "not Shop"),
    ("/sources/new", {"name": "logs", "kind": "certificate_transparency", "zones": "a.test"}, "Zones a.test"),
    ("/sources/{source_id}/edit", {"interval_hours": "24"}, "Hours between syncs 24"),
    ("/sources/{source_id}/sync", {}, "Sync started."),
    ("/sources/{source_id}/delete", {}, "not registrar"),
    ("/workflows/new", {"definition": "name: dns\njobs:\n  a:\n    run: dnsprobe"}, "name: dns"),
    ("/workflows/copy?original=domain_discovery", {}, "run: nuclei"),
    ("/workflows/{definition_id}/edit", {}, "Saved version 2."),
    ("/workflows/{definition_id}/delete", {}, "not weekly"),
    (
        "/advisories/publications/new",
        {"uri": "https://example.com/a.json"},
        "Processing https://example.com/a.json",
    ),
    ("/advisories/sync", {"feeds": "kev"}, "KEV ◐ Running Waiting for the files"),
    (
        "/findings/new",
        {"name": "Weak reset", "severity": "low", "location": "acme.test"},
        "Finding submitted.",
    ),
    ("/runs/new", {"target": "acme.test", "resolver": "192.0.2.53"}, "Run started."),
    ("/advisories/publications/{publication_id}/delete", {}, "not nginx.json"),
    ("/policies/ranges/new", {"cidr": "192.168.1.0/24"}, "192.168.1.0/24"),
    ("/policies/ranges/remove?cidr=192.168.1.0/24", {}, "not 192.168.1.0/24"),
    (
        "/policies/networks/new",
        {"name": "Plant", "cidrs": "10.2.0.0/16\r\n10.3.0.0/16"},
        "Plant 10.2.0.0/16 10.3.",
    ),
    ("/policies/networks/{network_id}/edit", {"name": "Depot"}, "Depot 10.1.0.0/16"),
    ("/policies/networks/{network_id}/delete", {}, "not Depot"),
    ("/policies/exclusions/new", {"host": "*.lab.acme.test"}, "All ports host *.lab.acme.test"),
    ("/policies/exclusions/{exclusion_id}/delete", {}, "not old.acme.test"),
    (
        "/policies/blackouts/new",
        {"starts_at": "2098-01-01T08:00", "ends_at": "2098-01-01T09:00"},
        "08:00:00 UTC to",
    ),
    (
        "/policies/blackouts/weekly",
        {"weekdays": "6,7", "tag": "eu"},
        "Sat, Sun from 09:00 to 17:00 (UTC) tag eu",
    ),
    ("/policies/blackouts/{window_id}/delete", {}, "not 2099-01-01"),
    ("/exposure/declarations/new", {"ports": "443", "tag": "eu"}, "Declaration saved"),
    ("/exposure/declarations/{declaration_id}/edit", {"ports": "80"}, "Declaration saved"),
    ("/exposure/declarations/{declaration_id}/delete", {}, "not 1-65535"),
    ("/exposure/intended?ids={service_id}", {}, "Accepted as"),
    ("/exposure/private?ids={service_id}", {}, "Private: must"),
    ("/exposure/undecided?ids={service_id}", {}, "not Private: must"),
    ("/policies/rates/new", {"per_second": "20", "tag": "eu"}, "20 per second tag eu"),
    ("/policies/rates/{rate_id}/delete", {}, "not 900000 per second"),
    ("/workers/pause", {"reason": "Change freeze"}, f"Workspace Change freeze {MEMBER}"),
    ("/workers/pauses/{pause_id}/end", {}, "not Firewall maintenance"),
    ("/workers/invite", {"name": "office", "hours": "2"}, "runlane worker scan --invitation rli_"),
    ("/workers/{worker_id}/drain", {}, "Drained"),
    ("/workers/{worker_id}/undrain", {}, "not Drained"),
    ("/workers/{worker_id}/revoke", {}, "– Revoked"),
    ("/workers/{worker_id}/delete", {}, "– Deleted"),
    ("/work-items/{item_id}/retry", {}, "Runnable"),
    ("/work-items/retry?ids={item_id}&ids={other_item_id}", {}, "Queued 1 work item. Skipped 1"),
    ("/work-items/{item_id}/release", {}, "Released 0 work items."),
    ("/work-items/{item_id}/cancel", {}, "– Cancelled"),
    ("/jobs/retry-all", {}, "Queued 0 jobs."),
    ("/jobs/cancel-all?tool=webcrawl", {}, "Cancelled 1 job."),
    ("/work-items/retry-all?kind=none", {}, "Queued 0 work items."),
    ("/work-items/cancel-all?label=advisories/nginx.pdf", {}, "Cancelled 1 work item."),
    ("/lanes/audit/pause", {}, "Paused audit"),
    ("/lanes/audit/resume", {}, "not Paused audit"),
    ("/runs/rerun?ids={run_id}", {}, "Reran 1 of 1 run."),
    ("/runs/cancel?ids={run_id}", {}, "Cancelled 0 of 1 run. Skipped 1."),
    ("/runs/rerun-failed?ids={run_id}", {}, "No step of the run failed"),
    ("/runs/rerun-all?id={run_id}", {}, "Reran 1 of 1 run."),
    ("/runs/rerun-all-failed", {}, "Reran 0 of 0 runs."),
    ("/runs/rerun-cause?error_type=KeyError", {}, "Reran 0 of 0 runs."),
    ("/runs/cancel-all?search=blue", {}, "Cancelled 1 of 1 run."),
    ("/runs/operations/{run_operation_id}/abort", {}, "It had already finished."),
    ("/dead-letters/redrive?ids={letter_id}", {}, "Redrive requested job.failed"),
    ("/dead-letters/redrive-all?lane=integrations", {}, "Redriving 1 dead letter."),
    ("/dead-letters/purge?ids={letter_id}", {}, "Deleted 1 dead letter."),
    ("/notifications/read?ids={notification_id}", {}, "○ Read"),
    ("/notifications/read-all", {}, "not ★ Unread"),
    ("/notifications/preferences", {"min_severity": "high"}, "Preferences saved."),
    ("/notifications/mutes/{mute_id}/end", {}, "Nothing is muted."),
    ("/notifications/mutes/new", {"rule": "default"}, "Only of the rule default"),
    ("/notifications/rules/new", {"name": "Blue team", "tag": "blue"}, "Active Blue team"),
    ("/notifications/rules/edit?name=default", {"enabled": ""}, "Disabled default"),
    ("/notifications/rules/{rule_id}/delete", {}, "not On call"),
    ("/members/groups/new", {"name": "auditors", "permissions": "events:read"}, "auditors events:read"),
    ("/members/groups/{permission_group_id}/edit", {"permissions": "jobs:read"}, "jobs:read Edit"),
    ("/members/groups/{permission_group_id}/delete", {}, "not triage"),
    ("/members/invite", {"email": "cy@acme.test"}, "/console/sign-in?token="),
    ("/members/{member_id}/group", {"group": "auditors"}, "by test (key) auditors"),
    ("/members/{member_id}/projects", {"is_limited": "true"}, "by test (key) auditors None"),
    ("/members/{member_id}/link", {}, "/console/sign-in?token="),
    ("/members/sessions/{session_id}/end", {}, "not End bo@acme.test"),
    ("/members/{member_id}/remove", {}, "not bo@acme.test Invited"),
    ("/integrations/new", {"kind": "jira"}, "Project key"),
    ("/integrations/new/webhook", {"name": "w", "config_url": "https://example.com/"}, "whsec_"),
    ("/integrations/new/slack", {"name": "s", "secrets_url": "https://example.com/"}, "Kind Slack"),
    (
        "/integrations/new/telegram",
        {"name": "t", "config_chat_id": "-100", "secrets_token": "123456:" + "a" * 35},
        "Kind Telegram",
    ),
    (
        "/integrations/new/teams",
        {"name": "m", "secrets_url": "https://example.com/"},
        "New high and critical",
    ),
    ("/integrations/new/discord", {"name": "d", "secrets_url": "https://example.com/"}, "Kind Discord"),
    (
        "/integrations/new/email",
        {"name": "e", "config_host": "example.com", "config_sender": MEMBER, "config_recipients": MEMBER},
        "Kind Email",
    ),
    ("/integrations/{integration_id}/edit", {"config_url": "https://example.com/new"}, "example.com/new"),
    ("/integrations/{integration_id}/events", {"preset": "new-hosts"}, "New hosts and open ports"),
    ("/integrations/{integration_id}/events", {"type": "job.failed"}, "Events job.failed"),
    ("/integrations/new/github", {"name": "g", "config_repository": "a/b", "secrets_token": "t"}, "a/b"),
    (
        "/integrations/new/jira",
        {
            "name": "j",
            "config_url": "https://example.com",
            "config_email": MEMBER,
            "config_project": "SEC",
            "secrets_token": "t",
        },
        "Project SEC",
    ),
    ("/integrations/new/linear", {"name": "l", "config_team_id": "{run_id}", "secrets_token": "t"}, "Team"),
    ("/findings/{finding_id}/ticket", {"integration": "j", "link": "SEC-1"}, "Ticket j Not created yet"),
    ("/integrations/{integration_id}/test", {}, "Pending"),
    ("/integrations/deliveries/{delivery_id}/resend", {}, "Pending"),
    ("/integrations/deliveries/{delivery_id}/retry", {}, "is being sent, or has ended."),
    ("/integrations/{integration_id}/redeliver", {}, "Queued 0 events."),
    ("/integrations/{integration_id}/disable", {}, "– Disabled"),
    ("/integrations/{integration_id}/enable", {}, "✓ Active"),
    ("/integrations/{integration_id}/delete", {}, "not SIEM"),
    (
        "/integrations/new/gitea",
        {"name": "u", "config_url": "https://example.com", "config_repository": "a/c", "secrets_token": "t"},
        "a/c",
    ),
    ("/keys/new", {"name": "reader", "permissions": "runs:read"}, "rl_"),
    ("/keys/{key_id}/rotate", {}, "rl_"),
    ("/keys/{key_id}/revoke", {}, "not in 24 h"),
    ("/account/sessions/{own_session_id}/end", {}, "Session ended"),
    ("/account/password", new_password(), "Password Set"),
    ("/account/theme", {"theme": "dark"}, "Account"),
    ("/account/sign-out", {}, "Email or user name"),
]
"""In order: a form, its input, and text that the resulting page has or, after `not`, lacks."""
UPLOADS: Final = {"/runs/import", "/advisories/publications/upload", "/sources/upload"}
DOWNLOADS: Final = {"/events/export", "/report"}
NEED_CODES: Final = {
    "/account/totp/add",
    "/account/totp/remove",
    "/account/recovery-codes",
    "/members/second-factor",
    "/members/{member_id:uuid}/reset-second-factor",
}
"""Covered by `test_second_factors.py`."""
NEED_TWO_ADMINISTRATORS: Final = {"/keys/{key_id:uuid}/mark-service"}
"""Covered by `test_key_holders.py`."""
NEED_RELEASES: Final = {
    "/runs/{run_id:uuid}/rerun-current",
    "/workflows/rollback",
    "/workflows/{definition_id:uuid}/discard-events",
}
"""Covered by `test_releases.py`."""
NEED_STEPS: Final = {
    "/workflows/{definition_id:uuid}/start",
    "/runs/{run_id:uuid}/rerun-failed",
    "/runs/{run_id:uuid}/edit",
    "/runs/{run_id:uuid}/give-up",
    *(
        f"/runs/{{run_id:uuid}}/steps/{{step_id}}/{verb}"
        for verb in ("approve", "refuse", "cancel", "settle", "record", "undo", "retry", "discard", "signal")
    ),
}
"""Covered by `test_run_steps.py`, `test_run_questions.py`, `test_time.py`, `test_pivots.py`,
`test_plans.py` and `test_failed_loops.py`."""


@pytest.mark.slow
async def test_every_action_takes_effect_as_the_member(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await api.pool.execute("UPDATE deliveries SET state = 'skipped', ended_at = now()")
    idle_asset = """INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
        SELECT workspace_id, id, '127.8.0.9', now(), now() FROM targets WHERE id = $1 RETURNING id::text"""
    ids["idle_host_id"] = await api.pool.fetchval(idle_asset, ids["other_target_id"])
    report = await console.submit(f"/report?run={ids['run_id']}")
    assert report.headers["content-disposition"].startswith("attachment")
    assert "Environment file exposed" in report.text
    for path, values, expected in STEPS:
        response = await console.submit(
            fill_path(path, ids), {name: fill_path(value, ids) for name, value in values.items()}
        )
        text = text_of(response)
        assert response.status_code == 200, (path, text)
        assert (expected.removeprefix("not ") in text) != expected.startswith("not "), (path, text)
    assert select(response, "html[data-theme=dark]")
    actors = await api.pool.fetch(
        """SELECT DISTINCT attributes ->> 'actortype', m.subject
           FROM outbox LEFT JOIN members m ON m.id::text = attributes ->> 'actorid'
           WHERE bus_seq IS NULL AND (attributes ? 'actorid' OR type LIKE '%api_key%')"""
    )
    assert [tuple(row) for row in actors] == [("member", MEMBER)]
    covered = [find_route(fill_path(path, ids)) for path, _, _ in STEPS]
    assert {
        route.path for route in load_routes() if route.is_action and route not in covered
    } == DOWNLOADS | UPLOADS | NEED_CODES | NEED_STEPS | NEED_RELEASES | NEED_TWO_ADMINISTRATORS


async def test_invalid_forms_keep_their_input_name_the_field_and_change_nothing(
    api: ApiHarness, console: ConsoleClient
) -> None:
    for path, values, field in [
        ("/runs/new", {"target": "good.test\n10.0.0.1", "priority": "low"}, "target"),
        ("/runs/new", {"target": "good.test", "ports": "99999"}, "ports"),
        ("/runs/new", {"target": "good.test", "resolver": "no where"}, "resolver"),
        ("/runs/new", {"priority": "low"}, "target"),
        ("/targets/new", {"text": f"good.test\n{HOSTILE}"}, "text"),
        ("/targets/new", {"text": f"good.test,{HOSTILE}"}, "text"),
        ("/schedules/new", {"name": "n", "target": "good.test", "repeat": "custom", "cron": "often"}, "cron"),
        ("/schedules/new", {"name": "n", "target": "good.test", "time_zone": "Mars"}, "time_zone"),
        ("/policies/ranges/new", {"cidr": "10.0.0.1/8"}, "cidr"),
        ("/policies/networks/new", {"name": "n", "cidrs": "office"}, "cidrs"),
        ("/policies/exclusions/new", {"host": "10.0.0.1-9", "allow_unknown_hosts": "true"}, "host"),
        ("/policies/blackouts/weekly", {"time_zone": "Mars"}, "time_zone"),
        ("/projects/new", {"name": "n", "port": "80, http"}, "port"),
        ("/workflows/new", {"definition": "jobs: ["}, "definition"),
        ("/keys/new", {"name": "k", "permissions": "runs:read", "days": "0"}, "days"),
        ("/integrations/new/webhook", {"name": "w", "config_url": "ftp://x"}, "config_url"),
        (
            "/integrations/new/email",
            {"name": "e", "config_host": "example.com", "config_sender": "x", "config_recipients": MEMBER},
            "config_sender",
        ),
    ]:
        response = await console.submit(path, values)
        assert response.status_code == 422, values
        assert [node.attributes["name"] for node in select(response, "[aria-invalid]")] == [field], text_of(
            response
        )
        assert {name: form_values(response)[name][0] for name in values} == values
    response = await console.submit("/runs/new", {"target": "good.test", "definition": "a\0b"})
    assert "Definition:" in text_of(response, "[role=alert]")
    assert not await api.pool.fetch("SELECT FROM targets")


async def test_deleting_a_target_with_over_a_thousand_assets_needs_their_number(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    target_id = await api.pool.fetchval(
        """WITH target AS (
             INSERT INTO targets (workspace_id, kind, value) VALUES ($1, 'domain', 'big.test') RETURNING id)
           INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
           SELECT $1, id, n || '.big.test', now(), now() FROM target, generate_series(1, 1001) n
           RETURNING target_id""",
        caller.workspace_id,
    )
    is_deleted = "SELECT deleted_at IS NOT NULL FROM targets"

    refused = await console.submit(f"/targets/{target_id}/delete")
    assert "Type 1001" in text_of(refused, "[role=alert]")
    assert not await api.pool.fetchval(is_deleted)
    await console.submit(refused, {"_typed": "1001"})
    assert await api.pool.fetchval(is_deleted)


async def test_cancelling_over_a_thousand_jobs_needs_their_number(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    run_id = await insert_pending_run(api.pool, caller.workspace_id, 1_001)
    assert (await console.submit(f"/runs/{run_id}/cancel?_typed=1001")).status_code == 422
    refused = await console.submit(f"/runs/{run_id}/cancel", {"_typed": "1000"})
    assert "Type 1001" in text_of(refused, "[role=alert]")
    assert await api.pool.fetchval("SELECT status FROM job_histories") == "running"
    assert "Cancelled" in text_of(await console.submit(refused, {"_typed": "1,001"}), ".badges")


@pytest.mark.core
async def test_audit_export_is_filtered_escaped_bounded_and_audited(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.workspaces.audit_trail._EXPORT_PAGE_SIZE", 1)
    async with signed_in(api, caller.workspace_id, subject="=1+1") as client:
        await client.submit("/workers/pause")
        await run_lanes(api)
        response = await client.submit("/events/export", {"actor": "=1+1"})
        assert response.headers["content-disposition"].startswith("attachment")
        rows = [(row["action"], row["actor"]) for row in csv.DictReader(response.text.splitlines())]
        assert rows == [("member.sign_in", "'=1+1"), ("pause.set", "'=1+1")]
        await run_lanes(api)
        exported = (await client.submit("/events/export?action=audit.", {"format": "ndjson"})).json()
        assert (exported["actor"], exported["data"]["events"]) == ("=1+1", 2)
        whole = await client.submit("/events/export")
        monkeypatch.setattr("runlane.workspaces.audit_trail._EXPORT_PAGE_SIZE", 1)
        assert (await client.submit("/events/export")).text == whole.text


async def test_edit_keeps_the_settings_that_the_form_lacks(caller: Caller, console: ConsoleClient) -> None:
    config = {"repository": "a/b", "labels": ["security"]}
    github = {"kind": "github", "name": "g", "config": config, "secrets": {"token": "t"}}
    path = f"/integrations/{(await caller.http.post('/v1/integrations', json=github)).json()['id']}"

    await console.submit(f"{path}/edit", {"config_repository": "a/c", "secrets_token": "t"})

    assert (await caller.http.get(f"/v1{path}")).json()["config"] == config | {"repository": "a/c"}
