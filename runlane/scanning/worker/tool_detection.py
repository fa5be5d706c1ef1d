"""Detection of the toolsets that this host can run, at worker startup."""

import asyncio
import os
import re
import shutil
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Final
from uuid import uuid4

import structlog

from runlane.core.errors import Unavailable
from runlane.scanning.catalog import PROGRAMS, TOOLS, required_programs
from runlane.scanning.tools.adapters.adapter import Program, ToolContext
from runlane.scanning.worker.children import ChildSpec, Launcher
from runlane.scanning.worker.confinement import ResourceLimits
from runlane.scanning.worker.programs import private_folder

log = structlog.get_logger(__name__)

VERSION_TIMEOUT_S: Final = 60.0
SELF_TEST_TIMEOUT_S: Final = 20.0
"""The time limit of a program's self-test. A timeout is inconclusive, because the host may only be busy."""

_MAX_OUTPUT_BYTES: Final = 65_536
_MAX_VERSION_CHARS: Final = 50
_MAX_REASON_CHARS: Final = 300
_NOT_PRINTABLE: Final = re.compile(r"[^\x21-\x7e]")


@dataclass(frozen=True, slots=True)
class DetectedTools:
    slots: dict[str, int] = field(default_factory=dict)
    """Concurrent batches per usable toolset."""
    paths: dict[str, str] = field(default_factory=dict)
    """Executable paths by program name."""
    versions: dict[str, str] = field(default_factory=dict)
    """Versions by tool name."""
    disabled: dict[str, str] = field(default_factory=dict)
    """The reason and remedy for each unusable toolset."""


async def detect_tools(slots: Mapping[str, int], launcher: Launcher, work_dir: Path) -> DetectedTools:
    """Check which toolsets work on this host.

    `slots` maps each toolset to check to its limit of concurrent batches. A toolset is reported as disabled
    if one of its programs is missing or fails a test run.

    The test runs use `work_dir`, which must be the folder that real jobs will use. This detects sandboxed
    programs, such as snap packages, that cannot access the folder.
    """
    detected = DetectedTools()
    for toolset, count in slots.items():
        tools = [name for name in PROGRAMS if TOOLS[name].toolset == toolset]
        paths: dict[str, str] = {}
        versions: dict[str, str] = {}
        try:
            for program in required_programs(toolset):
                names = (program.name, *program.aliases)
                paths[program.name], versions[program.name] = await find_program(
                    program, names, launcher, work_dir
                )
        except Unavailable as error:
            detected.disabled[toolset] = error.detail
        else:
            detected.slots[toolset] = count
            detected.paths.update(paths)
            detected.versions.update({name: versions[PROGRAMS[name][0].name] for name in tools})
    return detected


def find_executables(names: Sequence[str]) -> list[str]:
    """Return each name's first match on PATH, ignoring the unrelated command of the Python package httpx."""
    paths = []
    for name in names:
        matches = (shutil.which(name, path=folder) for folder in os.get_exec_path())
        paths += [path for path in matches if path and not _is_python_httpx(path)][:1]
    return paths


def _is_python_httpx(path: str) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        return b"from httpx import main" in file.read(1_024)
    return False


async def find_program(
    program: Program, names: Sequence[str], launcher: Launcher, work_dir: Path
) -> tuple[str, str]:
    """Find a working executable for a scan program, and return its path and version.

    Each of `names` is looked up on PATH and given a test run. The first one that passes is used. If none
    passes, the first one whose test run timed out is used.

    Raises:
        Unavailable: Every candidate is missing, is a different program or fails the self-test, or the
            program's driver is not installed.
    """
    if program.driver and not find_spec(program.driver):
        raise Unavailable(
            f"The Python package {program.driver} is not installed. Run `pip install {program.driver}` in "
            "Runlane's environment and restart the worker."
        )
    problems, untested = [], []
    for path in find_executables(names):
        try:
            version = await _read_version(program, path, launcher)
            await _run_self_test(program, path, launcher, work_dir)
        except Unavailable as error:
            problems.append(f"{path} is unusable. {error.detail}")
        except TimeoutError:
            log.warning("self_test_timed_out", path=path, timeout_s=SELF_TEST_TIMEOUT_S)
            untested.append((path, version))
        else:
            return path, version
    if untested:
        return untested[0]
    if not problems:
        raise Unavailable(f"{program.name} is not on PATH. Install it and restart the worker.")
    raise Unavailable(" ".join([*problems, program.remedy]))


async def _read_version(program: Program, path: str, launcher: Launcher) -> str:
    spec = ChildSpec(
        attempt=f"version/{uuid4()}",
        timeout_s=VERSION_TIMEOUT_S,
        argv=[path, *program.version_argv[1:]],
        output_cap_bytes=_MAX_OUTPUT_BYTES,
        limits=ResourceLimits(address_space_bytes=None),  # Some programs reserve far more than they use.
    )
    try:
        async with asyncio.timeout(VERSION_TIMEOUT_S + 5), await launcher.launch(spec) as child:
            child.close_stdin()
            lines = [line async for line in child.lines()]
            await child.wait()
    except TimeoutError as error:
        raise Unavailable(
            f"{program.name} did not print its version within {VERSION_TIMEOUT_S:g} s. "
            "Check that it runs on this host."
        ) from error
    output = b"\n".join([*lines, child.stderr_tail]).decode(errors="replace")
    match = re.search(program.version_pattern, output)
    if match is None:
        raise Unavailable(
            f"Expected {program.name} to print its version, but got: {output.strip()[:_MAX_REASON_CHARS]!r}."
        )
    return _NOT_PRINTABLE.sub("", match[1])[:_MAX_VERSION_CHARS]


async def _run_self_test(program: Program, path: str, launcher: Launcher, work_dir: Path) -> None:
    """Run a scan program's self-test, if it has one, with the same isolation and limits as a job."""
    if program.self_test is None:
        return
    async with private_folder(work_dir) as folder:
        command = program.self_test(ToolContext(str(folder)))
        spec = ChildSpec(
            attempt=f"self-test/{uuid4()}",
            timeout_s=SELF_TEST_TIMEOUT_S,
            argv=[path, *command.argv[1:]],
            env={"HOME": str(folder), "TMPDIR": str(folder), **command.env},
            cwd=str(folder),
            limits=ResourceLimits(address_space_bytes=None),
        )
        async with await launcher.launch_with_retries(spec) as child:
            child.close_stdin()
            info = await child.wait()
        if info.code == 0 and (folder / (command.output or "")).exists():
            return
    stderr = child.stderr_tail.decode(errors="replace").strip()
    fatal = re.search(r"FATAL.*", stderr)  # A stack trace follows the line that names the cause.
    if info.wall_exceeded and not fatal:
        raise TimeoutError
    output = fatal[0][:_MAX_REASON_CHARS] if fatal else stderr[-_MAX_REASON_CHARS:]
    raise Unavailable(
        f"A test run of {program.name} exited with code {info.code} and no result. Output: {output!r}."
    )
