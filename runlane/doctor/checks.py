"""The entry point that runs all diagnostic checks."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from runlane.doctor.host import check_machine, check_program
from runlane.doctor.results import Check
from runlane.doctor.servers import check_bus, check_postgres, check_redis, check_s3, check_transactions
from runlane.doctor.temporal import check_sweeps, check_temporal
from runlane.settings import Settings

Examine = Callable[[Settings], Awaitable[list[Check]]]
"""A diagnostic. It reports problems, including unreachable servers, as results instead of raising."""

SERVERS: tuple[Examine, ...] = (
    check_postgres,
    check_transactions,
    check_redis,
    check_bus,
    check_s3,
    check_temporal,
    check_sweeps,
)


async def run_checks(settings: Settings, more: Sequence[Examine] = ()) -> list[Check]:
    """Run the standard checks and `more` concurrently, returning the results in a fixed order.

    The checks create and then delete one S3 object and a few Temporal workflows.
    """
    answers = await asyncio.gather(
        asyncio.to_thread(check_program),
        asyncio.to_thread(check_machine, settings),
        *(examine(settings) for examine in (*SERVERS, *more)),
    )
    return [check for answer in answers for check in answer]
