"""Every API operation that changes something publishes an event.

A new route must be in `CALLS` or `SILENT`, or have a test marked `checks_route_event`.
"""

import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

import httpx2
import pytest

from runlane.db.connection import Pool
from runlane.workspaces.api_keys import NewKey, Permission, check_pepper, create_key
from tests.support.api_harness import ApiHarness, Caller
from tests.support.api_resources import DEFINITION, MANIFEST, create_resources, operations
from tests.support.paths import ROOT

pytestmark = pytest.mark.integration


WORKER_ACTS = ("rotate", "drain", "undrain", "revoke")

SILENT: Mapping[str, str] = {
    **{
        f"POST /v1/platform/workers/{{worker_id}}/{act}": "a shared worker belongs to no workspace"
        for act in WORKER_ACTS
    },
    "DELETE /v1/platform/workers/{worker_id}": "a shared worker belongs to no workspace",
    "POST /v1/releases/check": "it only reads, but its request is too large for a URL",
    "POST /v1/releases/check/values": "it only reads, but its request is too large for a URL",
    **{
        f"POST /v1/{action}/preview": "a preview changes nothing"
        for action in (
            "runs/replace",
            "runs/{run_id}/cancel",
            "runs/{run_id}/rerun",
            "runs/{run_id}/steps/{step_id}/cancel",
            "runs/{run_id}/steps/{step_id}/settle",
            "releases/rollback",
            "platform/releases/rollback",
        )
    },
    "POST /v1/notifications/read": "read marks are private to the recipient",
    "POST /v1/notifications/unread": "read marks are private to the recipient",
    "POST /v1/integrations/{integration_id}/test": "the test is recorded as a delivery",
    "POST /v1/platform/secrets/rotate": "re-encryption changes no value",
    "POST /v1/platform/summaries/rebuild": "only derived data is recomputed",
    "POST /v1/platform/dead-letters/purge": "the entries have no workspace, so the purge is only logged",
}
"""Operations that publish no event, with the reason."""

EVENT_MARKER = re.compile(r'^@pytest\.mark\.checks_route_event\("([^"]+)"\)', re.MULTILINE)

