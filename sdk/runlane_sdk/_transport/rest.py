"""The HTTP layer shared by `Client` and the `runlane` command. Its dependencies are imported lazily."""

import json
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Self, TypeVar, cast
from urllib.parse import urlsplit
from uuid import uuid4

from runlane_sdk._tracing import current_traceparent
from runlane_sdk._transport.tls import ssl_context
from runlane_sdk.errors import ApiError, NotConfigured

if TYPE_CHECKING:
    import httpx2

Json = dict[str, object]
Query = Mapping[str, str | int | list[str]]

BodyT = TypeVar("BodyT")

_RETRY_DELAYS_S: Final = (0.2, 0.5, 1.0, 2.0)
_MAX_RATE_LIMIT_WAIT_S: Final = 120
_STREAM_IDLE_TIMEOUT_S: Final = 60.0
"""A stream without data or keep-alives for this long is considered broken."""

_PAGE_SIZE: Final = 200
_DEFAULT_NAMESPACE: Final = "default"
PROFILE_FILE: Final = "cli.json"
STATE_FILE: Final = "state.json"
_LOOPBACK_NAMES: Final = frozenset({"127.0.0.1", "localhost", "::1"})
DEFAULT_STATE_DIR: Final = ".runlane"
HANDLER_MARKER_ENV: Final = "RUNLANE_HANDLERS"
"""Set in handler processes and inherited by their subprocesses."""
NO_TASK_CREDENTIALS: Final = (
    "A task does not use RUNLANE_API_KEY or a saved profile, which may belong to another workspace. It can "
    "use work items and read the inventory without a key. For other requests, use Client(api_url, api_key)."
)


@dataclass(frozen=True, slots=True)
class ClientProfile:
    """Connection details of an installation. Contains credentials, so never print it."""

    api_url: str
    api_key: str
    workspace_id: str = ""
    temporal_ui_url: str = ""
    temporal_namespace: str = _DEFAULT_NAMESPACE
    enrollment_key: str = ""
    """The key that enrolls the local scan worker. Set only by `runlane up`."""


