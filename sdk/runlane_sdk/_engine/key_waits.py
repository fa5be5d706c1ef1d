"""Pure rules for a start that waits for its key, or replaces the run that holds it.

Such a run is stored at once. It takes the key when no other run has it, in the order of the starts.

Source: `docs/guides/workflows/start.md`, "Wait for a key, or replace its run".
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal, TypeAlias
from uuid import UUID

from runlane_sdk._engine.definitions.model import Definition
from runlane_sdk._engine.refusals import build_conflict, build_invalid

IfRunning: TypeAlias = Literal["wait", "replace"]

REPLACED: Final = "A newer run with the same key has replaced it."


@dataclass(frozen=True, slots=True)
class KeyClaim:
    """An open run that has a key, or waits for it."""

    id: UUID
    workflow: str
    is_child: bool
    runs_once: bool
    """Whether its version of the workflow declares `reuse`."""
    key_wait: IfRunning | None


def check_start(
    definition: Definition, key: str | None, if_running: IfRunning, *, reuse: bool | None
) -> None:
    """Raise `run.key` if a start cannot have this `if_running`."""
    if key is None:
        problem = "This run has no key, so no other run can hold it. Give the workflow a key."
    elif reuse:
        problem = "`reuse` returns the key's run, and `if_running` starts another. Pass only one of them."
    elif definition.reuse and if_running == "replace":
        problem = f"Workflow {definition.name!r} runs each key only once, so its runs are never replaced."
    else:
        return
    raise build_invalid(problem, "run.key", "if_running")


def list_replaced(workflow: str, key: str, claims: Sequence[KeyClaim]) -> list[UUID]:
    """Return the runs that a replacing start cancels, or raise `run.key_taken` if one must not be.

    A run that merely waits for the key keeps its place, because its caller has asked for it to run.
    """
    replaced = [each for each in claims if each.key_wait != "wait"]
    for each in replaced:
        if each.is_child:
            kind = "a child workflow"
        elif each.workflow != workflow:
            kind = f"a run of {each.workflow!r}"
        elif each.runs_once:
            kind = "a run with `reuse`"
        else:
            continue
        detail = f"The key {key!r} belongs to '{each.id}', and {kind} is never replaced."
        raise build_conflict(f"{detail} Start with `if_running` set to `wait`.", "run.key_taken")
    return [each.id for each in replaced]


def describe_key_taken(run_id: UUID, key: str | None) -> str:
    return (
        f"The open run '{run_id}' has the key {key!r}. To start after it or in its place, set `if_running` "
        "to `wait` or `replace`."
    )


def describe_key_wait(holder_id: UUID) -> str:
    return f"Waiting for run {holder_id} with the same key to end"


def describe_debt(debtor_id: UUID) -> str:
    return (
        f"It cannot begin while run {debtor_id}, an earlier one with its key, has a pending compensation. "
        "Rerun that run, or settle the compensation."
    )
