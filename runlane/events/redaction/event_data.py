"""Redaction of event data, and the metric that counts redactions.

Dropped fields are listed in `metadata.redactedFields`, so an audit entry can show that a password changed.
That list is stored in the event's data because the audit log and integrations do not keep CloudEvents
extension attributes.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from itertools import product
from typing import Final, cast

from prometheus_client import Counter

from runlane.events.redaction.scrub import Scrubbed, scrub_with_paths

METADATA: Final = "metadata"
REDACTED_FIELDS: Final = "redactedFields"
MAX_LISTED_FIELDS: Final = 50
MAX_PATH_LENGTH: Final = 128
_UNPRINTABLE: Final = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class RedactionStage(StrEnum):
    """The point at which data is redacted: before entering the outbox, the audit log or a log line."""

    EVENT = "event"  # before an event enters the outbox
    AUDIT = "audit"  # before it enters the audit log; finds nothing unless another program wrote the event
    LOG = "log"


_REDACTED: Final = Counter("bridge_redacted_total", "Credentials dropped or masked.", ["stage", "kind"])
_SERIES: Final = {
    labels: _REDACTED.labels(*labels) for labels in product(RedactionStage, ("dropped", "masked"))
}


def count_redactions(stage: RedactionStage, *, dropped: int, masked: int) -> None:
    """Count fields dropped because of their name and values masked because of their format."""
    if dropped:
        _SERIES[stage, "dropped"].inc(dropped)
    if masked:
        _SERIES[stage, "masked"].inc(masked)


def scrub_data(data: Mapping[str, object], stage: RedactionStage | None = None) -> dict[str, Scrubbed]:
    """Return a redacted copy of event data that lists the dropped fields. Idempotent.

    The redactions are counted in the metric under the label `stage`.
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
