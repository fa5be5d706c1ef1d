"""The reasons that a tool gives for an inconclusive result and for rejected records."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from runlane.core.json_values import clean_text

MAX_REASON_LENGTH: Final = 200
MAX_REJECTION_REASONS: Final = 10
OTHER_REASONS: Final = "Other reasons."


class JobReason(StrEnum):
    """The reason why a job scanned its host only partly or not at all, although it counts as completed."""

    UNREACHABLE = "unreachable"
    UNRESOLVED = "unresolved"  # the name has no address
    RATE_LIMITED = "rate_limited"
    BLOCKED = "blocked"  # a firewall or access rule refuses the scanner
    SERVER_ERROR = "server_error"
    TLS_REJECTED = "tls_rejected"
    NO_SCREENSHOT = "no_screenshot"
    INCOMPLETE = "incomplete"  # a limit was reached, or part of the result was lost


def parse_reason(value: object) -> JobReason | None:
    """Parse the reason that a tool gave for an inconclusive result, or return None if it gave none.

    An unrecognized reason becomes `INCOMPLETE`.
    """
    if value is None:
        return None
    return next((reason for reason in JobReason if reason == value), JobReason.INCOMPLETE)


def add_rejection(counts: dict[str, int], reason: str, count: int = 1) -> None:
    """Add `count` rejected records to `counts`, which maps a reason to a number of records.

    Once there are `MAX_REJECTION_REASONS` distinct reasons, further ones share a single entry.
    """
    reason = clean_text(reason)[:MAX_REASON_LENGTH]
    if reason not in counts and len(counts) >= MAX_REJECTION_REASONS:
        reason = OTHER_REASONS
    counts[reason] = counts.get(reason, 0) + count


def sum_rejections(*sources: object) -> dict[str, int]:
    """Add up a tool's counts of rejected records, given as `{reason: count}`. Malformed input is ignored."""
    counts: dict[str, int] = {}
    for source in sources:
        if not source or not isinstance(source, Mapping):
            continue
        for reason, count in source.items():
            if isinstance(reason, str) and type(count) is int and 0 < count < 2**31:
                add_rejection(counts, reason, count)
    return counts
