"""A limit or an error costs only its own part of a job, and the job's result names it."""

import errno
import gzip
import socket
import ssl
from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from runlane.scanning.probes import (
    banners,
    dnsprobe,
    netcheck,
    portprobe,
    responses,
    web_site,
    webcheck,
    webcrawl,
    webprobe,
)
from runlane.scanning.probes.certificate_checks import check_certificate
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.identification import ServiceIdentifier
from runlane.scanning.probes.job import Omissions, ProbeResult, RunJob
from runlane.scanning.probes.protocol_detectors import DETECTORS
from runlane.scanning.probes.tls import TlsSession, describe_session, note_certificate_omissions
from runlane.scanning.probes.web import MAX_BODY_BYTES
from runlane.scanning.probes.web_detectors import find_match
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.records import parse_port_record
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import Reply, page, run_job, serve_http, server_context
from tests.support.servers.daemons import run_nsd

HOST = "127.0.0.1"
ENV = Reply(b"APP_KEY=a\nDB_PASSWORD=b\n")
Pages = Mapping[str, Reply | bytes]


@pytest.fixture(autouse=True)
def _short_wait_for_greetings(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(banners, "BANNER_TIMEOUT_S", 0.01)


async def scan_site(probe: RunJob, pages: Pages, **options: Any) -> tuple[list[Any], ProbeResult]:
    async with serve_http(lambda request: pages.get(request.target, page("", status=404))) as server:
        target = {
            "host": "app.test",
            "address": HOST,
            "port": server.port,
            "tls": False,
            "domain": "app.test",
        }
        return await run_job(probe, target, intrusive=True, **options)  # Follows links of any name.


def paths(records: list[Any]) -> set[str]:
    return {"/" + record["url"].split("/", 3)[3] for record in records}


def test_omissions_are_grouped_and_counted_beyond_what_fits() -> None:
    omissions = Omissions()
    omissions.add("Too large.", *"abcde")
    for number in range(7):
        omissions.add(f"Note {number}.")

    result = omissions.annotate(ProbeResult(reason=JobReason.BLOCKED, error="Refused."))

    assert result.reason is JobReason.BLOCKED
    assert result.error == (
        "Refused. a, b, c and 2 more: Too large. Note 0. Note 1. Note 2. Note 3. Note 4. "
        "There are 2 more omissions."
    )


def unusual_certificate(folder: Path, oid: str, value: bytes) -> ssl.SSLContext:
    """Create a server context whose certificate has an arbitrary extension, and names app.test if it can."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "other.test")])
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, now, now + timedelta(days=90))
    for each, content in {"2.5.29.17": b"\x30\x0a\x82\x08app.test", oid: value}.items():
        builder = builder.add_extension(
            x509.UnrecognizedExtension(x509.ObjectIdentifier(each), content), False
        )
    pem, path = serialization.Encoding.PEM, folder / "unusual.pem"
    private = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    path.write_bytes(private + builder.sign(key, hashes.SHA256()).public_bytes(pem))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(path)
    return context


@pytest.mark.parametrize(
    ("oid", "value"),
    [
        pytest.param("1.3.6.1.5.5.7.1.24", b"\x30\x03\x02\x01\x12", id="unknown TLS feature"),
        pytest.param("2.5.29.32", b"\x30\x05junk", id="malformed policies"),
        pytest.param("2.5.29.17", b"\x30\x0f\x87\x03abc\x82\x08app.test", id="short IP address"),
        pytest.param("2.5.29.17", b"\x30\x11\xa5\x05\xa1\x03\x0c\x01x\x82\x08app.test", id="EDI party"),
    ],
)
async def test_unusual_extension_costs_nothing(tmp_path: Path, oid: str, value: bytes) -> None:
    async with serve_http(lambda _: page(""), tls=unusual_certificate(tmp_path, oid, value)) as server:
        (record,), done = await run_job(portprobe.run_job, {"host": HOST}, ports=server.port)
        target = {"host": "app.test", "address": HOST, "port": server.port, "tls": True}
        findings, checked = await run_job(netcheck.run_job, target, only=["tls-name-mismatch"])

    certificate = parse_port_record(record).certificate
    assert certificate is not None
    assert (certificate.names, done.reason) == (("app.test", "other.test"), None)
    assert (findings, checked.coverage["checks"], checked.reason) == ([], ["tls-name-mismatch"], None)


def test_unreadable_certificate_field_costs_only_its_check(tmp_path: Path) -> None:
    server_context(tmp_path)
    certificate = x509.load_pem_x509_certificate((tmp_path / "app.test.pem").read_bytes())
    der = certificate.public_bytes(serialization.Encoding.DER)
    broken = der.replace(b"\x82\x08app.test", b"\x82\x7fapp.test")
    session = TlsSession("TLSv1.3", None, broken)
    omissions = Omissions()

    note_certificate_omissions(describe_session(session, datetime.now(UTC)), "port 443", omissions)
    results = check_certificate(session, "app.test", datetime.now(UTC))

    assert str(omissions.annotate(ProbeResult()).error).startswith(
        "port 443: The certificate's san could not"
    )
    assert "tls-name-mismatch" not in results
    assert results["tls-expired"] is None


async def test_error_on_one_port_keeps_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    identify = ServiceIdentifier.run

    async def fail_on_first_port(self: ServiceIdentifier, **options: Any) -> None:
        if self._port == bad.port:
            raise KeyError(18)
        await identify(self, **options)

    monkeypatch.setattr(ServiceIdentifier, "run", fail_on_first_port)
    async with (
        serve_http(lambda _: page("")) as bad,
        serve_http(lambda _: page(""), tls=server_context(tmp_path)) as good,
    ):
        records, done = await run_job(portprobe.run_job, {"host": HOST}, ports=f"{bad.port},{good.port}")

    assert {record["port"]: record.get("service") for record in records} == {
        bad.port: None,
        good.port: "http",
    }
    assert (done.reason, done.error) == (
        JobReason.PARTLY_FAILED,
        f"{HOST}:{bad.port}: Failed with KeyError: 18.",
    )


@pytest.mark.parametrize("code", [errno.ENOPROTOOPT, errno.EPROTO, errno.ENONET])
async def test_connection_error_on_one_port_keeps_the_others(
    monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    connect = Egress.start_connection

    def reject_first_port(self: Egress, address: str, port: int) -> socket.socket:
        if port == 1:
            raise OSError(code, "Rejected by ICMP")
        return connect(self, address, port)

    monkeypatch.setattr(Egress, "start_connection", reject_first_port)
    async with serve_http(lambda _: page("")) as server:
        records, done = await run_job(portprobe.run_job, {"host": HOST}, ports=f"1,{server.port}")

    assert [record["port"] for record in records] == [server.port]
    assert (done.reason, done.coverage["inconclusive"]) == (None, "1")


async def test_error_in_a_protocol_check_keeps_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(DETECTORS, "ldap", lambda _: 1 / 0)
    async with serve_http(lambda _: page(""), tls=server_context(tmp_path)) as server:
        target = {"host": HOST, "port": server.port, "tls": True}
        records, done = await run_job(netcheck.run_job, target, only=["ldap-anonymous", "tls-self-signed"])

    assert [record["check"] for record in records] == done.coverage["checks"] == ["tls-self-signed"]
    assert done.reason is JobReason.PARTLY_FAILED


async def test_error_in_a_web_check_keeps_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        web_site, "find_match", lambda rule, each: 1 / 0 if rule.detector == "git" else find_match(rule, each)
    )

    records, done = await scan_site(
        webcheck.run_job, {"/": page("<title>A</title>"), "/.env": ENV}, only=["exposed-git", "exposed-env"]
    )

    assert [record["check"] for record in records] == done.coverage["checks"] == ["exposed-env"]
    assert done.reason is JobReason.PARTLY_FAILED
    assert "exposed-git at http://app.test" in str(done.error)


async def test_error_in_a_page_keeps_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    find_links = webcrawl.find_links
    monkeypatch.setattr(
        webcrawl, "find_links", lambda each: 1 / 0 if each.body == b"bad" else find_links(each)
    )
    pages = {"/": page("<a href=a><a href=b>"), "/a": page("bad"), "/b": page("<a href=c>")}

    records, done = await scan_site(webcrawl.run_job, pages)

    assert paths(records) == {"/", "/a", "/b", "/c"}
    assert (done.reason, done.complete) == (JobReason.PARTLY_FAILED, False)


CHAIN = {f"/{'a' * depth}": page(f"<a href=/{'a' * (depth + 1)}>") for depth in range(5)}
REDIRECTS = {f"/{'a' * hop}": Reply(b"", 302, {"Location": f"/{'a' * (hop + 1)}"}) for hop in range(7)}
CHUNKED = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n"
JSON = {"Content-Type": "application/json"}
ATTRIBUTES = " ".join(f"b{number}" for number in range(50))
LIMITS: dict[str, tuple[RunJob, Callable[[], Pages]]] = {
    "Raise max_depth": (webcrawl.run_job, lambda: CHAIN),
    "Only 5 redirects": (webprobe.run_job, lambda: REDIRECTS),
    "bytes were read": (webprobe.run_job, lambda: {"/": Reply(b" " * (MAX_BODY_BYTES + 1), headers=JSON)}),
    "all of its links": (webcrawl.run_job, lambda: {"/": page("</b>" * 50_000 + "<a href=x>")}),
    "too large to read": (webcrawl.run_job, lambda: {"/": page(f"<a {ATTRIBUTES} href=x>")}),
    "its technologies": (webprobe.run_job, lambda: {"/": page(f"<script {ATTRIBUTES} src=/_nuxt/a.js>")}),
    "page is too large": (webcrawl.run_job, lambda: {"/": page(f"<a href=/{'a' * 4_001}>")}),
    "of the host names": (
        webprobe.run_job,
        lambda: {"/": page(" ".join(f"//h{n}.app.test" for n in range(1_001)))},
    ),
    "sitemap is damaged": (
        webcrawl.run_job,
        lambda: {"/sitemap.xml": Reply(gzip.compress(bytes(2 * MAX_BODY_BYTES)))},
    ),
    "2000 lines": (webprobe.run_job, lambda: {"/": b"HTTP/1.1 200 OK\r\nA: b\r\n" + b" c\n" * 5_000}),
    "50000 chunks": (webprobe.run_job, lambda: {"/": CHUNKED + b"1\r\na\r\n" * 50_001}),
}


@pytest.mark.parametrize("note", LIMITS)
async def test_web_limit_is_reported(note: str) -> None:
    probe, build_pages = LIMITS[note]

    records, done = await scan_site(probe, {"/": page("<title>A</title>"), **build_pages()})

    assert records
    assert done.reason is JobReason.INCOMPLETE
    assert note in str(done.error)


@pytest.mark.parametrize("path", ["/robots.txt", "/sitemap.xml"])
@pytest.mark.parametrize("content_type", ["text/plain", "application/octet-stream"])
async def test_truncated_index_is_reported(path: str, content_type: str) -> None:
    index = Reply(b" " * (MAX_BODY_BYTES + 1), headers={"Content-Type": content_type})

    _, done = await scan_site(webcrawl.run_job, {"/": page("<title>A</title>"), path: index})

    assert (done.reason, done.complete) == (JobReason.INCOMPLETE, False)
    assert f"{path}: Only a part of the file was read" in str(done.error)


async def test_directory_depth_is_limited() -> None:
    pages = {"/": page(f"<title>A</title><img src=/{'1/' * 1_900}x>")}

    _, done = await scan_site(webcheck.run_job, pages, only=["exposed-git"], max_directories=1)

    assert "more than 20 levels deep" in str(done.error)
    assert "Only 1 of 20 directories" in str(done.error)


async def test_redirect_is_not_resolved_again_for_each_link(monkeypatch: pytest.MonkeyPatch) -> None:
    resolve = Mock(wraps=responses.resolve_link)
    monkeypatch.setattr(responses, "resolve_link", resolve)

    await scan_site(webcrawl.run_job, {"/": page("<a href=a><a href=b>", {"Location": "/next"}, 302)})

    assert [call.args[1] for call in resolve.call_args_list].count("/next") == 1


async def test_max_depth_reaches_deeper_pages() -> None:
    records, done = await scan_site(webcrawl.run_job, CHAIN, max_depth=5)

    assert (len(records), done.reason) == (6, None)


async def test_limit_is_reported_after_another_problem() -> None:
    pages = {"/": page("<a href=a><a href=b><a href=c>"), "/a": page("", status=500)}

    _, done = await scan_site(webcrawl.run_job, pages, max_pages=2)

    assert done.reason is JobReason.SERVER_ERROR
    assert "Raise max_pages" in str(done.error)


async def test_repeated_link_is_resolved_once() -> None:
    costly = page(f'<a href=/first><base href="/{"%20/" * 990}">{"<a href=x>" * 49_000}<a href=/last>')

    records, done = await scan_site(webcrawl.run_job, {"/": costly})

    assert {"/first", "/last"} < paths(records)
    assert done.reason is None


@pytest.mark.parametrize(
    ("path", "start", "link"),
    [
        ("/", f'<base href="/{"%20/" * 990}">', "<a href={0}>"),
        ("/", "", f"<a href=//{{0}}.{'ü' * 30}.{'é' * 30}.test/>"),
        ("/robots.txt", "", "Allow: /%20{0}\n"),
        ("/sitemap.xml", "", "<loc>/%20{0}</loc>"),
    ],
    ids=["long base", "international names", "robots.txt", "sitemap"],
)
async def test_links_have_a_time_budget(
    monkeypatch: pytest.MonkeyPatch, path: str, start: str, link: str
) -> None:
    monkeypatch.setattr(responses, "MAX_LINK_CPU_S", 0.001)
    pages = {"/": page(""), path: page(start + "".join(map(link.format, range(5_000))))}

    _, done = await scan_site(webcrawl.run_job, pages, max_pages=1)

    assert f"{path}: The page is too large to read all of its links" in str(done.error)
    assert not done.complete


@pytest.mark.parametrize(
    ("records", "note", "is_complete"),
    [
        ("".join(f"h{n} A 10.0.0.1\n" for n in range(3_000)), "reached a limit after", False),
        ("".join(f"many A 10.0.0.{n}\n" for n in range(201)), "many.big.test: Only 200 records", True),
        ("*.apps A 10.0.0.1", "*.apps.big.test: Wildcards", True),
        ("odd TYPE257 \\# 3 000000\nzulu A 10.0.0.1", "could not be read", False),
    ],
    ids=["too many records", "too many addresses", "wildcard", "malformed record"],
)
async def test_zone_limit_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, records: str, note: str, is_complete: bool
) -> None:
    monkeypatch.setattr(dnsprobe, "MAX_TRANSFER_RECORDS", 500)
    with run_nsd(tmp_path, (HOST, free_port()), {"big.test": records}, {"big.test"}) as resolver:
        found, done = await run_job(dnsprobe.run_job, {"host": "big.test"}, resolver=resolver, wordlist=[])

    assert (done.reason, done.complete) == (JobReason.INCOMPLETE, is_complete)
    assert note in str(done.error)
    assert ("zulu" in records) == any(record["name"] == "zulu.big.test" for record in found)
