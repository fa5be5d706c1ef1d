"""The screenshot probe with each installed browser. Most tests share one batch."""

import asyncio
import re
import shutil
import socket
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from unittest.mock import AsyncMock
from uuid import uuid4

import brotli
import orjson
import psutil
import pytest
from playwright.async_api import Error as BrowserError

from runlane.core.errors import Unavailable
from runlane.core.outcomes import Outcome
from runlane.scanning.catalog import TOOLS
from runlane.scanning.probes import screenshot
from runlane.scanning.probes.job import parse_job
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools.adapters.chromium import PROGRAM
from runlane.scanning.tools.browser import PATH_VARIABLE
from runlane.scanning.tools.records import ScreenshotRecord, parse_screenshot_record
from runlane.scanning.tools.urls import parse_url
from runlane.scanning.worker.batch import BatchSpec
from runlane.scanning.worker.browser_batch import BrowserBatch
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_detection import find_program
from tests.support.scanner.probe_servers import (
    LOOPBACK,
    Reply,
    WebServer,
    page,
    serve_dns,
    serve_http,
    server_context,
)
from tests.support.tcp import serve_tcp
from tests.support.waiting import until

pytestmark = pytest.mark.slow

INSTALLED_BROWSERS = [name for name in (PROGRAM.name, *PROGRAM.aliases) if shutil.which(name)]
CONTENT = "<h1>Welcome</h1>"
NOISE = """Noise<canvas width=900 height=700></canvas><script>
const context = document.querySelector("canvas").getContext("2d"), image = new ImageData(900, 700);
image.data.forEach((_, i, data) => data[i] = Math.random() * 256);
context.putImageData(image, 0, 0)</script>"""
PANEL = """Panel<img src=/act/1/image><img src=/help><iframe src=/act/1/frame></iframe>
<link rel=prefetch href=/act/1/prefetch><meta http-equiv=refresh content="1;url=/act/1/refresh">
<script>fetch("/api/status"); fetch("/act/1/fetch"); fetch("/api/jobs", {method: "POST"});
navigator.sendBeacon("/api/jobs/1"); new EventSource("/act/1/events"); open("/act/1/popup");
const connect = `new WebSocket("ws://${location.host}/act/1/socket")`; eval(connect)</script>
<script>new Worker(URL.createObjectURL(new Blob([connect])))</script>
<script>new (document.body.appendChild(document.createElement("iframe")).contentWindow.WebSocket)(
`ws://${location.host}/act/1/framed-socket`)</script>"""
ODD_PAGES = {
    "/login": page("Sign in", {"WWW-Authenticate": 'Basic realm="site"'}, 401),
    "/download": Reply(b"data", 200, {"Content-Disposition": "attachment"}),
    "/no-content": Reply(status=204),
    "/empty-error": Reply(status=500),
    "/loop": Reply(b"", 302, {"Location": "/loop"}),
    "/brotli": Reply(brotli.compress(b"Hi"), 200, {"Content-Encoding": "br", "Content-Type": "text/html"}),
}


