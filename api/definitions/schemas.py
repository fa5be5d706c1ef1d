"""Request and response models for workflow definitions."""

from typing import Annotated
from uuid import UUID

from pydantic import Field, StringConstraints, ValidationError

from api.schemas import JsonObject, ReasonRequest, RequestModel, ResponseModel
from runlane.core.errors import Invalid
from runlane.core.read_models import described, read_model
from runlane.core.validation import raising_invalid
from runlane.registry.definitions.service import SavedDefinition
from runlane.registry.releases.check import Candidate, ReleaseCheck
from runlane_sdk._transport.protocol import TaskTypes, WorkflowSpec
from runlane_sdk._values.validation import to_invalid_input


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


class HandOver(ReasonRequest):
    """A request to give one application's workflow to another."""

    workflow: _Name
    to: _Name = Field(description="An application whose current release has a workflow of that name.")


@read_model
class HandedOver:
    """The result of a hand-over."""

    release: str = described("The release that the workflow's new runs use.")


@read_model
class RolledBack:
    """The result of a rollback."""

    release: str = described("The release that new runs use from now on.")
    check: ReleaseCheck = described("The open runs and waiting tasks that it cannot continue.")


class CodeToCheck(RequestModel):
    """A version of an application, as a worker would load it. `runlane workflow check` sends this."""

    application: _Name
    modules: list[_Name] = Field(min_length=1, max_length=1_000, description="The modules in `--app`.")
    workflows: list[JsonObject] = Field(max_length=1_000, description="Each has a `definition`.")
    tasks: dict[_Name, JsonObject] = Field(
        max_length=10_000,
        description="By task, its `signature`, and its `parameters` and `result` as JSON Schemas.",
    )

    def to_candidate(self) -> Candidate:
        """Raise `Invalid` (`release.code`) if a workflow or a task is not described as the SDK does it."""
        try:
            workflows = [WorkflowSpec.model_validate(each) for each in self.workflows]
            tasks = {name: TaskTypes.model_validate(each) for name, each in self.tasks.items()}
        except ValidationError as error:
            with raising_invalid():
                raise to_invalid_input(error, "code", "release.code") from None
        if not all(isinstance(each.definition.get("name"), str) for each in workflows):
            raise Invalid("A workflow's definition has no `name`. Add one.", code="release.code")
        return Candidate(self.application, self.modules, workflows, tasks)


class ValuesToCheck(CodeToCheck):
    """A version of an application, and some of the runs that its check has listed in `to_read`."""

    run_ids: list[UUID] = Field(min_length=1, max_length=100)


class StoredValues(ResponseModel):
    """What the Python SDK needs to try the arguments of some runs' remaining steps."""

    runs: list[JsonObject]
