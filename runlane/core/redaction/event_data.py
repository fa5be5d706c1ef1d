"""Removal of credentials from event payloads, and the metric that counts these removals.

The names of removed fields are listed in the payload's `metadata.redactedFields`. An audit log entry can
therefore show that a password changed without showing the password.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from itertools import product
from typing import Final, cast

from prometheus_client import Counter

from runlane.core.redaction.scrub import Scrubbed, scrub_with_paths

METADATA: Final = "metadata"
# Stored in the payload, because the audit log and integrations discard CloudEvents extension attributes.
REDACTED_FIELDS: Final = "redactedFields"
MAX_LISTED_FIELDS: Final = 50
MAX_PATH_LENGTH: Final = 128
_UNPRINTABLE: Final = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class RedactionStage(StrEnum):
    """A metric label for where credentials were removed: in an event, an audit entry or a log line."""

    EVENT = "event"  # before an event enters the outbox
    AUDIT = "audit"  # before it enters the audit log; finds nothing unless another program wrote the event
    LOG = "log"


_REDACTED: Final = Counter("bridge_redacted_total", "Credentials dropped or masked.", ["stage", "kind"])
_SERIES: Final = {
    labels: _REDACTED.labels(*labels) for labels in product(RedactionStage, ("dropped", "masked"))
}


def count_redactions(stage: RedactionStage, *, dropped: int, masked: int) -> None:
    """Update the redaction metric with the numbers of `dropped` fields and `masked` values."""
    if dropped:
        _SERIES[stage, "dropped"].inc(dropped)
    if masked:
        _SERIES[stage, "masked"].inc(masked)


def scrub_data(data: Mapping[str, object], stage: RedactionStage | None = None) -> dict[str, Scrubbed]:
    """Return a copy of an event's payload without credentials. Idempotent.

    The names of removed fields are added to `metadata.redactedFields`. If `stage` is given, the redaction
    metric is incremented with that label.
    """
    scrubbed = scrub_with_paths(data)
    if stage is not None:
        count_redactions(stage, dropped=len(scrubbed.dropped), masked=scrubbed.masked)
    result = cast("dict[str, Scrubbed]", scrubbed.value)
    if not scrubbed.dropped:
        return result
    metadata = result.setdefault(METADATA, {})
    if isinstance(metadata, dict):
        listed = metadata.get(REDACTED_FIELDS)
        earlier = [str(path) for path in listed] if isinstance(listed, list) else []
        dropped = {_UNPRINTABLE.sub("\ufffd", path)[:MAX_PATH_LENGTH] for path in scrubbed.dropped}
        paths: list[Scrubbed] = [*sorted({*earlier, *dropped})]
        metadata[REDACTED_FIELDS] = paths[:MAX_LISTED_FIELDS]
    return result
