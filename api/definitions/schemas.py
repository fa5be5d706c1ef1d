"""Request and response models for scan definitions and config profiles."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field, StringConstraints

from api.schemas import JsonObject, Printable, ReasonRequest, RequestModel, ResponseModel, StepName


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


ProfileName = Annotated[Printable, Field(min_length=1, max_length=100)]


class NewProfile(ReasonRequest):
    """A request to save a config profile."""

    tool: StepName = Field(description="A built-in tool's name or a connector's slug.")
    name: ProfileName
    options: JsonObject = Field(description="The tool's options. Refer to secrets as `{secret_ref: NAME}`.")


class Profile(ResponseModel):
    """A named set of scan tool options that the steps of a scan can use as defaults."""

    id: UUID
    tool_id: str
    name: str
    options: JsonObject
    created_at: datetime
