"""The durable work queue. This module exports the plugin API described in docs/guides/work-queue.md."""

from runlane.work.effects import Function, Writer
from runlane.work.failures import PermanentError, TransientError
from runlane.work.handlers import CurrentItem, FollowUp, FollowUpOptions, HandlerContext, WorkHandler, handler
from runlane.work.kinds import ClaimLane, WorkKind
from runlane.work.payloads import Payload, Ref, Refs
from runlane.work.registry import KindRegistry

__all__ = [
    "ClaimLane",
    "CurrentItem",
    "FollowUp",
    "FollowUpOptions",
    "Function",
    "HandlerContext",
    "KindRegistry",
    "Payload",
    "PermanentError",
    "Ref",
    "Refs",
    "TransientError",
    "WorkHandler",
    "WorkKind",
    "Writer",
    "handler",
]
