"""The definitions of Runlane's events: their types, payloads, routing, encoding and redaction.

This package does no I/O.
"""

from runlane.events.catalog import EVENT_CATALOG, EVENT_POLICY, LEAVES, find_leaf, require_publishable
from runlane.events.envelope import TEMPLATE_ID, Actor, Envelope, EventTemplate, TemplatedEvent, envelope
from runlane.events.leaf import Leaf
from runlane.events.payloads.base import EVENT_SCHEMA_VERSION
from runlane.events.policy import SUBSCRIPTIONS, EventPolicy, Lane, Severity, is_subscribed
from runlane.events.redaction.argv import scrub_argv, scrub_argvs
from runlane.events.redaction.event_data import scrub_data
from runlane.events.redaction.scrub import Redaction, scrub, scrub_excerpt, scrub_text, use_redaction
from runlane.events.wire import BusEvent

__all__ = [
    "EVENT_CATALOG",
    "EVENT_POLICY",
    "EVENT_SCHEMA_VERSION",
    "LEAVES",
    "SUBSCRIPTIONS",
    "TEMPLATE_ID",
    "Actor",
    "BusEvent",
    "Envelope",
    "EventPolicy",
    "EventTemplate",
    "Lane",
    "Leaf",
    "Redaction",
    "Severity",
    "TemplatedEvent",
    "envelope",
    "find_leaf",
    "is_subscribed",
    "require_publishable",
    "scrub",
    "scrub_argv",
    "scrub_argvs",
    "scrub_data",
    "scrub_excerpt",
    "scrub_text",
    "use_redaction",
]
