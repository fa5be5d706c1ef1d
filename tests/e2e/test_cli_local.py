"""The `up`, `scan`, `doctor` and `demo` commands, which must leave no processes behind."""

import asyncio
import json
import os
import shlex
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

import psutil
import pytest

from runlane.cli.errors import ExitCode
from runlane.knowledge.feeds.model import FEEDS
from runlane.local.embedded.urls import running_environment
from runlane.local.lab.server import Lab
from runlane_sdk import Client
from tests.e2e.commands import (
    CommandResult,
    find_processes,
    run_command,
    start_command,
    stop_command,
    wait_for_output,
)
from tests.support.knowledge.advisories import cpe, kev, nvd
from tests.support.ports import free_port
from tests.support.servers.nginx import run_nginx, write_files

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

BASE = "127.21.0.0/24"
SITE = "127.21.0.200"


async def test_demo_matches_the_lab_and_leaves_nothing_running(tmp_path: Path) -> None:
    folder = tmp_path / "demo"

    demo = await run_command(tmp_path, "demo", "--json", "--base", BASE)

    assert demo.code == 0, demo.err
    whole = json.loads(demo.out)
    result = whole["scan"]
    assert list(whole) == ["orders", "scan", "events", "lanes", "problems"]
    assert [order["status"] for order in whole["orders"]] == ["completed", "failed"]
    assert whole["events"]["work_item.released"] > 0
    assert len(whole["lanes"]) == 5
    assert (result["status"], result["missing"], result["unexpected"]) == ("completed", [], [])
    assert result["jobs"].keys() == {"completed"}
    jobs = sum(result["jobs"].values()) + sum(order["jobs"] for order in whole["orders"])
    assert f"{jobs} jobs, {jobs} recorded outcomes" in demo.err
    alarming = sum(each["verdict"] != "possible" for each in result["exposures"])
    assert whole["events"]["vulnerability.detected"] == result["findings"] + alarming
    assert {"LABDB", "lab-vendor"} <= {c["publisher"] for e in result["exposures"] for c in e["citations"]}
    assert f"{result['findings'] + alarming} open findings: " in demo.err
    assert "Temporal UI   http" not in demo.err  # The server stops with the demo.
    if "No usable browser" not in demo.err:
        assert result["screenshots"] > 0
        assert result["screenshots"] + demo.err.count("warning: The screenshot ") == 17
    assert find_processes(tmp_path) == []

    _, *printed = shlex.split(demo.err.rpartition("Temporal's UI: ")[2])
    async with start_command(tmp_path, *printed) as opened:
        await wait_for_output(opened, "Running until Ctrl-C.")
        await asyncio.to_thread(retest_and_start, folder)
        assert (await stop_command(opened, signal.SIGINT)).code == 0
    assert find_processes(tmp_path) == []


def retest_and_start(folder: Path) -> None:
    profile = json.loads((folder / "cli.json").read_text())
    with Client(profile["api_url"], profile["api_key"]) as client:
        finding = next(client.items("/v1/findings", {"check": "exposed-env"}))
        path = f"/v1/findings/{finding['id']}"
        client.wait_for_run(str(client.post(f"{path}/retest", {})["run_id"]), timeout=120)
        assert str(client.get(path)["last_seen"]) > str(finding["last_seen"])

        order = {"order_id": "7", "lines": [{"sku": "tea", "price": 4}], "postcode": "10115"}
        run = client.start_run("checkout", input=order)
        client.post(f"/v1/runs/{run.id}/steps/payment/send", {"value": {"charge_id": "ch_7"}})
        assert client.wait_for_run(run.id, timeout=120).status == "completed"


async def test_demo_runs_its_workflows_without_the_lab_and_says_why(tmp_path: Path) -> None:
    async with Lab.open("127.22.0.0/24"):
        demo = await run_command(tmp_path, "demo", "--json", "--base", "127.22.0.0/24")

    assert demo.code == 0, demo.err
    assert json.loads(demo.out)["scan"] is None
    assert "undo invoice 40" in demo.err
    assert "Nothing can be scanned. The lab cannot listen on " in demo.err


