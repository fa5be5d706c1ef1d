"""API keys: authentication, permissions, storage and rotation."""

import itertools
from datetime import UTC, datetime, timedelta
from uuid import UUID

import pytest

from runlane.core import names
from runlane.core.errors import Forbidden, Invalid, NotFound, Unauthenticated
from runlane.db.connection import Pool
from runlane.workspaces import api_keys
from runlane.workspaces.api_keys import NewKey
from tests.support.api_harness import ApiHarness, Caller, assert_problem

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal]

PEPPER = b"p" * 32

ROUTES = ("GET /v1/targets", "POST /v1/targets", "POST /v1/runs", "GET /v1/jobs", "GET /v1/workers")
BODIES: dict[str, dict[str, object]] = {
    "POST /v1/targets": {"value": "example.com"},
    "POST /v1/runs": {
        "definition": "domain_discovery",
        "scope": {"targets": ["01a22b9e-c457-7bd8-b8fa-c14ea718b892"]},
    },
}


NO_KEYS: list[dict[str, str]] = [
    {},
    {"Authorization": ""},
    {"Authorization": "Bearer"},
    {"Authorization": "Bearer "},
    {"Authorization": "Bearer nonsense"},
    {"Authorization": "Bearer rl_abcdefghijkm_" + "A" * 43},
    {"Authorization": "Basic cmw6cmw="},
    {"X-Api-Key": "rl_abcdefghijkm_" + "A" * 43},
]


async def test_request_without_a_valid_key_is_401(api: ApiHarness) -> None:
    async with api.client() as http:
        for headers, route in itertools.product(NO_KEYS, ROUTES):
            method, _, path = route.partition(" ")
            response = await http.request(method, path, headers=headers, json=BODIES.get(route))
            assert_problem(response, 401, "key.invalid")
            assert response.headers["www-authenticate"] == "Bearer"


async def test_key_with_one_changed_letter_is_401(api: ApiHarness, caller: Caller) -> None:
    for index in (4, 20, -1):
        letters = list(caller.key)
        letters[index] = "b" if letters[index] != "b" else "c"
        async with api.client("".join(letters)) as http:
            assert_problem(await http.get("/v1/targets"), 401, "key.invalid")


