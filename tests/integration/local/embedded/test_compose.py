"""The Compose initialization scripts, run against embedded servers."""

import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from urllib.parse import urlsplit

import asyncpg
import pytest
from temporalio.api.operatorservice.v1 import ListSearchAttributesRequest
from temporalio.client import Client

from runlane.local.embedded.supervisor import Stack
from runlane.local.embedded.temporal_settings import SEARCH_ATTRIBUTES
from tests.support.paths import ROOT
from tests.support.servers.sources import postgres_bin, stack_environment, temporal_cli

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest.fixture(scope="module")
async def stack(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Stack]:
    env = stack_environment()
    async with Stack.open(tmp_path_factory.mktemp("compose"), env, guarded=True) as running:
        yield running


@pytest.fixture
def secrets(tmp_path: Path) -> Path:
    folder = tmp_path / "secrets"
    _run(ROOT / "deploy" / "make-secrets.sh", {}, str(folder))
    return folder


async def test_postgres_init_is_idempotent(stack: Stack, secrets: Path) -> None:
    assert stack.database_admin is not None
    admin = urlsplit(stack.database_admin)
    env = {
        "PGHOST": str(admin.hostname),
        "PGPORT": str(admin.port),
        "PGPASSWORD": str(admin.password),
        "PATH": f"{postgres_bin({})}{os.pathsep}{os.environ['PATH']}",
        "RUNLANE_SECRETS_DIR": str(secrets),
        "RUNLANE_POSTGRES_INIT_SQL": str(ROOT / "runlane/local/embedded/postgres-init.sql"),
    }
    for _ in range(2):
        _run(ROOT / "deploy" / "postgres-init.sh", env)

    for name in ("runlane_database_url", "runlane_database_api_url", "runlane_database_system_url"):
        url = urlsplit((secrets / name).read_text())
        connection = await asyncpg.connect(
            url._replace(netloc=_with_local_port(url.netloc, admin.port)).geturl()
        )
        assert await connection.fetchval("SELECT current_user") == url.username
        await connection.close()
    temporal = f"postgresql://temporal:{(secrets / 'temporal_password').read_text()}@127.0.0.1:{admin.port}"
    for database in ("temporal", "temporal_visibility"):
        connection = await asyncpg.connect(f"{temporal}/{database}")
        await connection.execute("CREATE TABLE may_create ()")
        await connection.close()


async def test_temporal_namespace_init_is_idempotent(stack: Stack) -> None:
    bin_folder = temporal_cli().parent
    env = {
        "TEMPORAL_ADDRESS": stack.urls.temporal_address,
        "TEMPORAL_NAMESPACE": "second",
        "PATH": f"{bin_folder}{os.pathsep}{os.environ['PATH']}",
    }
    for _ in range(2):
        _run(ROOT / "deploy" / "temporal-namespace.sh", env)

    client = await Client.connect(stack.urls.temporal_address, namespace="second")
    found = await client.operator_service.list_search_attributes(
        ListSearchAttributesRequest(namespace="second")
    )
    assert set(SEARCH_ATTRIBUTES) <= set(found.custom_attributes)


def _run(script: Path, env: dict[str, str], *arguments: str) -> None:
    full_env = os.environ | env
    result = subprocess.run(["sh", str(script), *arguments], env=full_env, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def _with_local_port(netloc: str, port: int | None) -> str:
    return f"{netloc.rpartition('@')[0]}@127.0.0.1:{port}"
