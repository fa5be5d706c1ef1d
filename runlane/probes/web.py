"""The probes' HTTP client. It connects to approved addresses, limits size and time, and ignores redirects."""

import asyncio
import codecs
import ssl
import time
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, Self, TypeAlias

import httpx2

from runlane.probes.egress import Egress
from runlane.probes.tls import TlsSession, permissive_context, read_session
from runlane.tools.urls import Url

_GZIP_OR_ZLIB: Final = 32 + zlib.MAX_WBITS
_RAW_DEFLATE: Final = -zlib.MAX_WBITS

Decompressor: TypeAlias = Callable[[bytes, int], bytes]
"""Takes a compressed chunk and the maximum number of bytes to return."""

USER_AGENT: Final = "Mozilla/5.0 (compatible; Runlane)"
MAX_BODY_BYTES: Final = 1024 * 1024
"""Maximum size of a response body after decompression."""

REQUEST_TIMEOUT_S: Final = 15.0
"""Time limit of one request, from connecting to reading the last byte."""

_TIMEOUTS: Final = {"connect": 5.0, "read": 10.0, "write": 5.0, "pool": 10.0}
_CHARSETS: Final = frozenset(
    codecs.lookup(name).name
    for name in (
        *("utf-8", "latin-1", "iso8859-2", "iso8859-5", "iso8859-9", "iso8859-15", "koi8-r", "utf-16"),
        *("cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257"),
        *("shift_jis", "euc_jp", "iso2022_jp", "gbk", "gb2312", "gb18030", "big5", "euc_kr"),
    )
)
_HEADERS: Final = {
    "User-Agent": USER_AGENT,
    "Accept": "*/*",
    "Accept-Encoding": "gzip, deflate",  # the encodings that BoundedBody supports
    "Connection": "keep-alive",
}
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})


class BoundedBody:
    """A buffer for at most `limit` bytes of a body, counted after decompression to stop zip bombs.

    A body with an unsupported Content-Encoding is stored as received.
    """

    def __init__(self, limit: int, encoding: str) -> None:
        self._limit = limit
        self._encoding = encoding.strip().lower()
        self._decompressor: Decompressor | None = None
        if self._encoding in {"gzip", "x-gzip", "deflate"}:
            self._decompressor = zlib.decompressobj(_GZIP_OR_ZLIB).decompress
        self._bytes = bytearray()
        self.is_truncated = False
        """Whether the body exceeded the limit or failed to decompress."""

    def feed(self, chunk: bytes) -> bool:
        """Add a received chunk. Return False when the caller should stop reading."""
        try:
            self._append(chunk if self._decompressor is None else self._inflate(self._decompressor, chunk))
        except zlib.error:
            self.is_truncated = True
        return not self.is_truncated

    def value(self) -> bytes:
        return bytes(self._bytes)

    def _append(self, data: bytes) -> None:
        remaining = self._limit - len(self._bytes)
        self._bytes += data[:remaining]
        self.is_truncated = len(data) > remaining

    def _inflate(self, decompressor: Decompressor, chunk: bytes) -> bytes:
        remaining = self._limit - len(self._bytes) + 1
        try:
            return decompressor(chunk, remaining)
        except zlib.error:
            if self._encoding != "deflate" or self._bytes:
                raise
            # "deflate" means the zlib format, but some servers send raw deflate.
            raw_deflate = zlib.decompressobj(_RAW_DEFLATE).decompress
            self._decompressor = raw_deflate
            return raw_deflate(chunk, remaining)


class NoHttpResponse(Exception):
    """The service is unreachable, too slow or did not send a valid HTTP response."""


@dataclass(frozen=True, slots=True)
class WebResponse:
    """An HTTP response with any status."""

    url: Url
    status: int
    headers: Mapping[str, str]
    """Names are lower-case; repeated headers are joined with commas."""
    cookies: tuple[str, ...]
    """The names of the cookies set."""
    body: bytes
    is_truncated: bool
    elapsed_ms: int
    """The time until the headers arrived."""
    tls: TlsSession | None

    @property
    def content_type(self) -> str:
        """The lower-case media type without parameters, or an empty string."""
        return self.headers.get("content-type", "").partition(";")[0].strip().lower()

    @property
    def is_html(self) -> bool:
        return self.content_type in {"text/html", "application/xhtml+xml"}

    @property
    def text(self) -> str:
        """The body, decoded leniently with its declared charset if supported, otherwise as UTF-8."""
        _, _, charset = self.headers.get("content-type", "").lower().partition("charset=")
        try:
            name = codecs.lookup(charset.partition(";")[0].strip(" \"'")).name
        except (LookupError, ValueError):
            name = "utf-8"
        return self.body.decode(name if name in _CHARSETS else "utf-8", errors="replace")


