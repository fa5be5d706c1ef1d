"""The egress policy and the SSRF guard."""

import asyncio
import socket
import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pytest

from runlane.alerts.integrations.transports.http_requests import OutboundRequest, send_request
from runlane.alerts.integrations.transports.transport import EndpointUnreachable
from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy, ForbiddenEndpoint
from runlane.clients.ssrf_guard import SystemResolver, open_client
from runlane.core.errors import Invalid
from runlane.settings import Settings
from tests.support.bus.receivers import LOOPBACK, Received, Reply, receiver, sender
from tests.support.scanner.probe_servers import server_context
from tests.support.servers.proxies import run_squid
from tests.support.tcp import serve_tcp
from tests.support.waiting import until


def ok(_request: Received) -> Reply:
    return Reply(200, b"ok")


@pytest.mark.core
@pytest.mark.parametrize(
    "url",
    [
        "https://127.1/",
        "https://2130706433/",
        "https://0x7f000001/",
        "https://0177.0.0.1/",
        "https://127.0.0.1/",
        "https://[::1]/",
        "https://[::ffff:10.0.0.1]/",
        "https://[::ffff:a00:1]/",
        "https://[64:ff9b::a00:1]/",
        "https://[2002:a00:1::]/",
        "https://[fe80::1%25eth0]/",
        "https://[fec0::1]/",
        "https://10.0.0.1/",
        "https://100.64.0.1/",
        "https://169.254.169.254/latest/meta-data/",
        "https://224.0.0.1/",
        "https://0.0.0.0/",
        "https://user:pass@example.com/",
        "https://@example.com/",
        "https://example.com:6379/",
        "https://example.com:22/",
        "https://example.com:0/",
        "https://example.com:99999/",
        "http://example.com/",
        "ftp://example.com/",
        "gopher://example.com/",
        "file:///etc/passwd",
        "//example.com/",
        "https:///path",
        "https://exam ple.com/",
        "https://example.com/\r\nHost: inside",
        "https://example.com\\@10.0.0.1/",
        "https://example.com/#part",
        "https://exämple.com/",
        "https://example.com/" + "a" * 2_048,
    ],
)
def test_forbidden_url_is_rejected(url: str) -> None:
    with pytest.raises(ForbiddenEndpoint):
        EgressPolicy().validate_url(url)


@pytest.mark.parametrize(
    "url", ["https://example.com/hook?x=1", "https://8.8.8.8:8443/", "https://[2001:4860:4860::8888]/"]
)
def test_public_url_is_accepted(url: str) -> None:
    assert EgressPolicy().validate_url(url).scheme == "https"


@pytest.mark.core
def test_allowed_networks_permit_only_their_own_private_addresses() -> None:
    policy = EgressPolicy.from_settings("10.0.0.0/8, fd00::/8")

    assert policy.validate_url("http://10.1.2.3:8080/hook").port == 8080
    assert policy.validate_url("https://[fd00::1]/").hostname == "fd00::1"
    for url in ("http://8.8.8.8/", "https://192.168.0.1/", "https://169.254.169.254/"):
        with pytest.raises(ForbiddenEndpoint):
            policy.validate_url(url)


@pytest.mark.core
@pytest.mark.parametrize("networks", ["10.0.0.0/33", "inside", "169.254.0.0/16", "169.254.169.254"])
def test_invalid_allowed_networks_are_rejected_at_startup(networks: str) -> None:
    with pytest.raises(Invalid) as refused:
        EgressPolicy.from_settings(networks)

    assert refused.value.code == "settings.outbound_allowed_networks"


@pytest.mark.core
async def test_dns_rebinding_cannot_bypass_the_address_check() -> None:
    resolutions = [["127.0.0.1"], ["10.0.0.1"]]

    async def rebinding(_host: str, _port: int) -> Sequence[str]:
        return resolutions.pop(0)

    client = open_client(LOOPBACK, resolve=rebinding)
    async with receiver(ok) as server, client:
        first = await send_request(client, OutboundRequest("GET", server.url, {"Connection": "close"}))
        with pytest.raises(DeliveryRejected):
            await send_request(client, OutboundRequest("GET", server.url))

    assert first.status == 200
    assert len(server.received) == 1
    assert server.received[0].headers["host"] == f"receiver.test:{server.port}"


@pytest.mark.core
@pytest.mark.parametrize(
    "addresses",
    [
        ("127.0.0.1", "10.0.0.1"),
        ("169.254.169.254",),
        ("::ffff:169.254.169.254",),
        ("64:ff9b::a00:1", "127.0.0.1"),
        ("fe80::1%lo",),
        ("8.8.8.8",),  # plain http is for the allowed networks only
    ],
)
async def test_host_with_any_forbidden_address_is_rejected(
    addresses: tuple[str, ...],
) -> None:
    async with receiver(ok) as server, sender(*addresses) as (client, _):
        with pytest.raises(DeliveryRejected) as refused:
            await send_request(client, OutboundRequest("GET", server.url))

    assert not server.received
    assert not any(address in str(refused.value) for address in addresses)