async def test_expired_revoked_or_orphaned_key_is_401(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    for statement in (
        "UPDATE api_keys SET expires_at = clock_timestamp() - interval '1 second'",
        "UPDATE api_keys SET revoked_at = clock_timestamp(), expires_at = NULL",
    ):
        await pool.execute(statement)
        assert_problem(await caller.http.get("/v1/targets"), 401, "key.invalid")
    await pool.execute("UPDATE api_keys SET revoked_at = NULL")
    assert (await caller.http.get("/v1/targets")).status_code == 200
    await pool.execute("UPDATE workspaces SET deleted_at = clock_timestamp()")
    assert_problem(await caller.http.get("/v1/targets"), 401, "key.invalid")


async def test_metrics_key_can_only_read_metrics(api: ApiHarness, pool: Pool) -> None:
    pepper = api_keys.check_pepper(api.settings.key_pepper.get_secret_value())
    async with pool.acquire() as conn, conn.transaction():
        key = await api_keys.create_key(conn, api_keys.NewKey("scraper", None, ["platform:metrics"]), pepper)

    async with api.client(key.plaintext) as http:
        assert (await http.get("/v1/platform/metrics")).status_code == 200
        for path in ("/v1/platform/lanes", "/v1/targets"):
            assert_problem(await http.get(path), 403, "key.permission")


async def test_wildcard_excludes_worker_join_and_platform_permissions() -> None:
    principal = api_keys.Principal(None, None, "", frozenset({"*"}))  # type: ignore[arg-type] # ids do not matter

    principal.require(api_keys.Permission.RUNS_WRITE)
    for permission in (
        api_keys.Permission.WORKER_JOIN,
        api_keys.Permission.PLATFORM_ADMIN,
        api_keys.Permission.PLATFORM_METRICS,
    ):
        with pytest.raises(Forbidden):
            principal.require(permission)


async def test_plaintext_is_not_stored_and_last_use_updates_once_a_minute(caller: Caller, pool: Pool) -> None:
    secret = caller.key.split("_", 2)[2]

    await caller.http.get("/v1/targets")
    first = await pool.fetchval("SELECT last_used_at FROM api_keys")
    await caller.http.get("/v1/targets")
    second = await pool.fetchval("SELECT last_used_at FROM api_keys")
    await pool.execute("UPDATE api_keys SET last_used_at = last_used_at - interval '61 seconds'")
    await caller.http.get("/v1/targets")

    row = await pool.fetchrow("SELECT k::text AS text, last_used_at FROM api_keys k")
    assert row is not None
    assert secret not in row["text"]
    assert first == second
    assert datetime.now(UTC) - row["last_used_at"] < timedelta(seconds=30)


async def test_creating_and_revoking_a_key_emit_events(pool: Pool, caller: Caller) -> None:
    key_id = await pool.fetchval("SELECT id FROM api_keys")

    async with pool.acquire() as conn, conn.transaction():
        assert await api_keys.revoke_key(conn, key_id)
        assert not await api_keys.revoke_key(conn, key_id)

    rows = await pool.fetch(
        "SELECT type, data::text FROM outbox WHERE subject = $1 ORDER BY id", f"api_key/{key_id}"
    )
    assert [row["type"] for row in rows] == ["api_key.created", "api_key.revoked"]
    assert not any(caller.key in row["data"] for row in rows)


async def test_unknown_permission_is_refused(pool: Pool) -> None:
    async with pool.acquire() as conn, conn.transaction():
        with pytest.raises(Invalid, match="Unknown permission"):
            await api_keys.create_key(conn, api_keys.NewKey("x", None, ["runs:everything"]), b"p" * 32)


def test_short_pepper_is_refused() -> None:
    with pytest.raises(Invalid, match="RUNLANE_KEY_PEPPER"):
        api_keys.check_pepper("short")


async def test_key_events_have_deterministic_ids(pool: Pool, workspace_id: UUID) -> None:
    async with pool.acquire() as conn, conn.transaction():
        key = await api_keys.create_key(conn, NewKey("robot", workspace_id, ["runs:read"]), PEPPER)
        successors = [await api_keys.rotate_key(conn, key.key_id, 3600, PEPPER) for _ in range(2)]
        await api_keys.revoke_key(conn, key.key_id)

    subject = names.api_key_subject(key.key_id)
    rows = await pool.fetch("SELECT event_id FROM outbox WHERE subject = $1 ORDER BY id", subject)
    assert [row["event_id"] for row in rows] == [
        names.event_id("api_key.created", subject),
        *(names.event_id("workspace.api_key.rotated", subject, str(new.key_id)) for new in successors),
        names.event_id("api_key.revoked", subject),
    ]


async def test_rotated_key_works_until_the_overlap_ends(pool: Pool, workspace_id: UUID) -> None:
    expires_at = datetime.now(UTC) + timedelta(days=90)
    async with pool.acquire() as conn, conn.transaction():
        old = await api_keys.create_key(
            conn, NewKey("robot", workspace_id, ["runs:read", "jobs:read"], expires_at), PEPPER
        )
        new = await api_keys.rotate_key(conn, old.key_id, 3600, PEPPER)

        before = [await api_keys.authenticate(conn, key.plaintext, PEPPER) for key in (old, new)]
        await conn.execute("UPDATE api_keys SET expires_at = clock_timestamp() WHERE id = $1", old.key_id)
        with pytest.raises(Unauthenticated):
            await api_keys.authenticate(conn, old.plaintext, PEPPER)
        with pytest.raises(NotFound):
            await api_keys.rotate_key(conn, old.key_id, 3600, PEPPER)
        listed = await api_keys.list_keys(conn)
        lifetime = await conn.fetchval(
            "SELECT expires_at - created_at FROM api_keys WHERE id = $1", new.key_id
        )

    assert before[0].permissions == before[1].permissions == {"runs:read", "jobs:read"}
    assert [row.id for row in listed] == [new.key_id]
    assert timedelta(days=89) < lifetime < timedelta(days=91)
    published = await pool.fetch("SELECT type FROM outbox WHERE type LIKE '%api_key.%' ORDER BY id")
    assert [row["type"] for row in published] == [
        "api_key.created",
        "api_key.created",
        "workspace.api_key.rotated",
    ]
