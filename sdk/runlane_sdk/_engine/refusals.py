"""The errors with which an engine refuses a request. The server converts them to its own classes."""

from runlane_sdk.errors import ApiError


def build_conflict(detail: str, code: str) -> ApiError:
    """Build the error for a request that the state of a run does not allow."""
    return ApiError(detail, status=409, code=code)


def build_invalid(detail: str, code: str, field: str) -> ApiError:
    """Build the error for a request with an invalid `field`."""
    return ApiError(detail, status=422, code=code, fields={field: detail})
