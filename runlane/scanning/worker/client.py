"""The HTTP client with which a scan worker calls the API.

Calls raise `Refused` or a subclass for permanent errors, and `Unavailable` for transient ones. Every call is
safe to retry. The client uses aiohttp, which needs far less CPU time per request than httpx.
"""

import asyncio
import base64
import hashlib
import io
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from typing import Final, Self

import aiohttp
import orjson
from aiohttp.http import HttpProcessingError
from yarl import URL

from runlane.core import names
from runlane.core.backoff import WIDE_JITTER, Backoff, retry
from runlane.core.errors import (
    Conflict,
    Defect,
    Forbidden,
    Invalid,
    NotFound,
    Refused,
    TooLarge,
    Unauthenticated,
    Unavailable,
)
from runlane.core.proxies import find_proxy
from runlane.scanning import protocol
from runlane.scanning.worker.request_groups import RequestGrouper, Response
from runlane_sdk._transport.tls import ssl_context

_PREFIX: Final = "/v1/worker"
_MAX_CONNECTIONS: Final = 16
"""Pool size, including the control stream."""

_CONNECT_TIMEOUT_S: Final = 5.0
_KEEPALIVE_S: Final = 4.0
"""How long idle connections are kept.

This is shorter than the server's timeout, because a request fails if the server closes its connection.
"""

_TIMEOUT: Final = aiohttp.ClientTimeout(total=30.0, sock_connect=_CONNECT_TIMEOUT_S, sock_read=15.0)
_UPLOAD_TIMEOUT: Final = aiohttp.ClientTimeout(total=240.0, sock_connect=_CONNECT_TIMEOUT_S, sock_read=120.0)
_STREAM_IDLE_TIMEOUT_S: Final = 8.0
"""The silence after which the control stream counts as broken. The API sends a message every 2 s."""

_STREAM_TIMEOUT: Final = aiohttp.ClientTimeout(
    connect=_STREAM_IDLE_TIMEOUT_S, sock_connect=_CONNECT_TIMEOUT_S, sock_read=_STREAM_IDLE_TIMEOUT_S
)
_MAX_STREAM_LINE: Final = 65_536
_MAX_RESPONSE_BYTES: Final = 64 * 1024 * 1024
"""The maximum size of an API response, far above the largest legitimate one (a claim of 100 jobs)."""

_MAX_UNSTREAMED_BYTES: Final = 65_536
"""Larger request bodies are sent in chunks, so that they do not block the event loop."""

MAX_RETRY_DELAY: Final = timedelta(seconds=5)

_ERRORS_BY_STATUS: Final[Mapping[int, type[Refused]]] = {
    401: Unauthenticated,
    403: Forbidden,
    404: NotFound,
    409: Conflict,
    413: TooLarge,
    422: Invalid,
}
_TRANSPORT_ERRORS: Final = (aiohttp.ClientError, HttpProcessingError, OSError)
_RETRYABLE_STATUSES: Final = frozenset({408, 425, 429})


