"""One request and its answer, within bounds; nothing of it that is kept holds what the request hides."""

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

from runlane.events import scrub_text
from runlane.integrations.transports.masking import MASK
from runlane.integrations.transports.transport import (
    ATTEMPT_TIMEOUT_S,
    MAX_EXCERPT,
    MAX_RESPONSE_BYTES,
    DeliveryRejected,
    EndpointUnreachable,
    SendResult,
)

MAX_RETRY_AFTER_S: Final = 86_400.0
"""Longest wait that an endpoint may ask for."""

_MIN_SECRET_LENGTH: Final = 4
"""Characters from which a text is masked: shorter ones are everywhere."""

_MAX_CHUNKS: Final = 4_096
"""Parts that an answer is read in: each costs the process more than the bytes of a small one."""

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
    """What is sent. `sensitive`: texts of it that stand in no error, log line or excerpt."""

    method: str
    url: str = field(repr=False)
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)
    body: bytes = field(default=b"", repr=False)
    sensitive: tuple[str, ...] = field(default=(), repr=False)
    max_response_bytes: int = MAX_RESPONSE_BYTES


@dataclass(frozen=True, slots=True)
class OutboundResponse:
    """What came back, of whatever status. `headers`: names in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    sensitive: tuple[str, ...] = field(default=(), repr=False)
    is_truncated: bool = False
    """Whether there was more of the body than was read."""

    @property
    def is_success(self) -> bool:
        """Whether it was taken: a redirect is not followed and is a failure."""
        return 200 <= self.status < 300

    @property
    def excerpt(self) -> str:
        """The start of the body as text that may be kept."""
        # where the body is cut, half of something hidden may stand, which would not be known for it
        margin = max(map(len, self.sensitive), default=0) if self.is_truncated else 0
        shown = self.body[: len(self.body) - 3 * margin]
        return redact_excerpt(shown.decode("utf-8", errors="replace"), self.sensitive)

    def to_result(
        self, at: datetime, *, status: int | None = None, ticket_ref: str | None = None
    ) -> SendResult:
        """What is told of it; `status` where the answer means another one than it says."""
        return SendResult(
            status or self.status,
            parse_retry_after(self.headers.get("retry-after", ""), at),
            self.excerpt,
            ticket_ref,
        )


@asynccontextmanager
async def attempt_timeout() -> AsyncIterator[None]:
    """Bounds all that one attempt does.

    Raises:
        Unreachable: it took longer.
    """
    try:
        async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
            yield
    except TimeoutError as error:
        raise EndpointUnreachable(f"no answer within {ATTEMPT_TIMEOUT_S:g} s") from error


async def send_request(client: httpx2.AsyncClient, request: OutboundRequest) -> OutboundResponse:
    """Sends one request and reads its answer up to the bound. Follows nothing, tries nothing again.

    Raises:
        Unreachable: no answer; the text tells neither path nor headers.
        Rejected: the guard does not let it out.
    """
    try:
        response = await client.send(_build_request(client, request), stream=True)
        try:
            body, is_truncated = await _read_body(response, request.max_response_bytes)
        finally:
            await response.aclose()
    except httpx2.InvalidURL as error:
        raise DeliveryRejected("not an address that can be sent to") from error
    except _NETWORK_ERRORS as error:
        raise EndpointUnreachable(redact_excerpt(_describe_error(error), request.sensitive)) from error
    headers = {name.lower(): value for name, value in response.headers.items()}
    return OutboundResponse(response.status_code, headers, body, request.sensitive, is_truncated)


def parse_retry_after(text: str, now: datetime) -> float | None:
    """Seconds that a `Retry-After` asks for, never negative, bounded; None if it says nothing readable.

    Source: RFC 9110 §10.2.3, both forms.
    """
    text = text.strip()
    if _SECONDS.fullmatch(text):
        return min(float(text), MAX_RETRY_AFTER_S)
    try:
        moment = parsedate_to_datetime(text)
        wait_s = (moment if moment.tzinfo else moment.replace(tzinfo=UTC)) - now
    except (ValueError, OverflowError):
        return None
    return min(max(wait_s.total_seconds(), 0.0), MAX_RETRY_AFTER_S)


def redact_excerpt(text: str, sensitive: tuple[str, ...]) -> str:
    """The start of a text without what is hidden, credentials and control characters. Idempotent."""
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
        # the library logs the URL of a request, and a path may be a credential: it goes beside it
        f"{parts.scheme}://{parts.netloc}/",
        headers=request.headers,
        content=request.body or None,
        extensions={"target": target.encode("ascii")},
    )


async def _read_body(response: httpx2.Response, limit: int) -> tuple[bytes, bool]:
    """The body up to a bound, and whether there was more."""
    body, chunks = bytearray(), 0
    async for chunk in response.aiter_raw():
        body += chunk
        chunks += 1
        if len(body) > limit or chunks == _MAX_CHUNKS:
            return bytes(body[:limit]), True
    return bytes(body), False


def _describe_error(error: Exception) -> str:
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, SSLCertVerificationError):
            return f"its certificate is not trusted: {cause.verify_message}"
        cause = cause.__cause__ or cause.__context__
    return f"{type(error).__name__}: {error}" if str(error) else type(error).__name__
