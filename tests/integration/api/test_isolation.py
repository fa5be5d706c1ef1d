"""One workspace cannot use up the API's connections, CPU time or memory."""

import asyncio
import threading
import tracemalloc
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from uuid import uuid4

import httpx2
import pytest
import pytest_asyncio

from api.middleware import LARGE_BODY_BYTES
from runlane.db.connection import open_connection
from tests.support.api_harness import ApiHarness, Caller, assert_problem, open_api, served
from tests.support.console.client import anonymous, create_link, form_values, signed_in
from tests.support.costly_requests import ATTRIBUTE_BOMB, INVALID_ITEMS, costly_pack, enroll, worker_headers
from tests.support.scanner.scan_samples import NMAP_XML
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

TEMPLATES = {"templates": ["id: a"]}
SHARE = 5
"""One workspace's connections in a pool of ten."""


@dataclass(frozen=True)
class Blocked:
    """A request that needs a row which the test can lock."""

    api: ApiHarness
    request: httpx2.Request

    @asynccontextmanager
    async def locked(self) -> AsyncIterator[None]:
        async with open_connection(self.api.settings.database_system_url) as conn, conn.transaction():
            await conn.execute("SELECT FROM work_items FOR UPDATE; SELECT FROM workers FOR UPDATE")
            await conn.execute("SELECT FROM sign_in_links FOR UPDATE")
            if (
                self.request.url.path == "/mcp/full"
            ):  # A retry ignores the row of an item that has not failed.
                await conn.execute("LOCK work_items IN EXCLUSIVE MODE")
            yield

    async def has_waiters(self, count: int) -> bool:
        waiting = """SELECT count(*) = $1 FROM pg_locks JOIN pg_stat_activity USING (pid)
                     WHERE NOT granted AND datname = current_database()"""
        return bool(await self.api.pool.fetchval(waiting, count))

    async def send(self, http: httpx2.AsyncClient) -> httpx2.Response:
        request = self.request
        return await http.post(request.url.path, content=request.content, headers=request.headers)


