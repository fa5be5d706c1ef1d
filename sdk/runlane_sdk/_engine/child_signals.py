"""Pure rules for signals that a parent keeps until its child starts.

Source: `docs/guides/workflows/callbacks.md`, "Send a signal to a child".
"""

from collections.abc import Mapping
from typing import Any, Final

from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._engine.step_graph import WorkflowTool

SEPARATOR: Final = "."
"""No step's name contains it."""


def name_signal(child_step_id: str, step_id: str) -> str:
    """Return the name under which a parent keeps the signals for its child's step `step_id`."""
    return f"{child_step_id}{SEPARATOR}{step_id}"


def get_own_step(name: str) -> str:
    """Return the step of the run itself for which a signal waits under this name."""
    return name.partition(SEPARATOR)[0]


def require_single_child(step_id: str, step: Mapping[str, Any]) -> str:
    """Return the workflow that a step of a definition calls once, or raise `step.not_child`."""
    if step["run"] != WorkflowTool.CHILD:
        raise build_conflict(
            f"Step '{step_id}' runs no child workflow. Name one that does.", "step.not_child"
        )
    if step.get("for_each"):
        detail = (
            f"Step '{step_id}' runs a child for each element, so it is unclear which child the signal is "
            "for. Find that child by its key, and send the signal to it."
        )
        raise build_conflict(detail, "step.not_child")
    return str(step["config"]["workflow"])


def require_receiver(child: Definition, step_id: str) -> Any:
    """Return the schema of the signal for a step of a child, or raise `step.not_receive`."""
    schemas = {
        s.step_id: s.config.get("schema", {}) for s in child.steps if s.tool_id == WorkflowTool.RECEIVE
    }
    if step_id not in schemas:
        detail = (
            f"Workflow {child.name!r} has no `receive` step '{step_id}'. "
            f"It has: {', '.join(schemas) or 'none'}."
        )
        raise build_conflict(detail, "step.not_receive")
    return schemas[step_id]


def describe_second_value(step_id: str) -> str:
    return f"Step '{step_id}' of the child was already sent a value, and takes only one."


def describe_no_child(step_id: str) -> str:
    return f"Step '{step_id}' has ended without starting its child, so the value was not kept."
