"""An HTTP client that prevents server-side request forgery (SSRF).

The client resolves a host name once, and rejects the request if any of the addresses is forbidden. It then
connects to one of the checked addresses, which defeats DNS rebinding. The Host header and TLS still use the
host name. Redirects and cookies are disabled. With `HTTPS_PROXY`, the proxy is asked for a tunnel to the
checked address.

Source: OWASP, "Server-Side Request Forgery Prevention".
"""

import asyncio
import base64
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Final

import httpcore2
import httpx2

from runlane.clients.egress_policy import (
    DeliveryRejected,
    EgressPolicy,
    ForbiddenEndpoint,
    check_port,
)
from runlane.core.addresses import parse_address
from runlane.core.errors import Invalid
from runlane.core.proxies import Proxy, find_proxy, join_host_port, matches_host
from runlane_sdk._transport.tls import create_ssl_context, ssl_context

type Resolve = Callable[[str, int], Awaitable[Sequence[str]]]
"""A resolver that returns a host's addresses in the order to try them."""

CONNECT_TIMEOUT_S: Final = 5.0
ATTEMPT_TIMEOUT_S: Final = 15.0

MAX_ADDRESSES: Final = 3
"""The number of addresses tried per host."""

RESOLVER_THREADS: Final = 64

MAX_HEADER_BYTES: Final = 64 * 1024
"""The limit on bytes before the response body, including all informational (1xx) responses."""

_HEADER_READ_BYTES: Final = 8 * 1024

_HEADERS: Final = {"User-Agent": "Runlane", "Accept": "*/*", "Accept-Encoding": "identity"}


def open_client(
    policy: EgressPolicy, ca_file: str = "", resolve: Resolve | None = None
) -> httpx2.AsyncClient:
    """Create an HTTP client with SSRF protection, which the caller must close.

    `ca_file` adds trusted CA certificates.

    Raises:
        OSError: `ca_file` is unreadable or contains no certificate.
    """
    context = create_tls_context(ca_file, is_shared=not ca_file)
    return httpx2.AsyncClient(
        transport=GuardedTransport(policy, context, resolve or SystemResolver()),
        # A shared jar would leak cookies between workspaces whose endpoints are on the same host.
        cookies=CookieJar(DefaultCookiePolicy(allowed_domains=[])),
        headers=_HEADERS,
        follow_redirects=False,
        trust_env=False,
        timeout=httpx2.Timeout(ATTEMPT_TIMEOUT_S, connect=CONNECT_TIMEOUT_S),
    )


def create_tls_context(ca_file: str, *, is_shared: bool) -> ssl.SSLContext:
    """Return a verifying context that also trusts `ca_file`. A shared context must not be changed."""
    context = ssl_context() if is_shared else create_ssl_context()
    if ca_file:
        context.load_verify_locations(ca_file)
    return context


class SystemResolver:
    """Resolves host names with `getaddrinfo` in a dedicated thread pool.

    A lookup cannot be cancelled, so slow name servers could otherwise occupy all of asyncio's default
    threads. Concurrent lookups of the same name share one thread.
    """

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(RESOLVER_THREADS, thread_name_prefix="resolve")
        self._lookups: dict[str, asyncio.Future[Sequence[str]]] = {}

    async def __call__(self, host: str, port: int) -> Sequence[str]:
        """Return a host's distinct addresses, or raise `OSError`."""
        lookup = self._lookups.get(host)
        if lookup is None:
            lookup = asyncio.get_running_loop().run_in_executor(self._threads, _resolve_blocking, host, port)
            self._lookups[host] = lookup
            lookup.add_done_callback(lambda _: self._lookups.pop(host, None))
        return await asyncio.shield(lookup)  # one caller's timeout must not cancel the shared lookup


def _resolve_blocking(host: str, port: int) -> Sequence[str]:
    records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in records))


class GuardedTransport(httpx2.AsyncBaseTransport):
    """An HTTP transport with SSRF protection.

    Unencrypted `http` may reach only explicitly allowed networks.
    """

    def __init__(self, policy: EgressPolicy, context: ssl.SSLContext, resolve: Resolve) -> None:
        self._pools = {
            "https": _pool(context, _ProxyBackend(policy, resolve, internal_only=False)),
            "http": _pool(context, GuardedBackend(policy, resolve, internal_only=True)),
        }

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        """Send a request, or raise `DeliveryRejected` if the policy forbids it."""
        url = request.url
        pool = self._pools.get(url.scheme)
        if pool is None or url.userinfo:
            raise DeliveryRejected("The URL must use http or https and must not contain a user name.")
        token = _header_budget.set(_HeaderBudget())
        try:
            response = await pool.handle_async_request(
                httpcore2.Request(
                    method=request.method,
                    url=httpcore2.URL(
                        scheme=url.raw_scheme, host=url.raw_host, port=url.port, target=url.raw_path
                    ),
                    headers=request.headers.raw,
                    content=request.stream,
                    extensions=request.extensions,
                )
            )
        finally:
            _header_budget.reset(token)
        return httpx2.Response(
            response.status,
            headers=response.headers,
            stream=_ResponseStream(response),
            extensions=response.extensions,
        )

    async def aclose(self) -> None:
        for pool in self._pools.values():
            await pool.aclose()


