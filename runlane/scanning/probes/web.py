"""The HTTP client of the probes.

It contacts only hosts that the job may scan, limits size and time, and does not follow redirects. It
returns the cookies that come with a redirect, because some sites show no page without them.
"""

import asyncio
import re
import secrets
import socket
import ssl
from collections import defaultdict
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache, partial
from types import MappingProxyType
from typing import Final, NamedTuple, Self

from runlane.core.hosts import format_endpoint
from runlane.scanning.probes.egress import Egress, Scope, target_host
from runlane.scanning.probes.http1 import MAX_HEAD_BYTES, READ_BYTES, ResponseReader
from runlane.scanning.probes.job import BadInput, EgressDenied, ProbeJob, ProbeResult, ProbeTarget
from runlane.scanning.probes.resolver import DnsLookupError
from runlane.scanning.probes.responses import USER_AGENT, Inconclusive, WebRequest, WebResponse
from runlane.scanning.probes.robots import RobotsPolicy
from runlane.scanning.probes.tls import TlsSession, permissive_context, read_session
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS, is_plain, is_private_address
from runlane.scanning.tools.headers import has_credentials
from runlane.scanning.tools.outcomes import INTERRUPTED, JobReason
from runlane.scanning.tools.paths import select_start_urls
from runlane.scanning.tools.urls import MalformedUrl, Url, parse_url

MAX_BODY_BYTES: Final = 1024 * 1024
"""Maximum size of a response body after decompression."""
MAX_SCRIPT_BYTES: Final = 8 * 1024 * 1024

REQUEST_TIMEOUT_S: Final = 15.0
"""Time limit of one request, from sending it to reading the last byte."""

RETRY_DELAY_S: Final = 1.0
"""The pause before repeating a throttled request that has no Retry-After header."""

TIME_BUDGET: Final = 0.85
"""The fraction of a job's timeout after which it stops and reports what it has."""

_MAX_RETRY_DELAY_S: Final = 5
_MAX_FAILED_RETRIES: Final = 3
_MAX_NAMED_PATHS: Final = 5
_MAX_COOKIES: Final = 20
_MAX_HANDSHAKE_BYTES: Final = 8_192
"""The size of the largest page that is parsed to see whether it only sets a cookie and redirects."""
_COOKIE: Final = re.compile(r"[!-:<-~][ -:<-~]{0,4096}")
_THROTTLED: Final = frozenset({429, 503})
_HEADERS: Final = {
    "User-Agent": USER_AGENT,
    "Accept": "*/*",
    "Accept-Encoding": "gzip, deflate",
    "Connection": "keep-alive",
}
_NO_HEADERS: Final[Mapping[str, str]] = MappingProxyType({})
_TLS_REFUSAL: Final = re.compile(r"ALERT|TLSV1_|UNSUPPORTED_PROTOCOL")
"""OpenSSL reasons which show that the peer speaks TLS."""

type OnEvents = Callable[[bytes], Awaitable[bool]]
"""Is given all of an event stream that has arrived so far, and returns whether that is enough."""


class _EnoughEvents(Exception):
    """Ends the reading of an event stream."""


class _Connection(NamedTuple):
    stream: asyncio.StreamReader
    writer: asyncio.StreamWriter
    sock: socket.socket
    address: str
    session: TlsSession | None


class NoHttpResponse(Exception):
    """An error for an HTTP request that got no response, not even a status line."""

    def __init__(
        self, url: Url, detail: str, reason: JobReason = JobReason.UNREACHABLE, *, is_timeout: bool = False
    ) -> None:
        super().__init__(f"No response from {url}: {detail}")
        self.inconclusive = Inconclusive(reason, str(self), is_timeout)


class RequestDropped(NoHttpResponse):
    """The service received the request, then closed the connection or stayed silent."""


class ClosedWithoutResponse(RequestDropped):
    """The service closed the connection cleanly without responding, as nginx does for `return 444`."""


class OtherProtocol(NoHttpResponse):
    """The service accepted the connection but does not speak the URL's protocol."""


