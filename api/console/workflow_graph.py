"""The graph of a workflow's steps, laid out like that of a run that has not started."""

from dataclasses import dataclass
from uuid import UUID

from api.console.components import Block
from api.console.graph_layout import Graph, lay_out
from runlane.registry.definitions.model import Definition, StepDefinition
from runlane.registry.inspection.queries import Step
from runlane.registry.lifecycle.states import StepStatus
from runlane.registry.lifecycle.status_text import DisplayStatus


@dataclass(frozen=True)
class WorkflowGraph(Block):
    """A diagram of steps without statuses or links."""

    layout: Graph


def lay_out_workflow(definition: Definition) -> WorkflowGraph:
    steps = [_as_waiting(step) for step in definition.steps]
    repeating_step = definition.repeat.step if definition.repeat else None
    return WorkflowGraph(lay_out(steps, UUID(int=0), repeating_step, is_outline=True))


def _as_waiting(step: StepDefinition) -> Step:
    return Step(
        step_id=step.step_id,
        name=step.name,
        tool_id=step.tool_name,
        status=StepStatus.WAITING,
        display_status=DisplayStatus.NOT_STARTED,
        status_text="",
        waits_until=None,
        needs=list(step.needs),
        condition=step.condition,
        copied_from=None,
        task=step.task,
        for_each=step.for_each,
        is_pivot=step.pivot,
        workflow=step.child_workflow,
        unless=step.unless,
        settlement=None,
        message=None,
        result=None,
        jobs={},
        opened_at=None,
        closed_at=None,
    )
