"""A check that makes the API reject requests until the database is migrated.

The server still starts, so that it can report the problem. Until the migrations are applied, `/healthz`
returns 200, while `/readyz` and all authenticated routes return 503.
"""

import asyncio

from runlane.db.connection import Pool
from runlane.maintenance.version_check import require_current, retry_check


class MigrationCheck:
    """Checks that the database belongs to this version.

    A successful check is not repeated, because the database itself refuses the writes of another version.
    """

    def __init__(self, pool: Pool) -> None:
        self._pool = pool
        self._is_current = False

    async def require(self) -> None:
        """Raise `Unavailable` if the database is another version's. Database errors are not caught."""
        if self._is_current:
            return
        async with self._pool.acquire() as conn:
            await require_current(conn)
        self._is_current = True

    async def wait(self) -> None:
        """Wait indefinitely for the schema to be migrated."""
        await retry_check(self.require, asyncio.Event())
