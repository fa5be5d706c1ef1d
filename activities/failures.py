"""Conversion between Runlane errors and Temporal failures."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from temporalio.api.failure.v1 import Failure
from temporalio.converter import DefaultFailureConverter, PayloadConverter
from temporalio.exceptions import ApplicationError

from runlane.core.errors import RunlaneError, Unavailable
from runlane.core.redaction.scrub import scrub_excerpt
from runlane.db.errors import DRIVER_ERRORS

DECODE_ERRORS = (ValueError, TypeError, LookupError, AttributeError, RuntimeError)
MAX_TEXT_CHARS = 4_000

RUN_FAILED = "run.failed"
"""The type of the `ApplicationError` that shows a failed run or step in Temporal."""


@asynccontextmanager
async def translate_errors() -> AsyncIterator[None]:
    """Convert Runlane and database errors in the block to Temporal's `ApplicationError`.

    The `ApplicationError` has the Runlane error code as its `type`. Database errors are retryable.
    """
    try:
        yield
    except RunlaneError as error:
        raise ApplicationError(error.detail, type=error.code, non_retryable=not error.retryable) from error
    except DRIVER_ERRORS as error:
        raise ApplicationError(str(error), type=Unavailable.default_code) from error


class SafeFailureConverter(DefaultFailureConverter):
    """A Temporal failure converter that redacts credentials and tolerates malformed failures.

    Encoding redacts error messages, because many people can read the workflow histories that store them.
    Decoding tolerates malformed input, because an untrusted scan worker could otherwise block a workflow
    forever by reporting a failure that cannot be decoded.
    """

    def to_failure(
        self, exception: BaseException, payload_converter: PayloadConverter, failure: Failure
    ) -> None:
        """Encode an exception and its causes, redacting and truncating all text."""
        super().to_failure(exception, payload_converter, failure)
        if failure.application_failure_info.type == RUN_FAILED:
            failure.stack_trace = ""  # No code is at fault, and the trace would bury the message.
        current = failure
        while True:
            current.message = scrub_excerpt(current.message, MAX_TEXT_CHARS)
            current.stack_trace = scrub_excerpt(current.stack_trace, MAX_TEXT_CHARS)
            if not current.HasField("cause"):
                return
            current = current.cause

    def from_failure(self, failure: Failure, payload_converter: PayloadConverter) -> BaseException:
        """Decode a failure, substituting a generic error if its details are malformed."""
        try:
            return super().from_failure(failure, payload_converter)
        except DECODE_ERRORS:
            return ApplicationError("The activity failure could not be decoded.", type="unreadable")
