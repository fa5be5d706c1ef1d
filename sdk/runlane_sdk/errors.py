"""Exceptions that handlers and the client raise."""

from collections.abc import Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Protocol, Self

if TYPE_CHECKING:
    from pydantic import ValidationError


class _Resource(Protocol):
    """A `Run` or `WorkItem` of `runlane_sdk.models`, which imports this module."""

    @property
    def status(self) -> str: ...

    def __getattribute__(self, name: str, /) -> Any: ...


class Error(Exception):
    """Base class of SDK errors.

    Args:
        detail: A human-readable message.
        code: A machine-readable code, such as `work.payload`. Defaults to the class's `default_code`.
        fields: A message for each invalid field, by its path.
    """

    default_code: ClassVar[str] = ""
    retryable: bool = False

    def __init__(
        self, detail: str, *, code: str | None = None, fields: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(detail)
        self.detail = detail
        self.code = code or self.default_code
        self.fields = dict(fields or {})

    def __str__(self) -> str:
        more = {path: text for path, text in self.fields.items() if text != self.detail}
        messages = (f"{path}: {text}" if path else text for path, text in more.items())
        return str(self.detail) + "".join(f" [{message}]" for message in messages)


class TransientError(Error):
    """Raise this in a task to report a temporary problem, so that the task is retried.

    `delay` is the minimum time until the next attempt. `detail` and `code` are the same as for `Error`.
    """

    default_code = "work.transient"
    retryable = True

    def __init__(self, detail: str, *, code: str | None = None, delay: timedelta = timedelta(0)) -> None:
        super().__init__(detail, code=code)
        self.delay = delay


class PermanentError(Error):
    """Raise this in a task to fail without retrying.

    The error also declares that the attempt had no side effects, so a workflow does not compensate the
    attempt. If a side effect may already have happened, raise a different exception.
    """

    default_code = "work.permanent"


class Skip(PermanentError):
    """Raise this in a task or step that has nothing to do. `detail` is an optional reason.

    In a workflow, the current job is skipped. If every job of a step is skipped, so are the step and the
    steps that depend on it. The work item, and any items that depend on it, end as `cancelled` with the
    reason `work.skipped`. Nothing is retried, and the attempt's follow-ups, writes and events are discarded.
    """

    default_code = "work.skipped"

    def __init__(self, detail: str = "The task had nothing to do.") -> None:
        super().__init__(detail)


def is_skip(error: BaseException) -> bool:
    """Return whether an exception is `Skip`, or a group of nothing else, as from an `asyncio.TaskGroup`."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_skip, error.exceptions))
    return isinstance(error, Skip)


class InvalidInput(PermanentError):
    """An error for an invalid task definition, argument or payload."""

    @classmethod
    def from_validation(cls, error: "ValidationError", message: str, code: str) -> Self:
        """Convert a pydantic `error` to one with this `message` and `code`.

        The input is not quoted, because it may be secret.
        """
        start = 1 if error.title.startswith("tuple[") else 0  # `Codec` puts each value in a tuple.
        fields = {".".join(map(str, each["loc"][start:]))[:200]: each["msg"] for each in error.errors()[:50]}
        return cls(message, code=code, fields=fields)


class NotConfigured(Error):
    """No API URL and key were found."""


class ApiError(Error):
    """A request failed. `status` is the HTTP status, or None if the API was unreachable.

    `detail`, `code` and `fields` are as for `Error`. `path` and `request_id` identify the request in the
    server's log. `retryable` says whether repeating it may help.
    """

    def __init__(
        self,
        detail: str,
        *,
        status: int | None = None,
        path: str = "",
        code: str = "",
        fields: Mapping[str, str] | None = None,
        request_id: str = "",
    ) -> None:
        super().__init__(detail, code=code, fields=fields)
        self.status = status
        self.path = path
        self.request_id = request_id
        self.retryable = status is None or status >= 500 or status == 429 or code == "idempotency.in_flight"


class WorkFailed(Error):
    """The awaited work item has no result, because it or one of its dependencies did not complete.

    `detail` has the cause, and `item` is the awaited item as it was last read.
    """

    default_code = "work.failed"

    def __init__(self, detail: str, item: _Resource) -> None:
        super().__init__(detail)
        self.item = item

    @classmethod
    def from_item(cls, item: _Resource) -> Self:
        """Describe an `item` that failed, was cancelled or was skipped."""
        outcome = f"failed: {item.last_error}" if item.status == "failed" else "was cancelled."
        if item.reason == Skip.default_code:
            outcome = f"was skipped. {item.last_error or 'So was an item that it waits for.'}"
        return cls(f"Item {item.id} ({item.kind}) {outcome}", item)


class RunFailed(Error):
    """The run that you waited for failed or was cancelled.

    The message lists the causes, and `run` contains the run with its steps. In a test without a server,
    `__cause__` is the exception of the first step that failed.
    """

    default_code = "run.failed"

    def __init__(self, run: _Resource) -> None:
        outcome = "was cancelled" if run.status == "cancelled" else "failed"
        if not run.closed_at:
            ended = [
                f"step {step.step_id} is {step.status}"
                for step in run.steps
                if step.status in ("failed", "cancelled")
            ]
            outcome = f"cannot complete: {', '.join(ended)}"
        owed = [f"Owed undos: {', '.join(run.owed_undos)}."] if run.owed_undos else []
        super().__init__(" ".join([f"Run {run.id} ({run.name}) {outcome}.", *run.causes, *owed]))
        self.run = run


class EventsMissed(Error):
    """An error raised when an event stream reconnects but the server cannot replay the events in the gap."""

    default_code = "events.missed"
