"""Import scan files through the API, without Temporal."""

from dataclasses import dataclass
from typing import Any
from uuid import UUID

import httpx2
from temporalio.testing import ActivityEnvironment

from activities.results import EndedBatch, FinalizeInput, ResultActivities
from runlane.registry.lifecycle.states import RunVerb
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.run_changes import close_run, close_step

PATH = "/v1/imports"


@dataclass(frozen=True)
class Importer:
    api: ApiHarness
    caller: Caller

    async def run(self, content: bytes, **query: str) -> dict[str, Any]:
        """Upload a file, do the work of its workflow and return the summary."""
        return await self.finish(await self.caller.http.post(PATH, content=content, params=query))

    async def finish(self, response: httpx2.Response) -> dict[str, Any]:
        assert response.status_code == 202, response.text
        run_id, pool = UUID(response.json()["run_id"]), self.api.pool
        rows = await pool.fetch("SELECT id::text FROM dispatches WHERE run_id = $1", run_id)
        finalize = ResultActivities(pool, self.api.app.state.resources.storage).finalize_batches
        await ActivityEnvironment().run(finalize, FinalizeInput([EndedBatch(row["id"]) for row in rows]))
        async with pool.acquire() as conn, conn.transaction():
            await close_step(conn, run_id, "import")
            await close_run(conn, run_id, RunVerb.COMPLETE)
        return {**response.json(), **(await self.caller.http.get(response.headers["Location"])).json()}

    async def rows(self, sql: str) -> set[tuple[Any, ...]]:
        return {tuple(row) for row in await self.api.pool.fetch(sql)}