class RestClient:
    """An authenticated API client that raises ApiError on any failure.

    Reads and idempotent writes are retried while the API is unavailable. A rate-limited request is repeated
    after `Retry-After`, for up to two minutes.
    """

    def __init__(self, api_url: str, api_key: str) -> None:
        self._api_url = api_url
        self._api_key = api_key
        # By process id: a fork that used its parent's connections would read other processes' responses.
        self._clients: dict[int, httpx2.Client] = {}

    @property
    def _client(self) -> "httpx2.Client":
        return self._clients.get(os.getpid()) or self._clients.setdefault(os.getpid(), self._open_client())

    def _open_client(self) -> "httpx2.Client":
        import httpx2

        is_local = urlsplit(self._api_url).hostname in _LOOPBACK_NAMES
        return httpx2.Client(
            base_url=self._api_url,
            headers={"Authorization": f"Bearer {self._api_key}"},
            timeout=httpx2.Timeout(30.0, connect=5.0),
            trust_env=not is_local,  # Bypass configured proxies for loopback.
            verify=ssl_context(),
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close this process's connections, as leaving a `with` block does."""
        if client := self._clients.get(os.getpid()):
            client.close()

    def get(self, path: str, query: Query | None = None) -> Json:
        """Fetch one resource or one page from a `path` such as `/v1/runs`, with the `query` parameters."""
        return self.request("GET", path, params=query)

    def post(self, path: str, body: Json | None = None, *, idempotent: bool = False) -> Json:
        """POST a JSON `body` to `path`, and return the response's JSON.

        With `idempotent`, add an Idempotency-Key and retry transient failures.
        """
        return self.request("POST", path, json=body, idempotent=idempotent)

    @contextmanager
    def streamed(
        self, path: str, query: Query | None = None, *, idle_timeout_s: float | None = None
    ) -> Iterator["httpx2.Response"]:
        """GET `path` with the `query` parameters, and stream the body without an overall time limit.

        `idle_timeout_s` limits each silence.

        Raises:
            ApiError: The request was rejected or the connection failed.
        """
        import httpx2

        timeout = httpx2.Timeout(idle_timeout_s or _STREAM_IDLE_TIMEOUT_S, connect=5.0)
        try:
            with closing(self._send("GET", path, stream=True, params=query, timeout=timeout)) as response:
                if not response.is_success:
                    response.read()
                    raise self._convert_error(_response_error(response))
                yield response
        except httpx2.TransportError as error:
            raise self._convert_error(self._unreachable(error)) from error

    def put(self, path: str, body: Json) -> Json:
        """Create or replace the resource at `path` with a JSON `body`, retrying transient failures."""
        return self.request("PUT", path, json=body, idempotent=True)

    def patch(self, path: str, body: Json) -> Json:
        """Update the resource at `path` with the fields in `body`.

        This first fetches the resource's version and sends it as `If-Match`, so the update fails if someone
        else changes the resource in between.
        """
        version = self.get(path)["version"]
        return self.request("PATCH", path, json=body, headers={"If-Match": f'"{version}"'})

    def delete(self, path: str, reason: str | None = None) -> Json:
        """Delete the resource at `path` and return it. `reason` is recorded in the audit log."""
        return self.request("DELETE", path, params=None if reason is None else {"reason": reason})

    def items(self, path: str, query: Query | None = None, limit: int | None = None) -> Iterator[Json]:
        """Yield up to `limit` rows of the collection at `path` that match `query`, following pagination."""
        remaining = limit if limit is not None else 10**9
        params: dict[str, str | int | list[str]] = dict(query or {})
        while remaining > 0:
            page = self.get(path, {**params, "limit": min(remaining, _PAGE_SIZE)})
            rows = cast("list[Json]", page["items"])
            yield from rows
            remaining -= len(rows)
            if page["next"] is None:
                return
            params["after"] = str(page["next"])

    def request(self, method: str, path: str, *, idempotent: bool = False, **options: Any) -> Json:
        """Send a request with any HTTP `method` to `path`, and return the response's JSON object.

        `idempotent` is as for `post`. `options` are those of `httpx2.Client.request`.
        """
        if idempotent:
            options["headers"] = {"Idempotency-Key": str(uuid4()), **options.get("headers", {})}
        return self._request(method, path, options, _json_object, is_repeatable=idempotent or method == "GET")

    def get_text(self, path: str) -> str:
        """Fetch the body at `path` as text, retrying transient failures."""
        return self._request("GET", path, {}, lambda response: response.text, is_repeatable=True)

    def _request(
        self,
        method: str,
        path: str,
        options: Mapping[str, Any],
        read: "Callable[[httpx2.Response], BodyT | None]",
        *,
        is_repeatable: bool,
    ) -> BodyT:
        import httpx2

        delays = list(_RETRY_DELAYS_S) if is_repeatable else []
        while True:
            try:
                response = self._send(method, path, **options)
            except httpx2.TransportError as failure:
                error = self._unreachable(failure)
            else:
                if response.is_success and (body := read(response)) is not None:
                    return body
                error = _response_error(response)
            if not error.retryable or error.status == 429 or not delays:
                raise self._convert_error(error)
            time.sleep(delays.pop(0))

    def _send(self, method: str, path: str, *, stream: bool = False, **options: Any) -> "httpx2.Response":
        """Send a request, waiting and repeating it if it is rate-limited.

        The server does not execute a request that it answers with 429, so even a write can be repeated.
        """
        request = self._client.build_request(method, path, **options)
        if traceparent := current_traceparent():
            request.headers.setdefault("traceparent", traceparent)
        request.read()  # A streamed body could be sent only once.
        remaining_s = _MAX_RATE_LIMIT_WAIT_S
        while (response := self._client.send(request, stream=stream)).status_code == 429:
            header = response.headers.get("retry-after", "")[:9]
            if (wait_s := max(1, int(header)) if header.isdecimal() else 5) > remaining_s:
                break
            response.close()
            self._wait_for_rate_limit(wait_s)
            remaining_s -= wait_s
        return response

    def _wait_for_rate_limit(self, wait_s: int) -> None:
        time.sleep(wait_s)

    def _unreachable(self, error: Exception) -> ApiError:
        detail = f"Cannot reach the API at {self._client.base_url}: {error}"
        if urlsplit(self._api_url).hostname in _LOOPBACK_NAMES:
            detail = f"{detail.rstrip('.')}. If Runlane is stopped, start it with `runlane up`."
        return ApiError(detail)

    def _convert_error(self, error: ApiError) -> Exception:
        """Return the exception to raise for a failed request. Subclasses may use their own type."""
        return error


def _json_object(response: "httpx2.Response") -> Json | None:
    with suppress(ValueError):
        if isinstance(body := response.json(), dict):
            return body
    return None


def _response_error(response: "httpx2.Response") -> ApiError:
    problem = _json_object(response) or {}
    fields = problem.get("fields")
    return ApiError(
        str(
            problem.get("detail") or f"The API returned HTTP {response.status_code} with an unexpected body."
        ),
        status=response.status_code,
        path=response.url.path,
        code=str(problem.get("code", "")),
        request_id=str(problem.get("request_id", "")),
        fields={str(k): str(v) for k, v in fields.items()} if isinstance(fields, dict) else {},
    )


def state_dir() -> Path:
    """Return RUNLANE_STATE_DIR, or else the nearest `.runlane` that has a profile or an installation.

    Above the working directory, only the user's own count. The default is `.runlane` in that directory.
    """
    if configured := os.environ.get("RUNLANE_STATE_DIR"):
        return Path(configured)
    here = Path(DEFAULT_STATE_DIR)
    if not _is_in_use(here):
        for folder in (parent / DEFAULT_STATE_DIR for parent in Path.cwd().parents):
            # Another user's profile could send the requests to that user's server.
            if _is_in_use(folder) and os.name == "posix" and folder.lstat().st_uid == os.getuid():
                return folder
    return here


def _is_in_use(folder: Path) -> bool:
    return any(os.path.exists(folder / name) for name in (PROFILE_FILE, STATE_FILE))


def load_profile() -> ClientProfile:
    """Load the API's URL and key.

    They come from RUNLANE_API_URL and RUNLANE_API_KEY if set, otherwise from the file named by
    RUNLANE_PROFILE, and otherwise from the profile file in the state directory.

    Raises:
        NotConfigured: No readable profile exists, or this process belongs to a task.
    """
    if HANDLER_MARKER_ENV in os.environ:
        raise NotConfigured(NO_TASK_CREDENTIALS)
    url, key = os.environ.get("RUNLANE_API_URL", ""), os.environ.get("RUNLANE_API_KEY", "")
    if url and key:
        return ClientProfile(
            url.rstrip("/"),
            key,
            temporal_ui_url=os.environ.get("RUNLANE_TEMPORAL_UI_URL", ""),
            temporal_namespace=os.environ.get("RUNLANE_TEMPORAL_NAMESPACE") or _DEFAULT_NAMESPACE,
        )
    path = Path(os.environ.get("RUNLANE_PROFILE") or state_dir() / PROFILE_FILE)
    profile = read_profile(path)
    if profile is None:
        raise NotConfigured(
            f"No API is configured: {path} is missing or malformed. Set RUNLANE_API_URL and "
            "RUNLANE_API_KEY, or start Runlane with `runlane up`.",
        )
    return profile


def read_profile(path: Path) -> ClientProfile | None:
    """Read an API URL and key from a JSON file. Return None if the file is missing or malformed."""
    try:
        return ClientProfile(**json.loads(path.read_text()))
    except (FileNotFoundError, NotADirectoryError, ValueError, TypeError):
        return None
    except PermissionError as error:
        raise NotConfigured(f"Cannot read {path}: {error.strerror}.") from error


def parse_sse(chunks: Iterable[bytes]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, ID and data of each server-sent event."""
    found = {"event": "", "id": "", "data": ""}
    for line in _lines(chunks):
        name, _, value = line.partition(": ")
        if name in found:
            found[name] = value
        elif not line:
            yield found["event"], found["id"], found["data"]
            found = {"event": "", "id": "", "data": ""}


def _lines(chunks: Iterable[bytes]) -> Iterator[str]:
    """Split a byte stream into lines at line feeds only, since event data may contain Unicode separators."""
    rest = b""
    for chunk in chunks:
        *lines, rest = (rest + chunk).split(b"\n")
        yield from (line.removesuffix(b"\r").decode() for line in lines)