@dataclass(frozen=True, slots=True)
class ScopedHeaders:
    """Custom headers, which may contain credentials, and the only host and port that may receive them."""

    host: str = ""
    port: int = 0
    headers: Mapping[str, str] = field(default_factory=dict, repr=False)

    def headers_for(self, url: Url) -> Mapping[str, str]:
        return self.headers if (url.host, url.port) == (self.host, self.port) else _NO_HEADERS


_NO_CUSTOM_HEADERS: Final = ScopedHeaders()


class WebClient:
    """The HTTP connections of one job. Hosts that are not in `addresses` are resolved on first use."""

    def __init__(
        self, egress: Egress, addresses: Mapping[str, str], custom: ScopedHeaders = _NO_CUSTOM_HEADERS
    ) -> None:
        self._egress = egress
        self._custom = custom
        self._addresses = dict(addresses)
        self._context = permissive_context()
        # Keyed by host, because hosts that share an address must not share TLS connections.
        self._transports: dict[str, httpx2.AsyncHTTPTransport] = {}

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        for transport in self._transports.values():
            await transport.aclose()

    async def get(
        self, url: Url, max_body: int = MAX_BODY_BYTES, headers: Mapping[str, str] = _NO_HEADERS
    ) -> WebResponse:
        """Send a GET request, retrying once if a kept-alive connection was closed.

        Raises:
            NoHttpResponse: The request failed.
            EgressDenied: The URL is excluded, or the policy forbids all addresses of its host.
            DnsLookupError: The DNS query failed.
        """
        self._egress.check_exclusions(url.host, url.port)
        address = await self._resolve(url.host)
        await self._egress.pace()
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                request = _build_request(url, address, self._custom.headers_for(url), headers)
                return await self._send(request, url, max_body)
        except (httpx2.TransportError, ssl.SSLError, OSError) as error:
            raise NoHttpResponse(f"{url}: {type(error).__name__}: {error}") from error

    async def _send(self, request: httpx2.Request, url: Url, max_body: int) -> WebResponse:
        may_be_reused = url.host in self._transports
        try:
            return await self._exchange(request, url, max_body)
        except (httpx2.ReadError, httpx2.WriteError, httpx2.RemoteProtocolError):
            if not may_be_reused:
                raise
        await self._egress.pace()
        return await self._exchange(request, url, max_body)

    async def _resolve(self, host: str) -> str:
        if host not in self._addresses:
            addresses = await self._egress.resolve(host)
            if not addresses:
                raise NoHttpResponse(f"{host} has no IP address.")
            self._addresses[host] = addresses[0]
        return self._egress.check_address(self._addresses[host])

    async def _exchange(self, request: httpx2.Request, url: Url, max_body: int) -> WebResponse:
        started = time.monotonic()
        response = await self._transport(url.host).handle_async_request(request)
        elapsed_ms = round((time.monotonic() - started) * 1_000)
        try:
            tls = _tls_session(response)
            body = BoundedBody(max_body, response.headers.get("content-encoding", ""))
            async for chunk in response.stream:  # type: ignore[union-attr] # always an async stream
                if not body.feed(chunk):
                    break
        finally:
            await response.aclose()
        return WebResponse(
            url=url,
            status=response.status_code,
            headers={name.lower(): value for name, value in response.headers.items()},
            cookies=tuple(
                cookie.partition("=")[0].strip() for cookie in response.headers.get_list("set-cookie")
            ),
            body=body.value(),
            is_truncated=body.is_truncated,
            elapsed_ms=elapsed_ms,
            tls=tls,
        )

    def _transport(self, host: str) -> httpx2.AsyncHTTPTransport:
        if host not in self._transports:
            self._transports[host] = httpx2.AsyncHTTPTransport(
                verify=self._context,
                trust_env=False,
                limits=httpx2.Limits(max_connections=10, max_keepalive_connections=10, keepalive_expiry=5.0),
            )
        return self._transports[host]


def _build_request(url: Url, address: str, *added: Mapping[str, str]) -> httpx2.Request:
    literal = f"[{address}]" if ":" in address else address
    headers = httpx2.Headers(_HEADERS)
    for extra in added:
        headers.update(extra)  # case-insensitive
    target = f"{url.path}?{url.query}" if url.query else url.path
    return httpx2.Request(
        "GET",
        f"{url.scheme}://{literal}:{url.port}/",
        headers=[("Host", url.authority), *headers.items()],
        extensions={"timeout": _TIMEOUTS, "sni_hostname": url.host, "target": target.encode()},
    )


def _tls_session(response: httpx2.Response) -> TlsSession | None:
    stream = response.extensions.get("network_stream")
    connection = stream.get_extra_info("ssl_object") if stream is not None else None
    return read_session(connection) if connection is not None else None
