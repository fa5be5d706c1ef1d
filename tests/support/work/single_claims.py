"""Single claims, for tests that decide themselves when a worker asks for work."""

import asyncio

from runlane.db.connection import Connection
from runlane.work.claims import claim
from runlane.work.model import ClaimedItem, WorkClaimRequest
from runlane.work.runner.executor import WorkExecutor


async def claim_items(conn: Connection, request: WorkClaimRequest) -> list[ClaimedItem]:
    return (await claim(conn, request)).items


class SteppedExecutor(WorkExecutor):
    async def claim(self, claim_lane: str) -> int:
        """Ask about all kinds once, start the claimed items, and return their number."""
        self._agendas[claim_lane].review_in()
        return await asyncio.shield(self._spawn(self._claim(claim_lane)))
