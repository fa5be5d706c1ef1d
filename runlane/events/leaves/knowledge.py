"""Event types for the advisory knowledge base and for services that run a vulnerable version (exposures)."""

from typing import Final

from runlane.events.leaf import Branch, transient
from runlane.events.payloads.knowledge import DocumentCommitted, ExposureChanged, FactChanged
from runlane.events.policy import Severity

_EXPOSURES: Final = "runlane.knowledge.exposures"


class KnowledgeEvents(Branch):
    committed: Final = transient(
        "knowledge.committed", DocumentCommitted, Severity.NONE, "runlane.knowledge.claims"
    )
    changed: Final = transient("knowledge.changed", FactChanged, Severity.NONE, "runlane.knowledge.truth")


class ExposureEvents(Branch):
    opened: Final = transient("exposure.opened", ExposureChanged, Severity.MEDIUM, _EXPOSURES, outbound=True)
    changed: Final = transient("exposure.changed", ExposureChanged, Severity.LOW, _EXPOSURES, outbound=True)
    closed: Final = transient("exposure.closed", ExposureChanged, Severity.INFO, _EXPOSURES, outbound=True)
