"""Request and response models for scan definitions."""

from typing import Annotated

from pydantic import Field, StringConstraints

from api.schemas import JsonObject, RequestModel


class NewDefinition(RequestModel):
    """A request to save a scan definition."""

    definition: Annotated[str, StringConstraints(max_length=65_536)] | JsonObject = Field(
        description="`{name, on?, jobs: {…}}` as an object or as YAML text. `on` lists its triggers."
    )
