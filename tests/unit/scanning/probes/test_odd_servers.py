"""The web probes against nginx, and against scripted responses that nginx cannot produce."""

import asyncio
import gzip
import itertools
import socket
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import brotli
import pytest

from runlane.scanning.probes import netcheck, web, webcheck, webcrawl, webprobe
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import EgressDenied, ProbeResult, RunJob
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.outcomes import INTERRUPTED
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import Reply, Request, page, run_job, serve_http, server_context
from tests.support.servers.nginx import Nginx, run_nginx, write_files
from tests.support.tcp import serve_tcp

pytestmark = pytest.mark.slow

FILES = {"index.html": "<title>Home</title>", ".env": "KEY=secret\n", ".git/HEAD": "a1" * 20 + "\n"}
PROBES = (webprobe.run_job, webcrawl.run_job, webcheck.run_job)
OK = b"HTTP/1.1 200 OK\r\n"
REST = b"Server: odd\r\n\r\n<title>Odd</title>"


@pytest.fixture(autouse=True)
def no_retry_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(web, "RETRY_DELAY_S", 0)


@dataclass
class Site:
    port: int
    tls: bool | None = False
    known: tuple[str, ...] = ()

    @property
    def origin(self) -> str:
        return f"http://app.test:{self.port}"

    async def scan(self, probe: RunJob, **options: Any) -> tuple[list[Any], ProbeResult]:
        target = {"host": "app.test", "address": "127.0.0.1", "domain": "app.test", "port": self.port}
        known_findings = [f"exposed-env {self.origin}{path}" for path in self.known]
        return await run_job(
            probe, {**target, "tls": self.tls, "known_findings": known_findings, "was_web": True}, **options
        )

    def paths(self, records: list[Any]) -> set[str]:
        return {record["url"].removeprefix(self.origin) for record in records}


@contextmanager
def serve(
    folder: Path, config: str = "", files: Mapping[str, str | bytes] = FILES, *, tls: bool = False
) -> Iterator[tuple[Site, Nginx]]:
    write_files(folder / "www", files)
    port = free_port()
    if tls:
        server_context(folder)
        config += "ssl_certificate app.test.pem; ssl_certificate_key app.test.pem;"
    listen = f"listen 127.0.0.1:{port} {'ssl' if tls else ''};"
    with run_nginx(folder, f"server {{ {listen} root www; {config} }}") as nginx:
        yield Site(port), nginx


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ("return 429;", "rate_limited"),
        ("return 500;", "server_error"),
        ("location / { proxy_pass http://127.0.0.1:1; }", "server_error"),
        ("location / { return 302 /later; } location = /later { return 503; }", "server_error"),
        ("return 444;", "unreachable"),
        ("deny all;", "blocked"),
        ("return 406;", "blocked"),
        ("return 200 '<title>Request Rejected</title>';", "blocked"),
        ("add_header x-amzn-waf-action challenge always; return 202;", "blocked"),
    ],
)
async def test_outages_and_blocks_are_inconclusive(tmp_path: Path, config: str, reason: str) -> None:
    with serve(tmp_path, config) as (site, _nginx):
        results = [(await site.scan(probe))[1] for probe in PROBES]

    assert [(result.complete, result.reason) for result in results] == [(False, reason)] * 3


@pytest.mark.parametrize(
    ("rule", "is_fixed"),
    [
        *(("deny all", True), ("return 404", True), ("return 302 /", True), ("return 401", True)),
        *(("return 429", False), ("return 403 'Blocked by ModSecurity'", False)),
    ],
)
async def test_only_a_fix_counts_as_absence(tmp_path: Path, rule: str, is_fixed: bool) -> None:
    with serve(tmp_path, f"location ~ env$ {{ {rule}; }}") as (site, _nginx):
        site.known = ("/old/.env",)
        _, result = await site.scan(webcheck.run_job)

    assert result.complete
    assert ("'exposed-env'" in str(result.coverage["checks"])) is is_fixed
    assert result.coverage.get("inconclusive") == (None if is_fixed else [f"{site.origin}/old/.env"])


