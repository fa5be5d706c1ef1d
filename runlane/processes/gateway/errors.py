"""Gateway errors. The gRPC status code determines how the worker's Temporal SDK reacts.

| Code | Cause | SDK behavior |
|-|-|-|
| UNAUTHENTICATED | Missing, invalid or revoked token; replaced worker process | Polls again every 10 s |
| PERMISSION_DENIED | Forbidden queue, namespace or method | Drops the call; polls again every 10 s |
| NOT_FOUND | The worker does not own the task | Cancels the activity |
| RESOURCE_EXHAUSTED | Too many calls or polls | Backs off |
| INVALID_ARGUMENT | Malformed message | Drops the call |
| UNAVAILABLE | Server problem, or the worker's control stream is down | Retries soon |
"""

from grpc import StatusCode


class GatewayError(Exception):
    """A rejected call, with the status and message to return."""

    def __init__(self, code: StatusCode, detail: str) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail


def unauthenticated(detail: str) -> GatewayError:
    return GatewayError(StatusCode.UNAUTHENTICATED, detail)


def permission_denied(detail: str) -> GatewayError:
    return GatewayError(StatusCode.PERMISSION_DENIED, detail)


def no_such_task() -> GatewayError:
    """Build the NOT_FOUND error for a task. It does not reveal whether another worker owns the task."""
    return GatewayError(StatusCode.NOT_FOUND, "This worker has no such task.")


def resource_exhausted(detail: str) -> GatewayError:
    return GatewayError(StatusCode.RESOURCE_EXHAUSTED, detail)


def unavailable(detail: str) -> GatewayError:
    return GatewayError(StatusCode.UNAVAILABLE, detail)