@pytest.mark.parametrize("moment", ["Starting Temporal", "kills the worker", "2. Scanner"])
async def test_interrupted_demo_stops_what_it_started(tmp_path: Path, moment: str) -> None:
    async with start_command(tmp_path, "demo", "--base", BASE) as process:
        await wait_for_output(process, moment)
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGINT)
        await process.communicate()

    assert process.returncode == ExitCode.INTERRUPTED
    assert find_processes(tmp_path) == []


async def test_demo_does_not_delete_an_unrelated_directory(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")

    demo = await run_command(tmp_path, "demo", "--state-dir", str(tmp_path))

    assert demo.code == ExitCode.USAGE
    assert (tmp_path / "thesis.tex").read_text() == "years of work"


@pytest.mark.skipif(sys.platform != "linux", reason="The fork server is used only on Linux.")
async def test_up_shares_memory_but_not_credentials_with_its_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pepper = "a pepper that only the servers may know"
    monkeypatch.setenv("RUNLANE_KEY_PEPPER", pepper)

    async with start_command(tmp_path, "up") as up:
        await wait_for_output(up, "services: ready")
        await run_command(tmp_path, "target", "create", "shop.example.test")
        await wait_for_output(up, "scan: ready")
        supervisor = psutil.Process(up.pid)
        [worker] = [each for each in supervisor.children(True) if "worker scan" in " ".join(each.cmdline())]
        fork_server = psutil.Process(worker.ppid())

        # Executed programs have randomized addresses, so equal ones show that the processes were forked.
        assert heap_start(worker) == heap_start(fork_server)
        assert heap_start(fork_server) != heap_start(supervisor)  # The supervisor's memory has the pepper.
        assert pepper not in fork_server.environ().values()
        assert pepper not in worker.environ().values()
        assert running_environment(tmp_path)["RUNLANE_KEY_PEPPER"] == pepper


def heap_start(process: psutil.Process) -> str:
    return next(each.addr.split("-")[0] for each in process.memory_maps(False) if each.path == "[heap]")


@dataclass(frozen=True, slots=True)
class Session:
    """A scan that starts its own installation, followed by `up` on the same state and commands against it."""

    url: str
    results: dict[str, CommandResult]
    report: str
    """The first scan's HTML report."""
    left_by_scan: list[str]
    left_by_up: list[str]


@pytest.fixture(scope="module")
async def session(tmp_path_factory: pytest.TempPathFactory) -> Session:
    folder = tmp_path_factory.mktemp("session")
    state, page, port = folder / "state", folder / "report.html", free_port(SITE)
    url, results = f"http://{SITE}:{port}/", {}
    scan = ("scan", "--no-external", url, "--ports", str(port), "--fail-on", "critical")
    write_files(folder, {"www/index.html": "<title>Shop</title>", "www/.env": "APP_KEY=a\nDB_PASSWORD=b\n"})

    async def run(name: str, *arguments: str) -> None:
        results[name] = await run_command(state, *arguments)

    async def scan_private_names(resolver: str) -> None:
        by_name = ("scan", "typo.lab.test", "app.lab.test", "--resolver", resolver)
        await run("private resolver", *by_name)
        await run("private names", *by_name, "--allow", "127.21.0.1/32")

    with run_nginx(folder, f"server {{ listen {SITE}:{port}; root www; }}"):
        await run("first scan", *scan, "--allow", SITE, "--json", "--report", str(page))
        assert page.exists(), results["first scan"].err
        left_by_scan = find_processes(state)

        (folder / "www/.env").unlink()
        async with start_command(state, "up", "--allow", "127.21.2.0/24") as up, Lab.open(BASE) as lab:
            await wait_for_output(up, "Load it with `runlane advisory sync`")
            await wait_for_output(up, "scan: ready")
            await run("targets", "target", "list", "--json")
            await run("workers", "worker", "list", "--json")
            await run("doctor", "doctor", "--invariants", "--json")
            await asyncio.gather(
                run("new target", "target", "create", "127.21.2.3"),
                run("second up", "up"),
                run("second scan", *scan),
                scan_private_names(lab.resolver),
            )
            network = "127.21.1.0/28"
            async with start_command(
                state, "scan", network, "--allow", network, "--ports", "1-65535"
            ) as slow:
                await wait_for_output(slow, "ports:")
                results["interrupted scan"] = await stop_command(slow, signal.SIGINT)
            results["up"] = await stop_command(up, signal.SIGTERM)
    return Session(url, results, page.read_text(), left_by_scan, find_processes(state))


def test_scan_without_an_installation_reports_and_leaves_nothing_running(session: Session) -> None:
    scan = session.results["first scan"]

    assert scan.code == ExitCode.CHECK_FAILED, scan.err
    assert json.loads(scan.out)["findings"][0]["check_id"] == "exposed-env"
    assert "DB_PASSWORD" in session.report
    checks = json.loads(scan.out)["checks"]
    assert (checks["distinct"] > 40, checks["unchecked"]) == (True, [])
    assert session.left_by_scan == []


def test_state_is_kept_between_installations(session: Session) -> None:
    targets, workers, scan = (session.results[name] for name in ("targets", "workers", "second scan"))

    assert [row["value"] for row in json.loads(targets.out)["items"]] == [SITE]
    assert [row["status"] for row in json.loads(workers.out)["items"]] == ["online"]
    assert scan.code == ExitCode.OK, scan.err
    assert f"gone\tfinding\t{session.url}.env" in scan.out


def test_up_allows_the_given_network(session: Session) -> None:
    added = session.results["new target"]

    assert added.code == ExitCode.OK, added.err


def test_second_up_is_refused(session: Session) -> None:
    up = session.results["second up"]

    assert (up.code, "stack.busy" in up.err) == (ExitCode.REFUSED, True)


def test_doctor_finds_no_failure(session: Session) -> None:
    doctor = session.results["doctor"]

    assert doctor.code == ExitCode.OK, doctor.out
    assert {check["level"] for check in json.loads(doctor.out)} <= {"ok", "warn"}


def test_scan_names_the_networks_that_must_be_allowed(session: Session) -> None:
    refused, nothing = session.results["private resolver"], session.results["private names"]

    assert refused.code == ExitCode.RUN_FAILED
    assert "--allow 127.21.0.1/32" in refused.err
    assert nothing.code == ExitCode.RUN_FAILED, nothing.err
    assert "did not resolve" in nothing.out
    assert "nothing was scanned" in nothing.out
    assert "--allow 127.21.0.11/32" in nothing.err


def test_interrupted_scan_cancels_its_run(session: Session) -> None:
    scan = session.results["interrupted scan"]

    assert (scan.code, "Cancelled run" in scan.err) == (ExitCode.INTERRUPTED, True)


def test_up_stops_cleanly(session: Session) -> None:
    up = session.results["up"]

    assert (up.code, up.err.splitlines()[-1]) == (ExitCode.OK, "Stopped.")
    assert session.left_by_up == []


async def test_synced_feeds_fail_the_scan_of_an_exploited_version(tmp_path: Path) -> None:
    state, port = tmp_path / "state", free_port(SITE)
    feeds = {"a.json": nvd(cpe(fixed="9.0.0")).decode(), "b.json": kev(1).decode(), "debian.json": "{"}
    write_files(tmp_path / "feeds", feeds)
    scan = ("scan", "--no-external", SITE, "--ports", str(port), "--allow", SITE)

    synced = await run_command(state, "advisory", "sync", "--from", str(tmp_path / "feeds"), "--json")
    with run_nginx(tmp_path, f"server {{ listen {SITE}:{port}; server_tokens on; }}"):
        scanned = await run_command(state, *scan, "--fail-on", "exploited,possible")

    assert (synced.code, scanned.code) == (ExitCode.CHECK_FAILED,) * 2, (synced, scanned)
    assert "debian.json cannot be read" in synced.err
    assert [each["records"] for each in json.loads(synced.out)["items"]] == [0, 1, 1]
    assert "Services whose software was not matched with advisories: 0." in scanned.out
    assert "Age of the advisory data: KEV under a day" in scanned.out
    assert find_processes(state) == []


async def test_secrets_keep_their_digests_after_a_restart_and_a_second_key_fails(tmp_path: Path) -> None:
    state, baseline, port = tmp_path / "state", str(tmp_path / "baseline.json"), free_port(SITE)
    scan = ("scan", "--no-external", SITE, "--ports", str(port), "--allow", SITE, "--fail-on", "high")
    known = f"'postgres://shop:Wq7rT2xk91@database.lab.test/shop'; sk_live_{'kT9vq2Lm' * 3}"
    write_files(tmp_path / "www", {"index.html": "<script src=app.js></script>", "app.js": known})

    with run_nginx(tmp_path, f"server {{ listen {SITE}:{port}; root www; }}"):
        first = await run_command(state, *scan, "--report", baseline)
        write_files(tmp_path / "www", {"app.js": f"{known}; ghp_{'Zr4nB8wQ1' * 4}"})
        second = await run_command(state, *scan, "--fail-on-new", baseline)

    assert (first.code, second.code) == (10, 10), (first, second)
    assert "selected by --fail-on: 1 of " in second.err


@pytest.mark.parametrize("asker", ["scan", "up"])
async def test_feeds_are_offered_once_and_only_to_those_who_scan(tmp_path: Path, asker: str) -> None:
    requests: asyncio.Queue[bytes] = asyncio.Queue()
    scan = ("scan", "--no-external", SITE, "--ports", str(free_port(SITE)), "--allow", SITE)
    up = ("up", "--detach")

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests.put_nowait(await reader.readline())
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as proxy:
        url = f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
        hosts = [str(urlsplit(feed.url).hostname) for feed in FEEDS.values() if feed.url]
        env = {**os.environ, "HTTPS_PROXY": url, "https_proxy": url, "RUNLANE_STATE_DIR": str(tmp_path)}
        try:
            assert "CVE data" not in await run_in_terminal(env, *up)
            if asker == "up":  # As after a scan from the console.
                await run_command(tmp_path, *scan)
                await run_command(tmp_path, "down")
            assert requests.empty()

            assert "Download CVE data" in await run_in_terminal(env, *(up if asker == "up" else scan))

            assert (await requests.get()).startswith(f"CONNECT {hosts[0]}:443".encode())
            assert "Download CVE data" not in await run_in_terminal(env, *scan)
        finally:
            await run_command(tmp_path, "down")


async def run_in_terminal(env: dict[str, str], *arguments: str) -> str:
    """Run a command with the answer "y" typed ahead, and return what the terminal shows."""
    keyboard, terminal = os.openpty()
    os.write(keyboard, b"y\n")
    process = await asyncio.create_subprocess_exec(
        *("setsid", "--ctty", sys.executable, "-m", "runlane.cli", *arguments),
        env=env,
        stdin=terminal,
        stdout=terminal,
        stderr=terminal,
    )
    os.close(terminal)
    shown = b""
    with suppress(OSError):  # Linux reports the end of a terminal's output as an error.
        while chunk := await asyncio.to_thread(os.read, keyboard, 4096):
            shown += chunk
    await process.wait()
    os.close(keyboard)
    assert b"Next:" in shown or b"Scan of" in shown, shown
    return shown.decode()
