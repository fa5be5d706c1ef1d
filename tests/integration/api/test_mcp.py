"""The MCP tools for work items, called through the official client."""

import asyncio
import itertools
import json
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Literal
from uuid import UUID, uuid4

import httpx2
import pytest
import pytest_asyncio

from api.mcp.tools import TOOLS
from api.middleware import MAX_BODY_BYTES
from runlane.core import names
from runlane.db.connection import Pool, encode_json
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, open_api, served
from tests.support.api_resources import create_resources
from tests.support.waiting import WAIT_S
from tests.support.work.work_queue_harness import QueueHarness, item

if TYPE_CHECKING:  # The SDK is slow to import, and every test process collects this module.
    from mcp import Client

pytestmark = [pytest.mark.integration, pytest.mark.slow]

LIST = {
    "jsonrpc": "2.0",
    "id": 1,
    "method": "tools/call",
    "params": {"name": "list_work_items", "arguments": {}},
}
AGENTS = 10


class Replicas(httpx2.AsyncHTTPTransport):
    """A round-robin load balancer without session affinity."""

    def __init__(self, urls: Sequence[str]) -> None:
        super().__init__(verify=False)  # there is no TLS, and its certificates take long to load
        self._next = itertools.cycle(httpx2.URL(url) for url in urls)

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        request.url = request.url.copy_with(port=next(self._next).port)
        return await super().handle_async_request(request)


@pytest_asyncio.fixture
async def url(api: ApiHarness) -> AsyncIterator[str]:
    async with served(api.app) as url:
        yield url


@pytest.fixture
def queue(pool: Pool, caller: Caller) -> QueueHarness:
    return QueueHarness(pool, caller.workspace_id)


@asynccontextmanager
async def agent(key: str, *urls: str, mode: Literal["auto", "legacy"] = "auto") -> AsyncIterator[Client]:
    """Connect an MCP client. The `legacy` mode uses the initialization handshake."""
    from mcp import Client
    from mcp.client.streamable_http import streamable_http_client

    headers = {"Authorization": f"Bearer {key}"}
    async with (
        httpx2.AsyncClient(transport=Replicas(urls), headers=headers, timeout=WAIT_S) as http,
        Client(streamable_http_client(urls[0] + names.MCP_PATH, http_client=http), mode=mode) as client,
    ):
        yield client


async def call_tool(client: Client, tool: str, **arguments: object) -> Any:
    """Call a tool and return its result."""
    result = await client.call_tool(tool, arguments)
    assert not result.is_error, result.content
    assert json.loads(result.content[0].text) == result.structured_content  # type: ignore[union-attr]  # one text
    return result.structured_content


async def call_failing_tool(client: Client, tool: str, **arguments: object) -> dict[str, Any]:
    """Call a tool that must fail and return its problem document."""
    result = await client.call_tool(tool, arguments)
    assert result.is_error, result.structured_content
    problem: dict[str, Any] = json.loads(result.content[0].text)  # type: ignore[union-attr]  # one text
    return problem


async def failed_item(queue: QueueHarness, **changes: object) -> str:
    (added,) = await queue.add(item(**changes))
    await queue.fail(await queue.claim_one(), error="disk is full")
    return str(added)


@pytest.mark.parametrize("mode", ["auto", "legacy"])
async def test_failed_item_can_be_listed_inspected_and_retried(
    url: str, caller: Caller, queue: QueueHarness, mode: Literal["auto", "legacy"]
) -> None:
    failed = await failed_item(queue)
    await queue.add(item())

    async with agent(caller.key, url, mode=mode) as client:
        page = await call_tool(client, "list_work_items", status="failed")
        shown = await call_tool(client, "get_work_item", id=page["items"][0]["id"])
        done = await call_tool(client, "retry_work_item", id=f"work_item:{failed}", reason="disk is fixed")
        after = await call_tool(client, "get_work_item", id=f"work_item:{failed}")

    assert [(entry["id"], entry["last_error"]) for entry in page["items"]] == [(failed, "disk is full")]
    assert (shown["id"], shown["last_error"], shown["partial"]) == (failed, "disk is full", [])
    assert [entry["outcome"] for entry in shown["attempt_history"]] == ["failed"]
    assert (done["id"], done["status"], done["changed"]) == (failed, "runnable", True)
    assert "queued, not done" in done["note"]
    assert (after["status"], after["last_error"], after["failures"]) == ("runnable", None, 0)
    assert (page["items"][0]["attempts"], after["attempts"]) == (1, 0)


