"""The Python SDK for defining workflows and background tasks, and for calling Runlane's API.

Its classes and functions are imported on first use, so that importing the package is fast.
"""

from importlib import import_module
from typing import TYPE_CHECKING

__all__ = [
    "ApiError",
    "CancelOutcome",
    "ClaimLane",
    "Client",
    "CurrentItem",
    "Decision",
    "Error",
    "EventFilter",
    "EventsMissed",
    "Failure",
    "Finding",
    "FollowUp",
    "FollowUpOptions",
    "Function",
    "HandlerContext",
    "Host",
    "InvalidInput",
    "ItemHandle",
    "JobResult",
    "Limit",
    "NoInput",
    "NotConfigured",
    "Payload",
    "PermanentError",
    "ReceiveRef",
    "RunFailed",
    "RunHandle",
    "RunSnapshot",
    "Scope",
    "Service",
    "Skip",
    "Snooze",
    "Statement",
    "Step",
    "StepRef",
    "Task",
    "TransientError",
    "WorkFailed",
    "WorkHandler",
    "WorkKind",
    "Workflow",
    "Writer",
    "current_context",
    "current_step",
    "handler",
    "hook",
    "task",
]

if TYPE_CHECKING:
    from runlane_sdk.client import Client, ItemHandle
    from runlane_sdk.effects import FollowUp, FollowUpOptions, Function, Statement, Writer
    from runlane_sdk.errors import (
        ApiError,
        Error,
        EventsMissed,
        InvalidInput,
        NotConfigured,
        PermanentError,
        RunFailed,
        Skip,
        TransientError,
        WorkFailed,
    )
    from runlane_sdk.event_filter import EventFilter
    from runlane_sdk.handlers import CurrentItem, HandlerContext, WorkHandler, current_context, handler
    from runlane_sdk.hooks import hook
    from runlane_sdk.kinds import ClaimLane, Limit, Payload, WorkKind
    from runlane_sdk.models import Finding, Host, Service
    from runlane_sdk.outcomes import CancelOutcome, Failure
    from runlane_sdk.runs import Decision, ReceiveRef, RunHandle, RunSnapshot, StepRef
    from runlane_sdk.scope import Scope
    from runlane_sdk.snoozes import Snooze
    from runlane_sdk.steps import JobResult, Step, current_step
    from runlane_sdk.tasks import Task, task
    from runlane_sdk.workflows import NoInput, Workflow
else:

    def __getattr__(name):
        if name in __all__:
            for module in (
                "errors",
                "snoozes",
                "kinds",
                "effects",
                "handlers",
                "hooks",
                "outcomes",
                "scope",
                "event_filter",
                "models",
                "client",
                "steps",
                "tasks",
                "runs",
                "workflows",
            ):
                if value := getattr(import_module(f"{__name__}.{module}"), name, None):
                    return value
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