@pytest.mark.parametrize("rule", ["return 444", "return 408"])
async def test_closed_connection_proves_no_fix_but_leaves_the_scan_complete(
    tmp_path: Path, rule: str
) -> None:
    with serve(tmp_path, f"location ~ ^(/old)?/.env$ {{ {rule}; }}") as (site, _nginx):
        _, first = await site.scan(webcheck.run_job)
        site.known = ("/old/.env", "/deleted/.env")
        _, retest = await site.scan(webcheck.run_job)

    assert (first.complete, first.coverage.get("inconclusive")) == (True, None)
    assert (retest.complete, retest.coverage["inconclusive"]) == (True, [f"{site.origin}/old/.env"])
    assert "exposed-env" in retest.coverage["checks"]


def catch_all(markup: str) -> str:
    """Serve `markup` on every path except a script and three pages."""
    return f"""location / {{ return 200 '{markup}'; }}
        location = /app.js {{ types {{ }} default_type text/javascript; return 200 'start()'; }}
        location ~ ^/(help|contact|cart)$ {{ return 200 '<title>$1</title>'; }}"""


@pytest.mark.parametrize(
    ("config", "reason"),
    [
        ("return 302 https://sso.example.test/in?next=$request_uri;", "redirected"),
        ("return 301 https://challenge.example.test$request_uri;", "redirected"),
        ("return 401;", "login_required"),
        (
            "location / { return 302 /in; } location = /in { return 200 '<input type=password>'; }",
            "login_required",
        ),
        ("return 200 '<title>Are you a robot?</title>';", "blocked"),
        ("return 200 '<title>Shop</title><div class=h-captcha>';", "blocked"),
        ("return 200 '<h1>Down for maintenance</h1>';", "blocked"),
        ("return 200 '<title>Zugriff verweigert</title><a href=//waf.test/>Hilfe</a>';", "catch_all"),
        ("return 200 '<script>location=`https://sso.example.test/`</script>';", "catch_all"),
        ("location / { return 401; } location = / { return 200 '<title>Shop</title>'; }", "login_required"),
        ("location / { return 404 '<input type=password>'; } location = / { return 200 '<p>'; }", None),
        ("return 200 '<title>Shop</title><a href=/cart>Cart</a>';", "catch_all"),
        ("return 200 '<title>Shop</title><script src=/app.js></script>';", "catch_all"),
        (catch_all("<h1>Gesperrt</h1><script src=/app.js></script>"), "catch_all"),
        (catch_all("<a href=/help><a href=/contact>"), "catch_all"),
        (catch_all("<h1>Shop</h1><a href=/help><a href=/contact><a href=/cart>"), None),
        ("return 301 https://www.app.test$request_uri;", None),
        (catch_all("<title>Maintenance planner</title><script src=/app.js></script>"), None),
    ],
)
async def test_site_that_hides_every_path_is_reported(
    tmp_path: Path, config: str, reason: str | None
) -> None:
    with serve(tmp_path, f"default_type text/html; {config}") as (site, _nginx):
        _, result = await site.scan(webcheck.run_job, only=["exposed-env"])

    assert result.reason == reason


@pytest.mark.parametrize(("scheme", "reason"), [("http", "login_refused"), ("https", "login_required")])
async def test_credentials_count_as_refused_only_where_they_were_sent(scheme: str, reason: str) -> None:
    login = {"login_headers": ["Authorization"], "login_schemes": [scheme]}
    async with serve_http(lambda _: Reply(status=401)) as server:
        target = {"host": "127.0.0.1", "port": server.port, "tls": False, **login}
        _, result = await run_job(webcheck.run_job, target, headers={"Authorization": "Bearer expired"})

    assert result.reason == reason


async def test_port_that_only_redirects_to_https_is_spared_the_checks_for_products() -> None:
    async def list_requests(location: str) -> set[str]:
        async with serve_http(lambda _: Reply(status=301, headers={"Location": location})) as server:
            await Site(server.port).scan(webcheck.run_job)
        return set(server.targets)

    upgraded, moved = await list_requests("https://app.test/"), await list_requests("https://sso.test/in")

    assert "/.env" in upgraded
    assert len(upgraded) < len(moved)


