"""The definitions of Runlane's events: their types, payloads, routing and encoding.

This package does no I/O.
"""

from runlane.bridge.events.catalog import EVENT_CATALOG, EVENT_POLICY, LEAVES, find_leaf, require_publishable
from runlane.bridge.events.envelope import (
    TEMPLATE_ID,
    Actor,
    Envelope,
    EventTemplate,
    TemplatedEvent,
    envelope,
)
from runlane.bridge.events.leaf import Leaf
from runlane.bridge.events.payloads.base import EVENT_SCHEMA_VERSION
from runlane.bridge.events.policy import SUBSCRIPTIONS, EventPolicy, Lane, Severity, is_subscribed
from runlane.bridge.events.wire import BusEvent
