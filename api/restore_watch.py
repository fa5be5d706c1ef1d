"""The API's part after a restore: it checks for one regularly, and holds back all access that could do harm.

The backup's keys and members may have lost their access since. Only what starts work is let through, because
applications must not lose requests, and that work is held.
"""

import asyncio
import re
from typing import Final

import structlog

from runlane.core.errors import Unavailable
from runlane.db.connection import Pool
from runlane.db.errors import DRIVER_ERRORS
from runlane.maintenance import marks
from runlane.maintenance.restore_detection import INTERVAL, RestoreDetector, is_access_held
from runlane.settings import Settings

_RETRY_S: Final = 1.0
_STARTS_WORK: Final = re.compile(
    r"POST /v1/(runs|runs/signal-with-start|runs/[^/]+/steps/[^/]+/send|work-items|events)"
)

log = structlog.get_logger(__name__)


class RestoreWatch:
    def __init__(self, settings: Settings, pool: Pool) -> None:
        self._pool = pool
        self._detector = RestoreDetector(pool, marks.list_places(settings))
        self._is_open = False

    async def require_access(self, method: str, path: str) -> None:
        """Raise `restore.access_held` if a request has to wait for the operator."""
        if self._is_open or _STARTS_WORK.fullmatch(f"{method} {path}"):
            return
        async with self._pool.acquire() as conn:
            self._is_open = not await is_access_held(conn)
        if not self._is_open:
            detail = (
                "The database may have been restored, so access is held. An operator must review the keys "
                "and members with `runlane admin restored --list` on the server."
            )
            raise Unavailable(detail, code="restore.access_held")

    async def check(self) -> None:
        try:
            await self._detector.check()
        finally:
            self._is_open = False

    async def run(self) -> None:
        while True:
            try:
                await self.check()
            except (Unavailable, *DRIVER_ERRORS) as error:  # The health checks report the database.
                log.debug("restore_check_failed", error=repr(error)[:200])
                await asyncio.sleep(_RETRY_S)
            else:
                await asyncio.sleep(INTERVAL.total_seconds())
