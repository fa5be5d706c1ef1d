"""Reads that take longer than a transaction should: the route opens its own, as short as it can."""

from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Annotated
from uuid import UUID

from fastapi import Depends

from api.deps import Opened, caller_with, workspace_of
from api.resources import Resources
from runlane.db.keys import Principal, Scope
from runlane.db.pool import Connection, workspace_transaction


@dataclass(frozen=True, slots=True)
class JobReader:
    """A caller who may read jobs of a workspace."""

    resources: Resources
    workspace_id: UUID

    def transaction(self) -> AbstractAsyncContextManager[Connection]:
        """One transaction that sees the rows of the caller's workspace."""
        return workspace_transaction(self.resources.api_pool, self.workspace_id)


def _job_reader(principal: Annotated[Principal, caller_with(Scope.JOBS_READ)], opened: Opened) -> JobReader:
    return JobReader(opened, workspace_of(principal, Scope.JOBS_READ))


JobReading = Annotated[JobReader, Depends(_job_reader)]