def candidate_urls(target: ProbeTarget) -> list[Url]:
    """Return the URLs at which to look for a target's web service, in the order to try them.

    If the target has a URL, only that URL is returned. Otherwise the result is `https://host:port/` followed
    by `http://host:port/`. If `target.tls` is true or false, only the URL with the matching scheme is
    returned.

    Raises:
        BadInput: The target has neither a port nor a valid URL.
    """
    if target.url is None and target.port is None:
        raise BadInput("The web scanner needs a port or a URL, but the job's target has neither.")
    host = target_host(target)
    authority = f"[{host}]" if ":" in host else host
    # Try HTTPS first, because many TLS servers respond to plain HTTP with an HTTP error page.
    schemes = {True: ["https"], False: ["http"], None: ["https", "http"]}[target.tls]
    texts = [target.url] if target.url else [f"{scheme}://{authority}:{target.port}/" for scheme in schemes]
    try:
        return [parse_url(text) for text in texts]
    except MalformedUrl as error:
        raise BadInput(f"The job's target.url is invalid. {error}") from error


def web_result(
    coverage: Mapping[str, object], problem: Inconclusive | None, *, reachable: bool
) -> ProbeResult:
    """Build the result of a finished web scan job.

    `coverage` describes what was scanned. Pass `problem` if something, such as a firewall, may have hidden
    pages from the scan. The result is then marked as incomplete.
    """
    if problem is None:
        return ProbeResult(reachable=reachable, coverage=coverage)
    if problem.reason in (JobReason.INCOMPLETE, JobReason.TOO_SLOW):
        coverage = {**coverage, INTERRUPTED: True}
    return ProbeResult(
        error=problem.detail, reason=problem.reason, complete=False, reachable=reachable, coverage=coverage
    )