class GuardedBackend(httpcore2.AsyncNetworkBackend):
    """Opens TCP connections for the HTTP client, but only to addresses that integrations may contact.

    With `internal_only`, only explicitly allowed networks can be reached, not the public internet.
    """

    def __init__(self, policy: EgressPolicy, resolve: Resolve, *, internal_only: bool) -> None:
        self._policy = policy
        self._resolve = resolve
        self._internal_only = internal_only
        self._sockets = httpcore2.AnyIOBackend()

    async def connect_tcp(
        self,
        host: str,
        port: int,
        timeout: float | None = None,  # noqa: ASYNC109 # the library's signature
        local_address: str | None = None,
        socket_options: Iterable[httpcore2.SOCKET_OPTION] | None = None,
    ) -> httpcore2.AsyncNetworkStream:
        """Connect to the first allowed address that accepts the connection.

        Raises:
            DeliveryRejected: The port or any of the host's addresses is forbidden.
            httpcore2.ConnectError, httpcore2.ConnectTimeout: No connection could be made.
        """
        timeout_s = CONNECT_TIMEOUT_S if timeout is None else timeout
        try:
            async with asyncio.timeout(timeout_s):
                check_port(port)
                return await self._connect(host, port, timeout_s, socket_options)
        except ForbiddenEndpoint as error:
            raise DeliveryRejected(str(error)) from error
        except TimeoutError as error:
            raise httpcore2.ConnectTimeout(
                f"Could not connect to {host}:{port} within {timeout_s:g} s."
            ) from error

    async def resolve_allowed(self, host: str, port: int) -> Sequence[str]:
        """Return the addresses to try, or raise `DeliveryRejected` if any of the host's is forbidden."""
        addresses = await self._addresses(host, port)
        if not all(self._policy.allows(address, internal_only=self._internal_only) for address in addresses):
            # Naming the address would leak internal DNS data.
            raise DeliveryRejected(
                f"{host} resolves to an address that is not allowed for outgoing requests. "
                "To allow a private network, add it to RUNLANE_OUTBOUND_ALLOWED_NETWORKS."
            )
        await self._reject_platform_servers(host, port, addresses)
        return addresses[:MAX_ADDRESSES]

    async def _addresses(self, host: str, port: int) -> Sequence[str]:
        if parse_address(host) is not None:
            return [host]
        with suppress(OSError, UnicodeError):
            if addresses := await self._resolve(host, port):
                return addresses
        raise httpcore2.ConnectError(f"The endpoint's host name {host} could not be resolved. Check the URL.")

    async def _reject_platform_servers(self, host: str, port: int, addresses: Sequence[str]) -> None:
        """Raise `DeliveryRejected` if the address and port belong to one of Runlane's own servers.

        Checking the network is not enough, because these servers are often inside an allowed private network.
        """
        for own_host in (known for known, known_port in self._policy.platform_servers if known_port == port):
            with suppress(OSError, UnicodeError):  # a server that does not resolve cannot match
                own = [own_host] if parse_address(own_host) else await self._resolve(own_host, port)
                if own_host == host or set(own) & set(addresses):
                    raise DeliveryRejected(
                        f"{host}:{port} is one of Runlane's own servers. Use another endpoint."
                    )

    async def _connect(
        self,
        host: str,
        port: int,
        timeout_s: float,
        socket_options: Iterable[httpcore2.SOCKET_OPTION] | None,
    ) -> httpcore2.AsyncNetworkStream:
        addresses = await self.resolve_allowed(host, port)
        last_error: Exception = httpcore2.ConnectError("The host has no address to connect to.")
        for address in addresses:
            try:
                return _HeaderLimitedStream(
                    await self._sockets.connect_tcp(
                        address, port, timeout_s / len(addresses), socket_options=socket_options
                    )
                )
            except (httpcore2.ConnectError, httpcore2.ConnectTimeout) as error:
                last_error = error
        raise last_error


