"""Shared code for the routes that rerun a job, rerun a run or retry a merge."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends, Response

from api.runs.schemas import Rerun
from runlane.db import idempotency
from runlane.db.connection import Connection
from runlane.db.idempotency import IdempotentRequest, StoredResponse
from runlane.registry.runs import rerun


@dataclass(frozen=True, slots=True)
class RerunResponder:
    """A FastAPI dependency that builds the response to a request to rerun a job or a run."""

    response: Response

    async def respond(
        self,
        conn: Connection,
        request: IdempotentRequest | None,
        action: Callable[[], Awaitable[rerun.RerunResult]],
    ) -> Rerun:
        """Call `action` to rerun a job or a run, and build the response.

        If the request's idempotency key was already used, the earlier response is returned instead. The
        `Location` header points to the run that contains the new jobs.
        """

        async def perform() -> StoredResponse:
            result = await action()
            body = Rerun(run_id=result.run_id, job_id=result.job_id, changed=result.is_new)
            return StoredResponse(202, body.model_dump(mode="json"))

        stored = await idempotency.run_once(conn, request, perform)
        result = Rerun.model_validate(stored.response)
        self.response.headers["Location"] = f"/v1/runs/{result.run_id}"
        return result


Reruns = Annotated[RerunResponder, Depends()]