async def test_retry_is_audited_like_the_rest_route(
    url: str, caller: Caller, queue: QueueHarness, pool: Pool
) -> None:
    first, second = [await failed_item(queue) for _ in range(2)]

    await caller.http.post(f"/v1/work-items/{first}/retry", json={"reason": "fixed"})
    async with agent(caller.key, url) as client:
        await call_tool(client, "retry_work_item", id=second, reason="fixed")

    acts = await pool.fetch(
        """SELECT data, attributes ->> 'actorid' AS key_id FROM outbox
           WHERE type = 'operator.acted' ORDER BY id"""
    )
    assert acts[0] == acts[1]
    assert (acts[1]["data"]["action"], acts[1]["data"]["reason"]) == ("work.retry", "fixed")
    assert acts[1]["key_id"] == str(await pool.fetchval("SELECT id FROM api_keys"))


async def test_list_supports_filters_and_pagination(url: str, caller: Caller, queue: QueueHarness) -> None:
    added = [str(entry) for entry in await queue.add(*(item(label="doc/1") for _ in range(3)), item())]

    async with agent(caller.key, url) as client:
        first = await call_tool(client, "list_work_items", label="doc/1", limit=2)
        rest = await call_tool(client, "list_work_items", label="doc/1", limit=2, after=first["next"])
        none = await call_tool(client, "list_work_items", kind="extract_assertions")

    assert [entry["id"] for entry in first["items"] + rest["items"]] == added[2::-1]
    assert (rest["next"], none["items"]) == (None, [])


async def test_large_item_history_is_truncated(url: str, caller: Caller, queue: QueueHarness) -> None:
    error = "no disk. " * 400
    (large,) = await queue.add(item(payload=encode_json({"text": "x" * 200_000})))
    await queue.add(*(item(after=(large,), priority=1) for _ in range(30)))
    for _ in range(12):
        await queue.fail(await queue.claim_one(), error=error)
        await queue.retry(large)
    await queue.fail(await queue.claim_one(), error=error)

    async with agent(caller.key, url) as client:
        shown = await call_tool(client, "get_work_item", id=str(large))
        page = await call_tool(client, "list_work_items", status="failed")

    assert set(shown["partial"]) == {"payload", "attempt_history", "dead_letters", "dependents"}
    assert (shown["payload"], shown["last_error"]) == ({}, error)
    assert [entry["attempt"] for entry in shown["attempt_history"]] == list(range(4, 14))
    assert len(json.dumps(shown)) < 30_000
    assert page["items"][0]["last_error"] == error[:500] + "…"


async def test_errors_have_the_same_codes_as_rest_routes(
    api: ApiHarness, url: str, caller: Caller, queue: QueueHarness
) -> None:
    async with api.caller("others") as outsider:
        foreign = await failed_item(QueueHarness(queue.pool, outsider.workspace_id))
    (waits,) = await queue.add(item())

    async with agent(caller.key, url) as client:
        refused = [
            await call_failing_tool(client, tool, **arguments)
            for tool, arguments in (
                ("retry_work_item", {"id": str(waits)}),
                ("retry_work_item", {"id": foreign}),
                ("get_work_item", {"id": f"work_item:{foreign}"}),
                ("get_work_item", {"id": str(uuid4())}),
                ("get_work_item", {"id": "work_item:x"}),
                ("get_work_item", {}),
                ("list_work_items", {"colour": "red"}),
                ("list_work_items", {"limit": 51}),
                ("list_work_items", {"after": "x"}),
            )
        ]
        listed = await call_tool(client, "list_work_items")

    assert [entry["code"] for entry in refused] == [
        "work.not_failed",
        *["work_item.not_found"] * 3,
        *["request.invalid"] * 4,
        "cursor.invalid",
    ]
    assert [set(entry["fields"]) for entry in refused[4:8]] == [{"id"}, {"id"}, {"colour"}, {"limit"}]
    assert [entry["id"] for entry in listed["items"]] == [str(waits)]
    assert await queue.status(waits) == ["runnable"]