@pytest.mark.parametrize("known", [(), ("/.env",)])
@pytest.mark.parametrize(
    "block", [page("<title>One moment</title>"), Reply(status=302, headers={"Location": "https://a.test/"})]
)
async def test_challenge_that_begins_during_the_scan_is_reported(
    block: Reply, known: tuple[str, ...]
) -> None:
    def respond(request: Request) -> Reply:
        if any("/." in target for target in (*server.targets, request.target)):
            return block
        return page("<title>Shop</title>") if request.target == "/" else Reply(status=404)

    async with serve_http(respond) as server:
        _, result = await Site(server.port, known=known).scan(webcheck.run_job, only=["exposed-env"])

    assert (result.reason, "changed during the scan" in str(result.error)) == ("blocked", True)
    assert not (known and result.coverage["checks"])


async def test_ban_during_the_scan_is_inconclusive() -> None:
    def respond(_: Request) -> Reply:
        return page("x", status=200 if len(server.requests) == 1 else 403)

    async with serve_http(respond) as server:
        _, result = await Site(server.port).scan(webcheck.run_job)

    covered: Any = result.coverage["checks"]
    rules = [builtin_checks()[check].http for check in covered]
    assert result.reason == "blocked"
    assert {"directory-listing", "missing-security-headers"} <= set(covered)
    assert {path for rule in rules if rule for path in rule.paths} == {"/"}


async def test_reset_connection_is_inconclusive(tmp_path: Path) -> None:
    with serve(tmp_path, "reset_timedout_connection on; location = /.env { return 444; }") as (site, _nginx):
        _, result = await site.scan(webcheck.run_job)

    assert (result.reason, "'exposed-env'" in str(result.coverage["checks"])) == ("incomplete", False)


async def test_throttled_request_is_repeated() -> None:
    replies = iter([Reply(status=429, headers={"Retry-After": "0"})])
    async with serve_http(lambda _: next(replies, page("x"))) as server:
        [record], result = await Site(server.port).scan(webprobe.run_job)

    assert (record["status"], result.complete) == (200, True)


async def test_job_that_runs_out_of_time_is_incomplete(tmp_path: Path) -> None:
    with serve(tmp_path) as (site, _nginx):
        results = [(await site.scan(probe, timeout_s=1e-9))[1] for probe in PROBES]

    assert {(result.complete, str(result.reason)) for result in results} == {(False, "incomplete")}


@pytest.mark.parametrize("listing", ["html", "json", "xml"])
async def test_crawled_and_known_directories_are_checked(tmp_path: Path, listing: str) -> None:
    files = {
        **FILES,
        "index.html": '<a href="/files">a</a><a href="/shop/a/b.html">b</a><img src="/img/a.png">',
        **dict.fromkeys(("files/a b.txt", "img/a.png"), "x"),
        **dict.fromkeys(("shop/.env", "unlinked/.env"), 'KEY="one\ntwo"\n'),
        "shop/a/.git/HEAD": "ref: refs/heads/main\n",
    }
    config = (
        f"default_type text/html; autoindex_format {listing}; location ~ ^/(files|img) {{ autoindex on; }}"
    )
    with serve(tmp_path, config, files) as (site, _nginx):
        site.known = ("/unlinked/.env",)
        findings, result = await site.scan(webcheck.run_job)
        _, limited = await site.scan(webcheck.run_job, max_directories=1)

    assert site.paths(findings) == {
        *("/", "/.env", "/.git/HEAD", "/files/", "/img/", "/shop/.env", "/shop/a/.git/HEAD", "/unlinked/.env")
    }
    assert (len(findings), result.complete, result.reason) == (8, True, None)
    assert limited.error == "Only 1 of 4 directories were checked. Raise max_directories."


