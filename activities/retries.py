# ruff: noqa: A002  # Temporal's interfaces name the parameters.
"""Parking of the activities that Temporal retries forever, so that a health check can name their error."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from temporalio import activity
from temporalio.exceptions import ApplicationError
from temporalio.service import RPCError
from temporalio.worker import ActivityInboundInterceptor, ExecuteActivityInput, Interceptor

from runlane.core import names
from runlane.core.errors import Unavailable
from runlane.db import parking
from runlane.db.connection import Connection, Pool
from runlane.db.errors import DRIVER_ERRORS, is_transient

MIN_ATTEMPTS: Final = 3


class ParkingInterceptor(Interceptor):
    """Parks a workflow while one of its activities keeps raising an error that is neither outage nor load."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    def intercept_activity(self, next: ActivityInboundInterceptor) -> ActivityInboundInterceptor:
        return _ParkingActivity(next, self._pool)


class _ParkingActivity(ActivityInboundInterceptor):
    def __init__(self, inner: ActivityInboundInterceptor, pool: Pool) -> None:
        super().__init__(inner)
        self._pool = pool

    async def execute_activity(self, input: ExecuteActivityInput) -> object:
        info = activity.info()
        if info.attempt < MIN_ATTEMPTS:
            return await super().execute_activity(input)
        is_step = info.activity_type.startswith(names.STEP_ACTIVITY_PREFIX)  # Its name is a tenant's text.
        loop = parking.Loop(f"activity {'advance_run' if is_step else info.activity_type}")
        try:
            result = await super().execute_activity(input)
        except Exception as error:
            cause = error
            if isinstance(error, ApplicationError) and isinstance(error.__cause__, Exception):
                cause = error.__cause__  # See `translate_errors`.
            if not (is_transient(cause) or isinstance(cause, Unavailable | RPCError)):
                await self._record(partial(parking.park, loop=loop, unit=info.workflow_id, error=cause))
            raise
        await self._record(partial(parking.unpark, loop=loop, units=[info.workflow_id]))
        return result

    async def _record(self, write: Callable[[Connection], Awaitable[None]]) -> None:
        with suppress(*DRIVER_ERRORS):  # The activity's own outcome matters more.
            async with asyncio.timeout(parking.REPORT_TIMEOUT_S), self._pool.acquire() as conn:
                await write(conn)
