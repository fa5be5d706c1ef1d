"""Event types for the advisory knowledge base."""

from typing import Final

from runlane.bridge.events.leaf import Branch, transient
from runlane.bridge.events.payloads.knowledge import DocumentCommitted, FactChanged
from runlane.bridge.events.policy import Severity


class KnowledgeEvents(Branch):
    committed: Final = transient(
        "knowledge.committed", DocumentCommitted, Severity.NONE, "runlane.knowledge.claims"
    )
    changed: Final = transient("knowledge.changed", FactChanged, Severity.NONE, "runlane.knowledge.truth")
