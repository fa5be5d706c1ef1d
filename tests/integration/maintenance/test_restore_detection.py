"""A restore is noticed once, and nothing else is taken for one. `tests/e2e` does it with real backups."""

import asyncio
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from api.health.checks import check_health
from api.health.model import list_failures
from runlane.clients import temporal
from runlane.core.errors import Conflict
from runlane.db.connection import open_connection
from runlane.maintenance import marks
from runlane.maintenance.marks import Mark
from runlane.maintenance.restore import release_work
from runlane.maintenance.restore_detection import RestoreDetector, confirm_access
from runlane.work.model import WorkClaimRequest
from tests.support.api_harness import assert_problem
from tests.support.api_resources import operations
from tests.support.cli import run_cli
from tests.support.console.client import anonymous, create_link
from tests.support.health import run_check
from tests.support.scanner.scan_host import enroll
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness, item

pytestmark = pytest.mark.integration

HELD = "restore.access_held"
PAUSES = "SELECT count(*) FROM pauses WHERE level = 'restore' AND resumed_at IS NULL"
STARTS_WORK = {
    "/v1/runs",
    "/v1/runs/signal-with-start",
    "/v1/runs/{run_id}/steps/{step_id}/send",
    "/v1/work-items",
    "/v1/events",
}


@dataclass
class Unreachable:
    name: str
    remedy: str = ""
    keeps_progress: bool = True

    async def read(self):
        raise OSError

    async def write(self, _text):
        raise OSError


@pytest.fixture
async def places(settings):
    found = marks.list_places(settings)
    await found[1].storage.ensure_bucket()
    return found


async def check(pool, places):
    """Check as a process that has just started, and return whether that has paused any work."""
    await RestoreDetector(pool, places).check()
    async with pool.acquire() as conn, conn.transaction():
        is_paused = bool(await conn.fetchval(PAUSES))
        await release_work(conn)
    return is_paused


async def go_back(pool, seconds):
    """Make the database what it was some time before its last check."""
    await pool.execute(
        """UPDATE database_progress SET checked_at = checked_at - $1::interval, marked_at = (
             SELECT jsonb_object_agg(key, value::timestamptz - $1::interval)
             FROM jsonb_each_text(marked_at))""",
        timedelta(seconds=seconds),
    )


async def load_dump(database):
    async with open_connection(database.owner) as conn:
        await conn.execute("REFRESH MATERIALIZED VIEW database_copy")


async def has_lost_commits(settings):
    client = await temporal.connect(settings.temporal)
    only_database = settings.model_copy(update={"temporal_address": "", "redis_url": ""})
    return "database commits" in list_failures(await check_health(only_database, client))


async def test_loaded_dump_holds_claims_even_before_it_is_noticed(pool, database, workspace_id):
    async def claim():
        async with pool.acquire() as conn, conn.transaction():
            return await claim_items(
                conn, WorkClaimRequest("w", {"general": 1}, {"pay": timedelta(minutes=1)})
            )

    assert not await check(pool, [])
    await QueueHarness(pool, workspace_id).enqueue(item(kind="pay"))

    await load_dump(database)

    assert await claim() == []
    assert await check(pool, [])
    assert not await check(pool, [])
    assert len(await claim()) == 1


@pytest.mark.parametrize("index", [0, 1], ids=["Redis", "S3"])
@pytest.mark.parametrize(("seconds", "is_restore"), [(30, False), (61, True)])
async def test_loss_counts_as_a_restore_from_a_minute(
    pool, settings, places, workspace_id, index, seconds, is_restore
):
    assert not await check(pool, [places[index]])
    assert not await has_lost_commits(settings)

    await go_back(pool, seconds)

    assert await check(pool, [places[index]]) == is_restore
    assert await has_lost_commits(settings) != is_restore
    assert not await check(pool, places[:2])
    assert ("access is held" in (await run_check(settings, "work queue")).detail) == is_restore
    await pool.execute("UPDATE database_progress SET lost_commits_at = lost_commits_at - interval '1 hour'")
    assert not await has_lost_commits(settings)


async def test_running_process_is_a_mark_itself(pool, workspace_id):
    detector = RestoreDetector(pool, [])
    await detector.check()

    await go_back(pool, 600)
    await detector.check()

    assert await pool.fetchval(PAUSES) == 1


async def test_mark_that_was_unreadable_gives_its_evidence_later_and_only_once(pool, places, workspace_id):
    redis, bucket, _ = places
    await check(pool, [redis, bucket])
    await go_back(pool, 600)

    assert not await check(pool, [Unreachable(redis.name), Unreachable(bucket.name)])
    assert await check(pool, [redis, Unreachable(bucket.name)])
    assert not await check(pool, [redis, bucket])


