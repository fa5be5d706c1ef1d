"""Detection of the toolsets that this host can run, and the updates of their templates."""

import asyncio
import os
import re
import shutil
import time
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
from runlane.scanning.tools.adapters.adapter import Program, Templates, ToolContext
from runlane.scanning.worker.children import ChildSpec, Launcher
from runlane.scanning.worker.confinement import ResourceLimits
from runlane.scanning.worker.programs import private_folder

log = structlog.get_logger(__name__)

VERSION_TIMEOUT_S: Final = 60.0
SELF_TEST_TIMEOUT_S: Final = 20.0
"""The time limit of a program's self-test. A timeout is inconclusive, because the host may only be busy."""

UPDATE_TIMEOUT_S: Final = 120.0
FIRST_UPDATE_S: Final = 600.0
"""The wait before the first update, during which a worker that serves one scan might otherwise exit."""

_NETWORK_VARIABLES: Final = ("HTTPS_PROXY", "https_proxy", "NO_PROXY", "no_proxy", "SSL_CERT_FILE")
_DAY_S: Final = 86_400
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
    """Versions by tool name, and the version and age of a program's templates under `NAME-templates`."""
    intrusive_templates: dict[str, list[str]] = field(default_factory=dict)
    """The result of `Templates.find_intrusive` by program name."""
    disabled: dict[str, str] = field(default_factory=dict)
    """The reason and remedy for each unusable toolset."""


@dataclass(frozen=True, slots=True)
class _InstalledTemplates:
    status: str
    """Such as `v10.2.3, 4 days old`, by the newest file."""
    intrusive: list[str]


async def detect_tools(
    slots: Mapping[str, int], launcher: Launcher, work_dir: Path, *, may_download: bool = False
) -> DetectedTools:
    """Check which toolsets work on this host.

    `slots` maps each toolset to check to its limit of concurrent batches. A toolset is reported as disabled
    if one of its programs is missing, fails a test run or has no templates. With `may_download`, missing
    templates are downloaded first.

    The test runs use `work_dir`, which must be the folder that real jobs will use. This detects sandboxed
    programs, such as snap packages, that cannot access the folder.
    """
    detected = DetectedTools()
    for toolset, count in slots.items():
        tools = [name for name in PROGRAMS if TOOLS[name].toolset == toolset]
        paths: dict[str, str] = {}
        versions: dict[str, str] = {}
        templates: dict[str, str] = {}
        try:
            for program in required_programs(toolset):
                names = (program.name, *program.aliases)
                paths[program.name], versions[program.name] = await find_program(
                    program, names, launcher, work_dir
                )
                if program.templates:
                    installed = await _require_templates(
                        program.templates, paths[program.name], launcher, may_download
                    )
                    templates[f"{program.name}-templates"] = installed.status
                    detected.intrusive_templates[program.name] = installed.intrusive
        except Unavailable as error:
            detected.disabled[toolset] = error.detail
        else:
            detected.slots[toolset] = count
            detected.paths.update(paths)
            detected.versions.update({name: versions[PROGRAMS[name][0].name] for name in tools} | templates)
    return detected


async def _require_templates(
    templates: Templates, path: str, launcher: Launcher, may_download: bool
) -> _InstalledTemplates:
    installed = await _describe_templates(templates, path, launcher)
    if installed is None and may_download:
        await _update_templates(templates, path, launcher)
        installed = await _describe_templates(templates, path, launcher)
    if installed is None:
        command = " ".join((Path(path).name, *templates.update_arguments))
        raise Unavailable(f"{path} has no templates. Run `{command}` as the worker's user, and restart it.")
    return installed


async def keep_templates_current(tools: DetectedTools, launcher: Launcher, interval_hours: float) -> None:
    """Update the programs' templates, unless the interval is 0, and their age in `tools.versions`."""
    programs = {each.name: each for toolset in tools.slots for each in required_programs(toolset)}
    await asyncio.sleep(FIRST_UPDATE_S)
    while True:
        for name, program in programs.items():
            if templates := program.templates:
                if interval_hours:
                    await _update_templates(templates, tools.paths[name], launcher)
                with suppress(Unavailable):
                    installed = await _describe_templates(templates, tools.paths[name], launcher)
                    tools.versions[f"{name}-templates"] = installed.status if installed else "missing"
                    tools.intrusive_templates[name] = installed.intrusive if installed else []
        await asyncio.sleep(interval_hours * 3_600 or _DAY_S)


async def _update_templates(templates: Templates, path: str, launcher: Launcher) -> None:
    """Run the update and log its output. nuclei's exit code does not show whether it succeeded."""
    env = {name: os.environ[name] for name in _NETWORK_VARIABLES if name in os.environ}
    try:
        output = await _read_output([path, *templates.update_arguments], launcher, UPDATE_TIMEOUT_S, env)
    except Unavailable as error:
        log.warning("template_update_failed", path=path, detail=error.detail)
    else:
        log.info("template_update_ended", path=path, output=output.strip()[-_MAX_REASON_CHARS:])


async def _describe_templates(
    templates: Templates, path: str, launcher: Launcher
) -> _InstalledTemplates | None:
    """Read a program's templates, or return None if there are none."""
    output = await _read_output([path, *templates.status_arguments], launcher, VERSION_TIMEOUT_S)
    if (match := re.search(templates.status_pattern, output)) is None:
        return None

    def find_newest() -> float | None:
        with suppress(OSError, ValueError):
            return max(file.stat().st_mtime for file in Path(match["folder"]).glob(templates.files))
        return None

    if (newest := await asyncio.to_thread(find_newest)) is None:
        return None
    days = max(0, int(time.time() - newest) // _DAY_S)
    version = _NOT_PRINTABLE.sub("", match["version"])[:20] or "unversioned"
    intrusive = await asyncio.to_thread(templates.find_intrusive, Path(match["folder"]))
    return _InstalledTemplates(f"{version}, {days} {'day' if days == 1 else 'days'} old", intrusive)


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


async def _read_output(
    argv: list[str], launcher: Launcher, timeout_s: float, env: Mapping[str, str] | None = None
) -> str:
    """Return what a program prints on both of its streams, or raise `Unavailable`."""
    spec = ChildSpec(
        attempt=f"detection/{uuid4()}",
        timeout_s=timeout_s,
        argv=argv,
        env={"HOME": str(Path.home()), **(env or {})},
        output_cap_bytes=_MAX_OUTPUT_BYTES,
        limits=ResourceLimits(address_space_bytes=None),  # Some programs reserve far more than they use.
    )
    try:
        async with asyncio.timeout(timeout_s + 5), await launcher.launch(spec) as child:
            child.close_stdin()
            lines = [line async for line in child.lines()]
            await child.wait()
    except TimeoutError as error:
        raise Unavailable(
            f"`{' '.join(argv)}` did not end within {timeout_s:g} s. Check that it runs on this host."
        ) from error
    return b"\n".join([*lines, child.stderr_tail]).decode(errors="replace")


async def _read_version(program: Program, path: str, launcher: Launcher) -> str:
    output = await _read_output([path, *program.version_argv[1:]], launcher, VERSION_TIMEOUT_S)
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
