"""What a scan sends, and leaves out, unless it is intrusive."""

import asyncio
import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from xmlrpc.client import ServerProxy

import pytest

from benchmarks.scan.hosts import CACHE
from runlane.scanning.probes import (
    banners,
    handshakes,
    identification,
    netcheck,
    portprobe,
    webcheck,
    webcrawl,
    webprobe,
)
from runlane.scanning.probes.job import ProbeResult
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS, is_plain, may_send_to
from runlane.scanning.tools.urls import parse_url
from tests.support.ports import free_port
from tests.support.scanner.probe_servers import Reply, page, run_job, serve_http
from tests.support.servers.daemons import run_daemon
from tests.support.tcp import serve_tcp
from tests.support.waiting import until

HOST = "127.0.0.1"
ACTIONS = (
    *(
        "/index.html?processname=a&action=clearlog",
        "/?do=x",
        "/?page=neustart",
        "/status?id=1&run=1",
        "/?v=1",
    ),
    *("/jobs/1/loeschen", "/jobs/1/retry/", "/jobs/1/retry.json", "/users/5/act.js", "/assets/5/retire.js"),
    *("/30000/00", "/1", "/26/on", "/relay/1/0", "/relais2/ein", "/relay/1/turn-on", "/io/3/1/an"),
    *("/auftrag/3f2b8c1e-7a4d-4e0b-9c55-0d6f1a2b3c4d/storno", "/cgi-bin/luci.cgi", "/RELAY=ON"),
    *("/auftrag/A-8812/stornieren", "/r1/an", "/vm/7/jetzt-neu-starten", "/orders/x7Kq/storno"),
    *("/hosts/10.0.0.1/aus", "/api/v2/jobs/7b/retry"),
    *("/run.php/logo.png", "/app.js?cmd=wipe", "/about;drain", "/about%3Bdrain"),
    *("/?q=cron", "/index.php?q=cron", "/search?q=a&do=x", "/users?role=admin", "/download?file=run.php"),
)
STATIC = {"Last-Modified": "Mon, 05 Jan 2026 10:00:00 GMT", "ETag": '"1"'}


async def scan_site(
    port: int, host: str = HOST, **options: Any
) -> tuple[list[Mapping[str, object]], ProbeResult]:
    """Run all web probes, and return the findings and the crawler's result."""
    target = {"host": host, "address": HOST, "port": port, "url": f"http://{host}:{port}/"}
    await run_job(webprobe.run_job, target, **options)
    _, crawl = await run_job(webcrawl.run_job, target, **options)
    return (await run_job(webcheck.run_job, target, **options))[0], crawl


@pytest.mark.parametrize("target", ACTIONS)
def test_command_is_not_plain(target: str) -> None:
    assert not is_plain(parse_url(f"http://about.test{target}"))


@pytest.mark.parametrize(
    "target",
    [
        *(
            "/",
            "/About-Us/",
            "/de/news/2025?page=2",
            "/index.php?id=7&lang=pt-BR",
            "/backup/",
            "/api/v1/users",
        ),
        *("/search.php?q=red+gloves", "/en/product?id=1&sort=price", "/download?file=2025/terms.pdf"),
        *(
            "/how-it-works",
            "/bilder/",
            "/%E4%BC%9A%E7%A4%BE/",
            "/suche?q=rot",
            "/artikel/12",
            "/3.12/library/",
        ),
        *("/blog/2025/03/hallo/", "/docs/2.4/einrichtung", "/b2b/preise", "/.well-known/security.txt"),
        *("/db-exports/", "/tools/sql/", "/alerts/", "/v1/orders", "/sql_dumps/2025/", "/internal/metabase/"),
        *("/lib/jquery-3.7.1/jquery.min.js?ver=3.7.1", "/_next/static/a~b.css?1f3a", "/x/.env.local"),
    ],
)
def test_page_is_plain(target: str) -> None:
    assert is_plain(parse_url(f"http://app.test{target}"))


