"""Requests are authenticated before their body is read."""

from collections.abc import Iterator
from uuid import uuid4

import httpx2
import pytest
import pytest_asyncio
from starlette.types import Message

from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.fleet.service import WorkerBinding, WorkerProcess, enroll
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served
from tests.support.api_resources import worker_operations

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal]

JSON = {"Content-Type": "application/json"}
TEN_MB = 10_000_000
BODIES = {"malformed": b'{"a":', "of another form": b"[]", "huge": b"[" * TEN_MB, "none": b""}


@pytest_asyncio.fixture
async def worker_token(api: ApiHarness, caller: Caller, pool: Pool) -> str:
    process = WorkerProcess("host", ["probe"], {"probe": 2}, "1", uuid4())
    async with pool.acquire() as conn:
        _, token = await enroll(
            conn, WorkerBinding(caller.workspace_id), process, api.app.state.resources.pepper
        )
    return token


def list_routes(api: ApiHarness) -> Iterator[tuple[str, str]]:
    """Yield the method and path of every authenticated route."""
    for path, methods in api.app.openapi()["paths"].items():
        if path.startswith("/v1/"):
            for method in methods:
                yield method.upper(), path.replace("{", "").replace("}", "")
    yield from worker_operations()


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
async def test_any_body_without_a_credential_is_401_on_every_route(api: ApiHarness, body: bytes) -> None:
    routes = list(list_routes(api))
    assert ("POST", "/v1/worker/results") in routes
    assert ("POST", "/v1/runs") in routes

    async with api.client() as http:
        for method, path in routes:
            response = await http.request(method, path, content=body, headers=JSON)

            code = "worker.token" if path.startswith("/v1/worker/") else "key.invalid"
            assert_problem(response, 401, code)


async def send_headers_only(api: ApiHarness, path: str, credential: bytes | None) -> list[Message]:
    """Announce a large body and return the response's messages. Fail if the body is read."""

    async def receive() -> Message:
        raise AssertionError("The body was read.")

    sent: list[Message] = []

    async def send(message: Message) -> None:
        sent.append(message)

    headers = [(b"content-length", str(TEN_MB).encode())]
    if credential is not None:
        headers.append((b"authorization", credential))
    scope = {
        "type": "http",
        "method": "POST",
        "path": path,
        "raw_path": path.encode(),
        "query_string": b"",
        "headers": headers,
    }

    await api.app(scope, receive, send)
    return sent


async def test_no_byte_of_a_body_is_read_without_a_valid_credential(api: ApiHarness) -> None:
    for path in ("/v1/runs", "/v1/worker/join", "/v1/worker/results", "/v1/nothing", names.MCP_PATH):
        for credential in (None, b"Bearer rl_wrong", b"Bearer rlw_wrong"):
            start, body, *_ = await send_headers_only(api, path, credential)

            assert start["status"] == 401, (path, credential)
            assert b'"status":401' in body["body"]


async def test_connection_survives_a_huge_unauthenticated_body(api: ApiHarness) -> None:
    async with served(api.app) as url, httpx2.AsyncClient(base_url=url, trust_env=False) as http:
        response = await http.post("/v1/worker/results", content=BODIES["huge"], headers=JSON)
        after = await http.get("/healthz")

    assert_problem(response, 401, "worker.token")
    assert after.status_code == 200


async def test_api_keys_and_worker_tokens_are_not_interchangeable(
    api: ApiHarness, caller: Caller, worker_token: str
) -> None:
    assert_problem(await caller.http.post("/v1/worker/leave"), 401, "worker.token")

    async with api.client(worker_token) as http:
        assert_problem(await http.get("/v1/targets"), 401, "key.invalid")


async def test_join_permission_is_checked_before_the_body(caller: Caller) -> None:
    response = await caller.http.post("/v1/worker/join", content=BODIES["malformed"])

    assert_problem(response, 403, "key.permission")


async def test_incarnation_is_checked_before_the_body(api: ApiHarness, worker_token: str) -> None:
    async with api.client(worker_token) as http:
        response = await http.post("/v1/worker/claims", content=BODIES["malformed"])

    assert_problem(response, 409, "worker.stale_incarnation")


async def test_database_outage_during_authentication_is_503(api: ApiHarness, caller: Caller) -> None:
    api.app.state.resources.system_pool.terminate()

    response = await caller.http.post("/v1/targets", content=BODIES["malformed"], headers=JSON)

    assert_problem(response, 503, "unavailable")


async def test_openapi_document_is_public(api: ApiHarness) -> None:
    async with api.client() as http:
        response = await http.get("/v1/openapi.json")

    assert response.status_code == 200
