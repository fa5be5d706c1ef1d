"""Create one resource of every type, for tests that call every API operation."""

from collections.abc import Iterator, Mapping
from hashlib import sha256
from uuid import UUID, uuid4

from fastapi.routing import APIRoute

from api.worker_protocol import routes as worker_routes
from runlane.db.connection import Pool
from runlane.scanning.tools.checks import get_release
from runlane.work import large_values
from tests.support.api_harness import ApiHarness, Caller
from tests.support.factories import LOCATE_FINDINGS, insert_related_domain, insert_session
from tests.support.work.work_queue_harness import QueueHarness, item

MANIFEST = {
    "slug": "tenant-echo",
    "name": "Echo",
    "version": get_release(),
    "category": "bench",
    "fans_out": "targets",
    "image": "echo",
    "digest": f"sha256:{'0' * 64}",
    "entrypoint": ["/echo"],
    "input": "stdin",
    "output": "records",
    "network": "none",
}
DEFINITION = {"name": "tenants", "jobs": {"a": {"run": "dnsprobe"}}}
CREATE_REQUESTS: Mapping[str, tuple[str, str, dict[str, object]]] = {
    "window_id": (
        "POST",
        "/v1/blackouts",
        {"starts_at": "2999-01-01T00:00Z", "ends_at": "2999-01-02T00:00Z"},
    ),
    "slug": ("POST", "/v1/connectors", {"manifest": MANIFEST}),
    "definition_id": ("PUT", "/v1/definitions", {"definition": DEFINITION}),
    "declaration_id": ("PUT", "/v1/declarations", {"ports": "1-65535"}),
    "exclusion_id": ("POST", "/v1/exclusions", {"port": 2222}),
    "integration_id": (
        "POST",
        "/v1/integrations",
        {"kind": "webhook", "name": "tenants", "config": {"url": "https://hooks.example.com/tenants"}},
    ),
    "rate_id": ("PUT", "/v1/rate-limits", {"per_second": 9}),
    "name": ("PUT", "/v1/secrets/tenants-own", {"value": "long enough"}),
    "rule_id": ("PUT", "/v1/notifications/rules", {"name": "tenants"}),
    "mute_id": ("POST", "/v1/notifications/mutes", {"types": ["job.*"], "for_s": 3_600}),
    "network_id": ("POST", "/v1/networks", {"name": "tenants", "cidrs": ["10.1.0.0/16"]}),
    "project_id": (
        "POST",
        "/v1/projects",
        {"name": "tenants", "rules": [{"kind": "domain", "value": "x.test"}]},
    ),
    "publication_id": ("POST", "/v1/advisories/publications", {"uri": "https://vendor.example.com/tenants"}),
    "source_id": (
        "PUT",
        "/v1/sources",
        {"name": "tenants", "kind": "list", "url": "https://example.com/tenants"},
    ),
    "member_id": ("POST", "/v1/members", {"email": "ana@tenants.test", "group": "viewers"}),
    "permission_group_id": (
        "PUT",
        "/v1/permission-groups",
        {"name": "tenants", "permissions": ["runs:read"]},
    ),
    "operation_id": ("POST", "/v1/jobs/cancel", {"tool": "nmap"}),
    "run_operation_id": (
        "POST",
        "/v1/run-operations",
        {"action": "cancel", "filter": {"id": [str(UUID(int=1))]}},
    ),
    "pause_id": ("POST", "/v1/pauses", {"toolset": "nmap"}),
}
"""The request that creates each resource, by path parameter name."""

BODIES: Mapping[str, dict[str, object]] = {
    **{path: body for _, path, body in CREATE_REQUESTS.values()},
    "/v1/findings": {"name": "mine", "severity": "low", "location": "mine.test"},
    "/v1/findings/{finding_id}/triage": {"status": "accepted", "reason": "mine"},
    "/v1/integrations/{integration_id}": {"name": "mine"},
    "/v1/integrations/{integration_id}/replay": {"since": "2999-01-01T00:00Z"},
    "/v1/integrations/{integration_id}/backfill": {"since": "2999-01-01T00:00Z"},
    "/v1/members/{member_id}/group": {"group": "viewers"},
    "/v1/members/{member_id}/projects": {"projects": []},
    "/v1/networks/{network_id}": {"name": "mine"},
    "/v1/projects/{project_id}": {"name": "mine"},
    "/v1/schedules/{schedule_id}": {"name": "mine"},
    "/v1/schedules/{schedule_id}/backfill": {"start": "2026-01-01", "end": "2026-01-01"},
    "/v1/findings/triage": {"status": "accepted", "reason": "mine"},
    "/v1/runs": {"definition": DEFINITION},
    "/v1/runs/{run_id}/steps/{step_id}/send": {"value": 1},
    "/v1/runs/{run_id}/steps/{step_id}/settle": {"reason": "mine"},
    "/v1/runs/{run_id}/steps/{step_id}/settle/preview": {"reason": "mine"},
    "/v1/schedules": {"name": "mine", "every_s": 3_600, "definition": DEFINITION},
    "/v1/targets": {"value": "10.1.0.1"},
    "/v1/targets/import": {"text": "10.1.0.2"},
    "/v1/targets/tags": {"add": ["mine"]},
    "/v1/hosts/tags": {"add": ["mine"]},
    "/v1/hosts/{host_id}/annotations": {"tags": ["mine"], "note": "mine"},
    "/v1/related-domains/accept": {"domains": ["related.test"]},
    "/v1/related-domains/reject": {"domains": ["unrelated.test"]},
    "/v1/events": {"name": "invoice.paid", "data": {"id": 1}},
    "/v1/secrets/{name}": {"value": "long enough"},
    "/v1/work-items": {
        "items": [
            {
                "kind": "render_doc",
                "payload": {"doc_id": str(UUID(int=1))},
                "key": "k",
                "label": "s",
                "delay_s": 1,
            }
        ]
    },
}
"""A request body by path, for the operations that need one."""

