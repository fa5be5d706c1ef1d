"""Checks of the local host: settings, secrets, disk space and executables."""

import os
import shutil
import tempfile
from pathlib import Path
from typing import Final

from runlane.core.errors import Invalid, Unavailable
from runlane.local.doctor.results import CHECK_TIMEOUT_S, CheckLevel, CheckResult, describe_error
from runlane.local.embedded.errors import ServerNotFound, StackError
from runlane.local.embedded.selection import predict_binary
from runlane.local.embedded.urls import EXTERNAL_VARIABLES
from runlane.scanning.catalog import PROGRAMS, TOOLS, required_programs
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.client import WorkerApi
from runlane.scanning.worker.commands import load_commands
from runlane.scanning.worker.credentials import CREDENTIAL_FILE
from runlane.scanning.worker.tool_detection import detect_tools
from runlane.settings import Settings, describe_unknown_variables
from runlane.workspaces.api_keys import MIN_PEPPER_LENGTH

MIN_FREE_BYTES: Final = 1 << 30


def check_installation(settings: Settings) -> list[CheckResult]:
    """Check the environment variables' names and the server executables."""
    servers = [_check_embedded_server(name, settings) for name in EXTERNAL_VARIABLES]
    return [_check_variables(), *servers]


async def check_commands(settings: Settings) -> list[CheckResult]:
    """Check the manifests and programs of the connectors that are installed as local commands."""
    try:
        commands = load_commands(settings.connector_dir)
    except Invalid as error:
        return [CheckResult("commands", CheckLevel.FAIL, f"{error.detail} {error.fields or ''}".strip())]
    return [CheckResult("commands", CheckLevel.OK, ", ".join(commands))] if commands else []


async def check_toolsets(_settings: Settings) -> list[CheckResult]:
    """Check which toolsets can run on this host. A missing one is not a failure."""
    slots = {TOOLS[name].toolset: 1 for name in PROGRAMS}
    with tempfile.TemporaryDirectory(prefix="runlane-doctor-") as work_dir:
        async with Launcher() as launcher:
            tools = await detect_tools(slots, launcher, Path(work_dir))
    details = {
        toolset: ", ".join(tools.paths[program.name] for program in required_programs(toolset))
        + (f", templates {age}" if (age := tools.versions.get(f"{toolset}-templates")) else "")
        for toolset in tools.slots
    } | {toolset: f"Disabled: {reason}" for toolset, reason in tools.disabled.items()}
    return [CheckResult(f"optional {toolset}", CheckLevel.OK, details[toolset]) for toolset in slots]


def check_machine(settings: Settings) -> list[CheckResult]:
    """Check free disk space and the length of `RUNLANE_KEY_PEPPER`."""
    pepper = len(settings.key_pepper.get_secret_value())
    strong = pepper >= MIN_PEPPER_LENGTH
    detail = "set" if strong else f"RUNLANE_KEY_PEPPER has {pepper} characters but needs {MIN_PEPPER_LENGTH}."
    return [
        CheckResult("key pepper", CheckLevel.OK if strong else CheckLevel.FAIL, detail),
        _check_disk_space(settings),
    ]


async def check_worker_host(settings: Settings) -> list[CheckResult]:
    """Check a scan worker's settings and disk space, and that it has enrolled."""
    level, detail = CheckLevel.OK, "Done. `runlane worker list` shows whether the worker is polling."
    if not any(settings.state_dir.glob(f"worker*/{CREDENTIAL_FILE}")):
        level, detail = (
            CheckLevel.WARN,
            "No worker has enrolled here. Start `runlane worker scan` and read its log.",
        )
    return [_check_variables(), _check_disk_space(settings), CheckResult("enrollment", level, detail)]


async def check_api(settings: Settings) -> list[CheckResult]:
    """Check the way to the API from a host that has no access to the other servers."""
    level, detail = CheckLevel.OK, "is ready. Run this command on the server to check the rest."
    try:
        async with WorkerApi(settings.api_url) as api:
            await api.check_ready(CHECK_TIMEOUT_S)
    except Unavailable as error:
        level = CheckLevel.FAIL
        detail = f"is not ready: {describe_error(error)} Check the server, HTTPS_PROXY and RUNLANE_CA_FILE."
    return [CheckResult("api", level, f"{settings.api_url} {detail}")]


def _check_disk_space(settings: Settings) -> CheckResult:
    state_dir = settings.state_dir.absolute()
    folder = next(path for path in (state_dir, *state_dir.parents) if path.exists())
    free = shutil.disk_usage(folder).free
    level = CheckLevel.OK if free > MIN_FREE_BYTES else CheckLevel.WARN
    return CheckResult("disk space", level, f"{free / (1 << 30):.1f} GiB free at {folder}")


def _check_variables() -> CheckResult:
    if warnings := describe_unknown_variables():
        return CheckResult("settings", CheckLevel.WARN, " ".join(warnings))
    return CheckResult("settings", CheckLevel.OK, "All RUNLANE_* variables are recognized.")


def _check_embedded_server(server: str, settings: Settings) -> CheckResult:
    title = f"embedded {server}"
    try:
        binary = predict_binary(settings.state_dir, server, os.environ)
    except ServerNotFound as error:
        if any(
            getattr(settings, name.removeprefix("RUNLANE_").lower()) for name in EXTERNAL_VARIABLES[server]
        ):
            return CheckResult(title, CheckLevel.OK, "Not installed and not needed.")
        return CheckResult(title, CheckLevel.WARN, f"Needed only by `runlane up`. {error.detail}")
    except StackError as error:
        return CheckResult(title, CheckLevel.FAIL, error.detail)
    if binary is None:
        return CheckResult(title, CheckLevel.OK, "`runlane up` will install it from conda-forge.")
    return CheckResult(title, CheckLevel.OK, f"{binary} ({binary.distributor}: {binary.path})")