@pytest.mark.parametrize(
    "pages",
    [
        *(
            pytest.param({"/": page(markup.format("/neustart/jetzt"))}, id=markup)
            for markup in (
                *("<a href={}?next=/>", "<a href=/login?next=/&do={}>", "<script>get('/api{}')</script>"),
                *("<a href={}>", "<iframe src={}>", "<script src={}></script>", "<img src={}>"),
                *("<form action={}>", "<link rel=icon href={}>"),
                "<title>Shop</title><meta http-equiv=refresh content='9;url={}'>",
            )
        ),
        {"/": page("<a href=/about>"), "/about": Reply(status=302, headers={"Location": "/neustart"})},
        {"/": page("<a href=/neustart.html>")},
        {"/": page("<a href=/users/5/neustart.js>", STATIC)},
        {"/": page("<p>"), "/.env": Reply(status=307, headers={"Location": "/?do=neustart"})},
        {"/": page("<p>"), "/backup/": page("<meta http-equiv=refresh content='0;url=/neustart'>")},
        {"/": page("<a href=/neustart/>", STATIC)},
        {"/robots.txt": Reply(b"Disallow: /neustart/")},
        {"/": page("<a href=/jobs/neustart/>", STATIC)},
        {"/": page("<form action=/neustart><input name=q></form><a href=/neustart.php?id=1>")},
        {"/": page("<script src=/a.js></script>"), "/a.js": Reply(b"//# sourceMappingURL=/neustart")},
        {"/robots.txt": Reply(b"Sitemap: /neustart")},
        {"/sitemap.xml": Reply(b"<urlset><loc>/?do=neustart</loc></urlset>")},
    ],
)
async def test_private_address_gets_no_request_for_a_link(pages: dict[str, Reply]) -> None:
    async with serve_http(lambda request: pages.get(request.target, page("", status=404))) as server:
        _, crawl = await scan_site(server.port, only=["directory-listing", "exposed-env", "open-redirect"])

    assert crawl.reason in (None, "withheld")
    assert "/.env" in server.targets
    assert [target for target in server.targets if "neustart" in target] == []


LINK = "<a href=/neustart>"
PANEL = f"<title>Queue Dashboard</title><table>{LINK}<a href=/neustart.html>"


@pytest.mark.parametrize(
    ("pages", "is_followed"),
    [
        ({"/": page(LINK)}, True),
        ({"/": page("<a href=/alt>"), "/alt": Reply(status=302, headers={"Location": "/neustart"})}, True),
        ({"/": page("<img src=/neustart/logo.png>")}, True),
        ({"/": page("<form action=/neustart><input name=q></form>")}, True),
        (
            {
                "/": page("<a href=/panel><a href=/a>"),
                "/panel": page("<title>Admin</title><table><a href=/>"),
                "/a": page(LINK),
            },
            True,
        ),
        ({"/robots.txt": Reply(b"Disallow: /neustart/")}, True),
        ({"/robots.txt": Reply(b"Disallow: /neustart.php\nDisallow: /jobs/neustart")}, False),
        ({"/": page("<a href=/neustart/ rel='noopener nofollow'>")}, False),
        ({"/": page(f"<meta name=robots content=noindex,nofollow>{LINK}")}, False),
        ({"/": page(LINK, {"X-Robots-Tag": "nofollow"})}, False),
        ({"/": page("<a href=/neustart?do=1><a href=/jobs/1/neustart><a href=/neustart-delete>")}, False),
        ({"/": page("<form action=/neustart><button></form>")}, False),
        ({"/": page("<title>Index of /</title><a href=neustart.php>")}, False),
        (
            {
                "/": page(
                    "<script>api.post('/api/neustart'); fetch('/api/neustart', {method: 'PUT'})</script>"
                )
            },
            False,
        ),
        ({"/": page(PANEL, STATIC), "/robots.txt": Reply(b"Disallow: /neustart/")}, False),
        ({"/": page("<a href=/queue>"), "/queue": page(PANEL)}, False),
        ({"/": page(f"<title>Supervisor Status</title>{LINK}")}, False),
        ({"/": page(f"<script src=/dana-na/css/ds.js></script>{LINK}")}, False),
        ({"/": f"HTTP/1.1 200 OK\r\nContent-Type: text/html\r\n\r\n{LINK}".encode()}, False),
    ],
)
async def test_named_site_is_crawled_unless_a_link_may_be_a_button(
    pages: dict[str, Reply | bytes], is_followed: bool
) -> None:
    async with serve_http(lambda request: pages.get(request.target, page("", status=404))) as server:
        await scan_site(server.port, "app.test", only=["directory-listing"])

    assert any(re.search(r"neustart(/|\.\w+|\?.*)?$", each) for each in server.targets) is is_followed


async def test_scan_with_credentials_keeps_to_sitemaps_and_static_files() -> None:
    pages = {"/": page(f"{LINK}<script src=/a.js></script>"), "/sitemap.xml": Reply(b"<loc>/angebote</loc>")}
    async with serve_http(lambda request: pages.get(request.target, page("", status=404))) as server:
        _, crawl = await scan_site(server.port, "app.test", only=["exposed-env"], headers={"Cookie": "a=1"})

    assert {"/a.js", "/angebote", "/neustart"} & set(server.targets) == {"/a.js", "/angebote"}
    assert crawl.reason == "withheld"