class WebClient:
    """An HTTP client for one scan job, used with `async with`.

    Entering the block resolves the target's host name, and raises `EgressDenied` if the job may not contact
    the target. The job's custom headers are sent only to the target's own host and port, and those with
    credentials only over the target's `login_schemes`.
    """

    def __init__(self, job: ProbeJob) -> None:
        self.start = candidate_urls(job.target)[0]
        self.start_urls = list(select_start_urls(job.options.texts("start_urls") or (), self.start))
        """Further pages at which a crawl begins."""
        findings = (self.start.join(each.partition(" ")[2]) for each in job.target.known_findings)
        finding_paths = frozenset(url.path for url in findings if url)
        self.robots = RobotsPolicy([self.start, *self.start_urls], finding_paths)
        for url in self.robots.start_urls:
            self.robots.release(url)
        self.single_responses: dict[Url, WebResponse | None] = {}
        """The response of each directory that robots.txt protects, or None if its only request failed."""
        self.entry_redirects: dict[str, Url] = {}
        """By path, the pages to which the site redirects any visitor, such as its login page."""
        self.withheld: list[str] = []
        """The path of each link, redirect or check that only an intrusive scan requests."""
        self.exclusions = job.options.path_exclusions()
        self.omissions = job.omissions
        self.is_intrusive = job.options.is_intrusive
        self._target = job.target
        self._egress = Egress(job.options)
        self._custom_headers = job.options.headers()
        is_restricted = is_private_address(self.start) or has_credentials(self.select_headers(self.start))
        self.restricted = {"/"} if is_restricted else set[str]()
        """The path prefixes below which a link may be a button, so that no plain link is followed."""
        self._cookies: dict[tuple[str, ...], dict[str, str]] = defaultdict(dict)
        """The values by name, for each host and set of custom headers.

        A cookie that was given for credentials may stand in for them, so it goes only where they go.
        """
        self._cookie_urls: dict[tuple[str, str], Url] = {}
        """By host and name, the first harmless URL that set each cookie with a header."""
        self._context = permissive_context()
        self._loop = asyncio.get_running_loop()
        self._deadline = self._loop.time() + job.options.timeout_s * TIME_BUDGET
        self._idle: dict[str, list[_Connection]] = defaultdict(list)
        self._retry_lock = asyncio.Lock()
        self._failed_retries = 0
        self._scope: Scope | None = None

    async def __aenter__(self) -> Self:
        self._check_path(self.start)
        if address := await self._egress.resolve_target(self._target):
            self._scope = Scope(self._egress, {target_host(self._target): address}, self._target.domain)
            await self._scope.resolve(self.start.host, self.start.port)
        return self

    async def __aexit__(self, *exc_info: object) -> None:
        for connections in self._idle.values():
            for connection in connections:
                connection.writer.transport.abort()

    async def get(
        self,
        url: Url,
        max_body: int = MAX_BODY_BYTES,
        headers: Mapping[str, str] = _NO_HEADERS,
        *,
        method: str = "GET",
        body: str = "",
        is_anonymous: bool = False,
        on_events: OnEvents | None = None,
    ) -> WebResponse:
        """Send a request and return as much of the response as arrives.

        `is_anonymous` leaves out the job's custom headers, which may hold credentials. In header values,
        `{{address}}` stands for the server's IP address and port, `{{host}}` for its name, and `{{domain}}`
        for the target's domain. The body of an event stream is read only if there is `on_events`.

        If the server responds that it is throttling requests, the request may be repeated once after a pause.
        Requests with extra `headers`, such as login attempts, are never repeated.

        Raises:
            NoHttpResponse: The request failed, or the job has run out of time.
            EgressDenied: The URL is excluded, out of scope, or protected by robots.txt.
        """
        self._check_path(url)
        if is_protected := url.origin == self.start.origin and self.robots.protects(url):
            is_allowed = method == "GET" and not headers and self.robots.allows_get(url)
            is_allowed &= not (is_anonymous and self.select_headers(url))
            if is_allowed and (known := self.single_responses.get(url)):
                return known
            if not is_allowed or url in self.single_responses:
                self.withhold_protected(url)
                raise EgressDenied(f"{url} is disallowed by robots.txt.")
            self.single_responses[url] = None
        custom = {} if is_anonymous else self.select_headers(url, headers)
        if "{{address}}" in headers.values() and self._scope is not None:
            address = format_endpoint(await self._scope.resolve(url.host, url.port), url.port)
            headers = {name: value.replace("{{address}}", address) for name, value in headers.items()}
        headers = {
            name: value.replace("{{host}}", url.host).replace("{{domain}}", self._target.domain or url.host)
            for name, value in headers.items()
        }
        cookies = self._cookies[url.host, *custom]
        private = _add_cookies(custom, cookies)
        sources = [self._cookie_urls.get((url.host, name)) for name in cookies]
        request = WebRequest(
            method,
            url,
            headers,
            body,
            _build_request(method, url, body.encode(), {**private, **headers}),
            private_headers=tuple(private),
            cookie_url=next((each for each in sources if each and each.origin == url.origin), None),
            needs_headers=has_credentials(custom) or None in sources,
        )
        send = partial(
            self._send, url, max_body, request, {} if headers or is_anonymous else cookies, on_events
        )
        response = await send()
        if is_protected:
            self.single_responses[url] = response
        if response.status not in _THROTTLED or headers or is_protected:
            return response
        retry_after = response.headers.get("retry-after", "")
        delay_s = int(retry_after) if re.fullmatch("[0-9]{1,9}", retry_after) else RETRY_DELAY_S
        async with self._retry_lock:
            max_delay_s = min(_MAX_RETRY_DELAY_S, self._deadline - self._loop.time())
            if self._failed_retries < _MAX_FAILED_RETRIES and delay_s <= max_delay_s:
                await asyncio.sleep(delay_s)
                response = await send()
                self._failed_retries = self._failed_retries + 1 if response.status in _THROTTLED else 0
        return response

    def select_headers(self, url: Url, added: Mapping[str, str] = _NO_HEADERS) -> Mapping[str, str]:
        """Return the job's custom headers that a request may carry. `added` are its own headers."""
        if not self._custom_headers or (url.host, url.port) != (self.start.host, self.start.port):
            return _NO_HEADERS
        # With another `Host`, the server may pass the request to another site.
        if url.scheme in self._target.login_schemes and "host" not in map(str.lower, added):
            return self._custom_headers
        withheld = self._target.login_headers
        return {name: value for name, value in self._custom_headers.items() if name not in withheld}

    def sends_credentials(self, url: Url) -> bool:
        headers = self.select_headers(url)
        return has_credentials(headers) or any(name in headers for name in self._target.login_headers)

    def may_follow(self, url: Url) -> bool:
        """Return whether the scan may request a URL that a page refers to."""
        is_open = url.path == "/" or not url.path.startswith(tuple(self.restricted))
        return self.is_intrusive or (is_open and is_plain(url) and not self.robots.disallows_link(url))

    def withhold_protected(self, url: Url) -> None:
        """Note that robots.txt has kept a check from a URL, unless its one GET showed it to be missing."""
        if (response := self.single_responses.get(replace(url, query=""))) is None:
            self.withheld.append(url.path)
        elif response.status not in (404, 410):
            self.withheld.append(f"{url.path} (beyond one GET)")

    def add_withheld(self, result: ProbeResult) -> ProbeResult:
        """Return a job's result with a note on the withheld URLs, after that on any other problem."""
        if not (paths := sorted(set(self.withheld))):
            return result
        examples = ", ".join(path[:100] for path in paths[:_MAX_NAMED_PATHS])
        note = f"URLs that were not requested: {len(paths)}, such as {examples}"
        error = f"{result.error} {note}" if result.error else note
        return replace(result, reason=result.reason or JobReason.WITHHELD, error=error)

    async def find_ban(self, response: WebResponse) -> Inconclusive | None:
        """Check whether an error response, such as a 403, means that the site has banned the scanner.

        To find out, other paths on the site are requested. Returns an `Inconclusive` with the reason
        `BLOCKED` if those requests fail too, and None otherwise.
        """
        if not response.is_refusal or await self.serves_other_paths(response.url):
            return None
        detail = f"{response.url.origin} refuses all requests with HTTP {response.status}."
        return Inconclusive(JobReason.BLOCKED, detail)

    async def serves_other_paths(self, url: Url) -> bool:
        """Return whether the site at `url` responds normally to a request for its root or a random path.

        The result is not cached, because a firewall may ban the scanner at any point.
        """
        for path in (f"/{secrets.token_hex(12)}", "/"):
            with suppress(NoHttpResponse, EgressDenied):
                control = await self.get(replace(url, path=path, query=""))
                if not control.is_refusal and control.inconclusive is None:
                    return True
        return False

    def _check_path(self, url: Url) -> None:
        if self.exclusions.covers(url):
            raise EgressDenied(f"{url} is excluded from scanning.")
        if url.port in LISTEN_ONLY_PORTS and url.port != self.start.port and not self.is_intrusive:
            raise EgressDenied(f"Port {url.port} may belong to a device that a request would disturb.")

    async def _send(
        self,
        url: Url,
        max_body: int,
        request: WebRequest,
        cookies: dict[str, str],
        on_events: OnEvents | None,
    ) -> WebResponse:
        if self._idle[url.origin] and self._loop.time() < self._deadline:
            await self._egress.pace()
        if self._loop.time() >= self._deadline:
            self.omissions.add("The job ran out of time. Raise the rate limit, or run fewer checks or pages.")
            raise NoHttpResponse(
                url,
                "The request was not sent, because the scan job reached its time limit.",
                JobReason.INCOMPLETE,
                is_timeout=True,
            )
        if self._idle[url.origin]:
            try:
                return await self._exchange(
                    self._idle[url.origin].pop(), url, request, max_body, cookies, on_events
                )
            except NoHttpResponse as error:
                # The server may have closed the idle connection, or sent more than its Content-Length.
                if isinstance(error.__cause__, TimeoutError):
                    raise
        return await self._exchange(await self._connect(url), url, request, max_body, cookies, on_events)

    async def _connect(self, url: Url) -> _Connection:
        if self._scope is None:
            raise NoHttpResponse(url, "The host has no IP address.", JobReason.UNRESOLVED)
        try:
            async with asyncio.timeout_at(self._deadline):
                address = await self._scope.resolve(url.host, url.port)
                sock = await self._egress.connect(address, url.port)
        except (OSError, DnsLookupError) as error:
            raise NoHttpResponse(url, _describe(error)) from error
        if url.scheme == "http":
            stream, writer = await asyncio.open_connection(sock=sock, limit=MAX_HEAD_BYTES)
            return _Connection(stream, writer, sock, address, None)
        try:
            async with self._timeout(REQUEST_TIMEOUT_S / 2):
                stream, writer = await asyncio.open_connection(
                    sock=sock, limit=MAX_HEAD_BYTES, ssl=self._context, server_hostname=url.host
                )
        except OSError as error:
            if self._target.tls and isinstance(error, TimeoutError):
                raise NoHttpResponse(url, _describe(error)) from error
            if _is_tls_refusal(error) or self._target.tls:
                raise NoHttpResponse(url, _describe(error), JobReason.TLS_REJECTED) from error
            raise OtherProtocol(url, _describe(error)) from error
        session = None if writer.is_closing() else read_session(writer.get_extra_info("ssl_object"))
        return _Connection(stream, writer, sock, address, session)

    def _timeout(self, limit_s: float) -> asyncio.Timeout:
        return asyncio.timeout_at(min(self._deadline, self._loop.time() + limit_s))

    async def _exchange(
        self,
        connection: _Connection,
        url: Url,
        request: WebRequest,
        max_body: int,
        cookies: dict[str, str],
        on_events: OnEvents | None,
    ) -> WebResponse:
        """Send a request and read its response. If that is a redirect, add its cookies to `cookies`."""
        stream, writer, sock, address, session = connection

        def receive() -> Awaitable[bytes]:
            # A server that writes headers and body separately would wait 40 ms for a delayed ACK.
            if reader.status is not None and not writer.is_closing():
                with suppress(AttributeError, OSError):
                    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
            return stream.read(READ_BYTES)

        async def receive_events() -> bytes:
            if (
                on_events
                and reader.is_event_stream
                and (events := reader.body.value())
                and await on_events(events)
            ):
                raise _EnoughEvents
            return await receive()

        reader = ResponseReader(receive_events if on_events else receive)
        started = answered = self._loop.time()
        is_reusable = False
        failure = None
        try:
            if not writer.is_closing():
                writer.write(request.data)
            async with self._timeout(REQUEST_TIMEOUT_S):
                await reader.read_head()
                answered = self._loop.time()
                with suppress(_EnoughEvents):
                    is_reusable = await reader.read_body(max_body, with_events=on_events is not None)
        except (OSError, EOFError, ValueError) as error:
            failure = error
        finally:
            if is_reusable:
                self._idle[url.origin].append(connection)
            else:
                writer.transport.abort()
        if reader.status is None:
            if _is_tls_refusal(failure):  # TLS 1.3 rejects a client only after the handshake.
                raise NoHttpResponse(url, _describe(failure), JobReason.TLS_REJECTED) from failure
            if isinstance(failure, EOFError):
                raise ClosedWithoutResponse(url, _describe(failure)) from failure
            kind = OtherProtocol if isinstance(failure, ValueError) else RequestDropped
            raise kind(url, _describe(failure), is_timeout=isinstance(failure, TimeoutError)) from failure
        response = WebResponse(
            url=url,
            status=reader.status,
            headers=reader.headers,
            cookies=tuple(reader.cookies),
            body=reader.body.value(),
            is_truncated=reader.body.is_truncated or failure is not None,
            elapsed_ms=round((answered - started) * 1_000),
            tls=session,
            error=_describe(failure) if failure else None,
            request=request,
            address=address,
            is_mislabeled=reader.body.is_mislabeled,
        )
        if reader.body.is_truncated and response.is_text:
            self.omissions.add(f"Only the first {max_body} bytes were read. Review the rest by hand.", url)
        if response.redirect or (len(response.body) <= _MAX_HANDSHAKE_BYTES and response.next_url):
            scripted = {} if response.redirect else response.page_redirect.cookies
            for name, value in (reader.cookies | scripted).items():
                if _COOKIE.fullmatch(f"{name}={value}") and (name in cookies or len(cookies) < _MAX_COOKIES):
                    cookies[name] = value
                    may_repeat = not self.is_intrusive or is_plain(url) or url.path in self.entry_redirects
                    is_kept = any(cookies is each for each in self._cookies.values())
                    if name in reader.cookies and is_kept and may_repeat:
                        self._cookie_urls.setdefault((url.host, name), url)
        return response


