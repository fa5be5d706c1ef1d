"""Turns the errors of pydantic, and of the checks that the server shares with the SDK, into `Invalid`."""

from collections.abc import Iterator
from contextlib import contextmanager

from pydantic import ValidationError

from runlane.core.errors import Conflict, Invalid
from runlane_sdk._values.validation import to_invalid_input
from runlane_sdk.errors import ApiError, InvalidInput


def to_invalid(error: ValidationError, subject: str, code: str, model: object = None) -> Invalid:
    """Convert a pydantic error to `Invalid`. `subject` names the validated input, for example "manifest"."""
    found = to_invalid_input(error, subject, code, model)
    return Invalid(found.detail, code=found.code, fields=found.fields)


@contextmanager
def raising_invalid() -> Iterator[None]:
    """Raise the SDK's `InvalidInput` as `Invalid`, with the same message, code and fields."""
    try:
        yield
    except InvalidInput as error:
        raise Invalid(error.detail, code=error.code, fields=error.fields) from None


@contextmanager
def raising_refused() -> Iterator[None]:
    """Raise a refusal of `runlane_sdk._engine` as `Conflict` or `Invalid`, according to its status."""
    try:
        yield
    except ApiError as error:
        refused = Conflict if error.status == Conflict.status else Invalid
        raise refused(error.detail, code=error.code, fields=error.fields) from None
