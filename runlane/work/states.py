"""The state machine of work items, and the numbers that go with it. Pure: SQL guards, docs and tests read it.

Waiting `pending`, `runnable` · working `running` · ended `done`, `failed`, `cancelled`. A failed item stays
as it is until a person has it tried again; the other two are final. Source: Work queue, Work Item Lifecycle.
"""

from dataclasses import dataclass
from datetime import timedelta
from enum import StrEnum
from typing import Final

from runlane.core.state_machine import StateMachine


class WorkStatus(StrEnum):
    """State of a work item, as in the `work_items` table."""

    PENDING = "pending"  # written by enqueue while a dependency is not done; a failed one is a barrier
    RUNNABLE = "runnable"  # every dependency is done; waits for its time and for a worker
    RUNNING = "running"  # set by the claim, under a lease that expires
    DONE = "done"  # set by the worker whose token was the last one
    FAILED = (
        "failed"  # a permanent failure, the lifecycle's limit, or a spent budget; left by a retry by hand
    )
    CANCELLED = "cancelled"  # set by a person; a later finish is refused


class WorkVerb(StrEnum):
    """What may happen to a work item."""

    READY = "ready"  # its last dependency is done
    CLAIM = "claim"
    COMPLETE = "complete"  # from runnable too: the last holder finished after its lease was taken back
    FAIL = "fail"
    RELEASE = "release"  # the lease ran out, or the worker gave it back: nobody's fault
    RETRY = "retry"  # a transient failure, and budget is left
    RESET = "reset"  # a person has a failed item tried again
    CANCEL = "cancel"


WORK_ITEMS: Final = StateMachine(
    name="work item",
    initial=WorkStatus.PENDING,
    terminal=frozenset({WorkStatus.DONE, WorkStatus.CANCELLED}),
    transitions={
        (WorkStatus.PENDING, WorkVerb.READY): WorkStatus.RUNNABLE,
        (WorkStatus.RUNNABLE, WorkVerb.CLAIM): WorkStatus.RUNNING,
        (WorkStatus.RUNNING, WorkVerb.COMPLETE): WorkStatus.DONE,
        (WorkStatus.RUNNABLE, WorkVerb.COMPLETE): WorkStatus.DONE,
        (WorkStatus.RUNNING, WorkVerb.FAIL): WorkStatus.FAILED,
        (WorkStatus.RUNNING, WorkVerb.RELEASE): WorkStatus.RUNNABLE,
        (WorkStatus.RUNNING, WorkVerb.RETRY): WorkStatus.RUNNABLE,
        (WorkStatus.FAILED, WorkVerb.RESET): WorkStatus.RUNNABLE,
        (WorkStatus.PENDING, WorkVerb.CANCEL): WorkStatus.CANCELLED,
        (WorkStatus.RUNNABLE, WorkVerb.CANCEL): WorkStatus.CANCELLED,
        (WorkStatus.RUNNING, WorkVerb.CANCEL): WorkStatus.CANCELLED,
    },
)

ENDED: Final = WORK_ITEMS.terminal | {WorkStatus.FAILED}
"""States with an `ended_at`: nothing works on the item any more, and it may be archived."""

LEASE: Final = timedelta(seconds=300)
"""How long a claim holds without being renewed. Source: Work queue, Lease-Based Claiming."""

GRACE: Final = timedelta(seconds=60)
"""How long past its end a lease is left alone. Source: Work queue, Expired Lease Recovery."""

MAX_LOSSES: Final = 3
"""Lives of workers in a row that may end without a word while they have an item, until it is quarantined."""

QUARANTINED: Final = "quarantined"
"""Reason of an item that failed because it seems to end the workers that have it."""


@dataclass(frozen=True, slots=True)
class Ageing:
    """A work item that is due gains one priority for each `step_s` that it waits; 0: priority is strict."""

    step_s: int = 0
    ceiling: int = 10
    """No item rises above it. The highest priority of the document. Source: Work queue, Priority."""
