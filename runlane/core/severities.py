"""The severities of findings, which scanners report and the inventory stores."""

from enum import StrEnum


class RecordSeverity(StrEnum):
    """The severity of a finding, in ascending order."""

    INFO = "info"
    LOW = "low"
    MEDIUM = "medium"
    HIGH = "high"
    CRITICAL = "critical"
