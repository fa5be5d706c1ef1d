"""The lab's servers on real sockets, compared with its manifest."""

import asyncio
import os
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import closing
from types import SimpleNamespace
from urllib.parse import urljoin, urlsplit

import dns.asyncquery
import dns.asyncresolver
import dns.flags
import dns.message
import dns.rcode
import dns.zone
import httpx2
import pytest
from cryptography import x509
from cryptography.x509.oid import NameOID

from runlane.core.errors import Invalid, Unavailable
from runlane.local.lab import listeners
from runlane.local.lab.model import SECURITY_HEADERS
from runlane.local.lab.server import Lab
from tests.support.waiting import WAIT_S

# Each test process uses its own addresses, so that concurrent labs do not collide.
BASE = f"127.{64 + os.getpid() % 128}.{os.getpid() // 128 % 256}"


def insecure_context() -> ssl.SSLContext:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


class LabClient:
    """An HTTP client that resolves names from the lab's manifest."""

    def __init__(self, lab: Lab, client: httpx2.AsyncClient) -> None:
        self._addresses = {asset.name: asset.address or "" for asset in lab.manifest.hosts}
        self._client = client

    async def get(self, url: str) -> httpx2.Response:
        parts = urlsplit(url)
        host = parts.hostname or ""
        address = self._addresses[host]
        pinned_url = url.replace(host, f"[{address}]" if ":" in address else address, 1)
        extensions = {"sni_hostname": host}
        return await self._client.get(pinned_url, headers={"Host": parts.netloc}, extensions=extensions)


@pytest.fixture(scope="module")
async def lab() -> AsyncIterator[Lab]:
    async with Lab.open(f"{BASE}.0/24") as lab:
        yield lab


@pytest.fixture(scope="module")
async def lab_client(lab: Lab) -> AsyncIterator[LabClient]:
    async with httpx2.AsyncClient(verify=insecure_context(), trust_env=False) as client:
        yield LabClient(lab, client)


def make_resolver(lab: Lab) -> dns.asyncresolver.Resolver:
    address, _, port = lab.resolver.partition(":")
    resolver = dns.asyncresolver.Resolver(configure=False)
    resolver.nameservers, resolver.port = [address], int(port)
    return resolver


def find_address(lab: Lab, host: str) -> str:
    return next(asset.address for asset in lab.manifest.hosts if asset.name == host and asset.address)


async def exchange(address: str, port: int, data: bytes) -> bytes:
    """Send `data` and return all bytes received until the connection closes."""
    reader, writer = await asyncio.open_connection(address, port)
    with closing(writer):
        writer.write(data)
        async with asyncio.timeout(WAIT_S):
            return await reader.read()


async def test_every_asset_resolves_to_its_address(lab: Lab) -> None:
    resolver = make_resolver(lab)

    answers = {
        asset.name: await resolver.resolve(asset.name, "AAAA" if asset.address == "::1" else "A")
        for asset in lab.manifest.hosts
    }

    assert {name: [str(rdata) for rdata in answer] for name, answer in answers.items()} == {
        asset.name: [asset.address] for asset in lab.manifest.hosts
    }


async def test_every_record_of_the_manifest_is_served(lab: Lab) -> None:
    resolver = make_resolver(lab)
    expected = [
        (asset.name, kind, values) for asset in lab.manifest.hosts for kind, values in asset.records.items()
    ]

    answers = [await resolver.resolve(name, kind) for name, kind, _ in expected]

    assert [tuple(sorted(rdata.to_text() for rdata in answer)) for answer in answers] == [
        values for _, _, values in expected
    ]


async def test_large_dns_response_is_truncated_only_over_udp(lab: Lab) -> None:
    address, _, port = lab.resolver.partition(":")
    query = dns.message.make_query("lab.test", "TXT")

    cut = await dns.asyncquery.udp(query, address, port=int(port), timeout=WAIT_S)
    whole = await dns.asyncquery.tcp(query, address, port=int(port), timeout=WAIT_S)

    assert cut.flags & dns.flags.TC
    assert len(whole.answer[0]) == 5


async def test_open_zone_is_transferred_over_tcp(lab: Lab) -> None:
    address, _, port = lab.resolver.partition(":")
    zone = dns.zone.Zone("lab.test", relativize=False)

    await dns.asyncquery.inbound_xfr(address, zone, port=int(port), lifetime=5)

    names = {name.to_text(omit_final_dot=True) for name in zone.nodes}
    assert names == {asset.name for asset in lab.manifest.hosts}


async def test_transfer_over_udp_is_refused(lab: Lab) -> None:
    address, _, port = lab.resolver.partition(":")

    answer = await dns.asyncquery.udp(
        dns.message.make_query("lab.test", "AXFR"), address, port=int(port), timeout=5
    )

    assert answer.rcode() == dns.rcode.REFUSED


