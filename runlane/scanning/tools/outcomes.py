"""The reasons that a scan tool reports when it could not finish a scan or had to discard records."""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final, TypeGuard

import orjson

from runlane.core.json_values import clean_text

MAX_REASON_LENGTH: Final = 200
MAX_REJECTION_REASONS: Final = 10
OTHER_REASONS: Final = "Other reasons."
OUTSIDE_SUBJECT: Final = "The record is not about the job's target, host or service."
"""The reason for rejecting a record that is out of scope. Any other reason means that it was unreadable."""

MAX_COVERAGE_BYTES: Final = 16_384
"""The size limit of a job's report of what it scanned."""
COVERAGE_DROPPED: Final = (
    "The report of what was scanned is invalid or too long, so nothing can be closed or resolved. "
    "Scan fewer ports, pages or checks at once."
)
DENIED: Final = "denied"
"""The witness of a directory that now refuses access, which is a fix whatever was in it."""
INTERRUPTED: Final = "interrupted"
"""The coverage key of a job that ran out of time or lost responses, so that a repetition may find more."""
COMPUTED_URLS: Final = "computed_urls"
"""The coverage key of a site whose scripts compute URLs, which a crawl cannot follow."""
LIBRARIES: Final = "libraries"
"""The coverage key of the versions of a crawled site's JavaScript libraries, by name."""
FINDING_KEY_PREFIX: Final = "check "


class JobReason(StrEnum):
    """The reason why a job scanned its host only partly or not at all, although it counts as completed."""

    UNREACHABLE = "unreachable"
    UNRESOLVED = "unresolved"  # the name has no address
    RATE_LIMITED = "rate_limited"
    TOO_SLOW = "too_slow"  # a service accepts web requests, and does not answer them in time
    BLOCKED = "blocked"  # a site refuses the scanner, or shows it a page in place of its own
    CATCH_ALL = "catch_all"  # every path of a site gets one page, which may or may not be its own
    LOGIN_REQUIRED = "login_required"  # a site asks for a login even on a random path
    LOGIN_REFUSED = "login_refused"  # it does so although it was sent credentials
    REDIRECTED = "redirected"  # every path of a site leads to another site
    SILENT_PORTS = "silent_ports"  # answers were lost, so ports that did not respond may be open
    ALL_PORTS_OPEN = "all_ports_open"  # a firewall accepts connections for ports that have no service
    SERVER_ERROR = "server_error"
    TLS_REJECTED = "tls_rejected"
    NO_APPLICATION = "no_application"  # the crawl saw only errors or a server's default page
    NO_SCREENSHOT = "no_screenshot"
    WITHHELD = "withheld"  # requests that are not known to be harmless were not sent
    INCOMPLETE = "incomplete"  # a limit was reached, or part of the result was lost
    PARTLY_FAILED = "partly_failed"  # one port, page or check raised an unexpected error


def is_valid_coverage(coverage: object) -> TypeGuard[dict[str, object]]:
    """Return whether a job's `coverage` value is a JSON object of acceptable size and depth.

    The value describes the extent of the scan, such as the ports that were checked.
    """
    try:
        return isinstance(coverage, dict) and len(orjson.dumps(coverage)) <= MAX_COVERAGE_BYTES
    except orjson.JSONEncodeError:
        return False


def parse_reason(value: object) -> JobReason | None:
    """Parse a scan tool's reason for not finishing a scan, such as `unreachable`.

    An unrecognized reason becomes `INCOMPLETE`, and None stays None.
    """
    if value is None:
        return None
    return next((reason for reason in JobReason if reason == value), JobReason.INCOMPLETE)


def add_rejection(counts: dict[str, int], reason: str, count: int = 1) -> None:
    """Add `count` to `counts[reason]`, the number of scan records that were rejected for that reason.

    Once `counts` has `MAX_REJECTION_REASONS` entries, new reasons are counted under "Other reasons."
    """
    reason = clean_text(reason)[:MAX_REASON_LENGTH]
    if reason not in counts and len(counts) >= MAX_REJECTION_REASONS:
        reason = OTHER_REASONS
    counts[reason] = counts.get(reason, 0) + count


def sum_rejections(*sources: object) -> dict[str, int]:
    """Merge several `{reason: number of rejected scan records}` mappings, ignoring malformed entries."""
    counts: dict[str, int] = {}
    for source in sources:
        if not source or not isinstance(source, Mapping):
            continue
        for reason, count in source.items():
            if isinstance(reason, str) and type(count) is int and 0 < count < 2**31:
                add_rejection(counts, reason, count)
    return counts


def finding_key(check: str, url: str | None) -> str:
    """Return the key of the witness entry that applies only to one finding of a service."""
    return f"{FINDING_KEY_PREFIX}{check}{f' at {url}' if url else ''}".partition("?")[0]
