"""A request that refers to a concurrently deleted resource is rejected and writes nothing."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final
from uuid import UUID, uuid4

import httpx2
import pytest

from runlane.db.connection import Pool
from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

WAITS: Final = """
SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database()
               AND pid <> pg_backend_pid() AND wait_event_type = 'Lock')
"""
WRITTEN: Final = (
    *("targets", "workers", "rates", "exclusions", "outbox_batches"),
    *("blackout_windows", "notification_rules", "schedules", "projects"),
)
WEEKLY: Final = {"weekdays": [1], "begins": "22:00", "ends": "23:00"}
DEFINITION: Final = {"name": "look", "jobs": {"ports": {"run": "portprobe"}}}

IN_NETWORK: Final[dict[str, tuple[str, str, dict[str, object]]]] = {
    "target": ("POST", "/v1/targets", {"value": "10.1.2.3", "network": "site"}),
    "targets": ("POST", "/v1/targets/import", {"format": "csv", "text": "10.1.2.3", "network": "site"}),
    "rate": ("PUT", "/v1/rate-limits", {"per_second": 5, "network": "{site}"}),
    "exclusion": ("POST", "/v1/exclusions", {"port": 22, "network": "site"}),
    "window": ("POST", "/v1/blackouts", {"network": "site", "weekly": {**WEEKLY}}),
    "worker": (
        "POST",
        "/v1/worker/join",
        {
            "name": "host",
            "toolsets": ["probe"],
            "slots": {"probe": 1},
            "version": "1",
            "incarnation": str(uuid4()),
        },
    ),
}


async def while_deleted(
    pool: Pool, ask: Callable[[], Awaitable[httpx2.Response]], *statements: str
) -> httpx2.Response:
    """Send a request, wait until it blocks on an uncommitted delete, then commit and return the response."""
    async with pool.acquire() as conn, conn.transaction():
        for statement in statements:
            await conn.execute(statement)
        request = asyncio.ensure_future(ask())

        async def is_blocked() -> bool:
            return request.done() or bool(await pool.fetchval(WAITS))

        await until(is_blocked)
        assert not request.done(), request.result().text
    return await request


def filled(value: object, ids: dict[str, str]) -> object:
    """Replace `{name}` placeholders with ids."""
    if isinstance(value, dict):
        return {key: filled(entry, ids) for key, entry in value.items()}
    if isinstance(value, list):
        return [filled(entry, ids) for entry in value]
    return value.format(**ids) if isinstance(value, str) else value


async def counts(pool: Pool) -> dict[str, int]:
    """Count the rows of every table that these requests can write."""
    counted = [f"(SELECT count(*)::int FROM {table}) AS {table}" for table in WRITTEN]  # noqa: S608
    return dict(await pool.fetchrow(f"SELECT {', '.join(counted)}") or {})


@pytest.mark.parametrize("case", IN_NETWORK)
async def test_reference_to_a_concurrently_deleted_network_is_rejected(
    api: ApiHarness, caller: Caller, pool: Pool, case: str
) -> None:
    created = await caller.http.post("/v1/networks", json={"name": "site", "cidrs": ["10.1.0.0/16"]})
    ids = {"site": created.json()["id"], "target": await api.add_target(caller, "db.corp.test")}
    key = NewKey("edge", caller.workspace_id, [Permission.WORKER_JOIN], network_id=UUID(ids["site"]))
    async with pool.acquire() as conn, conn.transaction():
        enrollment = (await create_key(conn, key, api.app.state.resources.pepper)).plaintext
    await pool.execute("UPDATE api_keys SET last_used_at = clock_timestamp()")  # as used a moment ago
    before = await counts(pool)
    method, path, body = IN_NETWORK[case]
    secret = enrollment if case == "worker" else caller.key

    response = await while_deleted(
        pool,
        lambda: caller.http.request(
            method,
            path.format(**ids),
            json=filled(body, ids),
            headers={"Authorization": f"Bearer {secret}"},
        ),
        "UPDATE api_keys SET network_id = NULL, revoked_at = clock_timestamp() WHERE network_id IS NOT NULL",
        "DELETE FROM internal_networks",
    )

    assert_problem(response, 404, "network.not_found")
    assert await counts(pool) == before
