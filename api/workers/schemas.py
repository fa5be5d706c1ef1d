"""Request and response models for scan worker administration."""

from datetime import datetime
from uuid import UUID

from pydantic import Field

from api.schemas import Answer


class Worker(Answer):
    """A scan worker."""

    id: UUID
    name: str
    status: str
    network_id: UUID | None = Field(description="internal network that it is bound to")
    drained_at: datetime | None = Field(description="a person has it take nothing new since then")
    toolsets: list[str]
    slots: dict[str, int]
    tools: dict[str, str] = Field(description="versions of the tools that are foreign programs")
    version: str | None
    protocol: int | None = Field(description="version of what it and the API say to each other")
    token_issued_at: datetime = Field(description="age of its credential")
    rotation_requested_at: datetime | None = Field(description="it is to get a new credential since then")
    heartbeat_at: datetime | None
    stream_seen_at: datetime | None
    joined_at: datetime
    left_at: datetime | None
    not_polling: list[str] = Field(description="tool sets for which it takes no work though some waits")
    not_polling_since: datetime | None


class WorkerDetail(Worker):
    """A scan worker with what it does now."""

    jobs: int = Field(description="jobs that it has in progress")
    deleted_at: datetime | None = Field(description="it is kept because attempts refer to it")


class WorkerActed(Answer):
    """What an act did to a worker; `changed`: it was not so before."""

    worker_id: UUID
    changed: bool


class WorkerRotation(Answer):
    """A worker that is to get a new credential."""

    worker_id: UUID
    rotation_requested_at: datetime