class WorkerApi:
    """A scan worker's HTTP client for calling the API and for uploading results to object storage."""

    def __init__(self, base_url: str, upload_url: str = "") -> None:
        self._url = base_url.rstrip("/") + _PREFIX
        self._upload_url = upload_url.rstrip("/")
        self._proxy = _find_proxy_url(base_url)
        self._http = _open_session(_TIMEOUT)
        # Not headers of the session, because aiohttp would send those to the proxy without encryption.
        self._headers = {"Content-Type": "application/json"}
        self._bucket = _open_session(_UPLOAD_TIMEOUT)
        self._claims, self._results = (
            RequestGrouper(partial(self._post_json, f"/{kind}"), partial(self._post_bulk, f"/bulk-{kind}"))
            for kind in ("claims", "results")
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        # The stack closes all of them, in reverse order, even if the task is cancelled meanwhile.
        async with AsyncExitStack() as stack:
            for resource in (self._bucket, self._http, self._results, self._claims):
                stack.push_async_callback(resource.close)

    async def check_ready(self, timeout_s: float) -> None:
        """Raise `Unavailable` unless the API answers that it is ready."""
        url = f"{self._url.removesuffix(_PREFIX)}/readyz"
        try:
            async with (
                asyncio.timeout(timeout_s),
                self._http.get(url, proxy=self._proxy, allow_redirects=False) as response,
            ):
                if not _is_success(response):
                    raise Unavailable(f"It answered HTTP {response.status}.")
        except (aiohttp.ClientError, TimeoutError) as error:
            raise Unavailable(_describe(error)) from error

    async def check_worker(self, token: str) -> None:
        """Raise `Refused` if the worker with this token is revoked or outdated, or this clock is wrong."""
        self.use_token(token)
        await self._post("/check", {"clock_s": time.time()})

    async def join(self, request: protocol.JoinRequest, credential: str) -> protocol.JoinResponse:
        """Register this worker with the API, using an enrollment key or a worker token as `credential`.

        Later calls are authenticated as that worker.
        """
        body = {**asdict(request), "clock_s": time.time()}
        self.use_token(credential)
        joined = protocol.parse_response(protocol.JoinResponse, await self._post("/join", body))
        self.use_token(joined.token or credential)
        self._headers[names.WORKER_INCARNATION_HEADER] = request.incarnation
        return joined

    async def heartbeat(self, request: protocol.HeartbeatRequest) -> protocol.HeartbeatResponse:
        running = [{"job_id": job_id, "attempt": attempt} for job_id, attempt in request.running]
        body = {"draining": request.is_draining, "running": running}
        body |= {"tools": dict(request.tools) or None, "clock_s": time.time()}
        return protocol.parse_response(protocol.HeartbeatResponse, await self._post("/heartbeat", body))

    async def list_fingerprints(self) -> tuple[Mapping[str, object], ...]:
        response = await self._post("/fingerprints", {})
        return protocol.parse_response(protocol.FingerprintsResponse, response).fingerprints

    async def rotate_token(self) -> str:
        """Request a new token. The old one stays valid until the new one is first used."""
        return protocol.parse_response(protocol.TokenResponse, await self._post("/credential", {})).token

    def use_token(self, token: str) -> None:
        self._headers["Authorization"] = f"Bearer {token}"

    async def claim(self, dispatch_id: str, claim_key: str, slots: int) -> protocol.ClaimedBatch:
        """Ask the API to assign up to `slots` jobs of a batch to this worker.

        `claim_key` is an idempotency key: repeating the request with the same key returns the same jobs.
        """
        body = {"dispatch_id": dispatch_id, "claim_key": claim_key, "slots": slots}
        return protocol.parse_claim(await self._claims.send(orjson.dumps(body)))

    async def stage_results(
        self, header: Mapping[str, object] | bytes, body: bytes | None
    ) -> protocol.StageResponse:
        """Submit job results to the API.

        `header` holds the job outcomes, as a mapping or as encoded JSON. `body` holds the scan records, if
        they are sent in this request.
        """
        request = header if isinstance(header, bytes) else orjson.dumps(header)
        if body is not None:
            request = b'%b,"body":"%b"}' % (request.removesuffix(b"}"), base64.b64encode(body))
        response = await self._results.send(request)
        return protocol.parse_response(protocol.StageResponse, response)

    async def upload(self, dispatch_id: str, body: bytes) -> protocol.StagedObject:
        """Ask the API for a presigned URL, and use it to upload job results to object storage."""
        sha256 = hashlib.sha256(body).hexdigest()
        request = {"dispatch_id": dispatch_id, "size": len(body), "sha256": sha256}
        slot = protocol.parse_response(protocol.UploadSlot, await self._post("/uploads", request))
        try:
            url = URL(slot.url, encoded=True)  # Normalizing it would invalidate the signature.
            headers = {"Host": url.host_port_subcomponent or ""}  # It is signed, wherever the request goes.
            if self._upload_url:
                url = URL(self._upload_url + url.raw_path_qs, encoded=True)
            async with self._bucket.put(
                url,
                data=io.BytesIO(body),
                headers=headers,
                proxy=_find_proxy_url(str(url)),
                allow_redirects=False,
            ) as response:
                pass
        except _TRANSPORT_ERRORS as error:
            raise Unavailable(
                f"Cannot upload a job result, because the object store is unreachable: {_describe(error)}"
            ) from error
        if not _is_success(response):
            # Always retryable: the next attempt requests a new URL, which also fixes an expired signature.
            raise Unavailable(
                f"Uploading a job result to the object store failed with HTTP {response.status}."
            )
        return protocol.StagedObject(slot.key, len(body), sha256)

    async def tail(self, job_id: str, attempt: int, first: int, lines: Sequence[str]) -> None:
        """Send lines of a job's live output to the API. `first` is the number of the first line."""
        await self._post(
            "/tails", {"job_id": job_id, "attempt": attempt, "first": first, "lines": list(lines)}
        )

    async def leave(self) -> None:
        """Tell the API that this worker is shutting down. Call this after all batches have returned."""
        await self._post("/leave", {})

    async def stream(self) -> AsyncIterator[Mapping[str, object]]:
        """Yield the API's control messages for this worker, such as cancellations, until the stream closes.

        Raises:
            Unavailable: The stream failed or timed out.
        """
        try:
            async with self._http.get(
                f"{self._url}/stream",
                headers=self._headers,
                proxy=self._proxy,
                timeout=_STREAM_TIMEOUT,
                allow_redirects=False,
            ) as response:
                if not _is_success(response):
                    body = await asyncio.wait_for(_read_body(response), _STREAM_IDLE_TIMEOUT_S)
                    raise _parse_error(response.status, body)
                rest = b""
                while chunk := await _read_chunk(response):
                    *lines, rest = (rest + chunk).split(b"\n")
                    if len(rest) > _MAX_STREAM_LINE:
                        raise Unavailable(
                            "A message that the API sent to this worker exceeds the limit of "
                            f"{_MAX_STREAM_LINE} bytes."
                        )
                    for line in lines:
                        yield _parse_object(line)
        except _TRANSPORT_ERRORS as error:
            raise Unavailable(
                "This worker cannot receive commands from the API, because the connection failed: "
                f"{_describe(error)}"
            ) from error

    async def _post(self, path: str, body: Mapping[str, object]) -> Response:
        return await self._post_json(path, orjson.dumps(body))

    async def _post_bulk(self, path: str, bodies: Sequence[bytes]) -> Sequence[Response | None]:
        response = await self._post_json(path, b'{"requests":[%b]}' % b",".join(bodies))
        return protocol.parse_response(protocol.BulkResponse, response).responses

    async def _post_json(self, path: str, data: bytes) -> Response:
        content = data if len(data) <= _MAX_UNSTREAMED_BYTES else io.BytesIO(data)
        call = self._http.post(
            self._url + path, data=content, headers=self._headers, proxy=self._proxy, allow_redirects=False
        )
        try:
            async with call as response:
                text = await _read_body(response)
        except _TRANSPORT_ERRORS as error:
            raise Unavailable(f"The API is unreachable: {_describe(error)}") from error
        if not _is_success(response):
            raise _parse_error(response.status, text)
        return _parse_object(text) if text else {}


async def retry_while_unavailable[ResultT](
    call: Callable[[], Awaitable[ResultT]], timeout_s: float
) -> ResultT:
    """Retry a call with exponential backoff while it raises `Unavailable`.

    Raises:
        Unavailable: The timeout has expired.
        Refused: The API rejected the request.
    """
    backoff = Backoff(maximum=MAX_RETRY_DELAY, jitter=WIDE_JITTER)
    return await retry(call, Unavailable, backoff, timeout_s=timeout_s)


def _open_session(timeout: aiohttp.ClientTimeout) -> aiohttp.ClientSession:
    connector = aiohttp.TCPConnector(
        ssl=ssl_context(), limit=_MAX_CONNECTIONS, keepalive_timeout=_KEEPALIVE_S, use_dns_cache=False
    )
    return aiohttp.ClientSession(
        connector=connector,
        timeout=timeout,
        headers={"Accept-Encoding": "identity"},
        auto_decompress=False,  # Compression would bypass the response size limit.
        skip_auto_headers=["Content-Type"],
        cookie_jar=aiohttp.DummyCookieJar(),
    )


def _find_proxy_url(url: str) -> str | None:
    return proxy.url if (proxy := find_proxy(url)) else None


def _is_success(response: aiohttp.ClientResponse) -> bool:
    return 200 <= response.status < 300


def _describe(error: Exception) -> str:
    """Describe a network error without revealing the token or presigned URL that its message may quote."""
    if isinstance(error, aiohttp.ClientHttpProxyError):
        return f"The proxy answered HTTP {error.status}. Check its rules and HTTPS_PROXY."
    return str(error) if isinstance(error, aiohttp.ClientConnectorError) else type(error).__name__


async def _read_chunk(response: aiohttp.ClientResponse) -> bytes:
    # After a malformed chunk, aiohttp drops its own read timeout without waking the reader.
    async with asyncio.timeout(_STREAM_IDLE_TIMEOUT_S):
        return await response.content.readany()


async def _read_body(response: aiohttp.ClientResponse) -> bytes:
    body = bytearray()
    async for chunk in response.content.iter_any():
        body += chunk
        if len(body) > _MAX_RESPONSE_BYTES:
            raise Unavailable(f"The API response exceeds the worker's limit of {_MAX_RESPONSE_BYTES} bytes.")
    return bytes(body)


def _parse_object(text: bytes) -> Mapping[str, object]:
    try:
        value: object = orjson.loads(text)
    except orjson.JSONDecodeError as error:
        raise Unavailable(
            "The API response is not valid JSON. Check that RUNLANE_API_URL points to the Runlane API."
        ) from error
    if not isinstance(value, dict):
        raise Defect(f"Expected a JSON object from the API, but got a value of type {type(value).__name__}.")
    return value


def _parse_error(status: int, body: bytes) -> Refused | Unavailable:
    try:
        problem: object = orjson.loads(body)
    except orjson.JSONDecodeError:
        problem = {}
    fields = problem if isinstance(problem, dict) else {}
    detail = str(fields.get("detail") or f"The API returned HTTP {status}.")
    code = str(fields["code"]) if "code" in fields else None
    if status >= 500 or status in _RETRYABLE_STATUSES:
        return Unavailable(detail, code=code)
    return _ERRORS_BY_STATUS.get(status, Refused)(detail, code=code)
