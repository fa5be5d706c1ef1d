"""Checks of the local host: settings, secrets, disk space and executables."""

import os
import tempfile
from functools import partial
from pathlib import Path

from api.health.checks import LOW_DISK_BYTES, check_disk
from api.health.model import (
    CHECK_TIMEOUT_S,
    CheckLevel,
    CheckResult,
    HealthCheck,
    describe_error,
    evaluate,
)
from runlane.core.errors import Invalid, Refused, Unavailable
from runlane.local.embedded.binaries import Distributor
from runlane.local.embedded.errors import ServerNotFound, StackError
from runlane.local.embedded.selection import predict_binary
from runlane.local.embedded.urls import EXTERNAL_VARIABLES, list_supervised
from runlane.scanning.catalog import PROGRAMS, TOOLS, required_programs
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.client import WorkerApi
from runlane.scanning.worker.commands import load_commands
from runlane.scanning.worker.credentials import load_credential
from runlane.scanning.worker.tool_detection import detect_tools
from runlane.settings import Settings, describe_unknown_variables
from runlane.workspaces.api_keys import MIN_PEPPER_LENGTH


def check_installation(settings: Settings) -> list[CheckResult]:
    """Check the environment variables' names, the key pepper, the server executables and the supervisor."""
    servers = [_check_embedded_server(name, settings) for name in EXTERNAL_VARIABLES]
    return [_check_variables(), _check_pepper(settings), *servers, *_check_supervisor(settings.state_dir)]


def _check_supervisor(state_dir: Path) -> list[CheckResult]:
    """Check that the process which restarts a local installation's other processes is running."""
    if not list_supervised(state_dir):
        return []
    from runlane.local.embedded.state import lock_holder

    holder = lock_holder(state_dir)
    if holder and not holder.is_suspended():
        return [CheckResult("supervisor", CheckLevel.OK, "running")]
    detail = (
        f"`runlane up` {'is suspended' if holder else 'has ended'}, so nothing restarts its processes. "
        "Run `runlane down` and `runlane up`."
    )
    return [CheckResult("supervisor", CheckLevel.FAIL, detail)]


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


def _check_pepper(settings: Settings) -> CheckResult:
    pepper = len(settings.key_pepper.get_secret_value())
    strong = pepper >= MIN_PEPPER_LENGTH
    detail = "set" if strong else f"RUNLANE_KEY_PEPPER has {pepper} characters but needs {MIN_PEPPER_LENGTH}."
    return CheckResult("key pepper", CheckLevel.OK if strong else CheckLevel.FAIL, detail)


async def check_worker_host(settings: Settings) -> list[CheckResult]:
    """Check a scan worker's settings and disk space, and ask the API whether it would give it jobs."""
    level, detail = CheckLevel.WARN, "No worker has enrolled here. Start `runlane worker scan`."
    try:
        for credential in filter(None, map(load_credential, settings.state_dir.glob("worker*/"))):
            async with WorkerApi(settings.api_url) as api:
                await api.check_worker(credential.token)
            level, detail = CheckLevel.OK, "Done. `runlane worker list` shows whether the worker is polling."
    except Refused as error:
        level, detail = CheckLevel.FAIL, f"The worker gets no jobs. {error.detail}"
    except Unavailable:
        level, detail = CheckLevel.WARN, "Not checked, because the API did not answer."
    disk = await evaluate([HealthCheck("disk reserve", partial(check_disk, LOW_DISK_BYTES))], settings)
    return [_check_variables(), *disk, CheckResult("enrollment", level, detail)]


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


def _check_variables() -> CheckResult:
    if warnings := describe_unknown_variables():
        return CheckResult("settings", CheckLevel.WARN, " ".join(warnings))
    return CheckResult("settings", CheckLevel.OK, "All RUNLANE_* variables are recognized.")


def _check_embedded_server(server: str, settings: Settings) -> CheckResult:
    title = f"embedded {server}"
    names = [name.removeprefix("RUNLANE_").lower() for name in EXTERNAL_VARIABLES[server]]
    try:
        binary = predict_binary(settings.state_dir, server, os.environ)
        missing = CheckResult(title, CheckLevel.OK, "`runlane up` will install it from conda-forge.")
    except ServerNotFound as error:
        binary = None
        missing = CheckResult(title, CheckLevel.WARN, f"Needed only by `runlane up`. {error.detail}")
    except StackError as error:
        return CheckResult(title, CheckLevel.FAIL, error.detail)
    if binary is None:
        is_external = any(getattr(settings, name) for name in names)
        return CheckResult(title, CheckLevel.OK, "Not installed and not needed.") if is_external else missing
    detail = f"{binary} ({binary.distributor}: {binary.path})"
    if binary.distributor is Distributor.WHEELS:
        detail += ", only for trying Runlane"
    return CheckResult(title, CheckLevel.OK, detail)