@pytest.mark.core
async def test_loopback_is_blocked_by_default_in_every_notation() -> None:
    async with receiver(ok) as server, open_client(EgressPolicy()) as client:
        for host in ("127.0.0.1", "localhost", "127.1", "0x7f000001", "2130706433", "[::ffff:127.0.0.1]"):
            with pytest.raises((DeliveryRejected, EndpointUnreachable)):
                await send_request(client, OutboundRequest("GET", f"https://{host}:{server.port}/"))

    assert not server.received


@pytest.mark.core
async def test_a_redirect_is_not_followed() -> None:
    def redirect(_request: Received) -> Reply:
        return Reply(302, b"", {"Location": "http://169.254.169.254/latest/meta-data/"})

    async with receiver(redirect) as server, sender() as (client, lookups):
        response = await send_request(client, OutboundRequest("POST", server.url, body=b"{}"))

    assert response.status == 302
    assert not response.is_success
    assert lookups == ["receiver.test"]


@pytest.mark.core
async def test_platform_server_is_blocked_under_any_host_name() -> None:
    async with receiver(ok) as server:
        own = EgressPolicy(LOOPBACK.networks, frozenset({("own.test", server.port)}))
        async with sender(policy=own) as (client, _):
            with pytest.raises(DeliveryRejected, match="Runlane's own servers"):
                await send_request(client, OutboundRequest("GET", server.url))

    assert not server.received


@pytest.mark.core
def test_platform_servers_are_read_from_the_settings() -> None:
    settings = Settings.load().model_copy(
        update={
            "redis_url": "redis://:pw@redis.inside:6390/0",
            "s3_endpoint": "https://s3.inside",
            "temporal_address": "temporal.inside:7233",
            "database_url": "postgresql://one.inside:1,two.inside:2/db",
        }
    )

    assert EgressPolicy.from_settings(
        settings.outbound_allowed_networks, settings.platform_urls
    ).platform_servers >= {
        ("redis.inside", 6390),
        ("s3.inside", 443),
        ("temporal.inside", 7233),
    }


@pytest.mark.core
async def test_non_http_ports_are_also_blocked_when_connecting() -> None:
    async with sender() as (client, lookups):
        with pytest.raises(DeliveryRejected, match="port 6379"):
            await send_request(client, OutboundRequest("GET", "http://receiver.test:6379/"))

    assert not lookups


