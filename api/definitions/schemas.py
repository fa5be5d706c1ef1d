"""Request and response models for scan definitions and configuration profiles."""

from datetime import datetime
from typing import Annotated
from uuid import UUID

from pydantic import Field, StringConstraints

from api.schemas import Answer, JsonObject, Printable, ReasonRequest, Request, StepName


class NewDefinition(Request):
    """A definition to be saved."""

    definition: Annotated[str, StringConstraints(max_length=65_536)] | JsonObject = Field(
        description="`{name, on?, jobs: {…}}`, or the same as YAML; `on` says which events start a run of it",
    )


class SavedDefinition(Answer):
    """A saved definition."""

    id: UUID
    name: str
    version: int
    body: JsonObject
    created_at: datetime


class DefinitionVersion(Answer):
    """What a saved definition said in one version."""

    version: int
    body: JsonObject
    saved_by: str | None
    saved_at: datetime


ProfileName = Annotated[Printable, Field(min_length=1, max_length=100)]


class NewProfile(ReasonRequest):
    """Options of a tool under a name."""

    tool: StepName = Field(description="name of a tool")
    name: ProfileName
    options: JsonObject = Field(description="as in `config` of a step; a credential as `{secret_ref: name}`")


class Profile(Answer):
    """A profile."""

    id: UUID
    tool_id: str
    name: str
    options: JsonObject
    created_at: datetime