@pytest.mark.parametrize("host", [HOST, "board.test"])
async def test_scan_does_not_switch_a_relay_board(host: str) -> None:
    board = page("".join(f"<a href=/30000/{number:02}>" for number in range(16)))
    async with serve_http(lambda request: board if request.target == "/" else page("", status=404)) as server:
        await scan_site(server.port, host)

    assert [each for each in server.targets if each.startswith("/30000")] == []


@pytest.mark.parametrize("intrusive", [False, True])
async def test_only_an_intrusive_scan_injects_into_parameters(intrusive: bool) -> None:
    async with serve_http(lambda _: page("<a href=/product.php?id=1>")) as server:
        site = {"host": "app.test", "address": HOST, "port": server.port, "tls": False}
        checks = ["parameter-path-traversal", "sql-error", "template-injection"]
        await run_job(webcheck.run_job, site, only=[*checks, "exposed-env"], intrusive=intrusive)

    values = {each.partition("?id=")[2] for each in server.targets} - {"", "1"}
    assert bool(values) is intrusive


@pytest.mark.parametrize(
    ("pages", "target"),
    [
        ({"/sitemap.xml": Reply(b"<urlset><loc>/spring-sale</loc></urlset>")}, "/spring-sale"),
        ({"/": page("<a href=onboarding.html>", STATIC)}, "/onboarding.html"),
        ({"/": page("<title>Index of /</title><a href=payroll/>")}, "/payroll/.env"),
        ({"/": Reply(status=302, headers={"Location": "/crm/start"})}, "/crm/.env"),
        ({"/": page("<a href=crm.html>", STATIC), "/robots.txt": Reply(b"Disallow: /crm.html")}, "/crm.html"),
        ({"/": page("<script src=/crm/main.js></script>")}, "/crm/.env"),
    ],
)
async def test_url_is_requested_if_the_site_shows_it_to_be_harmless(
    pages: dict[str, Reply], target: str
) -> None:
    async with serve_http(lambda request: pages.get(request.target, page("", status=404))) as server:
        _, crawl = await scan_site(server.port, only=["exposed-env"])

    assert target in server.targets
    assert crawl.reason != "withheld"


@pytest.mark.parametrize("intrusive", [False, True])
@pytest.mark.parametrize(
    ("pages", "target"),
    [
        ({"/": page("<img src=/jobs/1/retry/icon.png>")}, "/jobs/1/retry/"),
        ({"/": page("<script src=/neustart/main.js></script>")}, "/neustart/"),
        ({"/.env": Reply(status=302, headers={"Location": "/neustart"})}, "/neustart"),
    ],
)
async def test_check_either_requests_an_unknown_url_or_reports_it_as_withheld(
    pages: dict[str, Reply], target: str, intrusive: bool
) -> None:
    async with serve_http(lambda request: pages.get(request.target, page("", status=404))) as server:
        site, checks = {"host": HOST, "port": server.port, "tls": False}, ["directory-listing", "exposed-env"]
        _, result = await run_job(webcheck.run_job, site, only=checks, intrusive=intrusive)

    assert (target in server.targets, result.reason) == ((True, None) if intrusive else (False, "withheld"))


@pytest.mark.parametrize("intrusive", [False, True])
async def test_link_is_either_followed_or_reported_as_withheld(intrusive: bool) -> None:
    async with serve_http(lambda _: page("<a href=/angebote?token=hunter2>")) as server:
        _, crawl = await scan_site(server.port, only=["exposed-env"], intrusive=intrusive)

    assert ("/angebote?token=hunter2" in server.targets) is intrusive
    assert (crawl.complete, crawl.reason, crawl.error) == (
        (True, None, None)
        if intrusive
        else (False, "withheld", "URLs that were not requested: 1, such as /angebote?…")
    )


async def test_earlier_finding_is_rechecked_only_in_a_harmless_page() -> None:
    pages = {"/": page("<title>Shop</title>"), "/sitemap.xml": Reply(b"<urlset><loc>/sale</loc></urlset>")}
    async with serve_http(lambda request: pages.get(request.target, page("", status=404))) as server:
        origin = f"http://{HOST}:{server.port}"
        known = [f"stack-trace {origin}/{name}" for name in ("sale", "neustart")]
        target = {"host": HOST, "port": server.port, "url": f"{origin}/", "known_findings": known}
        _, result = await run_job(webcheck.run_job, target, only=["stack-trace"])

    assert "/neustart" not in server.targets
    assert result.coverage["inconclusive"] == [f"{origin}/neustart"]


