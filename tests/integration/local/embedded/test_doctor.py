"""`runlane doctor` against healthy and misconfigured servers."""

import asyncio
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import redis.asyncio
from temporalio.client import Client
from temporalio.service import RPCError, RPCStatusCode, _BridgeServiceClient

from api.health.model import CheckLevel, CheckResult, list_failures
from runlane.cli.doctor import run_doctor
from runlane.core.errors import Unavailable
from runlane.db.connection import open_connection
from runlane.db.version import own_version
from runlane.local.doctor.checks import run_checks
from runlane.local.doctor.temporal import check_temporal
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.services import check_listening
from runlane.local.embedded.supervisor import Stack
from runlane.maintenance import migrate
from runlane.settings import Settings
from tests.support.health import run_check
from tests.support.servers.sources import stack_environment, temporal_cli

pytestmark = [pytest.mark.integration, pytest.mark.slow]

BLOCKER = """
import sys
sys.modules["psutil"] = None
import runlane.local.doctor.checks
"""
Configure = Callable[..., Settings]


@pytest.fixture(scope="module")
async def stack(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stack]:
    """A stack with the newest schema."""
    env = stack_environment()
    async with Stack.open(tmp_path_factory.mktemp("doctor"), env, guarded=True) as running:
        await migrate.upgrade(running.urls.database_owner)
        yield running


@pytest.fixture
def configure(stack: Stack) -> Iterator[Configure]:
    """Provide a factory of the stack's settings with environment overrides."""
    with pytest.MonkeyPatch.context() as patch:

        def make(**changes: str) -> Settings:
            for name, value in (stack.environment() | changes).items():
                patch.setenv(name, value)
            return Settings.load()

        yield make


async def test_servers_without_processes_fail_only_for_the_processes(configure: Configure) -> None:
    settings = configure()

    checks = await run_checks(settings)

    assert list(list_failures(checks)) == ["api", "core worker", "results worker", "lanes"]
    assert [check.name for check in checks if check.level is CheckLevel.WARN] == []
    (command,) = (check.detail for check in checks if check.name == "temporal cli")
    assert command.endswith(
        f"--address {settings.temporal_address} --namespace {settings.temporal_namespace}"
    )
    assert {"postgres", "redis", "s3", "temporal fairness"} <= {check.name for check in checks}


async def test_doctor_leaves_no_workflow_and_no_object_behind(stack: Stack, configure: Configure) -> None:
    settings = configure()
    await run_checks(settings)

    repeated = [await run_check(settings, "s3"), *await check_temporal(settings)]

    assert {check.level for check in repeated} == {CheckLevel.OK}
    assert not list((stack.folder / "s3" / "data").rglob("doctor/*"))


async def test_extra_checks_come_last(configure: Configure) -> None:
    async def invariants(settings: Settings) -> list[CheckResult]:
        return [CheckResult("invariants", CheckLevel.WARN, settings.temporal_namespace)]

    checks = await run_checks(configure(), [invariants])

    assert checks[-1] == CheckResult("invariants", CheckLevel.WARN, "default")


async def test_schema_and_disk_are_checked_without_the_owners_url(configure: Configure) -> None:
    check = await run_check(configure(RUNLANE_DATABASE_URL=""), "postgres")

    assert check.detail == f"accepts new data, schema of {own_version()}"


async def test_failed_feed_is_reported_with_its_reason(stack: Stack, configure: Configure) -> None:
    async with open_connection(stack.urls.database_system) as conn:
        await conn.execute(
            "INSERT INTO feeds (name, uri, is_scheduled, is_replacement, status, error, requested_at) "
            "VALUES ('kev', '/feeds', false, false, 'failed', 'No route.', now())"
        )
        check = await run_check(configure(), "feeds")
        await conn.execute("DELETE FROM feeds")

    assert check.detail.startswith("The feed kev failed to load: No route.")


@pytest.mark.parametrize(("key", "problems"), [("", ["api"]), ("unused", ["api", "enrollment"])])
async def test_client_or_worker_is_not_blamed_for_lacking_the_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, key: str, problems: list[str]
) -> None:
    monkeypatch.setenv("RUNLANE_API_URL", "http://127.0.0.1:1")
    monkeypatch.setenv("RUNLANE_STATE_DIR", str(tmp_path))
    monkeypatch.setenv("RUNLANE_WORKER_ENROLLMENT_KEY", key)
    monkeypatch.setenv("PATH", "")

    checks = await run_doctor(tmp_path, invariants=False, at_rest=False)

    assert [check.name for check in checks if check.level is not CheckLevel.OK] == problems


async def test_outdated_schema_suggests_migration(stack: Stack, configure: Configure) -> None:
    assert stack.database_admin is not None
    empty = stack.database_admin

    check = await run_check(configure(RUNLANE_DATABASE_SYSTEM_URL=empty), "postgres")

    assert check.level is CheckLevel.FAIL
    assert "runlane admin migrate" in check.detail


