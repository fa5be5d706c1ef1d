"""Temporal, the gateway, the API, S3 and Redis behind TLS with a private certificate authority."""

import re
import ssl
from collections.abc import Iterator, Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import redis
from grpc import StatusCode, aio
from pydantic import SecretStr
from temporalio.api.workflowservice.v1 import GetSystemInfoRequest
from temporalio.service import RPCError

from api.health.model import CheckLevel
from runlane.bridge.bus.stream import open_client
from runlane.cli import startup
from runlane.clients import temporal
from runlane.clients.storage import Storage
from runlane.core.errors import Invalid
from runlane.db.connection import Pool
from runlane.local.doctor.temporal import check_gateway
from runlane.local.embedded.supervisor import Stack
from runlane.settings import Settings
from runlane_sdk._transport.rest import RestClient
from runlane_sdk.errors import ApiError
from tests.support.api_keys import operator
from tests.support.health import run_check
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.scanner.gateway_host import raw_host
from tests.support.scanner.worker_harness import open_worker_harness, run_core_services
from tests.support.servers.daemons import require_program, run_daemon
from tests.support.servers.nginx import run_nginx
from tests.support.servers.pgbouncer import run_pgbouncer
from tests.support.servers.proxies import run_squid
from tests.support.servers.tls import LOOPBACK, Authority, Identity, grpc_front, http_front
from tests.support.tcp import serve_tcp
from tests.support.waiting import WAIT_S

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
    except RuntimeError, RPCError:
        return False, is_raw_ok
    return True, is_raw_ok