async def test_missing_old_and_foreign_marks_prove_nothing(pool, settings, places, workspace_id, redis):
    stream, bucket, _ = places
    await check(pool, [stream, bucket])
    await go_back(pool, 600)
    await redis.flushdb()
    foreign = Mark(installation=uuid4(), progress=datetime.now(UTC) + timedelta(days=1))
    await marks.write_marks([bucket], foreign)

    assert not await check(pool, [stream, bucket])

    await marks.write_marks(
        [stream], Mark(installation=workspace_id, progress=datetime(2020, 1, 1, tzinfo=UTC))
    )
    assert not await check(pool, [stream, bucket])
    assert not await has_lost_commits(settings)
    assert await marks.read_marks([bucket]) == {bucket.name: foreign}
    with pytest.raises(Conflict, match=bucket.name):
        await marks.require_own([stream, bucket], workspace_id)
    assert await marks.reclaim([stream, bucket], workspace_id) == [bucket.name]


async def test_backup_from_before_the_first_check_is_noticed_by_a_later_mark(pool, places, workspace_id):
    later = Mark(installation=workspace_id, progress=datetime.now(UTC) + timedelta(hours=1))
    await marks.write_marks(places[:1], later)
    await marks.write_marks(
        places[1:2], Mark(installation=workspace_id, progress=datetime(2020, 1, 1, tzinfo=UTC))
    )

    assert await check(pool, places[:2])
    assert not await check(pool, places[:1])


async def test_only_what_starts_work_is_let_in_until_access_is_confirmed(api, caller, pool, database):
    link = await create_link(api, caller.workspace_id)
    watch = api.app.state.resources.restores
    await watch.check()
    assert (await caller.http.get("/v1/runs")).is_success

    await load_dump(database)
    await watch.check()

    async with api.caller_in(caller.workspace_id) as late, anonymous(api) as browser:
        let_in = set()
        for method, path in operations(api):
            if path.startswith("/v1/") and not path.startswith("/v1/worker/") and path != "/v1/openapi.json":
                response = await late.http.request(method, path.replace("{", "").replace("}", ""))
                let_in |= {(method, path)} if response.json().get("code") != HELD else set()
        assert let_in == {("POST", path) for path in STARTS_WORK}
        assert_problem(await late.http.post("/v1/worker/join", json={}), 503, HELD)
        assert [(await browser.http.get(path)).status_code for path in (link, "/runs")] == [503, 503]
    async with pool.acquire() as conn:
        await confirm_access(conn)
    assert (await caller.http.get("/v1/runs")).is_success
    assert await pool.fetchval(PAUSES) == 1


@pytest.mark.parametrize("index", range(3), ids=["Redis", "S3", "Temporal"])
async def test_server_of_another_installation_is_refused_until_it_is_reclaimed(
    pool, places, workspace_id, index
):
    place, other = [places[index]], uuid4()
    await marks.require_own(place, other)
    while (await marks.read_marks(place)).get(place[0].name, Mark(installation=None)).installation is None:
        await check(pool, place)  # A new namespace takes some seconds to serve its schedules.
    await marks.require_own(place, workspace_id)

    for stranger in (other, None):
        with pytest.raises(Conflict, match=r"another installation.*RUNLANE_.*--reclaim"):
            await marks.require_own(place, stranger)

    assert await marks.reclaim(place, other) == [place[0].name]
    await marks.require_own(place, other)
    await marks.require_own([Unreachable(place[0].name)], workspace_id)


async def test_api_starts_on_a_foreign_server_only_after_the_command_that_its_refusal_names(
    stack, settings, places, workspace_id, tmp_path, monkeypatch
):
    own = ("database_url", "database_api_url", "database_system_url", "redis_url", "temporal_namespace")
    environment = stack.environment() | {f"RUNLANE_{name.upper()}": getattr(settings, name) for name in own}
    started = []
    monkeypatch.setattr("api.server.serve", started.append)
    await marks.write_marks(places[:1], Mark(installation=uuid4()))

    async def run(*command):
        return await asyncio.to_thread(run_cli, *command, cwd=tmp_path, env=environment)

    assert (await run("admin", "migrate")).code == 0
    refused = await run("admin", "serve", "api")
    assert (bool(refused.code), started) == (True, [])
    assert "`runlane admin migrate --reclaim`" in refused.err

    assert "Reclaimed: Redis database." in (await run("admin", "migrate", "--reclaim")).err
    assert ((await run("admin", "serve", "api")).code, len(started)) == (0, 1)


async def test_installation_keeps_its_id_when_its_first_workspace_is_deleted(pool, workspace_id, api):
    async with api.caller("later"), pool.acquire() as conn:
        await conn.execute("UPDATE workspaces SET deleted_at = now() WHERE id = $1", workspace_id)

        assert await marks.find_installation_id(conn) == workspace_id


async def test_missing_gateway_is_no_fault_while_access_is_held(settings, pool, workspace_id):
    await enroll(pool, workspace_id)
    assert "no gateway" in (await run_check(settings, "gateway")).detail

    held = "INSERT INTO database_progress (copy_id, checked_at, is_access_held) VALUES ($1, now(), true)"
    await pool.execute(held, workspace_id)

    assert (await run_check(settings, "gateway")).detail == "Not needed while access is held."