async def test_swapped_database_roles_are_found(stack: Stack, configure: Configure) -> None:
    urls = stack.urls

    api = await run_check(configure(RUNLANE_DATABASE_API_URL=urls.database_system), "postgres")
    system = await run_check(configure(RUNLANE_DATABASE_SYSTEM_URL=urls.database_api), "postgres")

    assert "RUNLANE_DATABASE_API_URL is not usable. Its role bypasses" in api.detail
    assert "RUNLANE_DATABASE_SYSTEM_URL is not usable. Its role lacks BYPASSRLS" in system.detail


async def test_a_redis_that_may_evict_events_fails(stack: Stack, configure: Configure) -> None:
    async with redis.asyncio.Redis.from_url(stack.urls.redis) as client:
        await client.config_set("maxmemory-policy", "allkeys-lru")
        try:
            check = await run_check(configure(), "redis")
        finally:
            await client.config_set("maxmemory-policy", "noeviction")

    assert (check.level, "may evict events" in check.detail) == (CheckLevel.FAIL, True)


async def test_wrong_s3_keys_are_reported(configure: Configure) -> None:
    check = await run_check(configure(RUNLANE_S3_SECRET_KEY="x" * 40), "s3")

    assert check.level is CheckLevel.FAIL


async def test_unreachable_servers_are_reported_without_raising(configure: Configure) -> None:
    nowhere = "127.0.0.1:1"
    broken = configure(
        RUNLANE_DATABASE_URL=f"postgresql://x:y@{nowhere}/z",
        RUNLANE_DATABASE_API_URL=f"postgresql://x:y@{nowhere}/z",
        RUNLANE_REDIS_URL=f"redis://{nowhere}",
        RUNLANE_S3_ENDPOINT=f"http://{nowhere}",
        RUNLANE_TEMPORAL_ADDRESS=nowhere,
        RUNLANE_KEY_PEPPER="short",
    )

    failed = {check.name for check in await run_checks(broken) if check.level is CheckLevel.FAIL}

    assert failed == {"key pepper", "postgres", "redis", "s3"}


async def test_misspelled_setting_is_reported(configure: Configure) -> None:
    checks = await run_checks(configure(RUNLANE_REDIS_ULR="redis://x"))

    assert "RUNLANE_REDIS_ULR" in _by_name(checks)["settings"].detail


@pytest.mark.parametrize("partitions", [1, 4])
async def test_default_temporal_settings_are_reported(
    stack: Stack, configure: Configure, partitions: int
) -> None:
    async with _plain_temporal(stack, partitions) as address:
        checks = _by_name(await check_temporal(configure(RUNLANE_TEMPORAL_ADDRESS=address)))

    levels = {name: check.level for name, check in checks.items()}
    assert levels["temporal worker_commands"] is CheckLevel.WARN
    assert levels["temporal fairness"] is CheckLevel.WARN
    assert levels["temporal partitions"] is (CheckLevel.WARN if partitions > 1 else CheckLevel.OK)
    assert levels["temporal search attributes"] is CheckLevel.FAIL


async def test_namespace_without_an_operator_service_passes(
    configure: Configure, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Temporal Cloud answers that service's requests with "Request unauthorized"."""
    send = _BridgeServiceClient._rpc_call

    async def refuse(client, rpc, *arguments, service, **options):
        if service == "operator" or rpc == "list_task_queue_partitions":
            raise RPCError("Request unauthorized.", RPCStatusCode.PERMISSION_DENIED, b"")
        return await send(client, rpc, *arguments, service=service, **options)

    monkeypatch.setattr(_BridgeServiceClient, "_rpc_call", refuse)

    levels = {check.name: check.level for check in await check_temporal(configure())}

    assert levels["temporal search attributes"] is CheckLevel.OK
    assert levels["temporal fairness"] is CheckLevel.WARN
    assert CheckLevel.FAIL not in levels.values()


async def test_doctor_imports_without_embedded_extra() -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", BLOCKER)

    assert await process.wait() == 0


@asynccontextmanager
async def _plain_temporal(stack: Stack, partitions: int) -> AsyncIterator[str]:
    name = f"plain-temporal-{partitions}"
    address = f"127.0.0.1:{stack.port(name)}"
    argv = [str(temporal_cli()), "server", "start-dev", "--headless", "--ip", "127.0.0.1"]
    for kind in ("Read", "Write"):
        argv += ["--dynamic-config-value", f"matching.numTaskqueue{kind}Partitions={partitions}"]
    argv += ["--port", str(stack.port(name))]

    async def ready() -> None:
        await check_listening(stack.port(name))
        try:
            client = await Client.connect(address)
            await client.count_workflows()
        except (RPCError, RuntimeError) as err:  # The port can be open briefly before the server is ready.
            raise Unavailable(str(err)) from err

    await stack.start_process(ProcessSpec(name, tuple(argv), ready=ready))
    try:
        yield address
    finally:
        await stack.stop_process(name)


def _by_name(checks: list[CheckResult]) -> dict[str, CheckResult]:
    return {check.name: check for check in checks}
