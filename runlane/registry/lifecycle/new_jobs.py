"""Jobs that are planned and not yet stored."""

from dataclasses import dataclass
from typing import Any
from uuid import UUID

from runlane.db.connection import Record

type Subject = dict[str, Any]
"""The columns of a job that is about to be created."""


@dataclass(frozen=True, slots=True)
class JobChunk:
    """The next jobs of a step, before they are inserted."""

    step: Record
    """The step's row, as `admission` has locked it."""
    jobs: list[Subject]
    cursor: UUID | None
    """The last subject that was read, which need not have got a job."""
    is_done: bool
