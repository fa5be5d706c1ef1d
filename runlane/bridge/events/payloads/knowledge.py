"""Payloads of events about the advisory store."""

from uuid import UUID

from runlane.bridge.events.payloads.base import Count, Payload, Text


class DocumentCommitted(Payload):
    """A new version of a security advisory document was added to the advisory store.

    The information extracted from it replaces the information from the previous version.
    """

    publication_id: UUID
    doc_id: UUID
    title: Text
    claims: Count
    is_withdrawn: bool


class FactChanged(Payload):
    """A fact about a security advisory changed, such as its severity or the versions that it affects.

    `value` is the new value and `previous` the old one. Both are comma-separated lists.
    """

    name: Text
    predicate: Text
    product: Text
    state: Text
    value: Text
    previous: Text