CALLS: tuple[tuple[str, dict[str, object] | None], ...] = (
    ("POST /v1/targets", {"value": "sample.test"}),
    ("POST /v1/targets/import", {"format": "csv", "text": "value\nmore.test\n"}),
    ("POST /v1/imports", {"ip": "127.0.0.9", "port": 80}),
    ("POST /v1/findings", {"name": "Weak", "severity": "low", "location": "more.test"}),
    ("POST /v1/targets/tags", {"scope": {"targets": ["{target_id}"]}, "add": ["sample"]}),
    ("POST /v1/hosts/tags", {"scope": {"targets": ["{target_id}"]}, "add": ["sample"]}),
    ("POST /v1/hosts/{host_id}/annotations", {"note": "sample"}),
    ("POST /v1/related-domains/reject", {"domains": ["{related_id}"]}),
    ("POST /v1/related-domains/accept", {"domains": ["{related_id}"]}),
    ("POST /v1/networks", {"name": "sample", "cidrs": ["10.2.0.0/16"]}),
    ("PATCH /v1/networks/{network_id}", {"name": "renamed"}),
    ("DELETE /v1/networks/{network_id}", None),
    ("POST /v1/worker-invitations", {}),
    ("POST /v1/advisories/publications", {"uri": "https://vendor.example.com/sample"}),
    ("DELETE /v1/advisories/publications/{publication_id}", None),
    ("POST /v1/advisories/settings", {"daily_tokens": 5}),
    ("POST /v1/advisories/refresh", None),
    ("POST /v1/advisories/reprocess", None),
    ("POST /v1/projects", {"name": "sample", "rules": [{"kind": "domain", "value": "y.test"}]}),
    ("PATCH /v1/projects/{project_id}", {"name": "renamed"}),
    ("DELETE /v1/projects/{project_id}", None),
    ("PUT /v1/sources", {"name": "logs", "kind": "certificate_transparency", "zones": ["y.test"]}),
    ("POST /v1/sources/{source_id}/sync", None),
    ("DELETE /v1/sources/{source_id}", None),
    ("POST /v1/members", {"email": "bo@sample.test", "group": "viewers"}),
    ("PUT /v1/members/{member_id}/group", {"group": "analysts"}),
    ("PUT /v1/members/{member_id}/projects", {"projects": []}),
    ("POST /v1/members/{member_id}/sign-in-link", None),
    ("DELETE /v1/sessions/{session_id}", None),
    ("DELETE /v1/members/{member_id}", None),
    ("PUT /v1/permission-groups", {"name": "sample", "permissions": ["runs:read"]}),
    ("DELETE /v1/permission-groups/{permission_group_id}", None),
    ("PUT /v1/definitions", {"definition": {**DEFINITION, "name": "sample"}}),
    ("DELETE /v1/definitions/{definition_id}", None),
    ("POST /v1/connectors", {"manifest": {**MANIFEST, "slug": "sample-echo"}}),
    ("POST /v1/connectors/{slug}/disable", None),
    ("POST /v1/connectors/{slug}/enable", None),
    ("POST /v1/platform/connectors", {"manifest": {**MANIFEST, "slug": "shared-echo"}}),
    ("POST /v1/platform/connectors/shared-echo/disable", None),
    ("POST /v1/platform/connectors/shared-echo/enable", None),
    ("PUT /v1/secrets/{name}", {"value": "another value"}),
    ("DELETE /v1/secrets/{name}", None),
    ("PATCH /v1/integrations/{integration_id}", {"name": "renamed"}),
    ("POST /v1/integrations/{integration_id}/rotate", None),
    ("POST /v1/deliveries/{delivered_id}/replay", None),
    ("POST /v1/integrations/{integration_id}/replay", {"since": "2026-01-01T00:00Z"}),
    ("POST /v1/integrations/{integration_id}/disable", None),
    ("POST /v1/integrations/{integration_id}/enable", None),
    ("DELETE /v1/integrations/{integration_id}", None),
    ("POST /v1/schedules", {
        "name": "sample", "every_s": 3_600, "definition": DEFINITION, "scope": {"targets": ["{target_id}"]},
    }),
    ("PATCH /v1/schedules/{schedule_id}", {"name": "renamed"}),
    ("POST /v1/schedules/{schedule_id}/run", None),
    ("POST /v1/schedules/{schedule_id}/backfill", {"start": "2026-01-01", "end": "2026-01-01"}),
    ("DELETE /v1/schedules/{schedule_id}/backfill", None),
    ("POST /v1/schedules/{schedule_id}/pause", None),
    ("POST /v1/schedules/{schedule_id}/resume", None),
    ("DELETE /v1/schedules/{schedule_id}", None),
    ("PUT /v1/notifications/rules", {"name": "sample"}),
    ("DELETE /v1/notifications/rules/{rule_id}", None),
    ("POST /v1/notifications/mutes", {"types": ["scan.*"], "for_s": 3_600}),
    ("DELETE /v1/notifications/mutes/{mute_id}", None),
    ("POST /v1/pauses", {"toolset": "probe"}),
    ("DELETE /v1/pauses/{pause_id}", None),
    ("POST /v1/platform/pauses", None),
    ("DELETE /v1/platform/pauses/{made}", None),
    ("PUT /v1/rate-limits", {"per_second": 7}),
    ("DELETE /v1/rate-limits/{rate_id}", None),
    ("PUT /v1/platform/rate-limits", {"per_second": 7}),
    ("DELETE /v1/platform/rate-limits/{made}", None),
    ("POST /v1/exclusions", {"port": 2223}),
    ("DELETE /v1/exclusions/{exclusion_id}", None),
    ("POST /v1/platform/exclusions", {"scope": {"hosts": ["*.never.test"]}}),
    ("DELETE /v1/platform/exclusions/{made}", None),
    ("POST /v1/blackouts", {"starts_at": "2040-01-01T00:00Z", "ends_at": "2040-01-02T00:00Z"}),
    ("DELETE /v1/blackouts/{window_id}", None),
    ("PUT /v1/declarations", {"ports": "443"}),
    ("POST /v1/open-ports/decisions", {"services": ["{service_id}"], "choice": "private"}),
    ("DELETE /v1/declarations/{declaration_id}", None),
    ("POST /v1/findings/{finding_id}/triage", {"status": "confirmed", "reason": "seen"}),
    ("POST /v1/integrations", {
        "kind": "github", "name": "issues", "config": {"repository": "a/b"}, "secrets": {"token": "t"},
    }),
    ("POST /v1/findings/{finding_id}/tickets", {}),
    ("POST /v1/findings/triage", {
        "findings": ["{finding_id}", "{other_finding_id}"], "status": "accepted", "reason": "seen",
    }),
    ("POST /v1/platform/lanes/{lane}/pause", {"reason": "a test"}),
    ("POST /v1/platform/lanes/{lane}/resume", None),
    ("POST /v1/dead-letters/redrive", {"lane": "audit"}),
    ("POST /v1/dead-letters/purge", {"lane": "audit"}),
    ("POST /v1/runs", {"definition": "domain_discovery", "scope": {"targets": ["{target_id}"]}}),
    ("POST /v1/runs/{run_id}/pause", None),
    ("POST /v1/runs/{run_id}/resume", None),
    ("POST /v1/jobs/{job_id}/cancel", None),
    ("POST /v1/jobs/{job_id}/rerun", None),
    ("POST /v1/jobs/cancel", {"run": "{run_id}"}),
    ("POST /v1/runs/{run_id}/steps/{step_id}/cancel", None),
    ("POST /v1/runs/{run_id}/cancel", None),
    ("POST /v1/run-operations", {"action": "cancel", "filter": {"id": ["{run_id}"]}}),
    ("POST /v1/runs/{run_id}/rerun", None),
    ("POST /v1/hosts/{host_id}/rescan", None),
    ("POST /v1/findings/{finding_id}/retest", None),
    *((f"POST /v1/workers/{{worker_id}}/{act}", None) for act in WORKER_ACTS),
    ("DELETE /v1/workers/{worker_id}", None),
    ("POST /v1/work-items/{item_id}/retry", None),
    ("POST /v1/work-items/{item_id}/cancel", None),
    ("POST /v1/work-items/retry", {"ids": ["{other_item_id}"]}),
    ("POST /v1/work-items/cancel", {"ids": ["{other_item_id}"]}),
)  # fmt: skip
"""Ordered so that each call has something to change. `{made}` is the id in the previous response."""


