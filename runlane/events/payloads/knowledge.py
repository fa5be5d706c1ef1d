"""Payloads of events about the advisory knowledge base and services that run a vulnerable version."""

from typing import Literal
from uuid import UUID

from runlane.events.payloads.base import Count, Payload, Text


class DocumentCommitted(Payload):
    """A new version of a security advisory document was added to the knowledge base.

    The information extracted from it replaces the information from the previous version.
    """

    source_id: UUID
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


class ExposureChanged(Payload):
    """A service was found to run a vulnerable software version, or no longer runs one.

    `name` identifies the security advisory that lists the version as affected.
    """

    host: Text
    port: Count
    name: Text
    product: Text
    version: Text
    verdict: Literal["affected", "disputed"]
    severity: Text | None
    exploitation: Text | None
    fixed_in: Text | None
    exposure_id: UUID
    target_id: UUID
    asset_id: UUID
    service_id: UUID
