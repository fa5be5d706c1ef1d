"""Runlane's exception hierarchy, with the error code and HTTP status of each class.

`Refused` and its subclasses are the caller's fault and are never retried. `Unavailable` can be retried.
`Defect` is a bug in Runlane. If a concurrent process does the same work first, that is not an error:
functions report it in their return value.
"""

from typing import ClassVar


def find_cause[ErrorT: BaseException](error: BaseException, kind: type[ErrorT]) -> ErrorT | None:
    """Return the first exception of this type in the chain that led to `error`."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, kind):
        cause = cause.__cause__ or cause.__context__
    return cause


class RunlaneError(Exception):
    """Base class of all errors. `code` is stable and machine-readable; `detail` is the message for users."""

    default_code: ClassVar[str] = "internal"
    status: ClassVar[int] = 500
    retryable: ClassVar[bool] = False

    def __init__(self, detail: str, *, code: str | None = None, fields: dict[str, str] | None = None) -> None:
        super().__init__(detail)
        self.detail = detail
        self.code = code or self.default_code
        self.fields = fields or {}

    def describe(self) -> str:
        """Return `detail` and the messages of `fields` as one text, for a reader who gets nothing else."""
        more = {path: text for path, text in self.fields.items() if text not in self.detail}
        return self.detail + "".join(
            f" [{path}: {text}]" if path else f" [{text}]" for path, text in more.items()
        )


class Refused(RunlaneError):
    """The request was rejected, and repeating it unchanged will fail again."""

    default_code = "refused"
    status = 400


class Invalid(Refused):
    """The request failed validation. `fields` maps each invalid field's path to a message."""

    default_code = "invalid"
    status = 422


class Unauthenticated(Refused):
    """The credential is missing, unknown, expired or revoked."""

    default_code = "unauthenticated"
    status = 401


class Forbidden(Refused):
    """The credential is valid but lacks the required permission."""

    default_code = "forbidden"
    status = 403


class NotFound(Refused):
    """The resource does not exist. A resource in another workspace is reported the same way."""

    default_code = "not_found"
    status = 404


class Conflict(Refused):
    """The resource's current state does not allow the request."""

    default_code = "conflict"
    status = 409


class Stale(Refused):
    """The resource has changed since the caller read it."""

    default_code = "etag.stale"
    status = 412


class PreconditionRequired(Refused):
    """An update request does not say which version of the resource it expects to change."""

    default_code = "etag.required"
    status = 428


class TooLarge(Refused):
    """The body is larger than the route accepts."""

    default_code = "body.too_large"
    status = 413


class RateLimited(RunlaneError):
    """The caller sent too many requests. The request had no effect and may be repeated later."""

    default_code = "rate_limited"
    status = 429
    retryable = True

    def __init__(self, detail: str, retry_after_s: int, *, code: str | None = None) -> None:
        super().__init__(detail, code=code)
        self.retry_after_s = retry_after_s


class Unavailable(RunlaneError):
    """A required service is temporarily unavailable."""

    default_code = "unavailable"
    status = 503
    retryable = True


class Defect(RunlaneError):
    """A bug in Runlane."""

    default_code = "defect"


class ImpossibleTransition(Defect):
    """A state machine does not define the requested transition."""

    default_code = "defect.transition"


class UnknownEvent(Defect):
    """Code tried to emit an event whose type is not in the event catalog."""

    default_code = "defect.unknown_event"
