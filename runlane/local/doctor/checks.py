"""The entry point that runs all diagnostic checks."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from runlane.local.doctor.host import check_installation, check_machine
from runlane.local.doctor.results import CheckLevel, CheckResult
from runlane.local.doctor.servers import (
    check_bus,
    check_feeds,
    check_postgres,
    check_redis,
    check_s3,
    check_transactions,
    check_work_queue,
)
from runlane.local.doctor.temporal import check_run_workflows, check_sweeps, check_temporal
from runlane.settings import Settings

Diagnostic = Callable[[Settings], Awaitable[list[CheckResult]]]
"""A diagnostic. It reports problems, including unreachable servers, as results instead of raising."""

SERVER_CHECKS: tuple[Diagnostic, ...] = (
    check_postgres,
    check_transactions,
    check_redis,
    check_bus,
    check_work_queue,
    check_feeds,
    check_s3,
    check_temporal,
    check_sweeps,
    check_run_workflows,
)


async def _report_queue_only(_settings: Settings) -> list[CheckResult]:
    detail = "Neither Temporal nor Redis is set, so only the work queue runs. Nothing else was checked."
    return [CheckResult("servers", CheckLevel.WARN, detail)]


async def run_checks(settings: Settings, extra: Sequence[Diagnostic] = ()) -> list[CheckResult]:
    """Run the standard checks and `extra` concurrently, returning the results in a fixed order.

    The checks create and then delete one S3 object and a few Temporal workflows.
    """
    diagnostics = (*SERVER_CHECKS, *extra)
    if settings.database_api_url and not (settings.temporal_address or settings.redis_url):
        diagnostics = (check_postgres, check_transactions, check_work_queue, _report_queue_only)
    groups = await asyncio.gather(
        asyncio.to_thread(check_installation, settings),
        asyncio.to_thread(check_machine, settings),
        *(diagnostic(settings) for diagnostic in diagnostics),
    )
    return [check for group in groups for check in group]
