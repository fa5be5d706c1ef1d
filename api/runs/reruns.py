"""A re-run as an answer: given once per Idempotency-Key, and its run started at once."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated

from fastapi import BackgroundTasks, Depends, Response

from api.dependencies import AppResources
from api.runs.schemas import Rerun
from runlane.db import idempotency
from runlane.db.connection import Connection
from runlane.db.idempotency import Answer, IdempotentRequest
from runlane.registry.runs import rerun
from workflows.starters import RunToStart


@dataclass(frozen=True, slots=True)
class RerunResponder:
    """What an answer needs besides the rows; made for each request."""

    response: Response
    background: BackgroundTasks
    resources: AppResources

    async def respond(
        self,
        conn: Connection,
        request: IdempotentRequest | None,
        action: Callable[[], Awaitable[rerun.RerunResult]],
    ) -> Rerun:
        """Re-runs, or repeats the answer of the same request; `Location` is the run that does it.

        Raises:
            InFlight, Invalid: as `runlane.db.idempotency.begin`.
        """

        async def rerun() -> Answer:
            result = await action()
            if (started := result.started) is not None:
                to_start = RunToStart(result.run_id, started.workspace_id, started.name, started.kind)
                self.background.add_task(self.resources.starter.start_soon, to_start)  # runs after the commit
            answer = Rerun(run_id=result.run_id, job_id=result.job_id, changed=result.is_new)
            return Answer(202, answer.model_dump(mode="json"))

        stored = await idempotency.once(conn, request, rerun)
        result = Rerun.model_validate(stored.response)
        self.response.headers["Location"] = f"/v1/runs/{result.run_id}"
        return result


Reruns = Annotated[RerunResponder, Depends()]
