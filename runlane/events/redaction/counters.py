"""The Prometheus counter of redacted fields and values."""

from enum import StrEnum
from itertools import product
from typing import Final

from prometheus_client import Counter


class Door(StrEnum):
    """The stage at which data is redacted."""

    EVENT = "event"  # before an event enters the outbox
    AUDIT = "audit"  # before it enters the audit log; finds nothing unless another program wrote the event
    LOG = "log"


_REDACTED: Final = Counter("bridge_redacted_total", "Credentials dropped or masked.", ["door", "kind"])
_SERIES: Final = {labels: _REDACTED.labels(*labels) for labels in product(Door, ("dropped", "masked"))}


def note_redacted(door: Door, *, dropped: int, masked: int) -> None:
    """Count fields dropped because of their name and values masked because of their format."""
    if dropped:
        _SERIES[door, "dropped"].inc(dropped)
    if masked:
        _SERIES[door, "masked"].inc(masked)
