"""Turns the errors of pydantic, and of the checks that the server shares with the SDK, into `Invalid`."""

from collections.abc import Iterator
from contextlib import contextmanager

from pydantic import ValidationError

from runlane.core.errors import Invalid
from runlane_sdk._values.validation import to_invalid_input
from runlane_sdk.errors import InvalidInput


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
