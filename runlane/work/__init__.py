"""The durable work queue. Handlers are written with `runlane_sdk`."""

from runlane.work.payloads import Ref, Refs
from runlane_sdk.effects import FollowUp, FollowUpOptions, Function, Writer
from runlane_sdk.errors import PermanentError, TransientError
from runlane_sdk.handlers import CurrentItem, HandlerContext, WorkHandler, handler
from runlane_sdk.kinds import ClaimLane, Payload, WorkKind

__all__ = [
    "ClaimLane",
    "CurrentItem",
    "FollowUp",
    "FollowUpOptions",
    "Function",
    "HandlerContext",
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