@pytest.fixture(autouse=True)
def lock_timeout(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable the lock timeout unless a test sets one, so that it cannot stand in for another limit."""
    for module in ("runlane.db.connection", "api.resources"):
        monkeypatch.setattr(f"{module}.LOCK_TIMEOUT", getattr(request, "param", "0"))


@pytest_asyncio.fixture(params=["rest", "console", "mcp", "worker", "sign-in"])
async def blocked(request: pytest.FixtureRequest, api: ApiHarness, caller: Caller) -> Blocked:
    item = {
        "kind": "ingest_source_stub",
        "payload": {"publication_id": str(uuid4()), "uri": "http://a.test/"},
    }
    item_id = (await caller.http.post("/v1/work-items", json={"items": [item]})).json()["items"][0]["id"]
    build, cancel = partial(caller.http.build_request, "POST"), f"/work-items/{item_id}/cancel"
    if request.param == "console":
        async with signed_in(api, caller.workspace_id) as member:
            values = form_values(await member.open(cancel))
            return Blocked(api, member.http.build_request("POST", cancel, data=values))
    if request.param == "sign-in":
        async with anonymous(api) as visitor:
            values = form_values(await visitor.open(await create_link(api, caller.workspace_id)))
            return Blocked(api, visitor.http.build_request("POST", "/sign-in", data=values))
    if request.param == "mcp":
        call = {"name": "retry_work_item", "arguments": {"id": item_id}}
        return Blocked(
            api, build("/mcp/full", json={"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": call})
        )
    if request.param == "worker":
        async with api.caller_in(caller.workspace_id, ["worker:join"]) as host:
            return Blocked(api, build("/v1/worker/leave", headers=worker_headers(await enroll(host.http))))
    return Blocked(api, build(f"/v1{cancel}"))


async def test_locked_row_holds_only_its_workspaces_share_of_connections(
    api: ApiHarness, blocked: Blocked, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.shares.MAX_WAIT_S", 0.01)
    async with (
        api.caller("other") as other,
        api.client() as http,
        asyncio.TaskGroup() as tasks,
        blocked.locked(),
    ):
        requests = [tasks.create_task(blocked.send(http)) for _ in range(12)]
        await until(lambda: sum(request.done() for request in requests) == 12 - SHARE)
        await until(lambda: blocked.has_waiters(SHARE))

        assert all("share of database connections" in each.result().text for each in requests if each.done())
        assert (await other.http.get("/v1/targets")).status_code == 200
        assert (await http.get("/readyz")).status_code == 200


@pytest.mark.parametrize("lock_timeout", ["20ms"], indirect=True)
async def test_lock_timeout_asks_the_client_to_retry(api: ApiHarness, blocked: Blocked) -> None:
    async with api.client() as http, blocked.locked():
        response = await blocked.send(http)

    assert "holds a lock" in response.text
    assert response.status_code == 429 or response.json()["result"]["isError"]


async def test_abandoned_request_stops_waiting_and_changes_nothing(
    api: ApiHarness, blocked: Blocked, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.middleware.ABANDON_AFTER_S", 0)
    async with served(api.app) as url, httpx2.AsyncClient(base_url=url, trust_env=False) as http:
        async with blocked.locked():
            request = asyncio.create_task(blocked.send(http))
            await until(lambda: blocked.has_waiters(1))
            request.cancel()
            await until(lambda: blocked.has_waiters(0))

        assert await api.pool.fetchval("SELECT status FROM work_items") == "runnable"
        again = await blocked.send(http)
        assert not again.is_error
        assert '"internal' not in again.text


@pytest.mark.parametrize("lock_timeout", ["20ms"], indirect=True)
async def test_authentication_does_not_wait_for_locked_credentials(api: ApiHarness, caller: Caller) -> None:
    async with signed_in(api, caller.workspace_id) as member, api.pool.acquire() as conn:
        await conn.execute("UPDATE sessions SET active_at = now() - interval '2 minutes'")
        async with conn.transaction():
            await conn.execute("SELECT FROM api_keys FOR UPDATE; SELECT FROM sessions FOR UPDATE")

            assert (await caller.http.get("/v1/targets")).status_code == 200
            assert (await member.http.get("/targets")).status_code == 200


async def stalled_body(started: asyncio.Event) -> AsyncIterator[bytes]:
    yield b"<nmaprun>"
    started.set()
    await asyncio.Event().wait()


async def test_workspace_uploads_one_file_at_a_time(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.shares.MAX_WAIT_S", 0.01)
    async with api.caller("other") as other, asyncio.TaskGroup() as tasks:
        started = asyncio.Event()
        first = tasks.create_task(caller.http.post("/v1/imports", content=stalled_body(started)))
        await started.wait()

        for path in ("/v1/imports", "/v1/advisories/uploads"):
            assert_problem(await caller.http.post(path, content=NMAP_XML), 429, "workspace.busy")
        assert_problem(await other.http.post("/v1/imports", content=b"<a>"), 422, "import.malformed")
        first.cancel()


async def test_unfinished_body_is_not_kept_in_memory(caller: Caller) -> None:
    traces: list[tracemalloc.Trace] = []

    async def body() -> AsyncIterator[bytes]:
        tracemalloc.start()
        try:
            for _ in range(15):
                yield b" " * LARGE_BODY_BYTES
            traces.extend(tracemalloc.take_snapshot().traces)
        finally:
            tracemalloc.stop()
        yield b'{"value": "example.com"}'

    headers = {"Content-Type": "application/json"}
    response = await caller.http.post("/v1/targets", content=body(), headers=headers)

    assert response.status_code == 201
    assert max(trace.size for trace in traces) < 10 * LARGE_BODY_BYTES


async def test_stalled_upload_times_out(caller: Caller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("api.middleware.BODY_TIMEOUT_S", 0.01)

    assert_problem(
        await caller.http.post("/v1/imports", content=stalled_body(asyncio.Event())), 400, "body.timeout"
    )


async def test_only_large_bodies_wait_for_a_slot(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("api.shares.MAX_WAIT_S", 0.01)
    slots = api.app.state.resources.large_requests
    async with slots.acquire(caller.workspace_id), slots.acquire(caller.workspace_id):
        response = await caller.http.post("/v1/targets", json={"value": "a" * LARGE_BODY_BYTES})

        assert_problem(response, 429, "workspace.busy")
        await api.add_target(caller)


MANY_KEYS = {f"{number:x}": 1 for number in range(26_000)}


@pytest.mark.parametrize(
    ("path", "body", "message"),
    [
        ("/v1/work-items", INVALID_ITEMS, "more than 25000 values"),
        ("/v1/runs", {"definition": {"jobs": {"payload": MANY_KEYS}}}, "more than 25000 values"),
        ("/v1/runs", {"definition": {"jobs": {"k" * 2000: {}}}}, "A key has 2000 characters"),
        (
            "/v1/work-items",
            {"items": [{"kind": "triage_source", "payload": MANY_KEYS}]},
            "26001 invalid fields",
        ),
    ],
)
async def test_countless_errors_are_not_listed(caller: Caller, path: str, body: object, message: str) -> None:
    response = await caller.http.post(path, json=body)

    assert response.status_code == 422
    assert message in response.text


async def test_countless_errors_of_a_worker_are_not_listed(api: ApiHarness) -> None:
    async with api.caller("hosts", ["worker:join"]) as host:
        headers = worker_headers(await enroll(host.http))
        response = await host.http.post("/v1/worker/results", json=MANY_KEYS, headers=headers)

    assert "fields" not in assert_problem(response, 422, "request.invalid")


@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        (
            "POST",
            "/v1/runs",
            {"scope": {"tags": ["a"]}, "definition": "domain_discovery", "config": {"nuclei": TEMPLATES}},
        ),
        (
            "POST",
            "/v1/runs",
            {"scope": {"tags": ["a"]}, "definition": {"jobs": {"a": {"run": "nuclei", "config": TEMPLATES}}}},
        ),
        ("PUT", "/v1/definitions", {"definition": {"jobs": {"a": {"run": "nuclei", "config": TEMPLATES}}}}),
    ],
)
async def test_tool_options_are_validated_off_the_event_loop(
    caller: Caller, monkeypatch: pytest.MonkeyPatch, method: str, path: str, body: object
) -> None:
    threads = []

    def read_template(text: str) -> None:
        threads.append(threading.current_thread())
        raise ValueError(text)

    monkeypatch.setattr("runlane.scanning.tools.adapters.nuclei_templates.read_template", read_template)
    response = await caller.http.request(method, path, json=body)

    assert response.status_code == 422
    assert threads, response.text
    assert threading.current_thread() not in threads


async def test_attribute_default_bomb_is_rejected(caller: Caller) -> None:
    problem = assert_problem(
        await caller.http.post("/v1/imports", content=ATTRIBUTE_BOMB), 422, "import.malformed"
    )

    assert "internal DTD subset" in str(problem["detail"])


@pytest.mark.parametrize(
    ("limit", "value", "message"),
    [
        ("runlane.scanning.tools.scan_index.PARSE_CPU_LIMIT_S", 0.001, "more than 0.001 CPU seconds"),
        ("runlane.registry.scans.imports.MAX_BATCH_BYTES", 1000, "1000 bytes per host"),
    ],
)
async def test_costly_import_is_rejected(
    api: ApiHarness, caller: Caller, monkeypatch: pytest.MonkeyPatch, limit: str, value: float, message: str
) -> None:
    monkeypatch.setattr(limit, value)
    response = await caller.http.post("/v1/imports", content=b'{"ip":"192.0.2.7","port":80}\n' * 5000)

    assert message in str(assert_problem(response, 413, "body.too_large")["detail"])
    assert await api.pool.fetchval("SELECT count(*) FROM targets") == 0


async def test_costly_pack_is_rejected(caller: Caller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.knowledge.pack.COMPILE_CPU_LIMIT_S", 0.1)
    response = await caller.http.post("/v1/advisories/settings", json={"pack": costly_pack(20)})

    assert "CPU seconds" in str(assert_problem(response, 422, "advisory.pack")["detail"])
    assert (await caller.http.get("/v1/advisories")).json()["pack"] == "security"


async def test_workers_have_a_quota_per_workspace(api: ApiHarness) -> None:
    async with api.caller("one", ["worker:join"]) as one, api.caller("other", ["worker:join"]) as other:
        assert Counter([(await enroll(one.http)).status_code for _ in range(60)]) == {200: 50, 409: 10}
        assert (await enroll(other.http)).status_code == 200
        await api.pool.execute("UPDATE workers SET status = 'offline'")
        assert_problem(await enroll(one.http), 409, "worker.too_many")
        await api.pool.execute("UPDATE workers SET heartbeat_at = now() - interval '2 hours'")
        assert (await enroll(one.http)).status_code == 200


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_responses_have_security_headers(caller: Caller, scheme: str) -> None:
    for path in ("/v1/targets", "/v1/missing", "/v1/worker/stream", "/mcp/full", "/healthz", "/"):
        headers = (await caller.http.get(f"{scheme}://api{path}")).headers

        assert (headers["cache-control"], headers["x-content-type-options"]) == ("no-store", "nosniff")
        assert headers.get("strict-transport-security") == ("max-age=31536000" if scheme == "https" else None)


async def test_hsts_is_sent_behind_a_tls_proxy(api: ApiHarness) -> None:
    settings = api.settings.model_copy(update={"public_url": "https://runlane.test"})
    async with open_api(settings, api.pool) as proxied, proxied.client() as http:
        assert "strict-transport-security" in (await http.get("/v1/targets")).headers
