"""Downloading of documents, with a size limit and protection against SSRF.

Each failure is reported as either transient (worth retrying) or permanent.
"""

import asyncio
import ssl
import zlib
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from typing import Final
from urllib.parse import urldefrag, urljoin

import httpcore2
import httpx2

from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy, ForbiddenEndpoint
from runlane.clients.ssrf_guard import open_client
from runlane_sdk.errors import PermanentError, TransientError

DOWNLOAD_TIMEOUT_S: Final = 120.0
MAX_REDIRECTS: Final = 5

_CODE: Final = "download.failed"
_NETWORK_ERRORS: Final = (
    httpx2.TransportError,
    httpcore2.NetworkError,
    httpcore2.TimeoutException,
    httpcore2.ProtocolError,
    ssl.SSLError,
)


@asynccontextmanager
async def network_deadline(peer: str, timeout_s: float) -> AsyncIterator[None]:
    """Limit the duration of the network calls in the block, and raise `TransientError` if they fail."""
    try:
        async with asyncio.timeout(timeout_s):
            yield
    except TimeoutError:
        raise TransientError(
            f"{peer} did not finish responding within {timeout_s:g} s.", code=_CODE
        ) from None
    except _NETWORK_ERRORS as error:
        raise TransientError(
            f"{peer} is unreachable: {str(error) or type(error).__name__}", code=_CODE
        ) from None


def require_success(response: httpx2.Response, peer: str) -> None:
    """Raise `TransientError` for the statuses 408, 429 and 5xx, and `PermanentError` for others but 200."""
    status, retry_after = response.status_code, response.headers.get("retry-after", "")
    if status in (408, 429) or status >= 500:
        delay = timedelta(seconds=int(retry_after[:6]) if retry_after.isdecimal() else 0)
        raise TransientError(f"{peer} returned HTTP {status}.", code=_CODE, delay=delay)
    if status != 200:
        raise PermanentError(f"{peer} returned HTTP {status}. Check the URL and access rights.", code=_CODE)


async def read_body(response: httpx2.Response, peer: str, max_bytes: int) -> bytes:
    """Read the body of a streamed response.

    Raises:
        TransientError: The status is 408, 429 or 5xx.
        PermanentError: It is any other status but 200, or the body is too large or badly compressed.
    """
    require_success(response, peer)
    body = bytearray()
    async for chunk in response.aiter_raw():
        body += chunk
        if len(body) > max_bytes:
            break
    # Some servers compress even if not asked to.
    if len(body) <= max_bytes and response.headers.get("content-encoding") == "gzip":
        try:
            body = bytearray(zlib.decompressobj(wbits=31).decompress(body, max_bytes + 1))
        except zlib.error as error:
            raise PermanentError(f"{peer} sent invalid gzip data.", code=_CODE) from error
    if len(body) > max_bytes:
        raise PermanentError(f"{peer} sent more than the limit of {max_bytes} bytes.", code=_CODE)
    return bytes(body)


async def download(url: str, policy: EgressPolicy, ca_file: str, max_bytes: int) -> bytes:
    """Download a document. See `read_body` for the errors."""
    async with open_url(url, policy, ca_file) as response:
        return await read_body(response, "The server", max_bytes)


@asynccontextmanager
async def open_url(
    url: str,
    policy: EgressPolicy,
    ca_file: str,
    peer: str = "The server",
    timeout_s: float = DOWNLOAD_TIMEOUT_S,
) -> AsyncIterator[httpx2.Response]:
    """Stream the response to a GET. A redirect is followed only if `policy` allows its destination."""
    try:
        async with network_deadline(peer, timeout_s), open_client(policy, ca_file) as client:
            for _ in range(MAX_REDIRECTS + 1):
                policy.validate_url(url)
                async with client.stream("GET", url, timeout=httpx2.Timeout(60, connect=10)) as response:
                    if not response.has_redirect_location:
                        yield response
                        return
                    url = urldefrag(urljoin(url, response.headers["location"])).url
    except (ForbiddenEndpoint, DeliveryRejected) as error:
        raise PermanentError(
            f"Downloading this URL is not allowed. {error}", code="download.forbidden"
        ) from None
    raise PermanentError(f"The server redirected more than {MAX_REDIRECTS} times.", code=_CODE)