@pytest.mark.core
async def test_plain_http_never_uses_a_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    async with receiver(ok) as proxy, receiver(ok) as server:
        monkeypatch.setenv("HTTP_PROXY", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("ALL_PROXY", f"http://127.0.0.1:{proxy.port}")
        async with sender() as (client, _):
            await send_request(client, OutboundRequest("GET", server.url))

    assert len(server.received) == 1
    assert not proxy.received


async def test_proxy_gets_only_checked_addresses(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with receiver(ok, server_context(tmp_path, name="receiver.test")) as server:
        request, ca_file = OutboundRequest("GET", server.url), str(tmp_path / "receiver.test.pem")
        with run_squid(f"127.0.0.1:{server.port}") as proxy:
            monkeypatch.setenv("HTTPS_PROXY", proxy)
            monkeypatch.setenv("NO_PROXY", "")
            async with sender("127.0.0.2", "127.0.0.1", ca_file=ca_file) as (client, _):
                assert (await send_request(client, request)).status == 200
            async with sender(policy=EgressPolicy(), ca_file=ca_file) as (client, _):
                with pytest.raises(DeliveryRejected, match="not allowed"):
                    await send_request(client, request)
        async with sender(ca_file=ca_file) as (client, _):
            with pytest.raises(EndpointUnreachable, match="proxy is unreachable"):
                await send_request(client, request)

    assert len(server.received) == 1


async def test_proxy_resolves_only_listed_domains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with receiver(ok, server_context(tmp_path, name="receiver.test")) as server:
        request, ca_file = OutboundRequest("GET", server.url), str(tmp_path / "receiver.test.pem")
        with run_squid(f"receiver.test:{server.port}") as proxy:
            monkeypatch.setenv("HTTPS_PROXY", proxy)
            monkeypatch.setenv("NO_PROXY", "")
            async with sender(policy=replace(LOOPBACK, proxy_hosts="ceiver.test")) as (client, _):
                with pytest.raises(EndpointUnreachable, match=r"HTTP 403.*RUNLANE_OUTBOUND_PROXY_HOSTS"):
                    await send_request(client, request)
            policy = EgressPolicy(proxy_hosts="receiver.test")
            async with sender(policy=policy, ca_file=ca_file) as (client, lookups):
                assert (await send_request(client, request)).status == 200
                with pytest.raises(DeliveryRejected, match="port 6379"):
                    await send_request(client, OutboundRequest("GET", "https://receiver.test:6379/"))

    assert not lookups


@pytest.mark.core
async def test_cookies_are_not_stored() -> None:
    def set_cookie(_request: Received) -> Reply:
        return Reply(200, b"", {"Set-Cookie": "session=of-one-workspace; Path=/"})

    async with receiver(set_cookie) as server, sender() as (client, _):
        for _attempt in range(2):
            await send_request(client, OutboundRequest("GET", server.url))

    assert all("cookie" not in request.headers for request in server.received)


@pytest.mark.core
async def test_next_address_is_tried_when_a_connection_fails() -> None:
    with socket.create_server(("127.0.0.2", 0)) as closed:
        port = closed.getsockname()[1]
    async with (
        serve_tcp(_respond_once, host="127.0.0.3", port=port),
        sender("127.0.0.2", "127.0.0.3") as (client, _),
    ):
        response = await send_request(client, OutboundRequest("GET", f"http://receiver.test:{port}/"))

    assert response.status == 204


async def _respond_once(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    writer.write(b"HTTP/1.1 204 Fine\r\nConnection: close\r\n\r\n")


async def test_concurrent_lookups_of_a_slow_name_share_one_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    release, lookups = threading.Event(), []

    def slow(host: str, *_: object, **__: object) -> list[tuple[object, ...]]:
        lookups.append(host)
        release.wait()
        return [(0, 0, 0, "", ("192.0.2.1", 0))]

    monkeypatch.setattr(socket, "getaddrinfo", slow)
    resolve = SystemResolver()
    impatient = asyncio.create_task(resolve("slow.test", 443))
    patient = asyncio.create_task(resolve("slow.test", 443))
    await until(lambda: lookups == ["slow.test"])
    impatient.cancel()
    release.set()

    assert await patient == ["192.0.2.1"]
    assert lookups == ["slow.test"]
    assert await resolve("slow.test", 443) == ["192.0.2.1"]
    assert len(lookups) == 2


@pytest.mark.parametrize("is_tls", [False, True])
async def test_endless_informational_responses_are_cut_off(tmp_path: Path, is_tls: bool) -> None:
    announced = b"HTTP/1.1 103 Soon\r\n\r\n"

    def announcing(request: Received) -> Reply:
        final = b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nwell"
        return Reply(103, announced * int(request.target.strip("/")) + final)

    tls = server_context(tmp_path, name="receiver.test") if is_tls else None
    ca_file = str(tmp_path / "receiver.test.pem") if is_tls else ""
    async with receiver(announcing, tls) as server, sender(ca_file=ca_file) as (client, _):
        few = await send_request(client, OutboundRequest("POST", f"{server.url}/20"))
        with pytest.raises(EndpointUnreachable, match="response headers exceed"):
            await send_request(client, OutboundRequest("POST", f"{server.url}/10000"))

    assert (few.status, few.body) == (200, b"well")


async def test_connection_is_closed_if_cancelled_during_the_tls_handshake() -> None:
    is_closed = asyncio.Event()

    async def cancel_request(reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        request.cancel()
        await reader.read()
        is_closed.set()

    async with serve_tcp(cancel_request) as port, sender() as (client, _):
        request = asyncio.create_task(client.get(f"https://receiver.test:{port}/"))
        await asyncio.wait([request])

        assert request.cancelled()
        await until(is_closed.is_set)


async def test_certificate_is_verified_against_the_host_name_and_custom_ca(tmp_path: Path) -> None:
    tls = server_context(tmp_path, name="receiver.test")
    names: list[str | None] = []
    tls.sni_callback = lambda _socket, name, _context: names.append(name)
    authority = str(tmp_path / "receiver.test.pem")
    other = server_context(tmp_path, name="impostor.test")

    async with receiver(ok, tls) as server, receiver(ok, other) as impostor:
        async with sender() as (client, _):
            with pytest.raises(EndpointUnreachable, match="not trusted"):
                await send_request(client, OutboundRequest("GET", f"{server.url}/private-path"))
        async with sender(ca_file=authority) as (client, _):
            response = await send_request(client, OutboundRequest("GET", server.url))
            with pytest.raises(EndpointUnreachable, match="not trusted"):
                await send_request(client, OutboundRequest("GET", impostor.url))

    assert response.status == 200
    assert set(names) == {"receiver.test"}
    assert len(server.received) == 1
    assert not impostor.received