async def test_name_server_survives_malformed_queries(lab: Lab) -> None:
    address, _, port = lab.resolver.partition(":")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagram:
        response = dns.message.make_response(dns.message.make_query("app.lab.test", "A"))
        for wire in (b"\x00garbage", response.to_wire()):
            datagram.sendto(wire, (address, int(port)))
    assert await exchange(address, int(port), b"\x00\x03abc") == b""

    assert await make_resolver(lab).resolve("app.lab.test", "A")


async def test_every_url_of_the_manifest_has_its_status(lab: Lab, lab_client: LabClient) -> None:
    answers = await asyncio.gather(*(lab_client.get(page.url) for page in lab.manifest.urls))

    served = {url.url: reply.status_code for url, reply in zip(lab.manifest.urls, answers, strict=True)}
    assert served == {page.url: page.status for page in lab.manifest.urls}


async def test_every_web_service_shows_title_server_and_location(lab: Lab, lab_client: LabClient) -> None:
    for web in lab.manifest.web:
        reply = await lab_client.get(web.url)

        assert reply.headers["Server"] == web.server
        assert reply.headers.get("Location") == web.location
        url = web.url
        while reply.has_redirect_location:
            url = urljoin(url, reply.headers["Location"])
            reply = await lab_client.get(url)
        assert web.title is None or f"<title>{web.title}</title>" in reply.text


async def test_planted_findings_are_served(lab: Lab, lab_client: LabClient) -> None:
    on_pages = [finding for finding in lab.manifest.findings if "://" in finding.location]
    planted = {finding.check: await lab_client.get(finding.location) for finding in on_pages}

    assert planted["exposed-git"].text.startswith("ref: refs/")
    assert "=" in planted["exposed-env"].text
    assert "Index of /" in planted["directory-listing"].text
    sent = planted["missing-security-headers"].headers.keys()
    assert {name.lower() for name in SECURITY_HEADERS} - sent


async def test_protected_site_requires_the_correct_password(lab: Lab) -> None:
    url = "http://admin.lab.test:18080/users"
    pinned_url = url.replace("admin.lab.test", f"{BASE}.11")
    async with httpx2.AsyncClient(trust_env=False) as client:
        statuses = [
            (await client.get(pinned_url, headers={"Host": "admin.lab.test:18080"}, auth=login)).status_code
            for login in (None, ("admin", "wrong"), ("admin", "admin"))
        ]

    assert statuses == [401, 401, 200]


async def test_soft_404_site_returns_200_for_any_path(lab_client: LabClient) -> None:
    reply = await lab_client.get("http://static.lab.test:18085/no/such/page")

    assert reply.status_code == 200


async def test_requests_are_counted_by_host(lab: Lab, lab_client: LabClient) -> None:
    before = lab.hits.copy()

    await lab_client.get("http://app.lab.test:18080/login")

    assert lab.hits - before == {"app.lab.test": 1}


async def test_head_and_post_are_supported(lab: Lab) -> None:
    address = find_address(lab, "app.lab.test")

    head = await exchange(address, 18080, b"HEAD / HTTP/1.1\r\nHost: app.lab.test\r\n\r\n")
    post = await exchange(
        address, 18080, b"POST /login HTTP/1.1\r\nHost: app.lab.test\r\nContent-Length: 3\r\n\r\na=b"
    )

    assert head.startswith(b"HTTP/1.1 200 OK\r\n")
    assert head.endswith(b"\r\n\r\n")
    assert b"<title>Log in</title>" in post


@pytest.mark.parametrize(
    "data",
    [
        b"\x16\x03\x01\x02\x00\x01",
        b"PING\r\n",
        b"GET / HTTP/1.1\r\nNo-Host: x\r\n\r\n",
        b"GET http://elsewhere.test/ HTTP/1.1\r\nHost: x\r\n\r\n",
        b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 9999999\r\n\r\n",
    ],
    ids=["tls-hello", "other-protocol", "no-host", "proxy-request", "huge-body"],
)
async def test_malformed_request_returns_400(lab: Lab, data: bytes) -> None:
    answer = await exchange(find_address(lab, "app.lab.test"), 18080, data)

    assert answer.startswith(b"HTTP/1.1 400 ")


async def test_server_survives_an_early_disconnect(lab: Lab, lab_client: LabClient) -> None:
    _, writer = await asyncio.open_connection(find_address(lab, "app.lab.test"), 18080)
    writer.close()
    await writer.wait_closed()

    assert (await lab_client.get("http://app.lab.test:18080/")).status_code == 200


