"""HTTP requests to integrations, with size and time limits.

A request's secrets are masked in error messages and in any response text that is stored.
"""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from ssl import SSLCertVerificationError
from typing import Final
from urllib.parse import quote, urlsplit

import httpcore2
import httpx2

from runlane.alerts.integrations.transports.masking import MASK
from runlane.alerts.integrations.transports.transport import (
    MAX_EXCERPT,
    MAX_RESPONSE_BYTES,
    EndpointUnreachable,
    SendResult,
)
from runlane.clients.egress_policy import DeliveryRejected
from runlane.clients.ssrf_guard import ATTEMPT_TIMEOUT_S
from runlane.core.errors import find_cause
from runlane.core.redaction.scrub import scrub_text

MAX_RETRY_AFTER_S: Final = 86_400.0

EXCERPT_TIMEOUT_S: Final = 3.0
"""How long to wait for a body that is needed only for diagnostics."""

_MIN_SECRET_LENGTH: Final = 4
"""Shorter values are not masked, because they would match ordinary text."""

_MAX_CHUNKS: Final = 4_096
"""The limit on body chunks. Many tiny chunks cost far more CPU than their size suggests."""

_MAX_SCRUBBED: Final = 8 * MAX_EXCERPT
_CONTROL: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")
_SECONDS: Final = re.compile(r"[0-9]+")
_NETWORK_ERRORS: Final = (
    httpx2.HTTPError,
    httpx2.StreamError,
    httpcore2.TimeoutException,
    httpcore2.NetworkError,
    httpcore2.ProtocolError,
    httpcore2.UnsupportedProtocol,
    OSError,
)


@dataclass(frozen=True, slots=True)
class OutboundRequest:
    """An HTTP request. The strings in `sensitive` are masked in errors and in stored response text."""

    method: str
    url: str = field(repr=False)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    body: bytes = field(default=b"", repr=False)
    sensitive: tuple[str, ...] = field(default=(), repr=False)
    max_response_bytes: int = MAX_RESPONSE_BYTES


