"""The probes' HTTP client, body decoding and the HTTP probe."""

import asyncio
import gzip
import resource
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import brotli
import pytest

from runlane.scanning.probes import web, webprobe
from runlane.scanning.probes.http1 import BoundedBody
from runlane.scanning.probes.job import BadInput, EgressDenied, ProbeOutcome, ProbeTarget, parse_job
from runlane.scanning.probes.redirects import MAX_REDIRECTS
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.web import NoHttpResponse, WebClient
from runlane.scanning.tools import Category, parse_records
from runlane.scanning.tools.records import HttpRecord
from runlane.scanning.tools.urls import parse_url
from tests.support.scanner.probe_servers import (
    LOOPBACK,
    Reply,
    Request,
    WebServer,
    page,
    run_job,
    serve_dns,
    serve_http,
    server_context,
)
from tests.support.tcp import serve_tcp

MIB = 1024 * 1024


def client(**options: Any) -> WebClient:
    target = {"host": "app.test", "address": "127.0.0.1", "port": 80, "domain": "test"}
    fields: dict[str, Any] = {"target": target, "options": {"allow": LOOPBACK, **options}}
    return WebClient(parse_job("job", fields, 60.0))


def server_url(server: WebServer, path: str = "/", host: str = "app.test", scheme: str = "http") -> Any:
    return parse_url(f"{scheme}://{host}:{server.port}{path}")


async def probe(server: WebServer, *, tls: bool | None = False, **options: Any) -> HttpRecord:
    target = {"host": "app.test", "address": server.host, "port": server.port, "tls": tls, "domain": "test"}
    records, done = await run_job(webprobe.run_job, target, **options)
    assert (done.outcome, done.reachable, done.complete) == (ProbeOutcome.COMPLETED, True, True)
    parsed = parse_records(Category.HTTP_PROBE, records)
    assert parsed.reasons == {}
    [record] = parsed.records
    assert isinstance(record, HttpRecord)
    return record


async def test_custom_headers_are_sent_only_to_the_target_service() -> None:
    def respond(request: Request) -> Reply:
        if request.target == "/":
            return Reply(status=302, headers={"Location": f"http://app.test:{other.port}/"})
        return page("x")

    async with serve_http(lambda _: page("x")) as other, serve_http(respond) as server:
        await probe(server, headers={"Authorization": "Bearer x", "user-agent": "Scan"})

    assert server.requests[0].headers["authorization"] == "bearer x"
    assert server.requests[0].headers["user-agent"] == "scan"
    assert [request.headers.get("authorization") for request in other.requests] == [None]


@pytest.mark.parametrize(("schemes", "sent"), [([], None), (["https"], None), (["https", "http"], "a")])
async def test_credentials_are_sent_only_over_the_allowed_schemes(
    schemes: list[str], sent: str | None
) -> None:
    async with serve_http(lambda _: page("x")) as server:
        target = {"host": server.host, "port": server.port, "tls": False}
        target |= {"login_headers": ["X-Tenant"], "login_schemes": schemes}
        await run_job(webprobe.run_job, target, headers={"X-Tenant": "a", "From": "b"})

    assert {(each.headers.get("x-tenant"), each.headers["from"]) for each in server.requests} == {(sent, "b")}


async def test_cookie_that_was_given_for_credentials_stays_with_them() -> None:
    def respond(_request: Request) -> Reply:
        return Reply(
            status=302, headers={"Location": f"http://app.test:{other.port}/", "Set-Cookie": "sid=1"}
        )

    async with serve_http(lambda _: page("x")) as other, serve_http(respond) as server:
        await probe(server, headers={"Authorization": "Bearer x"})

    assert [request.headers.get("cookie") for request in other.requests] == [None]


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "other.test"},
        {"X": "a\r\nY: b"},
        {"X Y": "a"},
        {"X": {"secret_ref": "gone"}},
        {str(number): "x" for number in range(30)},
        ["X: y"],
    ],
)
async def test_invalid_headers_are_bad_input(headers: object) -> None:
    target = {"host": "app.test", "address": "127.0.0.1", "port": 1}
    with pytest.raises(BadInput, match="option 'headers'"):
        await run_job(webprobe.run_job, target, headers=headers)


