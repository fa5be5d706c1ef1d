"""Errors from starting or controlling a local installation."""

from typing import ClassVar

from runlane.core import errors


class StackError(errors.Unavailable):
    """A server or process could not be started or controlled."""

    default_code: ClassVar[str] = "stack"


class ProcessDied(StackError):
    """A process exited before it was ready. A retry may succeed."""


class StackBusy(errors.Conflict):
    """Another Runlane process is already running a local installation from the same state folder."""

    default_code: ClassVar[str] = "stack.busy"


class ServerNotFound(StackError):
    """No supported executable for a server was found, in the installed Python wheels or on the system."""