@dataclass(frozen=True, slots=True)
class OutboundResponse:
    """An HTTP response of any status, with lowercase header names."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    sensitive: tuple[str, ...] = field(default=(), repr=False)
    is_truncated: bool = False

    @property
    def is_success(self) -> bool:
        return 200 <= self.status < 300

    @property
    def excerpt(self) -> str:
        """The beginning of the response body, with secrets masked so that it is safe to store."""
        # A truncated body may end with part of a secret, which masking would not recognize.
        margin = max(map(len, self.sensitive), default=0) if self.is_truncated else 0
        shown = self.body[: max(len(self.body) - 3 * margin, 0)]
        return redact_excerpt(shown.decode("utf-8", errors="replace"), self.sensitive)

    def to_result(self, at: datetime, *, status: int | None = None) -> SendResult:
        """Convert the response to the result of a delivery attempt.

        Pass `status` to override the response's HTTP status. For example, GitHub reports a rate limit as 403,
        which should be handled as 429.
        """
        retry_after_s = parse_retry_after(self.headers.get("retry-after", ""), at)
        return SendResult(status or self.status, retry_after_s, self.excerpt)


@asynccontextmanager
async def attempt_timeout() -> AsyncIterator[asyncio.Timeout]:
    """Limit the time of one delivery attempt. Raises `EndpointUnreachable` if the block takes too long."""
    try:
        async with asyncio.timeout(ATTEMPT_TIMEOUT_S) as timeout:
            yield timeout
    except TimeoutError as error:
        raise EndpointUnreachable(
            f"No response within {ATTEMPT_TIMEOUT_S:g} s from the integration's endpoint."
        ) from error


async def send_request(
    client: httpx2.AsyncClient, request: OutboundRequest, *, status_timeout: asyncio.Timeout | None = None
) -> OutboundResponse:
    """Send one HTTP request, without redirects or retries, and read the response up to a size limit.

    A failure to read the body is an error only if the status is 2xx and `status_timeout` is None. Otherwise,
    the partial body is returned.

    Args:
        status_timeout: The caller's enclosing timeout, if the caller needs only the status code. It is
            disabled once the status arrives, so that a slow body cannot make the request time out.

    Raises:
        EndpointUnreachable: There was no response. The message includes neither path nor headers.
        DeliveryRejected: The SSRF guard blocked the request.
    """
    try:
        response = await client.send(_build_request(client, request), stream=True)
        try:
            if status_timeout is not None and not status_timeout.expired():
                status_timeout.reschedule(None)
            is_optional = status_timeout is not None or not response.is_success
            body, is_truncated = await _read_body(
                response, request.max_response_bytes, is_optional=is_optional
            )
        finally:
            await response.aclose()
    except httpx2.InvalidURL as error:
        raise DeliveryRejected(
            "The integration's endpoint URL is invalid. Correct it in the integration's settings."
        ) from error
    except _NETWORK_ERRORS as error:
        raise EndpointUnreachable(redact_excerpt(describe_error(error), request.sensitive)) from error
    headers = {name.lower(): value for name, value in response.headers.items()}
    return OutboundResponse(response.status_code, headers, body, request.sensitive, is_truncated)


async def post_json(
    client: httpx2.AsyncClient, url: str, body: bytes, sensitive: tuple[str, ...], /, **headers: str
) -> OutboundResponse:
    """Post a JSON body within the time limit of one delivery attempt. Raises the errors of `send_request`."""
    request = OutboundRequest("POST", url, {"Content-Type": "application/json", **headers}, body, sensitive)
    async with attempt_timeout() as timeout:
        return await send_request(client, request, status_timeout=timeout)


def parse_retry_after(text: str, now: datetime) -> float | None:
    """Parse `Retry-After` (RFC 9110 §10.2.3) into a bounded number of seconds, or None if it is invalid."""
    text = text.strip()
    if _SECONDS.fullmatch(text):
        return min(float(text), MAX_RETRY_AFTER_S)
    try:
        moment = parsedate_to_datetime(text)
        wait_s = (moment if moment.tzinfo else moment.replace(tzinfo=UTC)) - now
    except ValueError, OverflowError:
        return None
    return min(max(wait_s.total_seconds(), 0.0), MAX_RETRY_AFTER_S)


def redact_excerpt(text: str, sensitive: tuple[str, ...]) -> str:
    """Truncate text and remove sensitive strings, credentials and control characters. Idempotent."""
    for secret in sorted(sensitive, key=len, reverse=True):
        for form in {secret, quote(secret, safe=""), secret.replace("/", "\\/")}:
            if len(form) >= _MIN_SECRET_LENGTH:
                text = text.replace(form, MASK)
    return _CONTROL.sub(" ", scrub_text(text[:_MAX_SCRUBBED]))[:MAX_EXCERPT].strip()


def _build_request(client: httpx2.AsyncClient, request: OutboundRequest) -> httpx2.Request:
    parts = urlsplit(request.url)
    target = (parts.path or "/") + (f"?{parts.query}" if parts.query else "")
    return client.build_request(
        request.method,
        # The library logs the URL and the path may be a credential, so the path goes in an extension.
        f"{parts.scheme}://{parts.netloc}/",
        headers=request.headers,
        content=request.body or None,
        extensions={"target": target.encode("ascii")},
    )


async def _read_body(response: httpx2.Response, limit: int, *, is_optional: bool) -> tuple[bytes, bool]:
    """Return at most `limit` bytes of the body, and whether it was truncated."""
    body, chunks = bytearray(), 0
    try:
        async with asyncio.timeout(EXCERPT_TIMEOUT_S if is_optional else None):
            async for chunk in response.aiter_raw():
                body += chunk
                chunks += 1
                if len(body) > limit or chunks == _MAX_CHUNKS:
                    return bytes(body[:limit]), True
    except _NETWORK_ERRORS:  # Includes TimeoutError.
        if not is_optional:
            raise
        return bytes(body), True
    return bytes(body), False


def describe_error(error: Exception) -> str:
    if cause := find_cause(error, SSLCertVerificationError):
        return f"The endpoint's certificate is not trusted: {cause.verify_message}"
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
