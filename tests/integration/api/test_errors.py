"""All errors are problem documents that reveal no internals."""

import asyncio
from collections.abc import AsyncIterator

import httpx2
import pytest
from fastapi import FastAPI

from api.app import create_app
from api.middleware import MAX_BODY_BYTES
from runlane.core.errors import ImpossibleTransition
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller, assert_problem, served

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal]

TEN_MB = 10_000_000


async def test_health_checks_are_public_and_return_only_a_status(api: ApiHarness) -> None:
    async with api.client() as http:
        for path in ("/healthz", "/readyz"):
            response = await http.get(path)

            assert (response.status_code, response.json()) == (200, {"status": "ok"})


async def test_readiness_is_503_during_a_database_outage(api: ApiHarness) -> None:
    api.app.state.resources.system_pool.terminate()

    async with api.client() as http:
        response = await http.get("/readyz")
        alive = await http.get("/healthz")

    assert (response.status_code, response.json()) == (
        503,
        {"status": "unavailable", "problems": ["system_pool.unavailable"]},
    )
    assert alive.status_code == 200


async def test_unknown_path_and_method_return_problem_documents(caller: Caller) -> None:
    assert_problem(await caller.http.get("/v1/nothing"), 404, "not_found")
    response = await caller.http.delete("/v1/targets")
    assert_problem(response, 405, "method_not_allowed")
    assert response.headers["allow"]


async def test_unexpected_error_reveals_no_details(settings: Settings) -> None:
    def fail() -> None:
        raise ZeroDivisionError("secret inside")

    def defect() -> None:
        raise ImpossibleTransition("secret inside")

    app = create_app(settings)
    app.add_api_route("/fail", fail)
    app.add_api_route("/defect", defect)

    transport = httpx2.ASGITransport(app, raise_app_exceptions=False)
    async with httpx2.AsyncClient(transport=transport, base_url="http://api") as http:
        for path in ("/fail", "/defect"):
            response = await http.get(path)
            assert_problem(response, 500, "internal")
            assert "secret" not in response.text


async def test_lost_database_is_503_with_retry_after(api: ApiHarness, caller: Caller) -> None:
    api.app.state.resources.system_pool.terminate()

    response = await caller.http.get("/v1/targets")

    assert_problem(response, 503, "unavailable")
    assert response.headers["retry-after"]


async def test_client_request_id_is_used_only_if_valid(caller: Caller) -> None:
    kept = await caller.http.get("/v1/targets", headers={"X-Request-Id": "abc-12345"})
    strange = await caller.http.get("/v1/nothing", headers={"X-Request-Id": "a b<script>"})

    assert kept.headers["x-request-id"] == "abc-12345"
    assert strange.json()["request_id"] == strange.headers["x-request-id"] != "a b<script>"


async def _send(app: FastAPI, key: str, content: bytes | AsyncIterator[bytes]) -> httpx2.Response:
    async with served(app) as url, httpx2.AsyncClient(base_url=url, trust_env=False) as http:
        headers = {"Authorization": f"Bearer {key}", "content-type": "application/json"}
        response = await http.post("/v1/targets", content=content, headers=headers)
        # The rest of the rejected body must not be parsed as another request.
        after = await http.get("/healthz")
        assert after.status_code == 200
        return response


async def test_oversized_body_is_rejected_by_content_length(
    api: ApiHarness, caller: Caller, pool: Pool
) -> None:
    response = await _send(api.app, caller.key, b'{"value":"' + b"a" * TEN_MB + b'"}')

    assert_problem(response, 413, "body.too_large")
    assert await pool.fetchval("SELECT count(*) FROM targets") == 0


async def test_oversized_chunked_body_is_rejected(api: ApiHarness, caller: Caller) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        for _ in range(TEN_MB // 100_000):
            yield b"a" * 100_000
            await asyncio.sleep(0)

    response = await _send(api.app, caller.key, pieces())

    assert_problem(response, 413, "body.too_large")


async def test_body_at_the_limit_reaches_the_route(api: ApiHarness, caller: Caller) -> None:
    limit = MAX_BODY_BYTES
    body = b'{"value":"' + b"a" * (limit - 12) + b'"}'
    assert len(body) == limit

    response = await _send(api.app, caller.key, body)

    assert_problem(response, 422, "request.invalid")
