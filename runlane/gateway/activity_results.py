"""Sanitization of the activity results that workers report.

A workflow cannot decode a result with zero or several payloads: its task would fail forever and block the
run. Discarding such a result loses nothing, because job outcomes are stored in the database.
"""

from typing import Final

import orjson
from temporalio.api.common.v1 import Payload, Payloads
from temporalio.api.failure.v1 import Failure

from runlane.events import scrub, scrub_text

MOST_BYTES: Final = 16 * 1024
"""A legitimate batch result is a few hundred bytes."""

MOST_TEXT: Final = 2000

_ENCODING: Final = "encoding"
_JSON: Final = b"json/plain"
_NULL: Final = Payload(metadata={_ENCODING: b"binary/null"})


def result(said: Payloads) -> Payloads:
    """Return exactly one payload: the reported one if it is valid, otherwise null."""
    return Payloads(payloads=_plain(said) or [_NULL])


def details(said: Payloads) -> Payloads:
    """Return at most one payload of heartbeat details."""
    return Payloads(payloads=_plain(said))


def failure(said: Failure) -> Failure:
    """Convert any failure to an application failure without causes or details."""
    kind = said.application_failure_info
    plain = Failure(message=_text(said.message), stack_trace=_text(said.stack_trace))
    plain.application_failure_info.type = kind.type[:MOST_TEXT]
    plain.application_failure_info.non_retryable = kind.non_retryable
    return plain


def _plain(said: Payloads) -> list[Payload]:
    if len(said.payloads) != 1 or len(said.payloads[0].data) > MOST_BYTES:
        return []
    encoding = said.payloads[0].metadata[_ENCODING][:MOST_TEXT]
    return [Payload(metadata={_ENCODING: encoding}, data=_scrubbed(encoding, said.payloads[0].data))]


def _scrubbed(encoding: bytes, data: bytes) -> bytes:
    """Redact credentials in a JSON payload. Other payloads are never decoded and stay unchanged."""
    if encoding != _JSON:
        return data
    try:
        return orjson.dumps(scrub(orjson.loads(data)))
    except orjson.JSONDecodeError:
        return data


def _text(said: str) -> str:
    return scrub_text(said)[:MOST_TEXT]
