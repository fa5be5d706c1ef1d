"""The installed external scanners (nmap and Chromium), run against the lab."""

import asyncio
import os
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Mapping
from pathlib import Path
from uuid import uuid4

import orjson
import pytest
import pytest_asyncio

from runlane.core.errors import Unavailable
from runlane.lab.server import Lab
from runlane.protocol import AttemptResult, ClaimedJob
from runlane.registry.lifecycle.states import Outcome
from runlane.scanner.batch import BatchSpec
from runlane.scanner.children import Launcher
from runlane.scanner.config import ScanLimits
from runlane.scanner.confinement import marked_processes
from runlane.scanner.program_batches import PerJobBatch
from runlane.scanner.programs import ProgramHost, ProgramRunner
from runlane.scanner.tool_detection import detect_tools, find_program
from runlane.tools import TOOLS, Category, parse_records
from runlane.tools.adapters import ADAPTERS
from runlane.tools.adapters.adapter import PerJob, ToolContext, ToolJob
from runlane.tools.adapters.chromium import take_screenshot
from runlane.tools.adapters.options import ToolOptions
from runlane.tools.records import PortRecord, ScreenshotRecord
from tests.support.scanner.probe_servers import Reply, page, serve_http
from tests.support.waiting import until

NETWORK = f"127.{192 + os.getpid() % 60}.{os.getpid() // 60 % 256}"
BASE = f"{NETWORK}.0/24"
WAIT_S = 120.0
(CHROMIUM,) = ADAPTERS["screenshot"].programs
INSTALLED_BROWSERS = [name for name in (CHROMIUM.name, *CHROMIUM.aliases) if shutil.which(name)]


@pytest_asyncio.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


@pytest_asyncio.fixture(scope="module")
async def lab() -> AsyncIterator[Lab]:
    async with Lab.open(BASE) as lab:
        yield lab


@pytest_asyncio.fixture
async def nmap(launcher: Launcher, tmp_path: Path) -> ProgramHost:
    tools = await detect_tools({"nmap": 1}, launcher, tmp_path / "work")
    if tools.disabled:
        pytest.skip(tools.disabled["nmap"])
    return ProgramHost(launcher, tmp_path / "work", tools.paths, tools.versions)


@pytest_asyncio.fixture(scope="module", params=INSTALLED_BROWSERS or [CHROMIUM.name])
async def browser(
    request: pytest.FixtureRequest, launcher: Launcher, tmp_path_factory: pytest.TempPathFactory
) -> ProgramHost:
    """Run the test once with each installed browser that a worker would accept."""
    work_dir = tmp_path_factory.mktemp("browser")
    try:
        path, _ = await find_program(CHROMIUM, [request.param], ADAPTERS["screenshot"], launcher, work_dir)
    except Unavailable as error:
        pytest.skip(error.detail)
    return ProgramHost(launcher, work_dir / ("longer-than-a-socket-path" * 5), {CHROMIUM.name: path})


def make_batch(
    host: ProgramHost, tool: str, targets: Mapping[str, Mapping[str, object]], **options: object
) -> PerJobBatch:
    adapter = ADAPTERS[tool]
    assert isinstance(adapter.execution, PerJob)
    jobs = tuple(ClaimedJob(job_id, 1, target) for job_id, target in targets.items())
    spec = BatchSpec(
        TOOLS[tool], jobs, {"allow": [BASE, "::1/128"], **options}, f"lab/{uuid4()}", ScanLimits()
    )
    runner = ProgramRunner(host, adapter, spec.mark, spec.limits.batch_output_bytes)
    return PerJobBatch(runner, spec, adapter, adapter.execution, lambda: None)


async def run(batch: PerJobBatch) -> dict[str, AttemptResult]:
    async with asyncio.timeout(WAIT_S):
        await batch.run()
    return {member.job_id: member for member in batch.take_finished()}


def parse_ports(member: AttemptResult) -> dict[int, PortRecord]:
    parsed = parse_records(Category.PORTS_SCANNER, [orjson.loads(text) for text in member.records])
    assert parsed.quarantined == 0
    return {record.port: record for record in parsed.records if isinstance(record, PortRecord)}


def parse_screenshots(member: AttemptResult) -> list[ScreenshotRecord]:
    parsed = parse_records(Category.SCREENSHOT, [orjson.loads(text) for text in member.records])
    assert parsed.quarantined == 0
    return [record for record in parsed.records if isinstance(record, ScreenshotRecord)]


