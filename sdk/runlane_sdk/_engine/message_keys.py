"""Makes a loop's idempotency keys follow its messages, whose order can change after a restore.

Each accepted message has a *seed*. The steps below its `receive` step derive their keys from that seed. All
later steps of the loop derive theirs from the last messages and the number of iterations since.

Source: `docs/concepts/workflows.md`, "Idempotency keys in a loop".
"""

from collections.abc import Iterable, Mapping, Sequence
from uuid import UUID

from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.job_specs import derive_seed
from runlane_sdk._engine.step_graph import Step, WorkflowTool, map_upstream


def combine_seeds(seeds: Iterable[UUID]) -> UUID:
    """Return the seed of what several messages cause together, in whichever order they arrived."""
    return derive_seed(UUID(int=0), *sorted(seeds))


def plan_caused_seeds(steps: Sequence[Step], step_id: str, seeds: Mapping[str, UUID]) -> dict[str, UUID]:
    """Return the new seeds of the steps below `step_id`, given those of the messages that the run has."""
    above = map_upstream(steps, steps)
    return {
        step.step_id: combine_seeds(seeds[each] for each in above[step.step_id] & seeds.keys())
        for step in steps
        if step_id in above[step.step_id] and step.is_open and step.step_id not in seeds
    }


def list_order_dependent(definition: Definition) -> list[str]:
    """Return the steps of a loop whose keys can change if its messages arrive in another order."""
    receiving = {step.step_id for step in definition.steps if step.tool_id == WorkflowTool.RECEIVE}
    if not (definition.repeat and receiving):
        return []
    is_optional = {step.step_id for step in definition.steps if step.config.get("optional") or step.unless}
    return [
        step.step_id
        for step in definition.steps
        if step.runs_code
        and (len(causes := receiving & definition.upstream(step.step_id)) != 1 or causes & is_optional)
    ]
