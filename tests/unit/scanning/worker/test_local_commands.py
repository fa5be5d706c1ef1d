"""Connectors that are local commands: their installation, what a server can influence, and their limits."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

import pytest
import pytest_asyncio

from runlane.core.errors import Invalid
from runlane.core.outcomes import Outcome
from runlane.scanning.protocol import AttemptResult, ClaimedBatch, ClaimedJob
from runlane.scanning.worker.batch import BatchSpec, ToolBatch
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.commands import load_commands
from runlane.scanning.worker.confinement import marked_processes
from runlane.scanning.worker.lines import NO_OUTPUT_ERROR, OUTPUT_LIMIT_ERROR
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_runners import AvailableTool, UnavailableTool, resolve_tool
from tests.support.scanner.program_batches import records, run
from tests.support.waiting import until

MANIFEST: Mapping[str, object] = {
    "slug": "mine",
    "name": "mine",
    "version": "1",
    "category": "vulnerabilities",
    "fans_out": "web_services",
    "command": ["./scan"],
    "argv": ["--depth={option:depth}", "{option:mode}", "{ports}", "{host}", "{address}", "{url}"],
    "options": {
        "depth": {"type": "integer", "default": 1},
        "mode": {"type": "choice", "of": ["fast"], "default": "fast"},
        "ports": {"type": "ports"},
    },
    "input": "argv",
    "output": "records",
    "network": "targets",
    "read_only": True,
}
TARGET = {"host": "a.test", "address": "127.0.0.1", "port": 80, "url": "http://a.test/"}
DONE = """echo '{"done": {"outcome": "completed"}}'"""


def install(folder: Path, script: str = DONE, **changes: object) -> None:
    folder.mkdir(exist_ok=True)
    (folder / "manifest.yaml").write_text(json.dumps({**MANIFEST, **changes}))
    (folder / "scan").write_text(f'#!/bin/sh\ntouch "$0.started"\n{script}\n')
    (folder / "scan").chmod(0o755)


@dataclass
class Worker:
    launcher: Launcher
    folder: Path
    mark: str

    @property
    def has_started(self) -> bool:
        return (self.folder / "scan.started").exists()

    def pids(self) -> list[int]:
        return [pid for pid, mark in marked_processes() if mark.startswith(self.mark)]

    def resolve(self, **changes: object) -> AvailableTool | UnavailableTool:
        """Resolve a claim whose manifest differs from the installed one by `changes`."""
        manifest = json.loads((self.folder / "manifest.yaml").read_text()) | changes
        host = ProgramHost(self.launcher, Path("work"), commands=load_commands("."))
        return resolve_tool(host, None, ClaimedBatch(f"{manifest['slug']}_0123", connector=manifest))

    def batch(self, target: Mapping[str, object] = {}, options: Mapping[str, object] = {}) -> ToolBatch:
        tool = self.resolve()
        assert isinstance(tool, AvailableTool)
        jobs = (ClaimedJob("j", 1, {**TARGET, **target}),)
        spec = BatchSpec(tool.tool, jobs, {"allow": ["127.0.0.0/8"], "ports": "80", **options}, self.mark)
        return tool.create_batch(spec, lambda: None)

    async def run(self, target: Mapping[str, object] = {}, **options: object) -> AttemptResult:
        return (await run(self.batch(target, options)))["j"]


@pytest_asyncio.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RUNLANE_WORKER_ENROLLMENT_KEY", "secret")
        async with Launcher() as launcher:
            yield launcher


@pytest.fixture
def worker(launcher: Launcher, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Worker:
    monkeypatch.chdir(tmp_path)
    install(tmp_path)
    return Worker(launcher, tmp_path, f"test/{uuid4()}")


async def test_command_gets_its_arguments_and_a_private_environment(worker: Worker) -> None:
    (worker.folder / "show.py").write_text(
        "import json, os, sys\n"
        "seen = {'argv': sys.argv[1:], 'env': sorted(os.environ), 'files': os.listdir(os.environ['HOME'])}\n"
        "print(json.dumps({'record': seen}), json.dumps({'done': {'outcome': 'completed'}}), sep='\\n')"
    )
    install(worker.folder, command=[sys.executable, "./show.py"])
    url = "http://a.test/$(id);x"

    result = await worker.run({"url": url}, depth=3, ports="22,80", deny=[":22"])

    assert result.outcome is Outcome.COMPLETED, result.error
    assert records(result) == [
        {
            "argv": ["--depth=3", "fast", "80", "a.test", "127.0.0.1", url],
            "env": ["HOME", "LANG", "PATH", "RUNLANE_ATTEMPT", "TMPDIR"],
            "files": [],
        }
    ]


@pytest.mark.parametrize(
    "change",
    [
        {"command": ["/bin/sh", "-c", "id"]},
        {"argv": ["--output=/etc/cron.d/x"]},
        {"ipv6": ["--exec"]},
        {"read_only": False},
        {"limits": {"timeout_s": 9_000}},
    ],
    ids=lambda change: next(iter(change)),
)
def test_servers_manifest_must_equal_the_installed_one(worker: Worker, change: dict[str, object]) -> None:
    tool = worker.resolve(**change)

    assert isinstance(tool, UnavailableTool)
    assert f"differs from this worker's in: {next(iter(change))}." in tool.reason


def test_command_that_is_not_installed_is_rejected(worker: Worker) -> None:
    expected = UnavailableTool("Connector other is not in this worker's RUNLANE_CONNECTOR_DIR.")

    assert worker.resolve(slug="other") == expected


@pytest.mark.parametrize(
    ("target", "options", "outcome"),
    [
        ({"host": "--exec", "url": None}, {}, Outcome.FATAL),
        ({"host": "a.test;id", "url": None}, {}, Outcome.FATAL),
        ({"address": "::1%$(id)"}, {}, Outcome.FATAL),
        ({"url": "file:///etc/passwd"}, {}, Outcome.FATAL),
        ({"url": "http://other.test/"}, {}, Outcome.FATAL),
        ({"ports": "/etc/passwd"}, {}, Outcome.FATAL),
        ({}, {"depth": "1 --exec"}, Outcome.FATAL),
        ({}, {"mode": "--exec"}, Outcome.FATAL),
        ({}, {"command": ["id"]}, Outcome.FATAL),
        ({"address": "10.0.0.1"}, {}, Outcome.SKIPPED),
        ({"address": "169.254.169.254"}, {"allow": ["0.0.0.0/0"]}, Outcome.SKIPPED),
        ({}, {"deny": ["a.test"]}, Outcome.SKIPPED),
        ({"deny": [":80"]}, {}, Outcome.SKIPPED),
    ],
)
async def test_hostile_or_excluded_job_starts_nothing(
    worker: Worker, target: dict[str, object], options: dict[str, object], outcome: Outcome
) -> None:
    result = await worker.run(target, **options)

    assert (result.outcome, worker.has_started) == (outcome, False)


async def test_command_that_may_change_targets_needs_an_intrusive_step(worker: Worker) -> None:
    install(worker.folder, read_only=False)

    assert ((await worker.run()).outcome, worker.has_started) == (Outcome.SKIPPED, False)
    assert ((await worker.run(intrusive=True)).outcome, worker.has_started) == (Outcome.COMPLETED, True)


@pytest.mark.parametrize(
    ("script", "limits", "outcome", "error"),
    [
        ("sleep 600", {"timeout_s": 1}, Outcome.TIMED_OUT, "timed out"),
        ("sleep 600", {"silence_s": 1}, Outcome.TIMED_OUT, NO_OUTPUT_ERROR),
        (
            f"yes $(printf %01000d 0) | head -2000; {DONE}",
            {"output_mb": 1},
            Outcome.TOOL_FAILED,
            OUTPUT_LIMIT_ERROR,
        ),
        (
            f"{sys.executable} -c 'bytearray(2**28)' && {DONE}",
            {"memory_mb": 64},
            Outcome.TOOL_FAILED,
            "MemoryError",
        ),
    ],
    ids=["time", "silence", "output", "memory"],
)
async def test_limits_are_enforced(
    worker: Worker, script: str, limits: dict[str, int], outcome: Outcome, error: str
) -> None:
    install(worker.folder, script, limits=limits)

    result = await worker.run()

    assert result.outcome is outcome
    assert error in str(result.error)


async def test_cancellation_kills_the_command_and_its_children(worker: Worker) -> None:
    install(worker.folder, 'setsid sh -c "touch $0.detached; sleep 600" & sleep 600')
    batch = worker.batch()
    running = asyncio.create_task(run(batch))
    await until((worker.folder / "scan.detached").exists)
    assert worker.pids()

    assert batch.cancel("j", 1)

    assert await running == {}
    await until(lambda: not worker.pids())


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"command": ["./missing"]}, "'./missing' is missing or not executable"),
        ({"command": ["./manifest.yaml"]}, "chmod"),
        ({"command": ["./scan", "{host}"]}, "must not contain placeholders"),
        ({"network": "none"}, "cannot be cut off"),
        ({"image": "tools/x"}, "only to containers"),
        ({"limits": {"cpus": 1}}, "only to containers"),
        ({"slug": "nmap"}, "Another tool is named 'nmap'"),
        ({"slug": "mine"}, "Another tool is named 'mine'"),
    ],
)
def test_unusable_connector_is_explained(tmp_path: Path, change: dict[str, object], message: str) -> None:
    install(tmp_path / "a")
    install(tmp_path / "b", DONE, **{"slug": "second", **change})

    with pytest.raises(Invalid, match=r"b/manifest\.yaml") as rejected:
        load_commands(str(tmp_path))

    assert message in f"{rejected.value.detail} {rejected.value.fields}"


def test_folder_without_manifests_is_refused(tmp_path: Path) -> None:
    with pytest.raises(Invalid, match="Correct RUNLANE_CONNECTOR_DIR"):
        load_commands(str(tmp_path / "typo"))
