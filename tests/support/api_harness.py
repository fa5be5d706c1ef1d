"""An in-process API on the test's database, and authenticated clients."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch
from uuid import UUID

import httpx2
import uvicorn
from fastapi import FastAPI

from api.app import create_app, lifespan
from runlane.db.connection import Pool, open_pool
from runlane.settings import Settings
from runlane.workspaces.api_keys import NewKey, check_pepper, create_key
from runlane.workspaces.service import create_workspace
from tests.support.databases import API_POOLS, DatabaseRecycler
from tests.support.waiting import until

_IDLE: list[FastAPI] = []
"""Reusable applications, which are slow to build. No setting is fixed at build time."""


@dataclass(frozen=True, slots=True)
class Caller:
    """A client with one key of one workspace."""

    http: httpx2.AsyncClient
    workspace_id: UUID
    key: str


@dataclass(frozen=True, slots=True)
class ApiHarness:
    """A running API."""

    app: FastAPI
    settings: Settings
    pool: Pool

    @asynccontextmanager
    async def caller(
        self, name: str, permissions: Sequence[str] = ("*",), networks: Sequence[str] = ("127.0.0.0/8",)
    ) -> AsyncIterator[Caller]:
        """Create a workspace and a caller in it."""
        async with self.pool.acquire() as conn, conn.transaction():
            workspace_id = await create_workspace(conn, name, networks)
        async with self.caller_in(workspace_id, permissions) as caller:
            yield caller

    @asynccontextmanager
    async def caller_in(
        self, workspace_id: UUID, permissions: Sequence[str] = ("*",), name: str = "test"
    ) -> AsyncIterator[Caller]:
        """Create a caller in an existing workspace."""
        pepper = check_pepper(self.settings.key_pepper.get_secret_value())
        async with self.pool.acquire() as conn, conn.transaction():
            key = await create_key(conn, NewKey(name, workspace_id, permissions), pepper)
        async with self.client(key.plaintext) as http:
            yield Caller(http, workspace_id, key.plaintext)

    @asynccontextmanager
    async def client(self, key: str | None = None) -> AsyncIterator[httpx2.AsyncClient]:
        """Open a client with the given key, or an anonymous one."""
        headers = {"Authorization": f"Bearer {key}"} if key is not None else {}
        transport = httpx2.ASGITransport(self.app, raise_app_exceptions=False)
        async with httpx2.AsyncClient(transport=transport, base_url="http://api", headers=headers) as http:
            yield http

    async def add_target(self, caller: Caller, value: str = "lab.test") -> str:
        """Create a target and return its id."""
        response = await caller.http.post("/v1/targets", json={"value": value})
        assert response.status_code == 201, response.text
        return str(response.json()["id"])

    async def start_run(self, caller: Caller, target: str) -> str:
        """Start a discovery run and return its id."""
        body = {"definition": "domain_discovery", "scope": {"targets": [target]}}
        response = await caller.http.post("/v1/runs", json=body)
        assert response.status_code == 202, response.text
        return str(response.json()["run_id"])


@asynccontextmanager
async def open_api(
    settings: Settings, pool: Pool, recycler: DatabaseRecycler | None = None
) -> AsyncIterator[ApiHarness]:
    """With a recycler, the API borrows its database sessions instead of opening and closing them."""
    async with AsyncExitStack() as stack:
        with _borrowing_pools(recycler) if recycler else nullcontext():
            app = await stack.enter_async_context(open_app(settings))
        yield ApiHarness(app, settings, pool)


@contextmanager
def _borrowing_pools(recycler: DatabaseRecycler) -> Iterator[None]:
    borrowed = []
    close = Pool.close

    async def borrow(url: str, *, name: str, **options: Any) -> Pool:
        if name not in API_POOLS:
            return await open_pool(url, name=name, **options)
        borrowed.append(await recycler.lend_pool(url, name=name, **options))
        return borrowed[-1]

    async def close_unless_borrowed(pool: Pool) -> None:
        if pool not in borrowed:
            await close(pool)

    # The API looks `close` up while it starts. A test that calls it later gets the real one.
    with patch("api.resources.open_pool", borrow), patch.object(Pool, "close", close_unless_borrowed):
        yield


@asynccontextmanager
async def open_app(settings: Settings) -> AsyncIterator[FastAPI]:
    """Open an application with fresh connections. Later tests reuse it, so do not modify it."""
    app = _IDLE.pop() if _IDLE else create_app(settings)
    async with lifespan(settings)(app):
        yield app
    _IDLE.append(app)


@asynccontextmanager
async def served(app: FastAPI, port: int = 0) -> AsyncIterator[str]:
    """Serve an open application over TCP and yield its URL."""
    config = uvicorn.Config(
        app,
        host="127.0.0.1",
        port=port,
        log_config=None,
        access_log=False,
        lifespan="off",
        timeout_graceful_shutdown=1,
    )
    server = uvicorn.Server(config)
    # `serve` would replace the test process's signal handlers.
    serving = asyncio.create_task(server._serve())
    try:
        await until(lambda: server.started or serving.done())
        assert server.started, serving.result()
        port = server.servers[0].sockets[0].getsockname()[1]
        yield f"http://127.0.0.1:{port}"
    finally:
        server.should_exit = True
        await serving


def assert_problem(response: httpx2.Response, status: int, code: str) -> dict[str, object]:
    """Assert that a response is a problem document with this status and code, and return it."""
    assert response.status_code == status, response.text
    assert response.headers["content-type"] == "application/problem+json"
    problem: dict[str, object] = response.json()
    assert problem["code"] == code, problem
    assert problem["status"] == status
    assert problem["detail"]
    assert problem["request_id"] == response.headers["x-request-id"]
    return problem