async def test_nmap_finds_exactly_the_open_ports_and_their_banners(nmap: ProgramHost, lab: Lab) -> None:
    names = ("app.lab.test", "files.lab.test", "mail.lab.test", *ipv6_names(lab))
    targets = {name: {"host": name} for name in names}

    members = await run(
        make_batch(nmap, "nmap", targets, resolver=lab.resolver, ports=lab.manifest.port_list)
    )

    for name in names:
        expected = {service.port: service.banner for service in lab.manifest.services if service.host == name}
        assert {port: record.banner for port, record in parse_ports(members[name]).items()} == expected
        assert (members[name].outcome, members[name].complete) == (Outcome.COMPLETED, True)
        assert members[name].reachable
    assert re.fullmatch(r"\d+\.\d+\S*", nmap.versions["nmap"])


def ipv6_names(lab: Lab) -> list[str]:
    """Return the lab's IPv6 names. Empty if the system lacks IPv6."""
    return [asset.name for asset in lab.manifest.assets if asset.address == "::1"]


async def test_nmap_skips_forbidden_addresses(nmap: ProgramHost) -> None:
    members = await run(
        make_batch(
            nmap, "nmap", {"meta": {"host": "169.254.169.254"}, "near": {"host": "x", "address": "10.0.0.1"}}
        )
    )

    assert {member.outcome for member in members.values()} == {Outcome.SKIPPED}
    assert all("may not be contacted" in (member.error or "") for member in members.values())
    assert all(member.argv == () for member in members.values())


async def test_nmap_times_out(nmap: ProgramHost) -> None:
    targets = {"all": {"host": f"{NETWORK}.11"}}

    members = await run(make_batch(nmap, "nmap", targets, ports="1-65535", timing=1, timeout_s=1))

    assert members["all"].outcome is Outcome.TIMED_OUT


async def test_cancel_kills_nmap(nmap: ProgramHost) -> None:
    batch = make_batch(nmap, "nmap", {"all": {"host": f"{NETWORK}.11"}}, ports="1-65535", timing=1)
    running = asyncio.create_task(batch.run())
    mark = batch._spec.mark
    await until(lambda: any(found.startswith(mark) for _, found in marked_processes()))

    assert batch.cancel("all", 1)

    async with asyncio.timeout(WAIT_S):
        await running
    assert not any(found.startswith(mark) for _, found in marked_processes())


async def test_browser_takes_a_screenshot_of_each_service(browser: ProgramHost, lab: Lab) -> None:
    web = {
        service.url: service
        for service in lab.manifest.web
        if "lab.test:18443" in service.url or "app." in service.url
    }
    targets = {url: {"host": url.split("/")[2].split(":")[0], "url": url} for url in web}

    members = await run(make_batch(browser, "screenshot", targets, resolver=lab.resolver))

    for url, member in members.items():
        (screenshot,) = parse_screenshots(member)
        assert (screenshot.url, screenshot.width, screenshot.height) == (url, 1280, 800)
        assert (member.outcome, member.complete, member.error) == (Outcome.COMPLETED, True, None)
    assert len(targets) >= 3
    assert list(browser.folder.iterdir()) == []


@pytest.mark.slow
async def test_browser_reaches_an_ipv6_service_by_name_and_by_address(browser: ProgramHost, lab: Lab) -> None:
    if not ipv6_names(lab):
        pytest.skip("this system has no IPv6 loopback address")
    named = next(service.url for service in lab.manifest.web if "six.lab.test" in service.url)
    literal = named.replace("six.lab.test", "[::1]")
    targets = {"name": {"host": "six.lab.test", "url": named}, "address": {"host": "::1", "url": literal}}

    members = await run(make_batch(browser, "screenshot", targets, resolver=lab.resolver))

    assert {
        name: [screenshot.url for screenshot in parse_screenshots(member)] for name, member in members.items()
    } == {
        "name": [named],
        "address": [literal],
    }


@pytest.mark.slow
async def test_same_host_redirect_completes_without_contacting_other_hosts(
    browser: ProgramHost, lab: Lab
) -> None:
    redirect = next(
        service
        for service in lab.manifest.web
        if service.location and service.url.startswith("http://lab.test:")
    )
    before = lab.hits.copy()

    member = (
        await run(
            make_batch(
                browser, "screenshot", {"a": {"host": "lab.test", "url": redirect.url}}, resolver=lab.resolver
            )
        )
    )["a"]

    assert {host for host, count in lab.hits.items() if count > before[host]} == {"lab.test"}
    assert member.outcome is Outcome.COMPLETED


