"""Permissions and tenant isolation of every REST operation, worker operation and MCP tool.

New routes and tools are covered automatically. Add a new resource type to `PERMISSION_FAMILIES` and to
`tests.support.api_resources`. `test_authentication` covers callers without a credential.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from typing import Any
from uuid import uuid4

import httpx2
import pytest

from api.mcp.tools import TOOLS
from runlane.core import names
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from runlane_sdk._values.large_values import LARGE_KEY
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.api_resources import (
    BODIES,
    ENDLESS,
    create_resources,
    dump_database,
    operations,
    worker_bodies,
    worker_operations,
)
from tests.support.bus.outbox_edits import on_event_rows
from tests.support.factories import insert_workspace
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.scanner.worker_host import JoinedWorker, claimed_host, joined_host

pytestmark = [pytest.mark.integration, pytest.mark.slow]

# The expected permissions are stated here, independently of the routes that declare them.
PERMISSION_FAMILIES = {
    "targets": "sources targets projects networks related-domains",
    "runs": "runs run-failures run-operations schedules definitions workflows releases held-events "
    "secrets imports",
    "policies": "exclusions blackouts declarations open-ports rate-limits pauses connectors",
    "jobs": "jobs operations backlog",
    "inventory": "hosts services urls findings screenshots report progress statistics workspace",
    "advisories": "advisories",
    "events": "events lanes dead-letters",
    "notifications": "notifications",
    "integrations": "integrations deliveries",
    "work_items": "work-items",
    "workers": "workers queue-workers worker-invitations",
}
"""The resources that `<family>:read` shows and `<family>:write` changes."""

WRITE_PERMISSIONS = {"networks": "workers:write", "secrets": "secrets:write", "imports": "inventory:write"}
ADMIN_PERMISSIONS = {
    "members": "workspace:admin",
    "permission-groups": "workspace:admin",
    "sessions": "workspace:admin",
    "platform": "platform:admin",
}
PATH_PERMISSIONS = {
    "POST /v1/releases/check": "runs:read",
    "POST /v1/releases/check/values": "runs:read",
    "POST /v1/releases/hand-over": "workspace:admin",
    "POST /v1/releases/rollback": "workspace:admin",
    "POST /v1/releases/rollback/preview": "workspace:admin",
    "POST /v1/runs/{run_id}/steps/{step_id}/settle/preview": "work_items:write",
    "POST /v1/runs/{run_id}/steps/{step_id}/approve": "runs:approve",
    "POST /v1/runs/{run_id}/steps/{step_id}/refuse": "runs:approve",
    "GET /v1/runs/{run_id}/logs": "work_items:read",
    "GET /v1/runs/{run_id}/steps/{step_id}": "jobs:read",
    "POST /v1/runs/{run_id}/steps/{step_id}/retry": "work_items:write",
    "POST /v1/runs/{run_id}/steps/{step_id}/settle": "work_items:write",
    "POST /v1/hosts/{host_id}/rescan": "runs:write",
    "POST /v1/findings/{finding_id}/retest": "runs:write",
    "GET /v1/open-ports": "inventory:read",
    "/v1/hosts/tags": "targets:write",
    "/v1/hosts/{host_id}/annotations": "targets:write",
    "/v1/related-domains": "inventory:read",
    "/v1/jobs/{job_id}/remerge": "runs:write",
    "/v1/jobs/{job_id}/rerun": "runs:write",
    "/v1/notifications/read": "notifications:read",
    "/v1/notifications/unread": "notifications:read",
    "/v1/platform/metrics": "platform:metrics",
    "/v1/runs/{run_id}/diff": "inventory:read",
    "/v1/runs/{run_id}/totals": "inventory:read",
    "/v1/runs/{run_id}/workers": "workers:read",
    "/v1/targets/{target_id}/summary": "inventory:read",
}
TOOL_ROUTES = {
    "list_work_items": ("GET", "/v1/work-items"),
    "get_work_item": ("GET", "/v1/work-items/{item_id}"),
    "retry_work_item": ("POST", "/v1/work-items/{item_id}/retry"),
    "search_advisories": ("GET", "/v1/advisories/search"),
    "list_findings": ("GET", "/v1/findings"),
    "get_finding": ("GET", "/v1/findings/{finding_id}"),
    "list_services": ("GET", "/v1/services"),
    "get_service": ("GET", "/v1/services/{service_id}"),
    "list_hosts": ("GET", "/v1/hosts"),
    "start_run": ("POST", "/v1/runs"),
    "get_run": ("GET", "/v1/runs/{run_id}"),
    "retest_finding": ("POST", "/v1/findings/{finding_id}/retest"),
    "get_retest": ("GET", "/v1/findings/{finding_id}/retest"),
}
REFERENCES = {
    "base": "run_id",
    "caused_by": "item_id",
    "corrects": "run_id",
    "domains": "related_id",
    "findings": "finding_id",
    "job": "job_id",
    "network": "network_id",
    "network_id": "network_id",
    "rule": "rule_id",
    "run": "run_id",
    "run_ids": "run_id",
    "service": "service_id",
    "services": "service_id",
    "target": "target_id",
    "target_id": "target_id",
    "scope": "target_id",
    "host_id": "host_id",
    "worker": "worker_id",
}
"""The resource that a body field or query parameter of this name refers to."""

SELECTIONS = {
    "runs": "run_id",
    "run-failures": "run_id",
    "work-items": "item_id",
    "dead-letters": "letter_id",
    "notifications": "notification_id",
}
"""The resource that the fields `ids` and `up_to` select, by the first path segment."""

MAKES_ITS_OWN = {("PUT", "/v1/secrets/{name}")}
NOT_A_DOCUMENT = {
    "/v1/jobs/{job_id}/tail",
    "/v1/screenshots/{screenshot_id}/image",
    "/v1/jobs/{job_id}/result",
}
"""Routes that return no JSON document, even to the owner."""


def expected_permission(method: str, path: str) -> str:
    resource = path.split("/")[2]
    if (
        permission := PATH_PERMISSIONS.get(f"{method} {path}")
        or PATH_PERMISSIONS.get(path)
        or ADMIN_PERMISSIONS.get(resource)
    ):
        return permission
    (family,) = (family for family, resources in PERMISSION_FAMILIES.items() if resource in resources.split())
    if method == "GET":
        return "runs:read" if family == "policies" else f"{family}:read"
    return WRITE_PERMISSIONS.get(resource, f"{family}:write")


def authenticated_operations(api: ApiHarness) -> list[tuple[str, str]]:
    return [(method, path) for method, path in operations(api) if path.startswith("/v1/")]


def unknown_ids() -> Mapping[str, str]:
    fixed = {"slug": "none", "name": "none", "step_id": "none", "lane": "none", "subject": "CVE-2099-0001"}
    return defaultdict(
        lambda: str(uuid4()), fixed | {"event": "987654320", "revision": "1", "digest": "0" * 64}
    )


async def call(
    http: httpx2.AsyncClient,
    method: str,
    path: str,
    ids: Mapping[str, str],
    fields: Mapping[str, object] | None = None,
    query: Mapping[str, str] | None = None,
) -> httpx2.Response:
    """Call an operation with the given resource ids, extra body fields and query parameters."""
    headers = {"If-Match": '"1"'} if method == "PATCH" else {}
    body = {**BODIES.get(path, {}), **(fields or {})} if method not in {"GET", "DELETE"} else None
    return await http.request(method, path.format_map(ids), json=body, headers=headers, params=query)


async def call_tool(http: httpx2.AsyncClient, tool: str, ids: Mapping[str, str]) -> httpx2.Response:
    path = TOOL_ROUTES[tool][1]
    arguments: dict[str, object] = (
        {"id": ids[path.partition("{")[2].partition("}")[0]]} if "{" in path else {}
    )
    if tool == "search_advisories":
        arguments = {"q": ids["subject"]}
    if tool == "start_run":
        arguments = {"scope": {"targets": [ids["target_id"]]}}
    params = {"name": tool, "arguments": arguments}
    message = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
    return await http.post(names.MCP_PATH, json=message, headers={"Accept": "application/json"})


async def call_as_worker(
    harness: WorkerHarness, host: JoinedWorker, method: str, path: str, body: object = None
) -> httpx2.Response:
    headers = {
        "Authorization": f"Bearer {host.joined.token}",
        names.WORKER_INCARNATION_HEADER: host.incarnation,
    }
    async with httpx2.AsyncClient(base_url=harness.settings.api_url, trust_env=False) as http:
        return await http.request(method, path, json=body, headers=headers)


def test_every_operation_documents_the_expected_permission(api: ApiHarness) -> None:
    paths = api.app.openapi()["paths"]

    for method, path in authenticated_operations(api):
        assert paths[path][method.lower()]["security"] == [{"ApiKey": [expected_permission(method, path)]}], (
            path
        )


async def test_every_operation_needs_exactly_its_permission(api: ApiHarness, caller: Caller) -> None:
    by_permission = defaultdict(list)
    for method, path in authenticated_operations(api):
        by_permission[expected_permission(method, path)].append((method, path))

    for permission, requests in by_permission.items():
        others: list[str] = [other for other in Permission if other != permission]
        if permission.startswith("platform:"):  # `platform:admin` includes the other platform permissions.
            others = ["*", *(other for other in others if other != Permission.PLATFORM_ADMIN)]
        async with (
            api.caller_in(caller.workspace_id, others) as without,
            api.caller_in(caller.workspace_id, [permission]) as only,
        ):
            for method, path in requests:
                refused = await call(without.http, method, path, unknown_ids())
                assert refused.status_code == 403, (method, path)
                assert permission in refused.json()["detail"]
                if path not in ENDLESS:
                    query = {"create_targets": "false"} if path == "/v1/imports" else None
                    allowed = await call(only.http, method, path, unknown_ids(), query=query)
                    assert allowed.status_code not in {401, 500}, (method, path, allowed.text)
                    assert "key.permission" not in allowed.text, (method, path)


async def test_platform_key_cannot_use_workspace_operations(api: ApiHarness) -> None:
    async with api.pool.acquire() as conn:
        key = await create_key(
            conn, NewKey("platform", None, list(Permission)), api.app.state.resources.pepper
        )

    async with api.client(key.plaintext) as http:
        for method, path in authenticated_operations(api):
            if not path.startswith("/v1/platform/"):
                assert_problem(await call(http, method, path, unknown_ids()), 403, "key.permission")
        for tool in TOOLS:
            assert "key.permission" in (await call_tool(http, tool, unknown_ids())).text, tool


async def test_every_tool_needs_exactly_the_permission_of_its_route(api: ApiHarness, caller: Caller) -> None:
    ids = await create_resources(api, caller)

    for tool in TOOLS:
        permission = expected_permission(*TOOL_ROUTES[tool])
        async with (
            api.caller_in(
                caller.workspace_id, [other for other in Permission if other != permission]
            ) as without,
            api.caller_in(caller.workspace_id, [permission]) as only,
        ):
            refused = (await call_tool(without.http, tool, ids)).json()["result"]
            allowed = (await call_tool(only.http, tool, ids)).json()["result"]
        assert refused["isError"], tool
        assert permission in refused["content"][0]["text"]
        assert not allowed.get("isError"), allowed


async def test_tools_hide_resources_of_another_workspace(api: ApiHarness, caller: Caller) -> None:
    async with api.caller("theirs") as theirs:
        ids = await create_resources(api, theirs)
    before = await dump_database(api.pool, theirs.workspace_id)

    for tool in TOOLS:
        result = (await call_tool(caller.http, tool, ids)).json()["result"]
        if "{" in TOOL_ROUTES[tool][1] or tool == "start_run":
            assert ".not_found" in result["content"][0]["text"], tool
        else:
            assert not any(result["structuredContent"].values()), tool
    assert await dump_database(api.pool, theirs.workspace_id) == before


async def test_worker_operations_reject_api_keys(api: ApiHarness, caller: Caller) -> None:
    permissions = [permission for permission in Permission if permission is not Permission.WORKER_JOIN]
    async with (
        api.caller_in(caller.workspace_id, ["*", *permissions]) as without,
        api.caller_in(caller.workspace_id, [Permission.WORKER_JOIN]) as enroller,
    ):
        for method, path in worker_operations():
            if path == "/v1/worker/join":
                assert_problem(await without.http.request(method, path), 403, "key.permission")
                continue
            for holder in (without, enroller):
                assert_problem(await holder.http.request(method, path), 401, "worker.token")


async def test_worker_token_is_rejected_outside_worker_operations(
    api: ApiHarness, deployment: WorkerHarness
) -> None:
    async with joined_host(deployment) as host, api.client(host.joined.token) as http:
        for method, path in [*authenticated_operations(api), ("POST", names.MCP_PATH)]:
            assert (await call(http, method, path, unknown_ids())).status_code == 401, (method, path)


@pytest.mark.parametrize("is_shared", [False, True], ids=["of another workspace", "shared"])
async def test_worker_cannot_touch_jobs_outside_its_queues(
    deployment: WorkerHarness, is_shared: bool
) -> None:
    workspace_id = None if is_shared else await insert_workspace(deployment.pool, "other")
    async with deployment.pool.acquire() as conn:
        pepper = deployment.settings.key_pepper.get_secret_value().encode()
        key = await create_key(conn, NewKey("enroll", workspace_id, [Permission.WORKER_JOIN]), pepper)
    skipped = {"/v1/worker/join", "/v1/worker/stream"}  # They take no id.
    last = ("POST", "/v1/worker/leave")
    requests = [entry for entry in worker_operations() if entry[1] not in skipped and entry != last]

    async with (
        claimed_host(deployment, 1) as (owner, dispatch_id, claimed),
        joined_host(deployment, key.plaintext, owner.incarnation) as intruder,
    ):
        job_id = claimed.jobs[0].job_id
        bodies = worker_bodies(dispatch_id, job_id, owner.incarnation)
        before = await dump_database(deployment.pool, deployment.workspace_id)
        responses = {
            path.rpartition("/")[2]: await call_as_worker(
                deployment, intruder, method, path, bodies.get(path)
            )
            for method, path in [*requests, last]
        }
        after = await dump_database(deployment.pool, deployment.workspace_id)
        path = "/v1/worker/results"
        owned = await call_as_worker(deployment, owner, "POST", path, bodies[path])

    assert after == before
    assert not [name for name, response in responses.items() if response.status_code in {401, 422, 500}]
    assert_problem(responses["claims"], 403, "worker.queue")
    assert_problem(responses["uploads"], 403, "worker.queue")
    assert responses["heartbeat"].json()["cancel"] == [{"job_id": job_id, "attempt": 1}]
    assert responses["results"].json() == {"accepted": [], "stale": [job_id]}
    assert responses["bulk-claims"].json() == {"responses": [None]}
    assert responses["bulk-results"].json() == {"responses": [responses["results"].json()]}
    assert owned.json() == {"accepted": [job_id], "stale": []}


async def insert_notification(api: ApiHarness, recipient: Caller) -> str:
    notification_id = await api.pool.fetchval(
        """INSERT INTO notifications (workspace_id, recipient, type, severity, subject, data, digest_key,
                                      is_digest, events, event_ids, occurred_at)
           VALUES ($1, 'test', 'job.failed', 'info', 'job/x', '{}', 'key', false, 1, ARRAY[uuidv7()], now())
           RETURNING id""",
        recipient.workspace_id,
    )
    return str(notification_id)


def list_references(api: ApiHarness) -> Iterator[tuple[str, str, str, str, Any]]:
    """Yield the method, path, location, name and schema of each query parameter and body field with an id."""
    document = api.app.openapi()
    for method, path in authenticated_operations(api):
        operation = document["paths"][path][method.lower()]
        inputs = [(p["in"], p["name"], p["schema"]) for p in operation.get("parameters", ())]
        body = (
            operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema", {})
        )
        if reference := body.get("anyOf", [body])[0].get("$ref"):
            properties = document["components"]["schemas"][reference.rpartition("/")[2]]["properties"]
            inputs += [("body", name, schema) for name, schema in properties.items()]
        for location, name, schema in inputs:
            is_id = name in REFERENCES or name == "ids" or "uuid" in str(schema)
            if (
                is_id
                and location in {"query", "body"}
                and not path.startswith(("/v1/platform/", "/v1/members"))
            ):
                yield method, path, location, name, schema


async def test_id_of_another_workspace_in_a_body_or_query_acts_like_an_unknown_id(
    api: ApiHarness, caller: Caller
) -> None:
    async with api.caller("theirs") as theirs:
        foreign = await create_resources(api, theirs)
    foreign["notification_id"] = await insert_notification(api, theirs)
    await api.pool.execute(
        on_event_rows("UPDATE outbox SET bus_seq = bus_seq - 1")
    )  # `create_resources` reuses its number.
    own = await create_resources(api, caller)
    before = await dump_database(api.pool, theirs.workspace_id)

    async def outcome(method: str, path: str, location: str, name: str, schema: Any, value: str) -> object:
        if location == "query":
            response = await call(caller.http, method, path, own, query={name: value})
        elif name == "scope":
            response = await call(caller.http, method, path, own, {name: {"targets": [value]}})
        else:
            response = await call(
                caller.http, method, path, own, {name: [value] if "array" in str(schema) else value}
            )
        assert response.status_code < 500, (method, path, name)
        assert not [leaked for leaked in secret_ids if leaked != value and leaked in response.text]
        return response.status_code, response.json().get("code") if response.is_error else None

    secret_ids = [value for value in foreign.values() if value not in own.values()]
    references = list(list_references(api))
    for reference in references:
        _, path, _, name, _ = reference
        resource = REFERENCES.get(name) or SELECTIONS[path.split("/")[2]]
        unknown = await outcome(*reference, str(uuid4()))
        assert await outcome(*reference, foreign[resource]) == unknown, reference

    assert len(references) > 50
    assert await dump_database(api.pool, theirs.workspace_id) == before


async def test_operations_reject_ids_of_another_workspace(api: ApiHarness) -> None:
    async with api.caller("ours") as ours, api.caller("theirs") as theirs:
        ids = await create_resources(api, theirs) | {"workspace_id": str(theirs.workspace_id)}
        named = [entry for entry in operations(api) if "{" in entry[1] and entry not in MAKES_ITS_OWN]
        gate = {"name": "gate", "jobs": {ids["step_id"]: {"run": "approval"}}}
        waiting = (await theirs.http.post("/v1/runs", json={"definition": gate})).json()["run_id"]
        ids_by_path = {path: ids for _, path in named}
        ids_by_path["/v1/runs/{run_id}/steps/{step_id}/approval"] = ids | {"run_id": waiting}
        request = {"definition": gate, "input": {"text": "x" * 100_000}}
        large = (await theirs.http.post("/v1/runs", json=request)).json()["run_id"]
        digest = (await theirs.http.get(f"/v1/runs/{large}")).json()["input"]["text"][LARGE_KEY]
        ids_by_path["/v1/runs/{run_id}/values/{digest}"] = {"run_id": large, "digest": digest}
        before = await dump_database(api.pool, theirs.workspace_id)
        responses = {
            (method, path): await call(ours.http, method, path, ids_by_path[path]) for method, path in named
        }
        assert await dump_database(api.pool, theirs.workspace_id) == before
        owned = {
            path: (await call(theirs.http, "GET", path, ids_by_path[path])).status_code
            for method, path in named
            if method == "GET" and path not in NOT_A_DOCUMENT
        }

    wrong = {
        entry: response.text
        for entry, response in responses.items()
        if response.status_code != (403 if entry[1].startswith("/v1/platform/") else 404)
    }
    assert not wrong
    assert len(named) > 40
    assert set(owned.values()) == {200}, owned


async def test_lists_hide_resources_of_another_workspace(api: ApiHarness) -> None:
    async with api.caller("ours") as ours, api.caller("theirs") as theirs:
        ids = await create_resources(api, theirs)
        listed_by = {path for method, path in operations(api) if method == "GET" and "{" not in path}
        paths = sorted(listed_by - ENDLESS)
        hidden = {path: (await ours.http.get(path)).text for path in paths}
        shown = "".join([(await theirs.http.get(path)).text for path in paths])

    unlisted = ("revision", "screenshot_id", "step_id", "delivery_id", "lane", "digest")
    listed = set(ids.values()) - {ids[name] for name in unlisted}
    assert not [thing for thing in listed if thing not in shown]
    assert not [(path, thing) for path, text in hidden.items() for thing in listed if thing in text]
