"""The durable work queue. This module exports the plugin API described in docs/guides/work-queue.md."""

from runlane.work.effects import FollowUp, Options
from runlane.work.failures import Permanent, Transient
from runlane.work.handlers import Context, Handler, Item, handler
from runlane.work.kinds import Kind, Lane
from runlane.work.payloads import Payload, Ref, Refs
from runlane.work.registry import Registry

__all__ = [
    "Context",
    "FollowUp",
    "Handler",
    "Item",
    "Kind",
    "Lane",
    "Options",
    "Payload",
    "Permanent",
    "Ref",
    "Refs",
    "Registry",
    "Transient",
    "handler",
]
