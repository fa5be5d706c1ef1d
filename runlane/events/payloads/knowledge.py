"""Payloads of events about the advisory knowledge base and services that run a vulnerable version."""

from typing import Literal
from uuid import UUID

from runlane.events.payloads.base import Count, Payload, Text


class DocumentCommitted(Payload):
    """A new version of an advisory document took effect, and its statements replaced those of the old one."""

    source_id: UUID
    doc_id: UUID
    title: Text
    claims: Count
    is_withdrawn: bool


class FactChanged(Payload):
    """A fact in the knowledge base changed its value. `value` and `previous` are comma-separated lists."""

    name: Text
    predicate: Text
    product: Text
    state: Text
    value: Text
    previous: Text


class ExposureChanged(Payload):
    """A service runs, or no longer runs, a version that the advisory `name` lists as affected."""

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
