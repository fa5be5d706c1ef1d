"""Response models for workspaces."""

from datetime import datetime
from uuid import UUID

from pydantic import Field

from api.schemas import ResponseModel


class Workspace(ResponseModel):
    """A tenant."""

    id: UUID
    name: str
    deleted_at: datetime | None
    purged_at: datetime | None = Field(description="When the data of a deleted workspace was removed.")
