"""The guard: resolves, judges every answer, and connects to the address that was judged.

A name that leads to one address that may not be contacted is refused as a whole, and is never resolved again
between judging and connecting. Host and SNI keep the name. No redirect, no proxy, no cookie.
Source: OWASP, Server-Side Request Forgery Prevention.
"""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass
from http.cookiejar import CookieJar, DefaultCookiePolicy
from typing import Final, TypeAlias

import httpcore2
import httpx2

from runlane.integrations.transports.egress_policy import EgressPolicy, ForbiddenEndpoint, check_port
from runlane.integrations.transports.transport import ATTEMPT_TIMEOUT_S, CONNECT_TIMEOUT_S, DeliveryRejected
from runlane.tools.addresses import parse_address

Resolve: TypeAlias = Callable[[str, int], Awaitable[Sequence[str]]]
"""Addresses of a name, in the order in which they are tried."""

MAX_ADDRESSES: Final = 3
"""Addresses of one name that are tried."""

RESOLVER_THREADS: Final = 64
"""Names that are resolved at once."""

MAX_HEADER_BYTES: Final = 64 * 1024
"""Bytes that come before the body of an answer, with all answers that only announce it (1xx)."""

_HEADER_READ_BYTES: Final = 8 * 1024

_HEADERS: Final = {"User-Agent": "Runlane", "Accept": "*/*", "Accept-Encoding": "identity"}


def open_client(
    policy: EgressPolicy, ca_file: str = "", resolve: Resolve | None = None
) -> httpx2.AsyncClient:
    """A client whose every connection passes the guard. Close it when the process ends.

    `ca_file`: certificates of authorities that are trusted besides those of the system.

    Raises:
        OSError: the file cannot be read, or holds no certificate (`ssl.SSLError` is one).
    """
    context = httpx2.create_ssl_context(trust_env=False)
    if ca_file:
        context.load_verify_locations(ca_file)
    return httpx2.AsyncClient(
        transport=GuardedTransport(policy, context, resolve or SystemResolver()),
        # one jar would carry what one workspace's endpoint sets to that of another on the same host
        cookies=CookieJar(DefaultCookiePolicy(allowed_domains=[])),
        headers=_HEADERS,
        follow_redirects=False,
        trust_env=False,
        timeout=httpx2.Timeout(ATTEMPT_TIMEOUT_S, connect=CONNECT_TIMEOUT_S),
    )


class SystemResolver:
    """Addresses as this host's resolver gives them, each once.

    It has threads of its own: a call of the system cannot be stopped, and names whose servers do not answer
    would hold up everything else that is done in threads. Each name is asked for once at a time, so that such
    a name takes one thread, however often it is tried.
    """

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(RESOLVER_THREADS, thread_name_prefix="resolve")
        self._lookups: dict[str, asyncio.Future[Sequence[str]]] = {}

    async def __call__(self, host: str, port: int) -> Sequence[str]:
        """Resolves one name.

        Raises:
            OSError: it leads nowhere, or nobody says.
        """
        lookup = self._lookups.get(host)
        if lookup is None:
            lookup = asyncio.get_running_loop().run_in_executor(self._threads, _resolve_blocking, host, port)
            self._lookups[host] = lookup
            lookup.add_done_callback(lambda _: self._lookups.pop(host, None))
        return await asyncio.shield(lookup)  # who has waited long enough leaves it to the others


def _resolve_blocking(host: str, port: int) -> Sequence[str]:
    records = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return list(dict.fromkeys(str(sockaddr[0]) for *_, sockaddr in records))


class GuardedTransport(httpx2.AsyncBaseTransport):
    """HTTP over connections that the guard makes; plain `http` to the allowed networks only."""

    def __init__(self, policy: EgressPolicy, context: ssl.SSLContext, resolve: Resolve) -> None:
        self._pools = {
            "https": _pool(context, GuardedBackend(policy, resolve, internal_only=False)),
            "http": _pool(context, GuardedBackend(policy, resolve, internal_only=True)),
        }

    async def handle_async_request(self, request: httpx2.Request) -> httpx2.Response:
        """One request.

        Raises:
            Rejected: the guard does not let it out.
        """
        url = request.url
        pool = self._pools.get(url.scheme)
        if pool is None or url.userinfo:
            raise DeliveryRejected("neither https nor http, or with a user in the address")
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
        """Closes all connections."""
        for pool in self._pools.values():
            await pool.aclose()