@asynccontextmanager
async def operator(api: ApiHarness, pool: Pool) -> AsyncIterator[httpx2.AsyncClient]:
    pepper = check_pepper(api.settings.key_pepper.get_secret_value())
    async with pool.acquire() as conn, conn.transaction():
        key = await create_key(conn, NewKey("ops", None, [Permission.PLATFORM_ADMIN]), pepper)
    async with api.client(key.plaintext) as http:
        yield http


async def create_fixtures(api: ApiHarness, caller: Caller, pool: Pool) -> dict[str, str]:
    """Create one resource of each type, two finished deliveries and a lane."""
    ids = await create_resources(api, caller)
    await pool.execute("INSERT INTO lane_checkpoints (lane) VALUES ('audit')")
    delivered = """
    INSERT INTO deliveries (workspace_id, integration_id, event_id, type, subject, sequence, body, state,
                            ended_at)
    VALUES ($1, $2, gen_random_uuid(), 'job.failed', 'job/x', 1, '{}', 'delivered', now()) RETURNING id
    """
    for _ in range(2):
        created = await pool.fetchval(delivered, caller.workspace_id, ids["integration_id"])
    return ids | {"delivered_id": str(created)}


def filled(value: object, ids: Mapping[str, str]) -> object:
    if isinstance(value, str):
        return value.format_map(ids) if value.startswith("{") else value
    if isinstance(value, list):
        return [filled(entry, ids) for entry in value]
    return {name: filled(entry, ids) for name, entry in value.items()} if isinstance(value, dict) else value


def to_openapi_route(route: str) -> str:
    """Return the route as the OpenAPI document spells it."""
    method, path = route.split(" ")
    parts = path.replace("{delivered_id}", "{delivery_id}").replace("/shared-echo/", "/{slug}/").split("/")
    kinds = {
        "pauses": "pause_id",
        "rate-limits": "rate_id",
        "exclusions": "exclusion_id",
    }
    named = [
        f"{{{kinds[before]}}}" if part == "{made}" else part
        for before, part in zip(["", *parts], parts, strict=False)
    ]
    return f"{method} {'/'.join(named)}"


@pytest.mark.core
async def test_every_mutating_request_publishes_an_event(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    ids = await create_fixtures(api, caller, pool)
    silent, refused = [], {}
    async with operator(api, pool) as ops:
        for route, body in CALLS:
            method, path = route.split(" ")
            client = ops if path.startswith("/v1/platform/") else caller.http
            headers = {"If-Match": '"1"'} if method == "PATCH" else {}
            before = await pool.fetchval("SELECT count(*) FROM outbox")
            response = await client.request(
                method, path.format_map(ids), json=filled(body, ids), headers=headers
            )
            if not response.is_success:
                refused[route] = response.text
                continue
            ids["made"] = str(response.json().get("id"))
            if await pool.fetchval("SELECT count(*) FROM outbox") == before:
                silent.append(route)

    assert not refused
    assert not silent


def test_every_mutating_operation_is_covered(api: ApiHarness) -> None:
    changing = {f"{method} {path}" for method, path in operations(api) if method != "GET"}
    called = {to_openapi_route(route) for route, _ in CALLS}
    # Read the sources, because pytest may have collected only this file.
    files = (ROOT / "tests/integration").rglob("test_*.py")
    marked = {route for file in files for route in EVENT_MARKER.findall(file.read_text())}

    assert called | SILENT.keys() | marked == changing
    assert not called & (SILENT.keys() | marked)
