"""Request and response models for workflow definitions."""

from typing import Annotated

from pydantic import Field, StringConstraints

from api.schemas import JsonObject, ReasonRequest, RequestModel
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


class ReleaseQuery(RequestModel):
    """Which releases to list."""

    all: bool = Field(
        default=False,
        description="List all releases. The default is each application's latest five, its current one, and "
        "those with workers or open runs.",
    )


_Name = Annotated[str, StringConstraints(min_length=1, max_length=400, pattern=r"^[^\x00-\x1f]+$")]


class Rollback(ReasonRequest):
    """A request to make another release current."""

    application: _Name
    to: _Name | None = Field(
        default=None,
        description="Defaults to the release that the current one replaced when it was deployed.",
    )


@read_model
class RolledBack:
    """The result of a rollback."""

    release: str = described("The release that new runs use from now on.")