ENDLESS = {"/v1/events/stream", "/v1/notifications/stream", "/v1/worker/stream"}
"""Routes whose response never ends."""


async def create_resources(harness: ApiHarness, caller: Caller) -> dict[str, str]:
    """Create one resource of every type and return their ids by path parameter name."""
    target = await harness.add_target(caller)
    run = await harness.start_run(caller, target)
    job = (await caller.http.get("/v1/jobs")).json()["items"][0]
    ids = {"target_id": target, "run_id": run, "job_id": job["id"], "step_id": job["step_id"]}
    for name, (method, path, body) in CREATE_REQUESTS.items():
        response = await caller.http.request(method, path, json=body)
        assert response.is_success, (path, response.text)
        created = response.json()
        ids[name] = str(created[name] if name in created else created["id"])
    schedule = {"name": "tenants", "every_s": 3_600, "definition": DEFINITION, "scope": {"targets": [target]}}
    response = await caller.http.post("/v1/schedules", json=schedule)
    ids["schedule_id"] = response.json()["id"]
    sent = await caller.http.post(f"/v1/integrations/{ids['integration_id']}/test")
    ids["import_id"] = (await caller.http.post("/v1/imports")).json()["run_id"]
    ids["delivery_id"] = sent.json()["id"]
    ids["session_id"] = await insert_session(harness.pool, ids["member_id"])
    return ids | await _insert_internal_resources(harness, caller.workspace_id, run)


async def _insert_internal_resources(harness: ApiHarness, workspace_id: UUID, run: str) -> dict[str, str]:
    worker = await harness.pool.fetchval(
        """INSERT INTO workers (tenancy, workspace_id, name, token_digest, slots)
           VALUES ('workspace', $1, 'edge', $2, '{}') RETURNING id""",
        workspace_id,
        uuid4().bytes * 2,
    )
    ids = {"worker_id": str(worker), "screenshot_id": str(uuid4())}
    ids["digest"] = sha256(b'"large"').hexdigest()
    async with harness.pool.acquire() as conn:
        holder = large_values.Holder(workspace_id, UUID(run))
        await large_values.store(conn, holder, {ids["digest"]: '"large"'})
    ids |= await insert_findings(harness, workspace_id)
    await insert_related_domain(harness.pool, workspace_id, "unrelated.test")
    ids["related_id"] = await insert_related_domain(harness.pool, workspace_id, "related.test")
    ids |= await _insert_subject(harness, workspace_id)
    ids |= await _insert_failed_items(harness, workspace_id)
    return ids | await _insert_event_and_dead_letter(harness, workspace_id)


async def insert_findings(harness: ApiHarness, workspace_id: UUID) -> dict[str, str]:
    rows = await harness.pool.fetch(
        """WITH asset AS (
             INSERT INTO assets (workspace_id, target_id, value, addresses, first_seen, last_seen)
             SELECT workspace_id, id, 'found.lab.test', '{}', now(), now() FROM targets
             WHERE workspace_id = $1 ORDER BY id LIMIT 1 RETURNING id
           )
           INSERT INTO vulnerabilities (workspace_id, asset_id, check_id, name, severity, fingerprint,
                                        first_seen, last_seen, tool_id)
           SELECT $1, id, 'c', 'c', 'low', sha256(n::text::bytea), now(), now(), 'dnscheck'
           FROM asset, generate_series(1, 2) n RETURNING id, asset_id""",
        workspace_id,
    )
    await harness.pool.execute(LOCATE_FINDINGS)
    one, other = (str(row["id"]) for row in rows)
    service = await harness.pool.fetchval(
        """INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
           SELECT workspace_id, asset_id, 22, 'tcp', now(), now() FROM vulnerabilities WHERE id = $1
           RETURNING id""",
        one,
    )
    return {
        "finding_id": one,
        "other_finding_id": other,
        "service_id": str(service),
        "host_id": str(rows[0]["asset_id"]),
    }


