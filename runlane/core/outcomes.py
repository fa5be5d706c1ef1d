"""How an attempt to run a job can end. Scan jobs and tasks share these values."""

from enum import StrEnum


class Outcome(StrEnum):
    """The outcome of one attempt to run a job."""

    COMPLETED = "completed"
    TOOL_FAILED = "tool_failed"
    TIMED_OUT = "timed_out"
    FATAL = "fatal"
    SKIPPED = "skipped"
    MERGE_FAILED = "merge_failed"
    LOST = "lost"
    RELEASED = "released"
    REJECTED = "rejected"
    CANCELLED = "cancelled"
    STALE = "stale"