def _add_cookies(headers: Mapping[str, str], cookies: Mapping[str, str]) -> Mapping[str, str]:
    """Add cookies to a job's custom headers, without replacing any that these already have."""
    if not cookies:
        return headers
    own = [value for name, value in headers.items() if name.lower() == "cookie"]
    taken = {pair.partition("=")[0].strip() for value in own for pair in value.split(";")}
    added = [f"{name}={value}" for name, value in cookies.items() if name not in taken]
    others = {name: value for name, value in headers.items() if name.lower() != "cookie"}
    return {**others, "Cookie": "; ".join([*own, *added])} if added else headers


def _build_request(method: str, url: Url, body: bytes, added: Mapping[str, str]) -> bytes:
    length = {"Content-Length": str(len(body))} if body or method != "GET" else {}
    headers = _format_headers((("Host", url.authority), *added.items(), *length.items()))
    target = f"{url.path}?{url.query}" if url.query else url.path
    return f"{method} {target} HTTP/1.1\r\n{headers}\r\n".encode() + body


@lru_cache(maxsize=256)
def _format_headers(headers: tuple[tuple[str, str], ...]) -> str:
    """Return the lines of the headers, of which the first is `Host`, and of the defaults that they lack."""
    pairs = (headers[0], *_HEADERS.items(), *headers[1:])
    return "".join({name.lower(): f"{name}: {value}\r\n" for name, value in pairs}.values())


def _is_tls_refusal(error: Exception | None) -> bool:
    return isinstance(error, ssl.SSLError) and _TLS_REFUSAL.search(str(error)) is not None


def _describe(error: Exception | None) -> str:
    if isinstance(error, TimeoutError):
        return "The request timed out."
    if isinstance(error, ConnectionRefusedError):
        return "The connection was refused."
    return str(error) or "The connection was closed."
