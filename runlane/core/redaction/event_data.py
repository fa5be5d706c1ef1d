"""Removal of credentials from event payloads, and the metric that counts these removals.

Dropped and masked fields are listed in the payload's `metadata.redactedFields`. An audit log entry can
therefore show that a password changed without showing the password.
"""

import re
from collections.abc import Mapping
from enum import StrEnum
from itertools import product
from typing import Final, cast

import orjson
from prometheus_client import Counter

from runlane.core.redaction.scrub import MAX_DEPTH, Scrubbed, scrub, scrub_with_paths
from runlane.core.redaction.tokens import MASK

METADATA: Final = "metadata"
# Stored in the payload, because the audit log and integrations discard CloudEvents extension attributes.
REDACTED_FIELDS: Final = "redactedFields"
MAX_LIST_BYTES: Final = 16_000
"""The size of that list as JSON, for which every event leaves room."""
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

    The paths of dropped fields and masked values are added to `metadata.redactedFields`. If `stage` is given,
    the redaction metric is incremented with that label.
    """
    paths: set[str] = set()
    earlier = data.get(METADATA)
    if isinstance(earlier, dict) and isinstance(earlier.get(REDACTED_FIELDS), list):
        # Scrubbed as a whole, a list such as ["password", "SKU"] would look like a name and its secret.
        paths.update(str(scrub(path)) for path in earlier[REDACTED_FIELDS])
        data = {**data, METADATA: {**earlier, REDACTED_FIELDS: []}}
    scrubbed = scrub_with_paths(data)
    if stage is not None:
        count_redactions(stage, dropped=len(scrubbed.dropped), masked=len(scrubbed.masked))
    result = cast("dict[str, Scrubbed]", scrubbed.value)
    paths.update(scrubbed.dropped, scrubbed.masked)
    # A reason, an error or a comment is masked when it is stored, which is before its event is built.
    paths.update(name for name, value in result.items() if isinstance(value, str) and MASK in value)
    if paths and isinstance(metadata := result.setdefault(METADATA, {}), dict):
        metadata[REDACTED_FIELDS] = [*_list_paths(paths)]
    return result


def _list_paths(paths: set[str]) -> list[str]:
    """Sort the paths. While they exceed `MAX_LIST_BYTES`, replace the deepest with `parent.*`."""
    if "*" in paths:
        return ["*"]
    listed = sorted({str(scrub(_UNPRINTABLE.sub("\ufffd", path))) for path in paths})
    depth = min(MAX_DEPTH, max(path.count(".") for path in listed))
    while len(orjson.dumps(listed)) > MAX_LIST_BYTES:
        listed = sorted({_shorten(path, depth) for path in listed})
        depth -= 1
    return listed


def _shorten(path: str, depth: int) -> str:
    names = path.split(".")
    return ".".join([*names[:depth], "*"]) if len(names) > depth else path
