"""The inbox, in which a lane records the ids of the events that it has handled."""

from uuid import uuid4

import pytest

from runlane.bridge.bus.checkpoints import MIN_OPTIMISTIC_INSERT, add_to_inbox
from runlane.db.connection import Pool

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("size", [2, MIN_OPTIMISTIC_INSERT])
async def test_only_ids_that_the_lane_has_not_seen_are_new(pool: Pool, size: int) -> None:
    first, second, third = ([uuid4() for _ in range(size)] for _ in range(3))

    async with pool.acquire() as conn, conn.transaction():
        assert await add_to_inbox(conn, "projection", first) == set(first)
        assert await add_to_inbox(conn, "projection", [*second, first[0]]) == set(second)
        assert await add_to_inbox(conn, "projection", [*third, third[0]]) == set(third)
        assert await add_to_inbox(conn, "projection", first + second + third) == set()
        assert await add_to_inbox(conn, "projects", first) == set(first)

    assert await pool.fetchval("SELECT count(*) FROM lane_inbox") == 4 * size