async def _insert_subject(harness: ApiHarness, workspace_id: UUID) -> dict[str, str]:
    await harness.pool.execute(
        """WITH slot AS (
             INSERT INTO knowledge_slots (workspace_id, subject, predicate, product, accepted, state)
             VALUES ($1, $2, 'severity', '', '{low}', 'agreed')
           ), article AS (INSERT INTO knowledge_articles VALUES ($1, $2, 1, 'text'))
           INSERT INTO knowledge_subjects VALUES ($1, $2, 'Title', false)""",
        workspace_id,
        "CVE-2099-4242",
    )
    return {"subject": "CVE-2099-4242", "revision": "1"}


async def _insert_failed_items(harness: ApiHarness, workspace_id: UUID) -> dict[str, str]:
    queue = QueueHarness(harness.pool, workspace_id)
    one, other = await queue.add(item(1), item(2))
    await queue.fail(*(entry.ref for entry in await queue.claim(2)))
    return {"item_id": str(one), "other_item_id": str(other)}


async def _insert_event_and_dead_letter(harness: ApiHarness, workspace_id: UUID) -> dict[str, str]:
    sequence = 987_654_321
    await harness.pool.execute(
        """INSERT INTO outbox (workspace_id, event_id, type, subject, data, bus_seq)
           VALUES ($1, gen_random_uuid(), 'job.created', 'job/x', '{}', $2)""",
        workspace_id,
        sequence,
    )
    letter = await harness.pool.fetchval(
        """INSERT INTO dead_letters (workspace_id, lane, event_id, bus_seq, type, subject, fields, attempts,
                                     error, first_failed_at)
           VALUES ($1, 'audit', gen_random_uuid(), 1, 'job.failed', 'job/x', '{}', 5, 'no', now())
           RETURNING id""",
        workspace_id,
    )
    return {"event": str(sequence), "letter_id": str(letter), "lane": "audit"}


def operations(harness: ApiHarness) -> Iterator[tuple[str, str]]:
    """Yield the method and path of each API operation."""
    for path, methods in harness.app.openapi()["paths"].items():
        yield from ((method.upper(), path) for method in methods)


def worker_operations() -> Iterator[tuple[str, str]]:
    """Yield the method and path of each operation for scan workers, which the OpenAPI document omits."""
    for route in worker_routes.router.routes:
        assert isinstance(route, APIRoute)
        yield from ((method, route.path) for method in route.methods or ())


def worker_bodies(dispatch_id: str, job_id: str, incarnation: str) -> dict[str, dict[str, object]]:
    """Return a valid body for each worker operation that takes one, about the first attempt of a job."""
    attempt = {"job_id": job_id, "attempt": 1}
    outcome = attempt | {"outcome": "completed", "error": None, "complete": True, "reachable": True}
    results = {"dispatch_id": dispatch_id, "incarnation": incarnation, "category": "bench"}
    process: dict[str, object] = {"name": "host", "toolsets": ["probe"], "slots": {"probe": 2}}
    bodies: dict[str, dict[str, object]] = {
        "/v1/worker/join": process | {"version": get_release(), "incarnation": incarnation},
        "/v1/worker/heartbeat": {"draining": False, "running": [attempt]},
        "/v1/worker/check": {"clock_s": None},
        "/v1/worker/claims": {"dispatch_id": dispatch_id, "claim_key": "key", "slots": 1},
        "/v1/worker/uploads": {"dispatch_id": dispatch_id, "size": 10, "sha256": "0" * 64},
        "/v1/worker/tails": attempt | {"first": 0, "lines": ["line"]},
        "/v1/worker/results": results
        | {"members": [outcome | {"coverage": {}, "argv": None, "tool_version": None}]},
    }
    for kind in ("claims", "results"):
        bodies[f"/v1/worker/bulk-{kind}"] = {"requests": [bodies[f"/v1/worker/{kind}"]]}
    return bodies


async def dump_database(pool: Pool, workspace_id: UUID | None = None) -> dict[str, list[str]]:
    """Return the rows of all tables as sorted text, or only those of one workspace."""
    tables = await pool.fetch(
        """SELECT table_name FROM information_schema.tables t
           WHERE table_schema = 'public' AND table_type = 'BASE TABLE' AND ($1::uuid IS NULL OR EXISTS (
             SELECT FROM information_schema.columns c
             WHERE c.table_name = t.table_name AND c.column_name = 'workspace_id'))""",
        workspace_id,
    )
    where = f"WHERE workspace_id = '{workspace_id}'" if workspace_id else ""
    return {
        name: [row[0] for row in await pool.fetch(f"SELECT t::text FROM {name} t {where} ORDER BY 1")]  # noqa: S608
        for (name,) in tables
    }
