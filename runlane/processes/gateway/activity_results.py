"""Cleaning of the Temporal activity results that scan workers report, since workers are not trusted.

For example, a result must consist of exactly one Temporal payload. With any other number of payloads, the
workflow task would fail on every retry, which would block the run. A bad result can safely be discarded,
because the outcomes of jobs are stored in the database.
"""

from typing import Final

import orjson
from temporalio.api.common.v1 import Payload, Payloads
from temporalio.api.failure.v1 import Failure

from runlane.core.redaction.scrub import scrub, scrub_excerpt

MAX_PAYLOAD_BYTES: Final = 16 * 1024
"""The maximum size of a payload from a worker. A legitimate batch result is a few hundred bytes."""

MAX_TEXT_CHARS: Final = 2000

_ENCODING: Final = "encoding"
_JSON: Final = b"json/plain"
_NULL: Final = Payload(metadata={_ENCODING: b"binary/null"})


def sanitize_result(reported: Payloads) -> Payloads:
    """Return a scan worker's activity result with credentials masked.

    A result that is too large, or is not exactly one payload, is replaced by null.
    """
    return Payloads(payloads=_sanitize_payloads(reported) or [_NULL])


def sanitize_details(reported: Payloads) -> Payloads:
    """Return a scan worker's heartbeat details with credentials masked.

    Details that are too large, or are not exactly one payload, are dropped.
    """
    return Payloads(payloads=_sanitize_payloads(reported))


def sanitize_failure(reported: Failure) -> Failure:
    """Return a safe copy of an activity failure that a scan worker reported to Temporal.

    The copy keeps only the sanitized message and stack trace, the error type and the `non_retryable` flag.
    """
    info = reported.application_failure_info
    sanitized = Failure(
        message=_sanitize_text(reported.message), stack_trace=_sanitize_text(reported.stack_trace)
    )
    sanitized.application_failure_info.type = info.type[:MAX_TEXT_CHARS]
    sanitized.application_failure_info.non_retryable = info.non_retryable
    return sanitized


def _sanitize_payloads(reported: Payloads) -> list[Payload]:
    if len(reported.payloads) != 1 or len(reported.payloads[0].data) > MAX_PAYLOAD_BYTES:
        return []
    encoding = reported.payloads[0].metadata[_ENCODING][:MAX_TEXT_CHARS]
    return [
        Payload(metadata={_ENCODING: encoding}, data=_redact_payload(encoding, reported.payloads[0].data))
    ]


def _redact_payload(encoding: bytes, data: bytes) -> bytes:
    """Redact credentials in a JSON payload. Other payloads are never decoded and stay unchanged."""
    if encoding != _JSON:
        return data
    try:
        return orjson.dumps(scrub(orjson.loads(data)))
    except orjson.JSONDecodeError:
        return data


def _sanitize_text(reported: str) -> str:
    return scrub_excerpt(reported, MAX_TEXT_CHARS)
