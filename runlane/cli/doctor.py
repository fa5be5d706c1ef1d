"""Health and data consistency checks for `runlane doctor`."""

import os
import shlex
from functools import partial
from pathlib import Path
from typing import Final

from redis.exceptions import RedisError

from api.health.model import CheckLevel, CheckResult, describe_error
from runlane.bridge.bus import stream
from runlane.cli import client
from runlane.cli.invitations import accept_invitation
from runlane.db.connection import open_pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.local.doctor.checks import Diagnostic, run_checks
from runlane.local.doctor.containers import check_containers
from runlane.local.doctor.host import check_api, check_commands, check_toolsets, check_worker_host
from runlane.local.doctor.temporal import check_gateway
from runlane.local.embedded.urls import adopt_running_stack
from runlane.maintenance.invariants import INVARIANTS, check
from runlane.settings import Settings

_SERVER_SETTINGS: Final = (
    "database_url",
    "database_system_url",
    "database_api_url",
    "temporal_address",
    "redis_url",
    "api_url",
)

STATUS_SYMBOLS: Final = {
    CheckLevel.OK: "✓",
    CheckLevel.WARN: "!",
    CheckLevel.FAIL: "✗",
    CheckLevel.UNKNOWN: "?",
}


async def run_doctor(state_dir: Path, *, invariants: bool, at_rest: bool) -> list[CheckResult]:
    """Check the local installation, the servers configured in the environment, or the host of a client."""
    adopt_running_stack(state_dir)
    tools: list[Diagnostic] = [check_containers, check_commands, check_toolsets]
    if not invariants and not (settings := Settings.load()).database_system_url:
        os.environ.update(accept_invitation(settings))
        profile = client.read_profile(
            Path(os.environ.get("RUNLANE_PROFILE") or state_dir / client.PROFILE_FILE)
        )
        if profile and not profile.enrollment_key:  # From `runlane connect`.
            os.environ.setdefault("RUNLANE_API_URL", profile.api_url)
        if (settings := Settings.load()).api_url and not settings.database_api_url:
            worker = [check_worker_host] if settings.worker_enrollment_key.get_secret_value() else []
            gateway = [check_gateway] if settings.gateway_public_address else []
            return [each for run in (check_api, *gateway, *worker, *tools) for each in await run(settings)]
    settings = Settings.load()
    if not any(getattr(settings, name) for name in _SERVER_SETTINGS):
        return [*[each for run in tools for each in await run(settings)], _describe_stopped(state_dir)]
    if invariants:
        tools.append(partial(_check_invariants, at_rest=at_rest))
    return await run_checks(settings, tools)


def _describe_stopped(state_dir: Path) -> CheckResult:
    options = [] if state_dir == client.state_dir() else ["--state-dir", str(state_dir)]
    command = shlex.join(["runlane", "up", *options])
    return CheckResult("installation", CheckLevel.FAIL, f"Runlane is stopped. Run `{command}`.")


async def _check_invariants(settings: Settings, *, at_rest: bool) -> list[CheckResult]:
    try:
        async with (
            await open_pool(settings.database_system_url, size=1, name="runlane-doctor") as pool,
            stream.open_client(settings.redis_url or "redis://127.0.0.1") as redis,
            pool.acquire() as conn,
            # Use one snapshot, because a running system changes between statements.
            conn.transaction(isolation="repeatable_read", readonly=True),
        ):
            violations = await check(conn, redis, at_rest=at_rest)
    except (*DRIVER_ERRORS, RedisError) as error:
        detail = (
            f"The check could not run: {describe_error(error)} Check PostgreSQL and Redis, then try again."
        )
        return [CheckResult("invariants", CheckLevel.FAIL, detail)]
    if not violations:
        return [CheckResult("invariants", CheckLevel.OK, f"All {len(INVARIANTS)} invariants hold.")]
    return [
        CheckResult(
            each.name,
            CheckLevel.FAIL,
            f"{each.count} violations: {each.description} ({', '.join(each.sample)})",
        )
        for each in violations
    ]