@pytest.mark.parametrize(
    ("config", "title"), [("location = / { return 444; }", None), ("limit_rate 2k;", "Home")]
)
async def test_faulty_root_does_not_hide_the_service(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: str, title: str | None
) -> None:
    monkeypatch.setattr(web, "REQUEST_TIMEOUT_S", 2.0)
    with serve(tmp_path, config, {**FILES, "index.html": FILES["index.html"] + "x" * 100_000}) as (
        site,
        _nginx,
    ):
        [record], result = await site.scan(webprobe.run_job)
        findings, _ = await site.scan(webcheck.run_job, max_directories=0)

    assert (record["url"], record["title"], result.reason) == (f"{site.origin}/", title, "incomplete")
    assert {"/.env", "/.git/HEAD"} <= site.paths(findings)


@pytest.mark.parametrize("tls", [True, False, None])
async def test_rejected_handshake_is_not_plain_http(tmp_path: Path, tls: bool | None) -> None:
    with serve(tmp_path, "ssl_reject_handshake on;", tls=True) as (site, _nginx):
        site.tls = tls
        records, result = await site.scan(webprobe.run_job)

    assert (records, result.reason, result.complete) == ([], "tls_rejected", False)


@pytest.mark.parametrize("probe", PROBES)
async def test_slow_handshake_is_not_a_rejection(monkeypatch: pytest.MonkeyPatch, probe: RunJob) -> None:
    monkeypatch.setattr(web, "REQUEST_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as overloaded:  # It never accepts what the kernel has queued.
        _, result = await Site(overloaded.getsockname()[1], tls=True).scan(probe)

    assert (result.reason, result.complete) == ("unreachable", False)


@pytest.mark.parametrize("probe", [webcrawl.run_job, webcheck.run_job])
@pytest.mark.parametrize(("last_page", "max_pages"), [(b"", 10), (page("<title>Last</title>"), 1)])
async def test_lost_response_interrupts_a_job_but_a_limit_does_not(
    probe: RunJob, last_page: Reply | bytes, max_pages: int
) -> None:
    pages = {"/": page("<title>Shop</title><a href=/last>Last</a>"), "/last": last_page}
    async with serve_http(lambda request: pages.get(request.target, Reply(status=404))) as server:
        _, result = await Site(server.port).scan(probe, max_pages=max_pages)

    assert (result.reason, INTERRUPTED in result.coverage) == ("incomplete", last_page == b"")


async def test_lost_response_of_a_check_interrupts_a_job_whose_crawl_is_complete() -> None:
    pages: dict[str, Reply | bytes] = {"/": page("<title>Shop</title>"), "/.env": b"\0\0\r\n\r\n"}
    async with serve_http(lambda request: pages.get(request.target, Reply(status=404))) as server:
        _, result = await Site(server.port).scan(webcheck.run_job, report_urls=True)

    assert {"crawl", INTERRUPTED} <= result.coverage.keys()


@pytest.mark.parametrize("probe", [webcrawl.run_job, webcheck.run_job])
@pytest.mark.parametrize(("accepted", "reason"), [(0, "tls_rejected"), (2, "incomplete")])
async def test_failed_handshake_is_a_rejection_only_if_none_succeeds(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, probe: RunJob, accepted: int, reason: str
) -> None:
    connect, attempts = Egress.connect, itertools.count()
    files = {"index.html": "<title>Shop</title><a href=/a>A</a><a href=/b>B</a>"}

    async def limit_connections(self: Egress, address: str, port: int, *options: Any) -> socket.socket:
        return await connect(self, address, port if next(attempts) < accepted else closing, *options)

    monkeypatch.setattr(Egress, "connect", limit_connections)
    async with serve_tcp(lambda *_: asyncio.sleep(0)) as closing:
        with serve(tmp_path, "keepalive_timeout 0;", files, tls=True) as (site, _nginx):
            site.tls = True
            _, result = await site.scan(probe)

    assert (result.reason, INTERRUPTED in result.coverage) == (reason, accepted > 0)


@pytest.mark.parametrize("reply", [b"", b"CLIENT_ERROR unauthenticated\r\n"])
async def test_proxy_without_a_backend_interrupts_checks_but_a_denial_does_not(reply: bytes) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1_024)
        writer.write(reply)

    async with serve_tcp(respond) as port:
        target = {"host": "127.0.0.1", "port": port, "service": "memcached", "tls": False}
        _, result = await run_job(netcheck.run_job, target)

    assert (INTERRUPTED in result.coverage) == (reply == b"")