async def test_banner_services_send_their_banner(lab: Lab) -> None:
    greeting = [service for service in lab.manifest.services if service.banner is not None]

    received = [
        await exchange(find_address(lab, service.host), service.port, b"hello\r\n") for service in greeting
    ]

    assert [reply.split(b"\r\n")[0].decode() for reply in received] == [
        service.banner for service in greeting
    ]


async def test_silent_service_sends_nothing(lab: Lab) -> None:
    assert await exchange(find_address(lab, "vault-7c2.lab.test"), 19200, b"GET / HTTP/1.1\r\n\r\n") == b""


def peer_certificate(address: str, port: int) -> x509.Certificate:
    with (
        socket.create_connection((address, port), timeout=WAIT_S) as plain,
        insecure_context().wrap_socket(plain) as tls,
    ):
        return x509.load_der_x509_certificate(tls.getpeercert(binary_form=True) or b"")


def common_name(name: x509.Name) -> str:
    return str(name.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)


async def fetch_certificate(lab: Lab, host: str, port: int) -> x509.Certificate:
    return await asyncio.to_thread(peer_certificate, find_address(lab, host), port)


async def test_self_signed_certificate_is_its_own_issuer(lab: Lab) -> None:
    certificate = await fetch_certificate(lab, "mail.lab.test", 18443)

    assert certificate.issuer == certificate.subject
    assert common_name(certificate.subject) == "mail.lab.test"
    assert certificate.not_valid_after_utc.timestamp() > time.time()


async def test_expired_certificate_is_not_self_signed(lab: Lab) -> None:
    certificate = await fetch_certificate(lab, "old.lab.test", 18444)

    assert certificate.not_valid_after_utc.timestamp() < time.time()
    assert certificate.issuer != certificate.subject


async def test_decoy_certificate_is_valid_for_every_name_of_its_machine(lab: Lab) -> None:
    certificate = await fetch_certificate(lab, "www.lab.test", 18443)
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value

    assert names.get_values_for_type(x509.DNSName) == ["lab.test", "www.lab.test"]
    assert certificate.issuer != certificate.subject
    assert certificate.not_valid_after_utc.timestamp() > time.time()


async def test_ports_without_a_service_are_closed(lab: Lab) -> None:
    open_endpoints = {(find_address(lab, service.host), service.port) for service in lab.manifest.services}
    all_endpoints = {(asset.address, port) for asset in lab.manifest.hosts for port in lab.manifest.ports}

    for address, port in all_endpoints - open_endpoints:
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection(address, port)


async def test_labs_on_different_bases_run_concurrently(lab: Lab) -> None:
    octets = BASE.split(".")
    beside = f"127.{octets[1]}.{(int(octets[2]) + 1) % 256}.0/24"

    async with Lab.open(beside, "small") as other:
        answer = await make_resolver(other).resolve("www.lab.test", "A")

        assert str(answer[0]) == beside.replace(".0/24", ".10")
        assert await make_resolver(lab).resolve("app.lab.test", "A")


async def test_second_lab_on_the_same_base_fails(lab: Lab) -> None:
    with pytest.raises(Unavailable, match="Another program is using the port"):
        async with Lab.open(f"{BASE}.0/24"):
            pass


async def test_external_listener_on_an_unused_lab_port_is_detected() -> None:
    with socket.socket() as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((f"{BASE}.129", 12525))
        listener.listen()

        with pytest.raises(Unavailable, match=":12525"):
            async with Lab.open(f"{BASE}.128/26", "small"):
                pass


async def test_closed_lab_frees_its_ports() -> None:
    for _ in range(2):
        async with Lab.open(f"{BASE}.128/26", "small") as lab:
            assert await make_resolver(lab).resolve("www.lab.test", "A")


async def test_closing_the_lab_closes_its_connections() -> None:
    async with Lab.open(f"{BASE}.128/26", "small") as lab:
        reader, writer = await asyncio.open_connection(find_address(lab, "mail.lab.test"), 12525)
        await reader.readline()

    with closing(writer):
        async with asyncio.timeout(WAIT_S):
            assert await reader.read() == b""


async def test_slow_lab_delays_every_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    async def record_sleep(seconds: float) -> None:
        pauses.append(seconds)

    # Only for the lab. The monitors of the session's servers would otherwise never yield.
    monkeypatch.setattr(listeners, "asyncio", SimpleNamespace(**vars(asyncio) | {"sleep": record_sleep}))
    async with Lab.open(f"{BASE}.128/26", "small", slow_ms=300) as lab:
        for _ in range(2):
            await exchange(find_address(lab, "mail.lab.test"), 12525, b"hello\r\n")

    assert pauses == [0.3, 0.3]


async def test_non_loopback_base_is_rejected() -> None:
    with pytest.raises(Invalid, match="must be inside"):
        async with Lab.open("10.0.0.0/24"):
            pass