class TestClient:
    async def test_pinned_request_keeps_the_host_header(self) -> None:
        async with serve_http(lambda _: page("x")) as server, client() as http:
            response = await http.get(server_url(server, "/a?b=%2F"))

        assert response.status == 200
        assert server.requests == [Request("/a?b=%2F", server.requests[0].headers)]
        assert server.requests[0].headers["host"] == f"app.test:{server.port}"

    async def test_https_sends_sni_and_returns_the_session(self, tmp_path: Path) -> None:
        context = server_context(tmp_path)
        async with (
            serve_http(lambda _: page("x"), tls=context) as server,
            client() as http,
        ):
            response = await http.get(server_url(server, scheme="https"))

        assert server.server_names == ["app.test"]
        assert response.tls is not None
        assert response.tls.version == "TLSv1.3"
        assert response.tls.certificate_der

    async def test_connections_are_reused_only_for_the_same_host(self) -> None:
        async with (
            serve_http(lambda _: page("x")) as server,
            serve_dns({"other.test": {"A": ["127.0.0.1"]}}) as dns,
            client(resolver=dns.address) as http,
        ):
            for _ in range(3):
                await http.get(server_url(server))
            await http.get(server_url(server, host="other.test"))

        assert server.connections == 2

    async def test_closed_keep_alive_connection_is_retried(self) -> None:
        replies: Iterator[Any] = iter([page("1"), b"", page("2")])
        async with serve_http(lambda _: next(replies)) as server, client() as http:
            await http.get(server_url(server))
            response = await http.get(server_url(server))

        assert response.body == b"2"

    @pytest.mark.core
    async def test_proxy_environment_variables_are_ignored(self, monkeypatch: pytest.MonkeyPatch) -> None:
        for name in ("http_proxy", "all_proxy", "HTTP_PROXY", "ALL_PROXY"):
            monkeypatch.setenv(name, "http://127.0.0.1:1")
        async with serve_http(lambda _: page("x")) as server, client() as http:
            assert (await http.get(server_url(server))).status == 200

    async def test_host_resolving_to_a_private_address_is_not_contacted(self) -> None:
        async with (
            serve_http(lambda _: page("x"), host="127.0.0.2") as server,
            serve_dns({"in.test": {"A": ["127.0.0.2"]}}) as dns,
            client(resolver=dns.address, allow=["127.0.0.1/32"]) as http,
        ):
            with pytest.raises(EgressDenied, match="may not be contacted"):
                await http.get(server_url(server, host="in.test"))

        assert server.connections == 0

    @pytest.mark.parametrize(
        "raw",
        [
            b"SSH-2.0-OpenSSH_9.6\r\n",
            b"",
            b"HTTP/1.1 999999 What\r\n\r\n",
        ],
    )
    async def test_invalid_http_raises(self, raw: bytes) -> None:
        async with serve_http(lambda _: raw) as server, client() as http:
            with pytest.raises(NoHttpResponse):
                await http.get(server_url(server))

    async def test_slow_response_hits_the_total_timeout(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(web, "REQUEST_TIMEOUT_S", 2.0)

        async def drip(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\n")
            while True:
                writer.write(b"x")
                await asyncio.sleep(0.02)

        async with serve_tcp(drip) as port, client() as http:
            response = await http.get(parse_url(f"http://app.test:{port}/"))

        assert (response.status, response.error) == (200, "The request timed out.")
        assert response.body.startswith(b"x")

    @pytest.mark.parametrize("encoding", ["gzip", "deflate", "br"])
    async def test_zip_bomb_uses_bounded_memory(self, encoding: str) -> None:
        zeros = b"\0" * (64 * MIB)
        if encoding == "br":
            bomb = brotli.compress(zeros, quality=2)
        else:
            bomb = gzip.compress(zeros) if encoding == "gzip" else zlib.compress(zeros)
        reply = Reply(bomb, headers={"Content-Encoding": encoding})
        async with serve_http(lambda _: reply) as server, client() as http:
            before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
            response = await http.get(server_url(server))

        assert len(response.body) == MIB
        assert response.is_truncated
        assert resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before < 16 * 1024

    async def test_endless_body_is_truncated(self) -> None:
        async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
            while True:
                writer.write(b"x" * 65_536)
                await writer.drain()

        async with serve_tcp(flood) as port, client() as http:
            response = await http.get(parse_url(f"http://app.test:{port}/"), max_body=1_000)

        assert response.body == b"x" * 1_000
        assert response.is_truncated


class TestBody:
    @pytest.mark.parametrize(
        ("encoding", "data"),
        [
            ("", b"plain"),
            ("br", brotli.compress(b"plain")),
            ("gzip", gzip.compress(b"plain", mtime=0)),
            ("x-gzip", gzip.compress(b"plain", mtime=0)),
            ("deflate", zlib.compress(b"plain")),
            ("deflate", zlib.compress(b"plain")[2:-4]),
        ],
    )
    def test_body_is_decoded_incrementally(self, encoding: str, data: bytes) -> None:
        body = BoundedBody(100, encoding)
        if encoding != "deflate":
            for byte in data:
                body.feed(bytes([byte]))
        else:
            body.feed(data)

        assert body.value() == b"plain"
        assert not body.is_truncated

    def test_body_at_the_limit_is_not_truncated(self) -> None:
        body = BoundedBody(5, "gzip")

        assert body.feed(gzip.compress(b"plain"))
        assert not body.is_truncated

    def test_corrupt_body_raises(self) -> None:
        body = BoundedBody(100, "gzip")

        with pytest.raises(ValueError, match="not valid gzip"):
            body.feed(b"\x1f\x8bnot gzip")


class TestProbe:
    async def test_record_describes_the_response(self) -> None:
        def respond(request: Request) -> Reply:
            if request.target == "/icon.png":
                return Reply(b"icon", headers={"Content-Type": "image/png"})
            return page(
                '<title> A &amp; B\n</title><link rel="shortcut icon" href="/icon.png">'
                '<meta name=generator content="WordPress 6.5.2">',
                {"Server": "nginx/1.24.0", "X-Powered-By": "PHP/8.2.7", "Set-Cookie": "PHPSESSID=1"},
            )

        async with serve_http(respond) as server:
            record = await probe(server, timeout_s=30)

        assert record.url == f"http://app.test:{server.port}/"
        assert (record.status, record.title, record.server) == (200, "A & B", "nginx/1.24.0")
        assert {(tech.name, tech.version) for tech in record.technologies} == {
            ("nginx", "1.24.0"),
            ("PHP", "8.2.7"),
            ("WordPress", "6.5.2"),
        }
        assert record.favicon_sha256 is not None
        assert record.redirects == ()
        assert record.tls is None

    async def test_record_describes_the_tls_certificate(self, tmp_path: Path) -> None:
        context = server_context(tmp_path, days=-1)
        async with serve_http(lambda _: page("x"), tls=context) as server:
            record = await probe(server, tls=None)

        assert record.scheme == "https"
        assert record.tls is not None
        assert (record.tls.subject_cn, record.tls.san) == ("app.test", ("app.test", "127.0.0.1"))
        assert record.tls.expired
        assert record.tls.self_signed

    async def test_record_keeps_the_first_status_of_a_redirect_chain(self) -> None:
        def respond(request: Request) -> Reply:
            if request.target == "/favicon.ico":
                return Reply(status=404)
            number = int(request.target.strip("/") or 0)
            return Reply(status=302, headers={"Location": f"/{number + 1}"}) if number < 3 else page("end")

        async with serve_http(respond) as server:
            record = await probe(server)

        assert record.status == 302
        assert [redirect.status for redirect in record.redirects] == [302, 302, 302]
        assert record.final_url == f"http://app.test:{server.port}/3"

    async def test_redirect_loop_stops_at_the_limit(self) -> None:
        async with serve_http(lambda _: Reply(status=302, headers={"Location": "/"})) as server:
            record = await probe(server)

        assert len(record.redirects) == MAX_REDIRECTS

    @pytest.mark.core
    @pytest.mark.parametrize(
        "template",
        ["http://{closed}/", "http://169.254.169.254/latest/", "http://secret.test:{port}/", "ftp://x/"],
    )
    async def test_a_redirect_to_a_refused_address_is_not_followed(self, template: str) -> None:
        async with (
            serve_http(lambda _: page("secret"), host="127.0.0.2") as secret,
            serve_dns({"secret.test": {"A": ["127.0.0.2"]}}) as dns,
        ):
            location = template.format(closed=f"127.0.0.2:{secret.port}", port=secret.port)
            reply = Reply(status=302, headers={"Location": location})
            async with serve_http(lambda _: reply) as server:
                record = await probe(server, allow=["127.0.0.1/32"], resolver=dns.address)

        assert secret.connections == 0
        assert record.final_url == f"http://app.test:{server.port}/"

    @pytest.mark.core
    @pytest.mark.parametrize(
        "deny", ["secret.test", ".test", "127.0.0.2/32", "::ffff:127.0.0.2/128", ":{port}"]
    )
    async def test_redirect_to_an_excluded_destination_is_not_followed(self, deny: str) -> None:
        async with (
            serve_http(lambda _: page("secret"), host="127.0.0.2") as secret,
            serve_dns({"secret.test": {"A": ["127.0.0.2"]}}) as dns,
        ):
            reply = Reply(status=302, headers={"Location": f"http://secret.test:{secret.port}/"})
            async with serve_http(lambda _: reply) as server:
                target = {"host": "127.0.0.1", "port": server.port, "tls": False, "domain": "test"}
                excluded = [deny.format(port=secret.port)]
                records, _ = await run_job(webprobe.run_job, target, resolver=dns.address, deny=excluded)

        assert secret.connections == 0
        assert records[0]["final_url"] == f"http://127.0.0.1:{server.port}/"

    @pytest.mark.parametrize("greeting", [b"SSH-2.0-OpenSSH_9.6\r\n", b""])
    async def test_non_http_service_gives_an_empty_result(self, greeting: bytes) -> None:
        async def greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.write(greeting)
            await reader.read(100)

        async with serve_tcp(greet) as port:
            target = {"host": "127.0.0.1", "port": port}
            records, done = await run_job(webprobe.run_job, target)

        assert records == []
        assert (done.outcome, done.reachable, done.complete) == (ProbeOutcome.COMPLETED, True, True)
        assert done.coverage.get("is_http") is (False if greeting else None)

    async def test_unresolvable_host_is_not_marked_reachable(self) -> None:
        async with serve_dns({}) as dns:
            target = {"host": "gone.test", "port": 80}
            records, done = await run_job(webprobe.run_job, target, resolver=dns.address)

        assert (records, done.outcome, done.reachable) == ([], ProbeOutcome.COMPLETED, False)

    async def test_forbidden_target_is_denied(self) -> None:
        with pytest.raises(EgressDenied):
            await run_job(webprobe.run_job, {"host": "a.test", "address": "10.0.0.1", "port": 80})


@pytest.mark.parametrize(
    ("target", "urls"),
    [
        (ProbeTarget("A.test", "host", port=8080), ["https://a.test:8080/", "http://a.test:8080/"]),
        (ProbeTarget("a.test", "host", port=80, tls=False), ["http://a.test/"]),
        (ProbeTarget("::1", "host", port=443, tls=True), ["https://[::1]/"]),
        (ProbeTarget("a.test", "host", port=1, url="http://a.test:2/x"), ["http://a.test:2/x"]),
    ],
)
def test_candidate_urls_depend_on_port_and_tls(target: ProbeTarget, urls: list[str]) -> None:
    assert [str(url) for url in web.candidate_urls(target)] == urls


@pytest.mark.parametrize(
    "target",
    [
        ProbeTarget("a.test", "host"),
        ProbeTarget("a b", "host", port=80),
        ProbeTarget("-oN/x", "host", port=80),
        ProbeTarget("a.test", "host", url="file:///etc/passwd"),
    ],
)
def test_incomplete_or_invalid_target_is_bad_input(target: ProbeTarget) -> None:
    with pytest.raises(BadInput):
        web.candidate_urls(target)


@pytest.mark.parametrize(
    ("content_type", "body", "text"),
    [
        ("text/html; charset=ISO-8859-1", b"\xe9", "é"),
        ("text/html; charset='UTF-8'", "é".encode(), "é"),
        ("text/html; charset=hex", b"6869", "6869"),
        ("text/html; charset=unicode_escape", b"\\n", "\\n"),
        ("text/html; charset=\x00", b"x", "x"),
        ("text/html; charset=utf-8", b"\xff", "\ufffd"),
    ],
)
def test_text_is_decoded_by_known_charsets_only(content_type: str, body: bytes, text: str) -> None:
    url = parse_url("http://a.test/")
    response = WebResponse(url, 200, {"content-type": content_type}, (), body, False, 1, None)

    assert response.text == text
