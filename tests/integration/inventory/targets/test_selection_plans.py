"""Finding targets by id takes linear time, even in a workspace that the statistics do not know yet."""

from collections.abc import Mapping
from typing import Any
from uuid import UUID

import pytest

from runlane.db import query
from runlane.db.connection import Pool
from runlane.inventory.merging import assets
from runlane.inventory.targets import selection
from runlane_sdk import Scope
from tests.support.factories import insert_workspace
from tests.support.query_plans import count_discarded_rows

pytestmark = [pytest.mark.integration, pytest.mark.breaks_invariants]  # Rows are inserted without events.

TARGETS = 1_000
CHOSEN = 100


@pytest.fixture
def planner() -> Mapping[str, str]:
    """Leave only nested loops, which a cached plan chooses because it expects ten ids."""
    return {"enable_hashjoin": "off", "enable_mergejoin": "off"}


async def add_targets(pool: Pool, workspace_id: UUID) -> list[UUID]:
    rows = await pool.fetch(
        """INSERT INTO targets (workspace_id, kind, value)
           SELECT $1, 'domain', n || '.test' FROM generate_series(1, $2) n RETURNING id""",
        workspace_id,
        TARGETS,
    )
    return [row["id"] for row in rows]


async def test_only_the_chosen_targets_are_read(pool: Pool, workspace_id: UUID) -> None:
    await add_targets(pool, workspace_id)
    await pool.execute("ANALYZE targets")
    new = await insert_workspace(pool, "new", [])
    ids = (await add_targets(pool, new))[:CHOSEN]
    source = selection.selection_from_scope(Scope(targets=list(map(str, ids))))
    statements: dict[str, tuple[Any, ...]] = {
        "missing": (selection._MISSING, new, ids),
        "selection": query.to_sql(source.query, workspace_id=new, **source.params),
        "assets": query.to_sql(assets._ENSURE, workspace_id=new, target_ids=ids, run_id=None),
    }

    discarded = {name: await count_discarded_rows(pool, *statement) for name, statement in statements.items()}

    assert max(discarded.values()) <= CHOSEN, discarded


async def test_deleted_and_foreign_targets_are_missing(pool: Pool, workspace_id: UUID) -> None:
    own, deleted, *_ = await add_targets(pool, workspace_id)
    foreign, *_ = await add_targets(pool, await insert_workspace(pool, "other", []))
    await pool.execute("UPDATE targets SET deleted_at = now() WHERE id = $1", deleted)
    ids = [own, deleted, foreign, UUID(int=1), own]

    async with pool.acquire() as conn:
        missing = await selection.find_missing_targets(conn, workspace_id, ids)
        found = await query.fetch_records(
            conn, selection.targets_by_id_sql("$ids"), workspace_id=workspace_id, ids=ids
        )

    assert missing == [deleted, foreign, UUID(int=1)]
    assert [row["id"] for row in found] == [own]
