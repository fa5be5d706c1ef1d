"""Temporal, the gateway, the API, S3 and Redis behind TLS with a private certificate authority."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from grpc import StatusCode, aio
from pydantic import SecretStr
from temporalio.api.workflowservice.v1 import GetSystemInfoRequest
from temporalio.service import RPCError

from runlane import temporal
from runlane.db.connection import Pool
from runlane.doctor.results import CheckLevel
from runlane.doctor.servers import check_redis, check_s3
from runlane.doctor.temporal import check_gateway
from runlane.settings import Settings
from runlane_sdk.errors import ApiError
from runlane_sdk.rest import RestClient
from tests.support.scanner.worker_harness import open_worker_harness, run_core_services
from tests.support.servers.daemons import require_program, run_daemon
from tests.support.servers.nginx import free_port, run_nginx
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.tls import LOOPBACK, Authority, grpc_front, http_front

pytestmark = pytest.mark.integration

API_KEY = "temporal-key"
SERVER_NAME = "temporal.internal.test"
METHOD = "/temporal.api.workflowservice.v1.WorkflowService/GetSystemInfo"


@pytest.fixture
def secured(settings: Settings, authority: Authority, tmp_path: Path) -> Iterator[Settings]:
    """Settings for a Temporal that demands a client certificate and an API key, and for S3 over HTTPS."""
    temporal_port, s3_port, client = free_port(), free_port(), authority.issue("runlane")
    fronts = grpc_front(
        temporal_port,
        settings.temporal_address,
        authority.issue(SERVER_NAME),
        client_ca_file=authority.ca_file,
        api_key=API_KEY,
    ) + http_front(s3_port, settings.s3_endpoint, authority.issue())
    with run_nginx(tmp_path / "servers", fronts):
        yield settings.model_copy(
            update={
                "temporal_address": f"{LOOPBACK}:{temporal_port}",
                "temporal_api_key": SecretStr(API_KEY),
                "temporal_tls_server_name": SERVER_NAME,
                "temporal_tls_cert_file": str(client.cert_file),
                "temporal_tls_key_file": str(client.key_file),
                "s3_endpoint": f"https://{LOOPBACK}:{s3_port}",
            }
        )


async def reach_temporal(settings: Settings) -> tuple[bool, bool]:
    """Return whether the SDK and a raw channel, as the gateway uses it, can make a call."""
    config = settings.temporal
    async with temporal.open_channel(config) as channel:
        call: aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(METHOD)
        is_raw_ok = await call(b"", metadata=temporal.call_metadata(config)).code() is StatusCode.OK
    try:
        client = await temporal.connect(config, lazy=True)
        await client.workflow_service.get_system_info(GetSystemInfoRequest())
    except (RuntimeError, RPCError):
        return False, is_raw_ok
    return True, is_raw_ok


async def test_temporal_needs_each_credential(secured: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await reach_temporal(secured) == (True, True)
    for change in (
        {"temporal_api_key": SecretStr("wrong")},
        {"temporal_tls_cert_file": "", "temporal_tls_key_file": ""},
        {"temporal_tls_server_name": ""},
        {"temporal_tls": False},
    ):
        assert await reach_temporal(secured.model_copy(update=change)) == (False, False), change
    monkeypatch.delenv("RUNLANE_CA_FILE")
    assert await reach_temporal(secured) == (False, False)


async def test_https_address_selects_tls(settings: Settings, authority: Authority, tmp_path: Path) -> None:
    port = free_port()
    with run_nginx(tmp_path, grpc_front(port, settings.temporal_address, authority.issue())):
        secured = settings.model_copy(update={"temporal_address": f"https://{LOOPBACK}:{port}"})

        assert await reach_temporal(secured) == (True, True)


async def test_redis_is_verified_with_the_authority(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, identity = free_port(), authority.issue()
    argv = [require_program("redis-server"), "--bind", LOOPBACK, "--port", "0", "--tls-port", str(port)]
    argv += ["--tls-cert-file", str(identity.cert_file), "--tls-key-file", str(identity.key_file)]
    settings = Settings.model_validate({"redis_url": f"rediss://{LOOPBACK}:{port}"})
    with run_daemon([*argv, "--tls-auth-clients", "no"], tmp_path, (LOOPBACK, port)):
        assert CheckLevel.FAIL not in {check.level for check in await check_redis(settings)}

        monkeypatch.delenv("RUNLANE_CA_FILE")

        assert "CERTIFICATE_VERIFY_FAILED" in (await check_redis(settings))[0].detail


def test_sdk_verifies_the_api_with_the_authority(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, upstream = free_port(), free_port()
    url = f"https://{LOOPBACK}:{port}"
    servers = f"server {{ listen {LOOPBACK}:{upstream}; return 200 '{{}}'; }}"
    monkeypatch.setattr("runlane_sdk.rest._RETRY_DELAYS_S", ())
    with run_nginx(tmp_path, servers + http_front(port, f"http://{LOOPBACK}:{upstream}", authority.issue())):
        with RestClient(url, "key") as client:
            assert client.get("/") == {}

        monkeypatch.delenv("RUNLANE_CA_FILE")
        with RestClient(url, "key") as client, pytest.raises(ApiError):
            client.get("/")

        monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca_file))
        with RestClient(url, "key") as client:
            assert client.get("/") == {}


@pytest.mark.slow
async def test_scan_completes_with_tls_everywhere_and_a_pooler(
    secured: Settings, authority: Authority, pool: Pool, tmp_path: Path
) -> None:
    api_port, gateway_port = free_port(), free_port()
    with run_pgbouncer([secured.database_api_url, secured.database_system_url]) as pooler:
        changes = {
            "database_api_url": pooler.url(secured.database_api_url),
            "database_system_url": pooler.url(secured.database_system_url),
            "database_direct_url": secured.database_system_url,
            "gateway_public_address": f"https://{LOOPBACK}:{gateway_port}",
            "max_inline_result_bytes": 0,
        }
        async with open_worker_harness(secured.model_copy(update=changes), pool, tmp_path) as deployment:
            settings, identity = deployment.settings, authority.issue()
            fronts = http_front(api_port, settings.api_url, identity)
            fronts += grpc_front(gateway_port, f"{LOOPBACK}:{settings.gateway_port}", identity)
            deployment.settings = settings.model_copy(update={"api_url": f"https://{LOOPBACK}:{api_port}"})
            with run_nginx(tmp_path / "fronts", fronts) as nginx:
                async with run_core_services(settings), deployment.scan_worker():
                    assert await deployment.wait_for_run(await deployment.start_run(3)) == "completed"
                checks = [*await check_gateway(settings), *await check_s3(settings)]

    assert {check.level for check in checks} == {CheckLevel.OK}
    assert any(f":{gateway_port} " in line and "Completed 200" in line for line in nginx.requests())
