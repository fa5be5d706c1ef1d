"""Request and response models for scan definitions."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field, StringConstraints

from api.schemas import JsonObject, RequestModel, ResponseModel


class NewDefinition(RequestModel):
    """A request to save a scan definition."""

    definition: Annotated[str, StringConstraints(max_length=65_536)] | JsonObject = Field(
        description="`{name, on?, jobs: {…}}` as an object or as YAML text. `on` lists its triggers."
    )


class SavedDefinition(ResponseModel):
    """The latest version of a saved scan definition."""

    id: UUID
    name: str
    version: int
    body: JsonObject
    created_at: datetime


class DefinitionVersion(ResponseModel):
    """One version of a saved scan definition."""

    version: int
    body: JsonObject
    saved_by: str | None
    saved_at: datetime
