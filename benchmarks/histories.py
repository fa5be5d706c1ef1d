"""The sizes of a run's workflow histories."""

from dataclasses import dataclass
from uuid import UUID

from temporalio.client import Client

from runlane.core import names
from runlane.db.connection import Pool


@dataclass(frozen=True, slots=True)
class History:
    """The history size of one workflow execution."""

    workflow_id: str
    events: int
    size_bytes: int


async def fetch_histories(client: Client, pool: Pool, run_id: UUID) -> list[History]:
    """Return the history sizes of the run's workflow and then of its shards, oldest first."""
    rows = await pool.fetch("SELECT workflow_id FROM run_shards WHERE run_id = $1 ORDER BY number", run_id)
    ids = [names.run_workflow_id(run_id), *(row["workflow_id"] for row in rows)]
    return [await _history(client, workflow_id) for workflow_id in ids]


async def _history(client: Client, workflow_id: str) -> History:
    described = await client.get_workflow_handle(workflow_id).describe()
    info = described.raw_description.workflow_execution_info
    return History(workflow_id, info.history_length, info.history_size_bytes)