async def test_unknown_tool_error_lists_the_tools(url: str, caller: Caller) -> None:
    from mcp import MCPError

    async with agent(caller.key, url) as client:
        with pytest.raises(
            MCPError, match=r"tool\.unknown: .*'cancel_work_item'\. Use one of list_work_items, get_work_item"
        ):
            await client.call_tool("cancel_work_item", {"id": str(uuid4())})


async def test_tools_declare_schemas_and_read_only_hints(url: str, caller: Caller) -> None:
    async with agent(caller.key, url) as client:
        tools = {tool.name: tool for tool in (await client.list_tools()).tools}

    hints = {name: tool.annotations.read_only_hint for name, tool in tools.items() if tool.annotations}
    assert hints == {name: name not in {"retry_work_item", "start_run", "retest_finding"} for name in TOOLS}
    for tool in tools.values():
        assert tool.input_schema["additionalProperties"] is False
        assert tool.output_schema
        assert f"Permission: {TOOLS[tool.name].permission}." in (tool.description or "")


async def test_invalid_key_raises_a_client_error(url: str) -> None:
    from mcp import MCPError

    with pytest.RaisesGroup(pytest.RaisesExc(MCPError, match=r"key\.invalid"), flatten_subgroups=True):
        async with agent("rl_nonsense", url):
            pass


async def test_revoked_key_is_rejected_on_the_next_call(url: str, caller: Caller, pool: Pool) -> None:
    from mcp import MCPError

    async with agent(caller.key, url) as client:
        await call_tool(client, "list_work_items")
        await pool.execute("UPDATE api_keys SET revoked_at = clock_timestamp()")

        with pytest.raises(MCPError, match=r"key\.invalid"):
            await client.call_tool("list_work_items", {})


async def test_http_errors_use_the_json_rpc_format(api: ApiHarness, caller: Caller) -> None:
    async with (
        api.client() as nobody,
        api.caller_in(caller.workspace_id, ["jobs:read"]) as outsider,
    ):
        responses = [
            await nobody.post(names.MCP_PATH, json=LIST),
            await outsider.http.post(names.MCP_PATH, json=LIST),
            await caller.http.post(names.MCP_PATH, json=LIST, headers={"Origin": "http://evil.test"}),
            await caller.http.get(names.MCP_PATH, headers={"Accept": "text/event-stream"}),
            await caller.http.post(names.MCP_PATH, content=b" " * (MAX_BODY_BYTES + 1)),
        ]

    errors = [response.json()["error"] for response in responses]
    assert [response.status_code for response in responses] == [401, 403, 403, 405, 413]
    assert [error["data"]["code"] for error in errors] == [
        "key.invalid",
        "key.permission",
        "mcp.origin",
        "method_not_allowed",
        "body.too_large",
    ]
    assert responses[0].headers["www-authenticate"] == "Bearer"
    assert all(error["message"].startswith(error["data"]["code"]) for error in errors)


@pytest.mark.parametrize("mode", ["auto", "legacy"])
async def test_unexpected_error_reveals_no_details(
    url: str, caller: Caller, monkeypatch: pytest.MonkeyPatch, mode: Literal["auto", "legacy"]
) -> None:
    async def fail(*_: object) -> None:
        raise ZeroDivisionError("secret inside")

    monkeypatch.setattr("runlane.work.queries.get_item", fail)

    async with agent(caller.key, url, mode=mode) as client:
        problem = await call_failing_tool(client, "get_work_item", id=str(uuid4()))

    assert problem["code"] == "internal"
    assert "secret" not in str(problem)


