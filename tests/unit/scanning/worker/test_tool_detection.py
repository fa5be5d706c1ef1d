"""Detection of programs that are installed but unusable, and the updates of their templates."""

import asyncio
import os
import shutil
import sys
import time
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from runlane.local.doctor.host import check_toolsets
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.worker import tool_detection
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_detection import DetectedTools, detect_tools, keep_templates_current
from runlane.settings import Settings
from tests.support.scanner.fake_projectdiscovery import install
from tests.support.scanner.program_batches import make_batch, run, shared_adapter
from tests.support.scanner.program_jobs import ADAPTERS, APP_JOB, TOOL_CONTEXT
from tests.support.waiting import until

VERSION = '[ "$1" = --version ] && echo Chromium 1.2.3 && exit 0\n'
NO_SANDBOX = VERSION + "printf '[FATAL:zygote] No usable sandbox!\\n%2000s' trace >&2; kill -TRAP $$"


@pytest.fixture(autouse=True)
def isolated_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))


@pytest.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


async def detect(launcher: Launcher, folder: Path, scripts: dict[str, str]) -> DetectedTools:
    for name, script in scripts.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    return await detect_tools({"probe": 1, "browser": 2}, launcher, folder / "work")


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        (NO_SANDBOX, "No usable sandbox!"),
        ("echo Install the snap first. >&2; exit 1", "Install the snap first."),
        (VERSION + "exit 0", "code 0 and no result"),
    ],
    ids=["no_sandbox", "snap_stub", "cannot_write_screenshot"],
)
async def test_broken_browser_is_disabled_with_reason_and_remedy(
    launcher: Launcher, tmp_path: Path, script: str, reason: str
) -> None:
    tools = await detect(launcher, tmp_path, {"chromium": script})

    assert (tools.slots, tools.paths, tools.versions) == ({"probe": 1}, {}, {})
    assert reason in tools.disabled["browser"]
    assert "chromium-sandbox" in tools.disabled["browser"]


async def test_browser_needs_playwright(
    launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "playwright", None)

    tools = await detect(launcher, tmp_path, {"chromium": VERSION + "echo x > page.png"})

    assert tools.slots == {"probe": 1}
    assert "`pip install playwright`" in tools.disabled["browser"]


async def test_slow_browser_is_kept(
    launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tool_detection, "SELF_TEST_TIMEOUT_S", 1.0)

    tools = await detect(launcher, tmp_path, {"chromium": VERSION + "exec /bin/sleep 600"})

    assert tools.slots == {"probe": 1, "browser": 2}


async def test_working_browser_is_preferred_to_broken_one(launcher: Launcher, tmp_path: Path) -> None:
    tools = await detect(
        launcher, tmp_path, {"chromium": NO_SANDBOX, "google-chrome": VERSION + "echo x > page.png"}
    )

    assert tools.slots == {"probe": 1, "browser": 2}
    assert tools.paths == {"chromium-headless-shell": str(tmp_path / "google-chrome")}
    assert tools.versions == {"screenshot": "1.2.3"}
    assert list((tmp_path / "work").iterdir()) == []


@pytest.mark.slow
async def test_doctor_reports_same_reason_as_worker(launcher: Launcher, tmp_path: Path) -> None:
    tools = await detect(launcher, tmp_path, {"chromium": NO_SANDBOX})

    details = {check.name: check.detail for check in await check_toolsets(Settings.load())}

    assert details["optional browser"] == f"Disabled: {tools.disabled['browser']}"


@pytest.mark.parametrize(
    ("may_download", "is_offline", "is_offered"),
    [(False, False, False), (True, True, False), (True, False, True)],
)
async def test_nuclei_is_offered_only_with_templates(
    launcher: Launcher, tmp_path: Path, may_download: bool, is_offline: bool, is_offered: bool
) -> None:
    install(tmp_path, is_offline=is_offline)
    shutil.rmtree(tmp_path / "templates")

    tools = await detect_tools({"nuclei": 1}, launcher, tmp_path / "work", may_download=may_download)

    assert ("nuclei" in tools.slots) is is_offered
    assert ("Run `nuclei -update-templates`" in tools.disabled.get("nuclei", "")) is not is_offered


@pytest.mark.parametrize(("interval_hours", "age"), [(24, "0 days"), (0, "40 days")])
@pytest.mark.slow
async def test_templates_are_updated_and_show_their_age(
    launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interval_hours: int, age: str
) -> None:
    monkeypatch.setattr(tool_detection, "FIRST_UPDATE_S", 0)
    install(tmp_path)
    os.utime(tmp_path / "templates/http/exposures/any.yaml", (0, time.time() - 40.5 * 86_400))

    async with asyncio.timeout(60):
        tools = await detect_tools({"nuclei": 1}, launcher, tmp_path / "work")
        assert tools.versions.pop("nuclei-templates") == "v10.0.0, 40 days old"
        updates = asyncio.create_task(keep_templates_current(tools, launcher, interval_hours))
        while "nuclei-templates" not in tools.versions:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        updates.cancel()

    assert tools.versions["nuclei-templates"] == f"v10.0.0, {age} old"


async def test_templates_that_write_are_left_out_of_default_scans_also_after_an_update(
    launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tool_detection, "FIRST_UPDATE_S", 0)
    install(tmp_path)
    first, second = (tmp_path / f"templates/http/exposures/{name}.yaml" for name in "ab")
    first.write_text("http: [{raw: [POST / HTTP/1.1]}]")
    tools = await detect_tools({"nuclei": 1}, launcher, tmp_path / "work")
    assert tools.intrusive_templates == {"nuclei": [str(first)]}
    paths = {"tool": sys.executable}
    host = ProgramHost(launcher, tmp_path / "work", paths, intrusive_templates=tools.intrusive_templates)

    shutil.copy(first, second)
    updates = asyncio.create_task(keep_templates_current(tools, launcher, 0))
    await until(lambda: tools.intrusive_templates["nuclei"][1:])
    updates.cancel()

    nuclei, stand_in = ADAPTERS["nuclei"], shared_adapter("pass")
    command = Mock(wraps=stand_in.execution.command)
    adapter = replace(
        stand_in, programs=nuclei.programs, execution=replace(stand_in.execution, command=command)
    )
    await run(make_batch(host, adapter, "a"))
    context = replace(TOOL_CONTEXT, intrusive_templates=command.call_args.args[2].intrusive_templates)
    default, intrusive = (
        " ".join(nuclei.execution.command([APP_JOB], ToolOptions(values={"intrusive": each}), context).argv)
        for each in (False, True)
    )
    assert f"-exclude-templates {first},{second} " in default
    assert str(first) not in intrusive