async def test_service_that_stops_during_its_checks_interrupts_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect, attempts = Egress.connect, itertools.count()

    async def connect_once(self: Egress, address: str, port: int, *options: Any) -> socket.socket:
        return await connect(self, address, free_port() if next(attempts) else port, *options)

    with serve(tmp_path, tls=True) as (site, _nginx):
        site.tls = True
        _, whole = await site.scan(netcheck.run_job)
        monkeypatch.setattr(Egress, "connect", connect_once)
        _, result = await site.scan(netcheck.run_job)

    assert (INTERRUPTED in whole.coverage, INTERRUPTED in result.coverage) == (False, True)


@pytest.mark.parametrize(
    ("config", "status"),
    [
        ("ssl_protocols TLSv1; ssl_ciphers DEFAULT:@SECLEVEL=0; gzip on; gzip_min_length 1;", 200),
        ("ssl_verify_client on; ssl_client_certificate app.test.pem;", 400),
    ],
)
async def test_unusual_tls_service_is_recorded_as_https(tmp_path: Path, config: str, status: int) -> None:
    with serve(tmp_path, config, tls=True) as (site, _nginx):
        [record], _ = await site.scan(webprobe.run_job)

    assert (record["scheme"], record["status"], record["tls"]["subject_cn"]) == ("https", status, "app.test")
    assert record["title"]


@pytest.mark.parametrize("config", ["location = / { return 302 /in.html; }", ""], ids=["http", "meta"])
async def test_title_technologies_and_names_come_from_the_final_page(tmp_path: Path, config: str) -> None:
    files = {
        "index.html": '<meta http-equiv=refresh content="0; url=in.html">',
        "in.html": "<title>Sign in</title><meta name=generator content=WordPress><a href=//Wiki.app.test/>"
        '<a href=//notapp.test/><script>fetch("https://api.app.test:8443/")</script>',
    }
    with serve(tmp_path, config, files) as (site, _nginx):
        [record], _ = await site.scan(webprobe.run_job)
        urls, _ = await site.scan(webcrawl.run_job)

    assert record["title"] == "Sign in"
    assert [item["name"] for item in record["technologies"]] == ["WordPress", "nginx"]
    assert record["names"] == urls[-1]["names"] == ["api.app.test", "wiki.app.test"]


@pytest.mark.core
async def test_redirect_out_of_scope_is_not_followed(tmp_path: Path) -> None:
    async with serve_http(lambda _: page("x"), host="127.0.0.2") as other:
        with serve(tmp_path, f"return 302 http://127.0.0.2:{other.port}/;") as (site, _nginx):
            results = [(await site.scan(probe))[1] for probe in PROBES]

    assert other.connections == 0
    assert all(result.complete for result in results)


async def test_excluded_links_are_reported_but_never_requested(tmp_path: Path) -> None:
    files = {
        "index.html": "<link rel=icon href=/logout><a href=/go><a href=/private/a/>"
        "<a href=/item data-method=delete>",
        "robots.txt": "Disallow: /reboot.cgi",
    }
    excluded = {"/logout", "/private/a/", "/item", "/reboot.cgi"}
    with serve(tmp_path, "location = /go { return 302 /logout; }", files) as (site, nginx):
        _, (urls, crawl), _ = [
            await site.scan(probe, exclude_paths=["/private"], intrusive=True) for probe in PROBES
        ]
        requested = {line.split()[2] for line in nginx.requests()}

    assert "/go" in requested
    assert not [path for path in requested if path in excluded or path.startswith("/private")]
    assert site.paths(urls) == {"/", "/go", *excluded}
    assert crawl.coverage["inconclusive"] == [f"{site.origin}/private/a/"]