@pytest.mark.slow
async def test_hostile_page_cannot_make_the_browser_contact_other_hosts(browser: ProgramHost) -> None:
    async with serve_http(lambda _: page("you were led here")) as other:
        embeds = "".join(
            f'<img src="http://{host}:{other.port}/"><iframe src="http://{host}:{other.port}/"></iframe>'
            for host in ("127.0.0.1", "localhost", "2130706433", "[::ffff:127.0.0.1]")
        )
        script = f"<script>fetch('http://127.0.0.1:{other.port}/', {{mode: 'no-cors'}})</script>"
        replies = {
            "/": page(f"<h1>come in</h1>{embeds}{script}"),
            "/redirect": Reply(b"", 302, {"Location": f"http://127.0.0.1:{other.port}/"}),
        }
        async with serve_http(lambda request: replies.get(request.target, page("gone"))) as server:
            origin = f"http://front.test:{server.port}"
            target = {"host": "front.test", "address": server.host}
            targets = {
                "embeds": {**target, "url": f"{origin}/"},
                "redirect": {**target, "url": f"{origin}/redirect"},
            }
            members = await run(make_batch(browser, "screenshot", targets, allow=["127.0.0.0/8"]))

    assert other.connections == 0
    assert [len(parse_screenshots(members[name])) for name in ("embeds", "redirect")] == [1, 0]
    assert members["redirect"].error == "No screenshot: net::ERR_NAME_NOT_RESOLVED"


@pytest.mark.slow
async def test_page_that_cannot_be_displayed_completes_its_job(browser: ProgramHost) -> None:
    replies = {
        "/login": page("Sign in", {"WWW-Authenticate": 'Basic realm="site"'}, 401),
        "/proxy-login": page("Sign in", {"Proxy-Authenticate": 'Basic realm="proxy"'}, 407),
        "/download": Reply(b"data", 200, {"Content-Disposition": "attachment"}),
        "/embedded-download": page('<iframe src="/download"></iframe>'),
        "/no-content": Reply(status=204),
        "/empty-error": Reply(status=500),
        "/loop": Reply(b"", 302, {"Location": "/loop"}),
    }
    async with serve_http(lambda request: replies.get(request.target, Reply(status=404))) as server:
        targets = {
            path: {"host": server.host, "url": f"http://{server.host}:{server.port}{path}"}
            for path in replies
        }
        members = await run(make_batch(browser, "screenshot", targets, allow=["127.0.0.0/8"]))

    assert {path: member.outcome for path, member in members.items()} == dict.fromkeys(
        replies, Outcome.COMPLETED
    )
    for member in members.values():
        assert parse_screenshots(member) or "net::ERR_" in (member.error or "")
    assert parse_screenshots(members["/embedded-download"])


@pytest.mark.slow
async def test_browser_makes_no_background_connections(browser: ProgramHost, tmp_path: Path) -> None:
    log_path = tmp_path / "network.json"
    async with serve_http(lambda _: page("Welcome")) as server:
        job = ToolJob("a", "front.test", server.host, url=f"http://front.test:{server.port}/")
        command, _ = take_screenshot(job, ToolOptions(), ToolContext(str(tmp_path)))
        argv = (browser.paths[CHROMIUM.name], f"--log-net-log={log_path}", *command.argv[1:])
        env = {"HOME": str(tmp_path), "PATH": os.defpath}
        await asyncio.to_thread(subprocess.run, argv, env=env, check=True, timeout=WAIT_S)

    log = orjson.loads(log_path.read_bytes())
    types = log["constants"]["logEventTypes"]
    attempts = [
        event.get("params", {}) for event in log["events"] if event["type"] == types["TCP_CONNECT_ATTEMPT"]
    ]
    assert {attempt["address"] for attempt in attempts if "address" in attempt} == {
        f"{server.host}:{server.port}"
    }
    forbidden = {types[name] for name in ("UDP_BYTES_SENT", "UDP_SEND_ERROR", "HOST_RESOLVER_SYSTEM_TASK")}
    assert [event for event in log["events"] if event["type"] in forbidden] == []


@pytest.mark.slow
async def test_browser_leaves_no_process(browser: ProgramHost, lab: Lab) -> None:
    url = next(service.url for service in lab.manifest.web if "app." in service.url)
    batch = make_batch(
        browser, "screenshot", {"a": {"host": "app.lab.test", "url": url}}, resolver=lab.resolver
    )

    await run(batch)

    assert not any(found.startswith(batch._spec.mark) for _, found in marked_processes())


@pytest.mark.slow
async def test_screenshot_of_an_unreachable_service_fails(browser: ProgramHost) -> None:
    targets = {"a": {"host": f"{NETWORK}.11", "url": f"http://{NETWORK}.11:18999/"}}

    member = (await run(make_batch(browser, "screenshot", targets)))["a"]

    assert member.outcome is Outcome.TOOL_FAILED
    assert (member.error or "").startswith("net::ERR_CONNECTION_REFUSED")


async def test_toolset_with_missing_programs_is_disabled(
    launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = tmp_path / "nmap"
    other.write_text("#!/bin/sh\necho something else 7.93\n")
    other.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    toolbox = await detect_tools({"probe": 3, "nmap": 1, "nuclei": 2, "browser": 1}, launcher, tmp_path)

    assert (dict(toolbox.slots), dict(toolbox.versions)) == ({"probe": 3}, {})