async def test_temporal_needs_each_credential(secured: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await reach_temporal(secured) == (True, True)
    for change in (
        {"temporal_api_key": SecretStr("wrong")},
        {"temporal_tls_cert_file": "", "temporal_tls_key_file": ""},
        {"temporal_tls_server_name": ""},
        {"temporal_address": f"http://{secured.temporal_address}"},
    ):
        assert await reach_temporal(secured.model_copy(update=change)) == (False, False), change
    monkeypatch.delenv("RUNLANE_CA_FILE")
    assert await reach_temporal(secured) == (False, False)


async def test_startup_names_rejected_tls_settings(
    secured: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def rejection(required: str, **changes: object) -> str:
        with pytest.raises(Invalid) as raised:
            await startup.check_servers(secured.model_copy(update=changes), [required])
        return raised.value.detail

    monkeypatch.setattr(startup, "CHECK_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(startup, "SDK_SHUTDOWN_DELAY_S", 0)
    await startup.check_servers(secured, ["temporal_address", "s3_endpoint"])

    assert "RUNLANE_TEMPORAL_API_KEY" in await rejection("temporal_address", temporal_api_key=SecretStr("x"))
    assert "Use https://" in await rejection(
        "temporal_address", temporal_address=f"http://{secured.temporal_address}"
    )
    monkeypatch.delenv("RUNLANE_CA_FILE")
    for name in ("temporal_address", "s3_endpoint", "api_url"):
        assert "RUNLANE_CA_FILE" in await rejection(name, api_url=secured.s3_endpoint)


async def test_worker_is_not_blamed_for_the_gateways_credentials(
    secured: Settings, pool: Pool, tmp_path: Path
) -> None:
    settings = secured.model_copy(update={"temporal_api_key": SecretStr("wrong")})
    async with open_worker_harness(settings, pool, tmp_path) as deployment, raw_host(deployment) as host:
        with pytest.raises(aio.AioRpcError, match="gateway's credentials") as raised:
            await host.send(METHOD, b"")

    assert raised.value.code() is StatusCode.UNAVAILABLE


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
        assert (await run_check(settings, "redis")).level is CheckLevel.OK

        monkeypatch.delenv("RUNLANE_CA_FILE")

        assert "CERTIFICATE_VERIFY_FAILED" in (await run_check(settings, "redis")).detail


async def test_redis_with_another_name_is_rejected(authority: Authority) -> None:
    identity, context = authority.issue("other.test"), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(identity.cert_file, identity.key_file)
    async with (
        serve_tcp(AsyncMock(), tls=context) as port,
        open_client(f"rediss://{LOOPBACK}:{port}") as client,
    ):
        with pytest.raises(redis.ConnectionError, match="mismatch"):
            await client.ping()


def test_sdk_verifies_the_api_with_the_authority(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    port, upstream = free_port(), free_port()
    url = f"https://{LOOPBACK}:{port}"
    servers = f"server {{ listen {LOOPBACK}:{upstream}; return 200 '{{}}'; }}"
    monkeypatch.setattr("runlane_sdk._transport.rest._RETRY_DELAYS_S", ())
    with run_nginx(tmp_path, servers + http_front(port, f"http://{LOOPBACK}:{upstream}", authority.issue())):
        with RestClient(url, "key") as client:
            assert client.get("/") == {}

        monkeypatch.delenv("RUNLANE_CA_FILE")
        with RestClient(url, "key") as client, pytest.raises(ApiError):
            client.get("/")

        monkeypatch.setenv("SSL_CERT_FILE", str(authority.ca_file))
        with RestClient(url, "key") as client:
            assert client.get("/") == {}


@pytest.mark.parametrize("is_name_wrong", [False, True])
async def test_doctor_names_the_gateways_certificate_error(
    authority: Authority, tmp_path: Path, is_name_wrong: bool
) -> None:
    port = free_port()
    identity = authority.issue("other.test") if is_name_wrong else Authority(tmp_path / "other").issue()
    settings = Settings.model_validate({"gateway_public_address": f"https://{LOOPBACK}:{port}"})
    with run_nginx(tmp_path, grpc_front(port, f"{LOOPBACK}:1", identity)):
        (check,) = await check_gateway(settings)

    assert check.level is CheckLevel.FAIL, check.detail
    assert "certificate" in check.detail
    assert "runlane admin serve gateway" not in check.detail


def shipped_proxy(identity: Identity, port: int, upstreams: Mapping[str, int]) -> str:
    """Return the `http` block of the shipped nginx file, with local ports."""
    text = (ROOT / "deploy/tls-proxy.conf").read_text().partition("http {")[2].rpartition("}")[0]
    text = re.sub(r"(access_log|resolver|\w+_temp_path) .*;", "", text)
    text = text.replace("/run/secrets/tls.crt", str(identity.cert_file))
    text = text.replace("/run/secrets/tls.key", str(identity.key_file))
    for service, upstream in upstreams.items():
        text = text.replace(service, f"{LOOPBACK}:{upstream}")
    return text.replace("listen 8443", f"listen {LOOPBACK}:{port}")


@pytest.mark.slow
@pytest.mark.parametrize("route", ["direct", "proxy", "local"])
async def test_worker_scans_with_one_public_port_tls_everywhere_and_a_pooler(
    secured: Settings, stack: Stack, authority: Authority, pool: Pool, tmp_path: Path, route: str
) -> None:
    host, port = LOOPBACK if route == "direct" else "runlane.test", free_port()  # Only Squid knows the name.
    async with AsyncExitStack() as servers:
        pooler = servers.enter_context(run_pgbouncer([secured.database_api_url, secured.database_system_url]))
        changes = {
            "database_api_url": pooler.url(secured.database_api_url),
            "database_system_url": pooler.url(secured.database_system_url),
            "database_direct_url": secured.database_system_url,
            **dict.fromkeys(
                ("public_url", "gateway_public_address", "s3_public_url"), f"https://{host}:{port}"
            ),
            "public_ca_file": str(authority.ca_file),
            "s3_bucket": "job-results/remote",
            "max_inline_result_bytes": 0,
        }
        harness = open_worker_harness(secured.model_copy(update=changes), pool, tmp_path)
        deployment = await servers.enter_async_context(harness)
        settings, s3_port = deployment.settings, stack.port("s3")
        ports = {
            "api:8300": settings.api_port,
            "gateway:7243": settings.gateway_port,
            "s3-proxy:8333": s3_port,
        }
        config = shipped_proxy(authority.issue(host), port, ports)
        nginx = servers.enter_context(run_nginx(tmp_path / "proxy", config))
        await servers.enter_async_context(run_core_services(settings))
        async with operator(deployment) as http:
            token = (await http.post("/v1/worker-invitations", json={})).json()["token"]
        env = {"RUNLANE_WORKER_INVITATION": token, "RUNLANE_API_URL": "", "RUNLANE_WORKER_ENROLLMENT_KEY": ""}
        if route == "proxy":
            env["HTTPS_PROXY"] = servers.enter_context(run_squid(f"{host}:{port}"))
        elif route == "local":
            env = {
                "RUNLANE_GATEWAY_PUBLIC_ADDRESS": f"{LOOPBACK}:{settings.gateway_port}",
                "RUNLANE_S3_PUBLIC_URL": f"http://{LOOPBACK}:{s3_port}",
            }
        worker = await deployment.spawn_scan_worker(**env)
        servers.push_async_callback(worker.wait)
        servers.callback(worker.terminate)

        assert await deployment.wait_for_run(await deployment.start_run(3, {"records": 1})) == "completed"
        if route == "direct":
            checks = [*await check_gateway(settings), await run_check(settings, "s3")]
            assert {check.level for check in checks} == {CheckLevel.OK}
        storage = Storage(settings.storage)
        await storage.discard(await storage.keys())

    for request in ("POST /v1/worker/join", "Completed 200", "PUT /job-results/remote/"):
        assert any(request in line for line in nginx.requests()) == (route != "local")
