"""All errors are problem documents that reveal no internals."""

import asyncio
from collections.abc import AsyncIterator

import httpx2
import pytest
from fastapi import FastAPI

from api.app import create_app
from runlane.core.errors import ImpossibleTransition
from runlane.db.connection import Pool
from runlane.settings import Settings
from tests.support.api_harness import ApiWorld, Caller, assert_problem, served

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal]

TEN_MB = 10_000_000


async def test_health_checks_are_public_and_return_only_a_status(api: ApiWorld) -> None:
    async with api.anybody() as http:
        for path in ("/healthz", "/readyz"):
            answer = await http.get(path)

            assert (answer.status_code, answer.json()) == (200, {"status": "ok"})


async def test_readiness_is_503_during_a_database_outage(api: ApiWorld) -> None:
    api.app.state.resources.system_pool.terminate()

    async with api.anybody() as http:
        answer = await http.get("/readyz")
        alive = await http.get("/healthz")

    assert (answer.status_code, answer.json()) == (503, {"status": "unavailable"})
    assert alive.status_code == 200


async def test_unknown_path_and_method_are_problems(caller: Caller) -> None:
    assert_problem(await caller.http.get("/v1/nothing"), 404, "not_found")
    answer = await caller.http.delete("/v1/targets")
    assert_problem(answer, 405, "method_not_allowed")
    assert answer.headers["allow"]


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
            answer = await http.get(path)
            assert_problem(answer, 500, "internal")
            assert "secret" not in answer.text


async def test_lost_database_is_503_with_retry_after(api: ApiWorld, caller: Caller) -> None:
    api.app.state.resources.system_pool.terminate()

    answer = await caller.http.get("/v1/targets")

    assert_problem(answer, 503, "unavailable")
    assert answer.headers["retry-after"]


async def test_client_request_id_is_used_only_if_valid(caller: Caller) -> None:
    kept = await caller.http.get("/v1/targets", headers={"X-Request-Id": "abc-12345"})
    strange = await caller.http.get("/v1/nothing", headers={"X-Request-Id": "a b<script>"})

    assert kept.headers["x-request-id"] == "abc-12345"
    assert strange.json()["request_id"] == strange.headers["x-request-id"] != "a b<script>"


async def _send(app: FastAPI, key: str, content: bytes | AsyncIterator[bytes]) -> httpx2.Response:
    async with served(app) as url, httpx2.AsyncClient(base_url=url, trust_env=False) as http:
        headers = {"Authorization": f"Bearer {key}", "content-type": "application/json"}
        answer = await http.post("/v1/targets", content=content, headers=headers)
        # The rest of the rejected body must not be parsed as another request.
        after = await http.get("/healthz")
        assert after.status_code == 200
        return answer


async def test_oversized_body_is_rejected_by_content_length(
    api: ApiWorld, caller: Caller, pool: Pool
) -> None:
    answer = await _send(api.app, caller.key, b'{"value":"' + b"a" * TEN_MB + b'"}')

    assert_problem(answer, 413, "body.too_large")
    assert await pool.fetchval("SELECT count(*) FROM targets") == 0


async def test_oversized_chunked_body_is_rejected(api: ApiWorld, caller: Caller) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        for _ in range(TEN_MB // 100_000):
            yield b"a" * 100_000
            await asyncio.sleep(0)

    answer = await _send(api.app, caller.key, pieces())

    assert_problem(answer, 413, "body.too_large")


async def test_body_at_the_limit_reaches_the_route(api: ApiWorld, caller: Caller) -> None:
    limit = api.settings.body_limit_bytes
    body = b'{"value":"' + b"a" * (limit - 12) + b'"}'
    assert len(body) == limit

    answer = await _send(api.app, caller.key, body)

    assert_problem(answer, 422, "request.invalid")
