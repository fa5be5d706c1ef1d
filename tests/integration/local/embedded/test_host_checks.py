"""Web pages cannot use the loopback HTTP services by pointing their own host name at this machine."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from pathlib import Path

import httpx2
import psutil
import pytest
import pytest_asyncio

from runlane.local.embedded.supervisor import Stack
from runlane.telemetry.server import serve_metrics
from tests.support.paths import ROOT
from tests.support.ports import free_port
from tests.support.servers.nginx import run_nginx
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.integration

WORKFLOWS = "/api/v1/namespaces/default/workflows"
FOREIGN_HOSTS = ("evil.test", "evil.test:8233", "127.0.0.1.evil.test", "localhost.evil.test", "0.0.0.0")  # noqa: S104


@pytest_asyncio.fixture(scope="session")
async def ui_port(stack: Stack) -> int:
    await stack.start_temporal_ui()
    return stack.port("temporal_ui")


@pytest_asyncio.fixture
async def http(ui_port: int) -> AsyncIterator[httpx2.AsyncClient]:
    async with httpx2.AsyncClient(
        base_url=f"http://127.0.0.1:{ui_port}", trust_env=False, timeout=WAIT_S
    ) as client:
        yield client


@pytest.mark.parametrize("host", ["127.0.0.1:8233", "LOCALHOST:9000", "[::1]"])
async def test_ui_answers_local_names(http: httpx2.AsyncClient, host: str) -> None:
    for path in ("/", WORKFLOWS):
        assert (await http.get(path, headers={"Host": host})).status_code == 200


@pytest.mark.parametrize(
    "headers",
    [*({"Host": host} for host in FOREIGN_HOSTS), {"Origin": "http://evil.test"}, {"Origin": "null"}],
)
async def test_ui_refuses_other_names(http: httpx2.AsyncClient, headers: dict[str, str]) -> None:
    forged = headers | {"Cookie": "_csrf=a", "X-CSRF-Token": "a"}
    patch = "/api/v1/namespaces/default/schedules/sweep%2Fstuck/patch"

    assert (await http.get(WORKFLOWS, headers=headers)).status_code == 403
    assert (await http.post(patch, headers=forged)).status_code == 403


async def test_unchecked_request_cannot_follow_a_local_one(ui_port: int) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", ui_port)
    request = f"GET {WORKFLOWS} HTTP/1.1\r\nHost: %s\r\nConnection: keep-alive\r\n\r\n"
    with closing(writer):
        writer.write((request % "localhost" + request % "evil.test").encode())

        assert (await asyncio.wait_for(reader.read(), WAIT_S)).count(b"HTTP/1.1 200") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems have only one loopback address.")
@pytest.mark.parametrize("host", ["evil.test", "127.0.0.1"])
async def test_no_port_of_temporal_bypasses_the_proxy(
    stack: Stack, http: httpx2.AsyncClient, host: str
) -> None:
    statuses = set()
    for socket in psutil.Process(stack.pid("temporal")).net_connections():
        if socket.status == psutil.CONN_LISTEN:
            with suppress(httpx2.TransportError):
                url = f"http://127.0.0.1:{socket.laddr.port}{WORKFLOWS}"
                statuses.add((await http.get(url, headers={"Host": host})).status_code)

    assert statuses
    assert 200 not in statuses


async def test_compose_proxy_answers_only_local_names(http: httpx2.AsyncClient, tmp_path: Path) -> None:
    address, ui = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
    config = (ROOT / "deploy" / "temporal-ui-proxy.conf").read_text()
    config = config[config.index("server {") : config.rindex("}")]
    config = config.replace("listen 8080", f"listen {address}").replace("temporal-ui:8080", ui)
    with run_nginx(tmp_path, f"{config} server {{ listen {ui}; return 200 $request_uri; }}"):
        assert (await http.get(f"http://{address}/run%2F1")).text == "/run%2F1"
        for host in FOREIGN_HOSTS:
            assert (await http.get(f"http://{address}/", headers={"Host": host})).status_code == 403


async def test_loopback_metrics_port_refuses_other_names(http: httpx2.AsyncClient) -> None:
    port = free_port()
    async with serve_metrics("test", "127.0.0.1", port):
        response = await http.get(f"http://127.0.0.1:{port}/metrics", headers={"Host": "evil.test"})

    assert response.status_code == 403