class GuardedBackend(httpcore2.AsyncNetworkBackend):
    """Connections to judged addresses. `is_inside`: only to those of the allowed networks."""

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
        """A connection to the first judged address that takes one.

        Raises:
            Rejected: one of the addresses, or the port, may not be contacted.
            httpcore2.ConnectError, httpcore2.ConnectTimeout: no connection.
        """
        timeout_s = CONNECT_TIMEOUT_S if timeout is None else timeout
        try:
            async with asyncio.timeout(timeout_s):
                addresses = await self._resolve_allowed(host, port)
                return await self._connect_first(addresses, port, timeout_s, socket_options)
        except TimeoutError as error:
            raise httpcore2.ConnectTimeout("no connection in time") from error

    async def _resolve_allowed(self, host: str, port: int) -> Sequence[str]:
        try:
            check_port(port)
        except ForbiddenEndpoint as error:
            raise DeliveryRejected(str(error)) from error
        addresses = await self._addresses(host, port)
        if not all(self._policy.allows(address, internal_only=self._internal_only) for address in addresses):
            # which address it is tells what our resolver knows of the inside
            raise DeliveryRejected(f"{host} leads to an address that may not be contacted")
        await self._reject_platform_servers(host, port, addresses)
        return addresses[:MAX_ADDRESSES]

    async def _addresses(self, host: str, port: int) -> Sequence[str]:
        if parse_address(host) is not None:
            return [host]
        try:
            addresses = await self._resolve(host, port)
        except (OSError, UnicodeError) as error:
            raise httpcore2.ConnectError("its name leads to no address") from error
        if not addresses:
            raise httpcore2.ConnectError("its name leads to no address")
        return addresses

    async def _reject_platform_servers(self, host: str, port: int, addresses: Sequence[str]) -> None:
        """Our own servers often stand in networks that are allowed; they are known by address and port."""
        for own_host in (known for known, known_port in self._policy.platform_servers if known_port == port):
            with suppress(OSError, UnicodeError):  # what has no address now cannot be what was resolved
                own = [own_host] if parse_address(own_host) else await self._resolve(own_host, port)
                if own_host == host or set(own) & set(addresses):
                    raise DeliveryRejected(f"{host}:{port} is a server of the platform")

    async def _connect_first(
        self,
        addresses: Sequence[str],
        port: int,
        timeout_s: float,
        socket_options: Iterable[httpcore2.SOCKET_OPTION] | None,
    ) -> httpcore2.AsyncNetworkStream:
        last_error: Exception = httpcore2.ConnectError("no connection")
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


@dataclass(slots=True)
class _HeaderBudget:
    """What is left of the bytes that may come before the body of the answer that is waited for."""

    remaining: int = MAX_HEADER_BYTES


_header_budget: ContextVar[_HeaderBudget | None] = ContextVar("awaited", default=None)


class _HeaderLimitedStream(httpcore2.AsyncNetworkStream):
    """A connection that ends when too much comes before a body.

    The library reads answers that only announce another one without end, and each costs more than its bytes.
    """

    def __init__(self, inner: httpcore2.AsyncNetworkStream) -> None:
        self._inner = inner

    async def read(self, max_bytes: int, timeout: float | None = None) -> bytes:  # noqa: ASYNC109
        """As the library's; raises `httpcore2.ReadError` when the room is used up."""
        budget = _header_budget.get()
        if budget is None:
            return await self._inner.read(max_bytes, timeout)
        data = await self._inner.read(min(max_bytes, _HEADER_READ_BYTES), timeout)
        budget.remaining -= len(data)
        if budget.remaining < 0:
            raise httpcore2.ReadError("too much before the body of its answer")
        return data

    async def write(self, buffer: bytes, timeout: float | None = None) -> None:  # noqa: ASYNC109
        """As the library's."""
        await self._inner.write(buffer, timeout)

    async def aclose(self) -> None:
        """As the library's."""
        await self._inner.aclose()

    async def start_tls(
        self,
        ssl_context: ssl.SSLContext,
        server_hostname: str | None = None,
        timeout: float | None = None,  # noqa: ASYNC109
    ) -> httpcore2.AsyncNetworkStream:
        """As the library's; what is read by TLS is bound likewise."""
        return _HeaderLimitedStream(await self._inner.start_tls(ssl_context, server_hostname, timeout))

    def get_extra_info(self, info: str) -> object:
        """As the library's."""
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
        # whoever sends bounds how much at once; a bound here would have endpoints wait for slower ones
        max_connections=None,
        max_keepalive_connections=20,
        keepalive_expiry=5.0,
        network_backend=backend,
    )
