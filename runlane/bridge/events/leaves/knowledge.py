"""Event types for the advisory store."""

from typing import Final

from runlane.bridge.events.leaf import Branch, transient
from runlane.bridge.events.payloads.knowledge import DocumentCommitted, FactChanged
from runlane.bridge.events.policy import Severity


class AdvisoryEvents(Branch):
    committed: Final = transient(
        "advisory.committed", DocumentCommitted, Severity.NONE, "runlane.knowledge.documents.claims"
    )
    changed: Final = transient(
        "advisory.changed", FactChanged, Severity.NONE, "runlane.knowledge.documents.truth"
    )
