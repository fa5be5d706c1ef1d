"""Request and response models for workflow definitions."""

from typing import Annotated

from pydantic import Field, StringConstraints

from api.schemas import JsonObject, RequestModel
from runlane.core.read_models import described, read_model
from runlane.registry.definitions.service import SavedDefinition


class NewDefinition(RequestModel):
    """A request to save a workflow definition."""

    definition: Annotated[str, StringConstraints(max_length=65_536)] | JsonObject = Field(
        description="`{name, on?, jobs: {…}}` as an object or as YAML text. `on` lists its triggers."
    )


@read_model
class DefinitionSaved(SavedDefinition):
    """The result of saving a definition."""

    warnings: list[str] = described("Likely mistakes, such as a task that no worker has loaded.")
