"""The `up`, `down`, `doctor` and `demo` commands, which must leave no processes behind."""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import psutil
import pytest

from runlane.cli.errors import ExitCode
from runlane.lab.server import Lab
from tests.support.paths import ROOT
from tests.support.servers.nginx import free_port, run_nginx, write_files

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

BASE = "127.21.0.0/24"
DEMO_KEYS = [
    "run_id", "status", "seconds", "jobs", "assets", "services", "urls", "findings", "screenshots", "missing",
    "unexpected", "events", "work_items", "exposures",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class CommandResult:
    code: int
    out: str
    err: str


@asynccontextmanager
async def _command(folder: Path, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "runlane.cli",
        *arguments,
        cwd=ROOT,
        env={**os.environ, "RUNLANE_STATE_DIR": str(folder)},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
            await process.communicate()


async def _run(folder: Path, *arguments: str) -> CommandResult:
    async with _command(folder, *arguments) as process:
        out, err = await process.communicate()
    return CommandResult(process.returncode or 0, out.decode(), err.decode())


async def _wait_for(process: asyncio.subprocess.Process, text: str) -> None:
    assert process.stderr is not None
    output = ""
    async for line in process.stderr:
        output += line.decode()
        if text in output:
            return
    pytest.fail(f"The command exited without printing {text!r}. Its output was:\n{output}")


def _find_processes(folder: Path) -> list[str]:
    """List processes whose command line or environment contains the directory."""
    processes: list[str] = []
    for process in psutil.process_iter():
        try:
            values = [*process.cmdline(), *process.environ().values()]
        except psutil.Error:
            continue
        if process.pid != os.getpid() and any(str(folder) in value for value in values):
            processes.append(f"{process.pid} {' '.join(process.cmdline())}")
    return processes


async def test_up_stops_cleanly_and_keeps_its_state(tmp_path: Path) -> None:
    async with _command(tmp_path, "up", "--allow", BASE) as process:
        await _wait_for(process, "scan: ready")
        added = await _run(tmp_path, "target", "create", "127.21.0.3")
        second_up = await _run(tmp_path, "up")
        doctor = await _run(tmp_path, "doctor", "--invariants", "--json")
        process.send_signal(signal.SIGTERM)
        _, err = await process.communicate()
    assert (process.returncode, err.decode().splitlines()[-1]) == (0, "Stopped.")
    assert added.code == 0, added.err
    assert (second_up.code, "stack.busy" in second_up.err) == (ExitCode.REFUSED, True)
    assert doctor.code == 0, doctor.out
    assert {check["level"] for check in json.loads(doctor.out)} <= {"ok", "warn"}
    assert _find_processes(tmp_path) == []

    detached = await _run(tmp_path, "up", "--detach")
    listed = await _run(tmp_path, "target", "list", "--json")
    workers = await _run(tmp_path, "worker", "list", "--json")
    link = await _run(tmp_path, "sign-in")
    stopped = await _run(tmp_path, "down")
    again = await _run(tmp_path, "down")

    assert detached.code == 0, detached.err
    assert f"Console       {link.out.partition('?')[0]}?token=" in detached.err
    assert [row["value"] for row in json.loads(listed.out)["items"]] == ["127.21.0.3"]
    assert [row["status"] for row in json.loads(workers.out)["items"]] == ["online"]
    assert "scan" in stopped.err
    assert again.err == "Nothing was running.\n"
    assert _find_processes(tmp_path) == []


async def test_demo_matches_the_lab_and_leaves_nothing_running(tmp_path: Path) -> None:
    folder = tmp_path / "demo"

    demo = await _run(tmp_path, "demo", "--json", "--base", BASE)

    assert demo.code == 0, demo.err
    result = json.loads(demo.out)
    assert list(result) == DEMO_KEYS
    assert (result["status"], result["missing"], result["unexpected"]) == ("completed", [], [])
    assert result["jobs"].keys() == {"completed"}
    assert result["events"]["job.completed"] == sum(result["jobs"].values())
    assert result["events"]["exposure.opened"] == len(result["exposures"])
    assert "fixed in 2.2.34; sources: LABDB, lab-vendor" in demo.err
    assert "Temporal Web UI" not in demo.err  # The server stops with the demo.
    assert ("cannot capture a login prompt" in demo.err) == (result["screenshots"] == 16)
    assert folder.is_dir()
    assert _find_processes(tmp_path) == []


@pytest.mark.parametrize("moment", ["Starting the lab", "subdomains"])
async def test_interrupted_demo_stops_what_it_started(tmp_path: Path, moment: str) -> None:
    async with _command(tmp_path, "demo", "--base", BASE) as process:
        await _wait_for(process, moment)
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGINT)
        await process.communicate()

    assert process.returncode == ExitCode.INTERRUPTED
    assert _find_processes(tmp_path) == []


async def test_demo_does_not_delete_an_unrelated_directory(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("years of work")

    demo = await _run(tmp_path, "demo", "--state-dir", str(tmp_path))

    assert demo.code == ExitCode.USAGE
    assert (tmp_path / "thesis.tex").read_text() == "years of work"


async def test_scan_keeps_its_history_between_installations(tmp_path: Path) -> None:
    state, page, address = tmp_path / "state", tmp_path / "report.html", "127.21.0.200"
    port = free_port(address)
    scan = ("scan", f"http://{address}:{port}/", "--ports", str(port), "--fail-on", "critical")
    write_files(tmp_path, {"www/index.html": "<title>Shop</title>", "www/.env": "APP_KEY=a\nDB_PASSWORD=b\n"})

    with run_nginx(tmp_path, f"server {{ listen {address}:{port}; root www; }}"):
        first = await _run(state, *scan, "--allow", address, "--json", "--report", str(page))
        assert first.code == ExitCode.CHECK_FAILED, first.err
        assert json.loads(first.out)["findings"][0]["check_id"] == "exposed-env"
        assert "DB_PASSWORD" in page.read_text()
        assert _find_processes(state) == []

        (tmp_path / "www/.env").unlink()
        async with _command(state, "up") as process, Lab.open(BASE) as lab:
            await _wait_for(process, "Temporal UI")
            second = await _run(state, *scan)
            by_name = ("scan", "typo.lab.test", "app.lab.test", "--resolver", lab.resolver)
            refused = await _run(state, *by_name)
            nothing = await _run(state, *by_name, "--allow", "127.21.0.1/32")
            async with _command(
                state, "scan", "127.21.1.0/28", "--allow", "127.21.1.0/28", "--ports", "1-65535"
            ) as interrupted:
                await _wait_for(interrupted, "ports:")
                interrupted.send_signal(signal.SIGINT)
                await _wait_for(interrupted, "Cancelled run")
                assert await interrupted.wait() == ExitCode.INTERRUPTED

    assert second.code == ExitCode.OK, second.err
    assert f"gone\tfinding\thttp://{address}:{port}/.env" in second.out
    assert refused.code == ExitCode.RUN_FAILED
    assert "--allow 127.21.0.1/32" in refused.err
    assert nothing.code == ExitCode.RUN_FAILED, nothing.err
    assert "did not resolve" in nothing.out
    assert "nothing was scanned" in nothing.out
    assert "--allow 127.21.0.11/32" in nothing.err