class _ProxyBackend(GuardedBackend):
    """Opens the connections for HTTPS requests, through the proxy if one applies to the host."""

    async def _connect(
        self, host: str, port: int, timeout_s: float, socket_options: Iterable[httpcore2.SOCKET_OPTION] | None
    ) -> httpcore2.AsyncNetworkStream:
        try:
            proxy = find_proxy(f"https://{join_host_port(host, port)}")
        except Invalid as error:
            raise httpcore2.ConnectError(error.detail) from error
        if proxy is None:
            return await super()._connect(host, port, timeout_s, socket_options)
        is_trusted = parse_address(host) is None and matches_host(self._policy.proxy_hosts, host, port)
        if is_trusted and (host, port) not in self._policy.platform_servers:
            return await self._open_tunnel(proxy, host, port)
        try:
            *others, last = await self.resolve_allowed(host, port)
            for address in others:
                with suppress(httpcore2.ConnectError, TimeoutError):
                    async with asyncio.timeout(timeout_s / (len(others) + 1)):
                        return await self._open_tunnel(proxy, address, port)
            return await self._open_tunnel(proxy, last, port)
        except httpcore2.ConnectError as error:
            raise httpcore2.ConnectError(
                f"{error} If the proxy must resolve {host} itself, add it to RUNLANE_OUTBOUND_PROXY_HOSTS."
            ) from error

    async def _open_tunnel(self, proxy: Proxy, host: str, port: int) -> httpcore2.AsyncNetworkStream:
        """Source: RFC 9110, section 9.3.6."""
        target = join_host_port(host, port)
        url = httpcore2.URL(scheme="http", host=proxy.host, port=proxy.port, target=target)
        headers = [(b"Host", target.encode())]
        if proxy.credentials:
            basic = base64.b64encode(":".join(proxy.credentials).encode())
            headers.append((b"Proxy-Authorization", b"Basic " + basic))
        try:
            stream = _HeaderLimitedStream(await self._sockets.connect_tcp(proxy.host, proxy.port))
        except httpcore2.ConnectError as error:
            raise httpcore2.ConnectError("The proxy is unreachable. Check HTTPS_PROXY.") from error
        connection = httpcore2.AsyncHTTP11Connection(url.origin, stream)  # It closes the stream on errors.
        response = await connection.handle_async_request(httpcore2.Request("CONNECT", url, headers=headers))
        if not 200 <= response.status < 300:
            await stream.aclose()
            raise httpcore2.ConnectError(
                f"The proxy answered HTTP {response.status}. Check its rules and HTTPS_PROXY."
            )
        return stream


@dataclass(slots=True)
class _HeaderBudget:
    """The number of bytes of HTTP headers that may still be read for the current response."""

    remaining: int = MAX_HEADER_BYTES


_header_budget: ContextVar[_HeaderBudget | None] = ContextVar("header_budget", default=None)


class _HeaderLimitedStream(httpcore2.AsyncNetworkStream):
    """A network stream that raises an error if a response's headers exceed `MAX_HEADER_BYTES`.

    Without this limit, a server could keep the HTTP client busy with an endless series of 1xx responses.
    """

    def __init__(self, inner: httpcore2.AsyncNetworkStream) -> None:
        self._inner = inner

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ASYNC109
        budget = _header_budget.get()
        if budget is None:
            return await self._inner.read(max_bytes, timeout)
        data = await self._inner.read(min(max_bytes, _HEADER_READ_BYTES), timeout)
        budget.remaining -= len(data)
        if budget.remaining < 0:
            raise httpcore2.ReadError(f"The response headers exceed {MAX_HEADER_BYTES} bytes.")
        return data

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ASYNC109
        await self._inner.write(buffer, timeout)

    async def aclose(self) -> None:
        await self._inner.aclose()

    async def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> httpcore2.AsyncNetworkStream:
        try:
            return _HeaderLimitedStream(await self._inner.start_tls(ssl_context, server_hostname, timeout))
        except asyncio.CancelledError:
            await self._inner.aclose()  # httpcore closes the connection only after other errors.
            raise

    def get_extra_info(self, info: str) -> object:
        return self._inner.get_extra_info(info)


class _ResponseStream(httpx2.AsyncByteStream):
    def __init__(self, response: httpcore2.Response) -> None:
        self._response = response

    async def __aiter__(self) -> AsyncIterator[bytes]:
        async for part in self._response.aiter_stream():
            yield part

    async def aclose(self) -> None:
        await self._response.aclose()


def _pool(context: ssl.SSLContext, backend: httpcore2.AsyncNetworkBackend) -> httpcore2.AsyncConnectionPool:
    return httpcore2.AsyncConnectionPool(
        ssl_context=context,
        # The senders limit concurrency. A limit here would make fast endpoints wait for slow ones.
        max_connections=None,
        max_keepalive_connections=20,
        keepalive_expiry=5.0,
        network_backend=backend,
    )
