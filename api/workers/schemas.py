"""Request and response models for scan worker administration."""

from datetime import datetime
from uuid import UUID

from pydantic import Field

from api.schemas import ResponseModel


class Worker(ResponseModel):
    """A scan worker."""

    id: UUID
    name: str
    status: str
    network_id: UUID | None = Field(description="The internal network that the worker is bound to.")
    key_id: UUID | None = Field(description="The enrollment key. Revoking it also revokes the worker.")
    drained_at: datetime | None = Field(description="When an operator drained the worker.")
    toolsets: list[str]
    slots: dict[str, int]
    tools: dict[str, str] = Field(description="Versions of the third-party tools on the host.")
    version: str | None
    protocol: int | None = Field(description="The worker protocol version.")
    token_issued_at: datetime = Field(description="When the worker's current token was issued.")
    rotation_requested_at: datetime | None = Field(description="When a pending rotation was requested.")
    heartbeat_at: datetime | None
    stream_seen_at: datetime | None
    joined_at: datetime
    left_at: datetime | None
    not_polling: list[str] = Field(description="Toolsets with waiting jobs that the worker is not polling.")
    not_polling_since: datetime | None


class WorkerDetail(Worker):
    """A scan worker and its current load."""

    jobs: int = Field(description="The number of jobs in progress.")
    deleted_at: datetime | None = Field(description="When the worker was deleted.")


class WorkerActionResult(ResponseModel):
    """The result of an action on a scan worker, such as revoking its token.

    `changed` is false if the action had no effect, for example because the token was already revoked.
    """

    worker_id: UUID
    changed: bool


class WorkerRotation(ResponseModel):
    """A pending request for a scan worker to replace its authentication token."""

    worker_id: UUID
    rotation_requested_at: datetime


class WorkerInvitation(ResponseModel):
    """An invitation for one scan worker. It cannot be shown again."""

    key_id: UUID = Field(description="The invitation's API key. Revoke it to withdraw the invitation.")
    token: str = Field(description="Holds the API's address, the authority to trust and the key.")
    command: str = Field(description="The line to run on the worker's machine.")
    expires_at: datetime
    warnings: list[str] = Field(description="Server settings that do not suit a worker on another host.")
