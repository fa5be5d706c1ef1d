"""Request and response models for scan worker administration."""

from datetime import datetime
from uuid import UUID

from api.schemas import ResponseModel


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
