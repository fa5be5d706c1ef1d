"""A claim costs more to plan than to run, so a connection must prepare it only once."""

import pytest

from runlane.db.connection import open_pool
from runlane.work.claims import PLANNER_SETTINGS
from runlane.work.limits import build_rules
from runlane.work.model import WorkClaimRequest
from runlane_sdk import task
from runlane_sdk.kinds import DEFAULT_LEASE
from tests.support.work.single_claims import claim_items

pytestmark = pytest.mark.integration

USES = "SELECT generic_plans, custom_plans FROM pg_prepared_statements WHERE statement LIKE $1"


@pytest.mark.parametrize("concurrency", [None, 1])
async def test_claim_is_prepared_once(database, concurrency):
    @task(name="bill", concurrency=concurrency)
    def bill() -> None: ...

    request = WorkClaimRequest("w1", {"general": 1}, {"bill": DEFAULT_LEASE}, limits=build_rules([bill.kind]))
    async with (
        await open_pool(database.system, size=1, planner=PLANNER_SETTINGS) as pool,
        pool.acquire() as conn,
    ):
        for _ in range(3):
            async with conn.transaction():
                await claim_items(conn, request)

        assert [tuple(row) for row in await conn.fetch(USES, "%INSERT INTO work_attempts%")] == [(3, 0)]