@pytest.mark.parametrize("probe", PROBES)
async def test_printer_ports_are_skipped(probe: RunJob) -> None:
    with pytest.raises(EgressDenied, match="printer"):
        await Site(9107).scan(probe)


async def test_sitemap_entries_are_decoded(tmp_path: Path) -> None:
    files: dict[str, str | bytes] = {
        "sitemap.xml": "<sitemapindex><loc>/more.xml.gz</loc></sitemapindex>",
        "more.xml.gz": gzip.compress(b"<loc>/p?a=1&amp;b=2</loc><loc> <![CDATA[/q?a=1&copy=2]]> </loc>"),
    }
    with serve(tmp_path, files=files) as (site, _nginx):
        urls, _ = await site.scan(webcrawl.run_job)

    assert site.paths(urls) == {"/", "/p?a=1&b=2", "/q?a=1&copy=2"}


@pytest.mark.parametrize(
    ("title", "codec", "prefix"),
    [
        ("管理画面①", "cp932", "<meta charset=Shift_JIS>"),
        ("管理平台", "gbk", '<meta http-equiv=Content-Type content="text/html; charset=gb2312">'),
        ("관리", "euc_kr", '<?xml version="1.0" encoding="ks_c_5601-1987"?>'),
        ("Größe €", "cp1252", "<meta charset=iso-8859-1>"),
        ("Größe", "utf-16", ""),
        ("Панель управления сервером, введите имя пользователя и пароль", "cp1251", ""),
    ],
)
async def test_title_is_decoded_without_a_charset_header(title: str, codec: str, prefix: str) -> None:
    reply = Reply(f"{prefix}<title>{title}</title>".encode(codec), headers={"Content-Type": "text/html"})
    async with serve_http(lambda _: reply) as server:
        [record], _ = await Site(server.port).scan(webprobe.run_job)

    assert record["title"] == title


@pytest.mark.parametrize(
    "raw",
    [
        *(
            OK + line + b"\r\n" + REST
            for line in (OK.strip(), b"no colon", b"A b : \0\xff", b"A: b\r\n folded")
        ),
        *(OK + b"Content-Length: %b\r\n" % length + REST for length in (b"99", b"x", b"-1", b"4, 18")),
        OK + b"Transfer-Encoding: chunked\r\n" + REST,
        OK + b"Transfer-Encoding: chunked\r\nServer: odd\r\n\r\n7;a\r\n<title>\r\n3\r\nOdd\r\n",
        OK + b"Content-Encoding: utf-8\r\n" + REST,
        OK + b"Content-Encoding: br\r\nServer: odd\r\n\r\n" + brotli.compress(b"<title>Odd"),
        (OK + REST).replace(b"\r", b""),
        b"\r\nhttp/1.0 200\r\n" + REST,
        b"HTTP/1.1 103 Early Hints\r\nServer: early\r\n\r\n" + OK + REST,
    ],
)
async def test_malformed_response_is_read_as_in_browsers(raw: bytes) -> None:
    async with serve_http(lambda _: raw) as server:
        [record], _ = await Site(server.port).scan(webprobe.run_job)

    assert (record["status"], record["server"], record["title"]) == (200, "odd", "Odd")


@pytest.mark.parametrize(
    ("reply", "is_complete"),
    [
        (Reply(b"data: 1\n\n", 200, {"Content-Type": "text/event-stream", "Content-Length": ""}), True),
        (Reply(b"\x1f\x8bcorrupt", 200, {"Content-Encoding": "gzip"}), False),
        (OK + b"X: " + b"a" * 300_000, False),
        (OK + b"no colon\r\n" * 30_000, False),
    ],
    ids=["event_stream", "corrupt", "long_header", "many_headers"],
)
async def test_status_line_is_enough_for_a_record(reply: Reply | bytes, is_complete: bool) -> None:
    async with serve_http(lambda _: reply) as server:
        [record], result = await Site(server.port).scan(webprobe.run_job)

    assert (record["status"], result.complete) == (200, is_complete)
