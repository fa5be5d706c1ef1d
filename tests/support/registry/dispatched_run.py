"""A factory for a one-step run that is started and dispatched without a workflow."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import count
from string import ascii_lowercase
from uuid import UUID

from runlane.core import names
from runlane.db.connection import Pool
from runlane.registry.definitions.service import read_definition
from runlane.registry.runs.service import RunOwner
from runlane.registry.runs.start import StartRun, start_run
from runlane.registry.scan_jobs.dispatch import DispatchRequest, next_batches
from runlane.registry.scan_jobs.scope import ScanOptions
from tests.support.registry.run_changes import adopt_run

_CALLS = count(1)
"""All runs here share an owner, so their call numbers must be unique."""

OWNER = RunOwner("workflow", datetime(2026, 12, 1, 10, 0, tzinfo=UTC))


@dataclass(frozen=True, slots=True)
class RunShape:
    """A run's tool and the number and size of its batches."""

    tool: str = "noop"
    config: Mapping[str, object] = field(default_factory=dict)
    batches: int = 1
    jobs_each: int = 1
    max_jobs_each: int | None = None
    """The maximum batch size, if it is not `jobs_each`."""


@dataclass(frozen=True, slots=True)
class DispatchedRun:
    """A run and its unclaimed batches."""

    run_id: UUID
    dispatches: list[UUID]


async def dispatched_run(pool: Pool, workspace_id: UUID, shape: RunShape | None = None) -> DispatchedRun:
    """Create a run over the targets `a.test`, `b.test` and so on, and dispatch its jobs."""
    shape = shape or RunShape()
    step = {"run": shape.tool, "config": dict(shape.config)}
    hosts = [f"{letter}.test" for letter in ascii_lowercase[: shape.batches * shape.jobs_each]]
    async with pool.acquire() as conn, conn.transaction():
        rows = await conn.fetch(
            """INSERT INTO targets (workspace_id, kind, value)
               SELECT $1, 'domain', unnest($2::text[]) RETURNING id""",
            workspace_id,
            hosts,
        )
        targets = [row["id"] for row in rows]
        definition = await read_definition(conn, workspace_id, {"name": "test", "jobs": {"only": step}})
        started = await start_run(conn, StartRun(workspace_id, definition, ScanOptions(targets), "test"))
        await adopt_run(conn, started.run_id, OWNER)
        call = DispatchRequest(
            run_id=started.run_id,
            workspace_id=workspace_id,
            workflow_id=names.run_workflow_id(started.run_id),
            workflow_run_id=OWNER.workflow_run_id,
            owner=OWNER.workflow_run_id,
            call_number=next(_CALLS),
            max_batches={"only": shape.batches},
            min_batch_size=shape.jobs_each,
            max_batch_size=shape.max_jobs_each or shape.jobs_each,
        )
        found = await next_batches(conn, call)
    return DispatchedRun(started.run_id, [item.dispatch_id for item in found.dispatches])