async def test_only_one_concurrent_retry_succeeds(
    url: str, caller: Caller, queue: QueueHarness, pool: Pool
) -> None:
    failed = await failed_item(queue)

    async def retry() -> str:
        async with agent(caller.key, url) as client:
            result = await client.call_tool("retry_work_item", {"id": failed})
            return "done" if not result.is_error else json.loads(result.content[0].text)["code"]  # type: ignore[union-attr]  # one text

    done = Counter(await asyncio.gather(*(retry() for _ in range(AGENTS))))

    assert done == {"done": 1, "work.not_failed": AGENTS - 1}
    assert (await queue.row(UUID(failed)))["epoch"] == 1


@pytest.mark.parametrize("mode", ["auto", "legacy"])
async def test_requests_need_no_session_affinity(
    settings: Settings,
    pool: Pool,
    url: str,
    caller: Caller,
    queue: QueueHarness,
    mode: Literal["auto", "legacy"],
) -> None:
    failed = await failed_item(queue)

    async with (
        open_api(settings, pool) as other,
        served(other.app) as other_url,
        agent(caller.key, url, other_url, mode=mode) as client,
    ):
        shown = [await call_tool(client, "get_work_item", id=failed) for _ in range(4)]
        await call_tool(client, "retry_work_item", id=failed)
        after = [await call_tool(client, "get_work_item", id=failed) for _ in range(2)]

    assert [entry["status"] for entry in shown + after] == ["failed"] * 4 + ["runnable"] * 2


async def test_agent_scans_and_retests_within_its_permissions(
    api: ApiHarness, url: str, caller: Caller
) -> None:
    ids, scope = await create_resources(api, caller), {"hosts": ["found.lab.test"]}
    async with (
        api.caller_in(caller.workspace_id, ["inventory:read", "runs:read", "runs:write"]) as scanner,
        agent(scanner.key, url) as client,
    ):
        [host] = (await call_tool(client, "list_hosts", search="found"))["items"]
        started = await call_tool(client, "start_run", scope=scope, input={"large": "x" * 5_000})
        await caller.http.post(f"/v1/runs/{started['run_id']}/cancel")
        run = await call_tool(client, "get_run", id=started["run_id"])
        retest = await call_tool(client, "retest_finding", id=ids["finding_id"])
        outcome = (await call_tool(client, "get_retest", id=ids["finding_id"]))["retest"]
        refused = [
            await call_failing_tool(client, "start_run", scope=scope, config={"*": {"intrusive": True}}),
            await call_failing_tool(client, "start_run", scope={"targets": ["other.test"]}),
            await call_failing_tool(client, "start_run"),
        ]

    assert host["id"] == ids["host_id"]
    assert (run["status"], run["partial"], bool(run["summary"]["warning"])) == ("cancelled", ["input"], True)
    assert (outcome["run_id"], outcome["result"]) == (retest["run_id"], "running")
    assert [each["code"] for each in refused] == ["run.intrusive", "target.not_found", "run.no_target"]


async def test_inventory_tools_mirror_their_routes(api: ApiHarness, url: str, caller: Caller) -> None:
    ids = await create_resources(api, caller)
    async with (
        api.caller_in(caller.workspace_id, ["inventory:read"]) as reader,
        agent(reader.key, url) as client,
    ):
        for noun in ("finding", "service"):
            entry_id = ids[f"{noun}_id"]
            listed = await call_tool(client, f"list_{noun}s", host="found.lab.test")
            shown = await call_tool(client, f"get_{noun}", id=entry_id)

            assert listed == (await reader.http.get(f"/v1/{noun}s")).json()
            assert shown == (await reader.http.get(f"/v1/{noun}s/{entry_id}")).json()
            assert (await call_tool(client, f"list_{noun}s", port=[1]))["items"] == []
