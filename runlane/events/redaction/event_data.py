"""Redaction of event data, and the metric that counts redactions.

Dropped fields are listed in `metadata.redactedFields`, so an audit entry can show that a password changed.
The list is part of the data because the audit log and integrations do not keep extension attributes.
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
MAX_NOTED: Final = 50
MAX_PATH: Final = 128
_UNPRINTABLE: Final = re.compile("[\x00-\x1f\x7f-\x9f\ud800-\udfff]")


class Door(StrEnum):
    """The stage at which data is redacted."""

    EVENT = "event"  # before an event enters the outbox
    AUDIT = "audit"  # before it enters the audit log; finds nothing unless another program wrote the event
    LOG = "log"


_REDACTED: Final = Counter("bridge_redacted_total", "Credentials dropped or masked.", ["stage", "kind"])
_SERIES: Final = {labels: _REDACTED.labels(*labels) for labels in product(Door, ("dropped", "masked"))}


def note_redacted(door: Door, *, dropped: int, masked: int) -> None:
    """Count fields dropped because of their name and values masked because of their format."""
    if dropped:
        _SERIES[door, "dropped"].inc(dropped)
    if masked:
        _SERIES[door, "masked"].inc(masked)


def scrub_data(data: Mapping[str, object], door: Door | None = None) -> dict[str, Scrubbed]:
    """Return a redacted copy that lists its dropped fields, and count them under `stage`. Idempotent."""
    scrubbed = scrub_with_paths(data)
    if door is not None:
        note_redacted(door, dropped=len(scrubbed.dropped), masked=scrubbed.masked)
    kept = cast("dict[str, Scrubbed]", scrubbed.value)
    if not scrubbed.dropped:
        return kept
    metadata = kept.setdefault(METADATA, {})
    if isinstance(metadata, dict):
        noted = metadata.get(REDACTED_FIELDS)
        earlier = [str(path) for path in noted] if isinstance(noted, list) else []
        lost = {_UNPRINTABLE.sub("\ufffd", path)[:MAX_PATH] for path in scrubbed.dropped}
        noted_now: list[Scrubbed] = [*sorted({*earlier, *lost})]
        metadata[REDACTED_FIELDS] = noted_now[:MAX_NOTED]
    return kept
