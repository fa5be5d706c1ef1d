"""The entry point that runs the health checks, and then checks the setup of what works."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from api.health.checks import check_health
from api.health.model import CheckLevel, CheckResult
from runlane.clients import temporal
from runlane.local.doctor.definitions import check_definitions
from runlane.local.doctor.host import check_installation
from runlane.local.doctor.servers import check_owner, check_postgres, check_redis, check_worker_roles
from runlane.local.doctor.temporal import check_gateway_if_used, check_temporal
from runlane.local.embedded.urls import list_supervised
from runlane.settings import Settings

Diagnostic = Callable[[Settings], Awaitable[list[CheckResult]]]
"""A check of settings or programs, which do not break by themselves and so are not monitored."""

SETUP_CHECKS: Final[Sequence[tuple[str, Diagnostic]]] = (
    ("postgres", check_owner),
    ("postgres", check_postgres),
    ("postgres", check_worker_roles),
    ("postgres", check_definitions),
    ("redis", check_redis),
    ("temporal", check_temporal),
    ("gateway", check_gateway_if_used),
)
"""Each runs only if the named health check has passed."""


async def run_checks(settings: Settings, extra: Sequence[Diagnostic] = ()) -> list[CheckResult]:
    """Run the health checks, the setup checks and `extra`, and return the results in that order.

    The checks create and then delete two S3 objects and a few Temporal workflows.
    """
    client = await temporal.connect(settings.temporal, lazy=True)
    results = await check_health(settings, client, list_supervised(settings.state_dir))
    passed = {each.name for each in results if each.level is CheckLevel.OK}
    if not (settings.temporal_address or settings.redis_url):
        detail = "Neither Temporal nor Redis is set, so only the work queue runs. Nothing else was checked."
        results.append(CheckResult("servers", CheckLevel.WARN, detail))
    diagnostics = [*(diagnostic for needs, diagnostic in SETUP_CHECKS if needs in passed), *extra]
    groups = await asyncio.gather(
        asyncio.to_thread(check_installation, settings), *(diagnostic(settings) for diagnostic in diagnostics)
    )
    return [*results, *(check for group in groups for check in group)]