@pytest.mark.slow
async def test_scan_does_not_operate_supervisor(tmp_path: Path) -> None:
    path = os.pathsep.join([*os.get_exec_path(), str(CACHE / "python/bin")])
    program = shutil.which("supervisord", path=path) or pytest.skip("supervisord is not installed.")
    port, log = free_port(), tmp_path / "running.log"
    (tmp_path / "supervisord.conf").write_text(
        f"[supervisord]\n[inet_http_server]\nport={HOST}:{port}\n"
        "[rpcinterface:supervisor]\n"
        "supervisor.rpcinterface_factory=supervisor.rpcinterface:make_main_rpcinterface\n"
        f"[program:running]\ncommand=sh -c 'echo kept; exec cat'\nstdout_logfile={log}\n"
        "[program:stopped]\ncommand=cat\nautostart=false\n"
    )
    with run_daemon([program, "-n", "-s", "-c", "supervisord.conf"], tmp_path, (HOST, port)):
        await until(lambda: log.exists() and log.read_text())
        findings, _ = await scan_site(port, "monitor.test")
        with ServerProxy(f"http://{HOST}:{port}/RPC2") as rpc:
            stopped: Any = rpc.supervisor.getProcessInfo("stopped")

    assert "supervisor-no-auth" in [each["check"] for each in findings]
    assert (log.read_text(), bool(stopped["start"])) == ("kept\n", False)


async def record_payloads(port: int, monkeypatch: pytest.MonkeyPatch) -> tuple[list[bytes], ProbeResult]:
    """Scan a service that never answers. Return what it got, and the port scan's result."""
    monkeypatch.setattr(banners, "BANNER_TIMEOUT_S", 0.05)
    monkeypatch.setattr(handshakes, "HANDSHAKE_TIMEOUT_S", 0.7)
    monkeypatch.setattr(identification, "REPLY_TIMEOUT_S", 0.1)
    monkeypatch.setattr(identification, "QUEUED_REPLY_TIMEOUT_S", 0.3)
    payloads = []

    async def swallow(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        if data := await reader.read(4_096):
            payloads.append(data)
        await reader.read()

    async with serve_tcp(swallow, port=port):
        [record], result = await run_job(portprobe.run_job, {"host": HOST}, ports=port)
        assert "service" not in record
        if may_send_to(port, None):
            _, checked = await run_job(netcheck.run_job, {"host": HOST, "port": port})
            assert checked.reason == "withheld"
    return payloads, result


async def test_silent_service_gets_only_tls_and_http(monkeypatch: pytest.MonkeyPatch) -> None:
    payloads, result = await record_payloads(port := free_port(), monkeypatch)

    assert {each[:2] for each in payloads} <= {b"\x16\x03", b"OP"}
    assert (result.reason, str(port) in str(result.error)) == ("withheld", True)


async def test_device_port_gets_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
    port = free_port()
    monkeypatch.setattr(identification, "LISTEN_ONLY_PORTS", {port})
    monkeypatch.setattr("runlane.scanning.tools.harmless.LISTEN_ONLY_PORTS", {port})

    payloads, result = await record_payloads(port, monkeypatch)

    assert (payloads, result.reason) == ([], "withheld")


@pytest.mark.parametrize("port", [102, 104, 179, 502, 515, 789, 2404, 9100, 20000, 44818])
def test_device_port_needs_a_known_protocol(port: int) -> None:
    assert [may_send_to(port, each) for each in (None, "printer", "ssh")] == [False, False, True]


def test_no_check_or_probe_is_meant_for_a_listen_only_port() -> None:
    users: list[Any] = [*identification.PROBES, *(each for each in builtin_checks().values() if not each.udp)]

    assert LISTEN_ONLY_PORTS.isdisjoint(port for each in users for port in each.ports)


def test_built_in_requests_other_than_get_are_known_queries() -> None:
    """Add a check here only after confirming in the product's documentation that its request only reads."""
    assert {
        check.id
        for check in builtin_checks().values()
        if check.http and check.http.method != "GET" and not check.default_login
    } == {"etcd-no-auth", "graphql-introspection", "neo4j-no-auth", "rclone-no-auth", "webdav-no-auth"}