@pytest.fixture(scope="module", params=INSTALLED_BROWSERS or [PROGRAM.name])
async def host(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[ProgramHost]:
    folder = tmp_path_factory.mktemp("browser") / ("longer-than-a-socket-path" * 5)
    async with Launcher() as launcher:
        try:
            path, _ = await find_program(PROGRAM, [request.param], launcher, folder)
        except Unavailable as error:
            pytest.skip(error.detail)
        yield ProgramHost(launcher, folder, {PROGRAM.name: path})


def make_batch(host: ProgramHost, urls: Mapping[str, str], **options: object) -> BrowserBatch:
    jobs = tuple(
        ClaimedJob(name, 1, {"host": parse_url(url).host, "url": url, "domain": "app.test"})
        for name, url in urls.items()
    )
    spec = BatchSpec(
        TOOLS["screenshot"], jobs, {"allow": LOOPBACK, "page_s": 60, **options}, f"test/{uuid4()}"
    )
    return BrowserBatch(host, spec, lambda: None)


def hostile_page(authorities: list[str], udp_port: int) -> Reply:
    embeds = "".join(
        f"""<img src="//{authority}/"><iframe src="//{authority}/"></iframe>
        <link rel=preconnect href="//{authority}">
        <script>fetch("//{authority}/"); new WebSocket("ws://{authority}/")</script>"""
        for authority in authorities
    )
    return page(f"""Hello {embeds}<img src=/logout><img src=/news><img src=/private/a.png>
        <img src=/allowed.png>
        <iframe src=/download></iframe><iframe name=f></iframe><form method=post action=/send target=f></form>
        <script>alert(1); document.forms[0].submit(); fetch("/item", {{method: "DELETE"}});
        const peer = new RTCPeerConnection({{iceServers: [{{urls: "stun:127.0.0.1:{udp_port}"}}]}});
        peer.createDataChannel("x"); peer.setLocalDescription()</script>""")


@dataclass
class Scan:
    results: dict[str, AttemptResult]
    site: WebServer
    forbidden: list[WebServer]
    udp: socket.socket
    folder: Path

    def image(self, name: str) -> ScreenshotRecord:
        assert len(self.results[name].records) == 1, self.results[name].error
        return parse_screenshot_record(orjson.loads(self.results[name].records[0]))


@pytest.fixture(scope="module")
async def scan(host: ProgramHost, tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Scan]:
    folder = tmp_path_factory.mktemp("scan")
    wrapper = folder / "browser"
    wrapper.write_text(
        f"#!/bin/sh\necho started >> {folder}/starts\n"
        f'exec {host.paths[PROGRAM.name]} --log-net-log={folder}/network.json "$@"\n'
    )
    wrapper.chmod(0o755)
    pages = dict(ODD_PAGES)
    async with AsyncExitStack() as stack:
        start = stack.enter_async_context
        site = await start(serve_http(lambda request: pages.get(request.target, page(CONTENT))))
        secure = await start(serve_http(lambda _: page(CONTENT), tls=server_context(folder)))
        foreign, excluded = [await start(serve_http(lambda _: page("Forbidden"))) for _ in range(2)]
        dns = await start(serve_dns({"*": {"A": ["127.0.0.1"]}}))
        udp = stack.enter_context(socket.socket(type=socket.SOCK_DGRAM))
        udp.bind(("127.0.0.1", 0))
        hosts = ("127.0.0.1", "localhost", "[::ffff:127.0.0.1]", "hr.app.test")
        authorities = [f"app.test:{excluded.port}", *(f"{name}:{foreign.port}" for name in hosts)]
        pages |= {
            "/hostile": hostile_page(authorities, udp.getsockname()[1]),
            "/spa": page(
                f"Loading<script>setTimeout(() => document.body.innerHTML = '{CONTENT}', 800)</script>"
            ),
            "/noise": page(NOISE),
            "/panel": page(PANEL),
            "/away": Reply(b"", 302, {"Location": f"http://other.test:{foreign.port}/"}),
            "/www": Reply(b"", 302, {"Location": f"https://www.app.test:{secure.port}/"}),
        }
        urls = {path: f"http://app.test:{site.port}{path}" for path in pages}
        urls |= {"closed": "http://app.test:4/", "printer": "http://app.test:9100/"}
        pages["/news"] = Reply(b"", 302, {"Location": "/signout"})
        pages["/help"] = Reply(b"", 302, {"Location": "/act/1/redirect"})
        with suppress(OSError):
            ipv6 = await start(serve_http(lambda _: page(CONTENT), host="::1"))
            urls["ipv6"] = f"http://[::1]:{ipv6.port}/"
        batch = make_batch(
            replace(host, paths={PROGRAM.name: str(wrapper)}),
            urls,
            resolver=dns.address,
            deny=[f":{excluded.port}", "hr.app.test"],
            exclude_paths=["/private/"],
        )
        await batch.run()
        yield Scan(
            {result.job_id: result for result in batch.take_finished()},
            site,
            [foreign, excluded],
            udp,
            folder,
        )


def test_redirect_within_the_domain_is_followed(scan: Scan) -> None:
    assert (scan.image("/www").width, scan.image("/www").height) == (1280, 800)
    assert (scan.results["/www"].complete, scan.results["/www"].error) == (True, None)


def test_late_rendering_is_awaited(scan: Scan) -> None:
    assert scan.image("/spa").sha256 == scan.image("/www").sha256 != scan.image("/hostile").sha256


def test_ipv6_address_is_reached(scan: Scan) -> None:
    if "ipv6" not in scan.results:
        pytest.skip("This system has no IPv6 loopback address.")
    assert scan.image("ipv6").sha256 == scan.image("/www").sha256


def test_large_image_is_delivered(scan: Scan) -> None:
    assert len(scan.image("/noise").png) > 1024 * 1024


@pytest.mark.parametrize("name", [*ODD_PAGES, "closed"])
def test_page_that_cannot_be_displayed_completes_its_job(scan: Scan, name: str) -> None:
    result = scan.results[name]

    assert result.outcome is Outcome.COMPLETED, result.error
    assert result.records or (result.error or "").startswith("No screenshot: ")
    assert result.reachable is (name != "closed")


def test_page_cannot_leave_the_scope(scan: Scan) -> None:
    assert [server.connections for server in scan.forbidden] == [0, 0]
    assert scan.results["/away"].error == "No screenshot: other.test is outside the scope of the scan."
    assert scan.results["printer"].outcome is Outcome.SKIPPED
    with pytest.raises(BlockingIOError):
        scan.udp.recv(1, socket.MSG_DONTWAIT)


def test_page_cannot_request_excluded_paths_or_submit_forms(scan: Scan) -> None:
    assert {"/allowed.png", "/news"} <= set(scan.site.targets)
    assert not {"/logout", "/signout", "/private/a.png", "/send", "/item"} & set(scan.site.targets)


def test_page_can_request_only_harmless_urls(scan: Scan) -> None:
    assert {"/panel", "/help", "/api/status"} <= set(scan.site.targets)
    assert [target for target in scan.site.targets if target.startswith(("/act/1/", "/api/jobs"))] == []
    assert scan.image("/panel").width == 1280


def test_browser_makes_no_background_connections(scan: Scan) -> None:
    log = orjson.loads((scan.folder / "network.json").read_bytes())
    types = log["constants"]["logEventTypes"]
    attempts = [
        event.get("params", {}) for event in log["events"] if event["type"] == types["TCP_CONNECT_ATTEMPT"]
    ]

    assert {attempt["address"].split(":")[0] for attempt in attempts if "address" in attempt} == {"127.0.0.1"}
    forbidden = {types[name] for name in ("UDP_BYTES_SENT", "UDP_SEND_ERROR", "HOST_RESOLVER_SYSTEM_TASK")}
    assert [event for event in log["events"] if event["type"] in forbidden] == []


def test_batch_starts_one_browser_and_removes_its_files(scan: Scan, host: ProgramHost) -> None:
    assert (scan.folder / "starts").read_text() == "started\n"
    assert list(host.folder.iterdir()) == []


@pytest.mark.parametrize("path", ["/loop", "/script"])
async def test_error_of_the_host_fails_the_attempt(
    host: ProgramHost, path: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A redirect loop stands in for ERR_NETWORK_CHANGED, which cannot be provoked at a chosen moment."""
    monkeypatch.setattr(screenshot, "_HOST_ERROR", re.compile("ERR_TOO_MANY_REDIRECTS"))
    monkeypatch.setenv(PATH_VARIABLE, host.paths[PROGRAM.name])
    pages = {**ODD_PAGES, "/script": page("<script>location = '/loop'</script>")}
    async with AsyncExitStack() as stack:
        site = await stack.enter_async_context(serve_http(lambda r: pages.get(r.target, page(CONTENT))))
        browser = screenshot.SharedBrowser()
        stack.push_async_callback(browser.close)
        target = {"host": "127.0.0.1", "url": f"http://127.0.0.1:{site.port}{path}"}
        options = {"allow": LOOPBACK, "page_s": 60, "intrusive": True}
        line = orjson.loads(orjson.dumps({"target": target, "options": options}))

        with pytest.raises((BrowserError, ConnectionError), match="ERR_TOO_MANY_REDIRECTS"):
            await browser.run_job(parse_job("a", line, 180), AsyncMock())


async def test_speculation_rules_load_nothing(host: ProgramHost) -> None:
    """Browsers apply the rules only in a secure context, which a loopback address is."""
    rules = '{"prefetch": [{"urls": ["/act/1"]}], "prerender": [{"urls": ["/act/2"]}]}'
    async with serve_http(lambda _: page(f"{CONTENT}<script type=speculationrules>{rules}</script>")) as site:
        await make_batch(host, {"a": f"http://127.0.0.1:{site.port}/"}).run()

    assert set(site.targets) - {"/favicon.ico"} == {"/"}


async def test_cancelled_batch_leaves_no_process(host: ProgramHost) -> None:
    connected = asyncio.Event()

    async def stay_silent(reader: asyncio.StreamReader, _: asyncio.StreamWriter) -> None:
        connected.set()
        await reader.read()

    async with serve_tcp(stay_silent) as port:
        batch = make_batch(host, {"a": f"http://127.0.0.1:{port}/"})
        running = asyncio.create_task(batch.run())
        await until(lambda: connected.is_set() or running.done())
        assert batch.cancel("a", 1)
        await running

    await until(lambda: not psutil.Process(host.launcher.pid).children(recursive=True))
