"""Idempotent responses for the routes that rerun a job or run, or retry storing a job's result."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated

from fastapi import BackgroundTasks, Depends, Response

from api.dependencies import AppResources
from api.runs.schemas import Rerun
from runlane.db import idempotency
from runlane.db.connection import Connection
from runlane.db.idempotency import IdempotentRequest, StoredResponse
from runlane.registry.runs import rerun
from workflows.starters import RunToStart


@dataclass(frozen=True, slots=True)
class RerunResponder:
    """A per-request dependency that performs a rerun and starts the new run's workflow."""

    response: Response
    background: BackgroundTasks
    resources: AppResources

    async def respond(
        self,
        conn: Connection,
        request: IdempotentRequest | None,
        action: Callable[[], Awaitable[rerun.RerunResult]],
    ) -> Rerun:
        """Call `action` once per idempotency key, and set `Location` to the run that performs the rerun."""

        async def perform() -> StoredResponse:
            result = await action()
            if (started := result.started) is not None:
                to_start = RunToStart(result.run_id, started.workspace_id, started.name, started.kind)
                self.background.add_task(self.resources.starter.start_soon, to_start)  # runs after the commit
            body = Rerun(run_id=result.run_id, job_id=result.job_id, changed=result.is_new)
            return StoredResponse(202, body.model_dump(mode="json"))

        stored = await idempotency.run_once(conn, request, perform)
        result = Rerun.model_validate(stored.response)
        self.response.headers["Location"] = f"/v1/runs/{result.run_id}"
        return result


Reruns = Annotated[RerunResponder, Depends()]
