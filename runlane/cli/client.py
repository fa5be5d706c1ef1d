"""REST client for CLI commands, and the profile that holds its URL and API key."""

import json
import os
import shlex
import time
from collections.abc import Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from itertools import pairwise
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Final, Self, TypeVar, cast
from urllib.parse import urlsplit
from uuid import UUID, uuid4

from runlane.cli.errors import Cause, CommandError, ExitCode, exit_code_of_status
from runlane.core import names
from runlane.core.errors import Invalid
from runlane.core.files import write_private

if TYPE_CHECKING:
    import httpx2
    from pydantic import TypeAdapter

T = TypeVar("T")
Json = dict[str, object]
Query = Mapping[str, str | int | list[str]]

_RETRY_DELAYS_S: Final = (0.2, 0.5, 1.0, 2.0)
_STREAM_IDLE_TIMEOUT_S: Final = 60.0
"""A stream without data or keep-alives for this long is considered broken."""

_PAGE_SIZE: Final = 200
_MIN_SUFFIX_LENGTH: Final = 6
_SEARCH_LIMIT: Final = 1_000

_RESOURCES: Final = {
    "blackouts": ("Blackout window", "blackout list"),
    "config-profiles": ("Configuration profile", "config-profile list"),
    "dead-letters": ("Dead letter", "dlq list"),
    "deliveries": ("Delivery", "integration deliveries INTEGRATION"),
    "job-limits": ("Job limit", "limit list"),
    "mutes": ("Mute", "notification mutes"),
    "rate-limits": ("Rate limit", "rate list"),
    "rules": ("Notification rule", "notification rule list"),
    "steps": ("Step", "run show RUN"),
    "target-groups": ("Target group", "group list"),
    "work-items": ("Work item", "work list"),
}
"""Display name and list command of the collections for which the path does not imply them."""

_HINTS: Final = {
    "definition.unknown": "runlane definition list",
    "group.not_found": "runlane group list",
    "network.not_found": "runlane network list",
    "target.not_found": "runlane target list",
    "target.address_refused": (
        "runlane workspace update WORKSPACE --allow CIDR to allow a private range (`runlane up` names its "
        "workspace `default`), or choose an internal --network that contains the address. "
        "Cloud metadata addresses can never be allowed"
    ),
}
"""Suggested remedies by API error code."""
PROFILE_FILE: Final = "cli.json"
DEFAULT_STATE_DIR: Final = ".runlane"


@dataclass(frozen=True, slots=True)
class ClientProfile:
    """Connection details of an installation. Contains credentials, so never print it."""

    api_url: str
    api_key: str
    workspace_id: str = ""
    temporal_ui_url: str = ""
    temporal_namespace: str = names.TEMPORAL_NAMESPACE
    enrollment_key: str = ""
    """The key that enrolls the local scan worker. Set only by `runlane up`."""


class ApiClient:
    """An authenticated API client that raises CommandError on any failure.

    Reads and idempotent writes are retried while the API is unavailable.
    """

    def __init__(self, profile: ClientProfile) -> None:
        import httpx2

        is_local = urlsplit(profile.api_url).hostname in {"127.0.0.1", "localhost", "::1"}
        self._client = httpx2.Client(
            base_url=profile.api_url,
            headers={"Authorization": f"Bearer {profile.api_key}"},
            timeout=httpx2.Timeout(30.0, connect=5.0),
            trust_env=not is_local,  # Bypass configured proxies for loopback.
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._client.close()

    def get(self, path: str, query: Query | None = None) -> Json:
        """Fetch one resource or one page."""
        return self._call(_Request("GET", path, query=query))

    def post(self, path: str, body: Json | None = None, *, idempotent: bool = False) -> Json:
        """Send a POST. With `idempotent`, add an Idempotency-Key and retry transient failures."""
        return self._call(_Request("POST", path, body=body, idempotent=idempotent))

    @contextmanager
    def streamed(self, path: str, query: Query | None = None) -> Iterator["httpx2.Response"]:
        """Stream a response body without an overall time limit.

        Raises:
            CommandError: The request was rejected or the connection failed.
        """
        import httpx2

        timeout = httpx2.Timeout(_STREAM_IDLE_TIMEOUT_S, connect=5.0)
        try:
            with self._client.stream("GET", path, params=query, timeout=timeout) as response:
                if not response.is_success:
                    response.read()
                    raise _response_error(response)
                yield response
        except httpx2.TransportError as error:
            raise self._unreachable(error) from error

    def put(self, path: str, body: Json) -> Json:
        """Create or replace a resource, retrying transient failures."""
        return self._call(_Request("PUT", path, body=body, idempotent=True))

    def patch(self, path: str, body: Json) -> Json:
        """Update a resource with If-Match, so that a concurrent change fails the request."""
        found = self.get(path)
        return self._call(_Request("PATCH", path, body=body, version=str(found["version"])))

    def delete(self, path: str, reason: str | None = None) -> Json:
        """Delete a resource and return it. `reason` is recorded in the audit log."""
        return self._call(_Request("DELETE", path, query=None if reason is None else {"reason": reason}))

    def items(self, path: str, query: Query | None = None, limit: int | None = None) -> Iterator[Json]:
        """Yield up to `limit` rows of a collection, following pagination."""
        remaining = limit if limit is not None else 10**9
        params: dict[str, str | int | list[str]] = dict(query or {})
        while remaining > 0:
            page = self.get(path, {**params, "limit": min(remaining, _PAGE_SIZE)})
            rows = get_field(page, "items", list[Json])
            yield from rows
            remaining -= len(rows)
            if page["next"] is None:
                return
            params["after"] = str(page["next"])

    def resolve(self, path: str, text: str) -> str:
        """Resolve an ID, `@last` or a unique ID suffix of at least 6 characters in a collection.

        Raises:
            CommandError: No resource matches, or several do.
        """
        with suppress(ValueError):
            return str(UUID(text))
        ids = [str(row["id"]) for row in self.items(path, limit=1 if text == "@last" else _SEARCH_LIMIT)]
        matches = ids if text == "@last" else [each for each in ids if each.endswith(text.lower())]
        if not matches:
            raise _not_found(path, text, Cause())
        if len(matches) > 1 or (text != "@last" and len(text) < _MIN_SUFFIX_LENGTH):
            message = f"The ID suffix {text!r} is too short. It matches: {', '.join(matches[:5])}."
            raise CommandError(message, ExitCode.USAGE)
        return matches[0]

    def resolve_name(self, path: str, text: str) -> str:
        """Resolve a resource by name, falling back to `resolve`."""
        ids = (str(row["id"]) for row in self.items(path, limit=_SEARCH_LIMIT) if row["name"] == text)
        return next(ids, None) or self.resolve(path, text)

    def resolve_target(self, text: str) -> str:
        """Resolve a target by its domain, address or CIDR, or by anything that `resolve` accepts."""
        if "." not in text and ":" not in text:
            return self.resolve("/v1/targets", text)
        from runlane.tools.targets import parse_target

        value = text
        with suppress(Invalid):  # Only normalize; the API decides which addresses are allowed.
            value = parse_target(text, ("0.0.0.0/0", "::/0")).value
        ids = [str(row["id"]) for row in self.items("/v1/targets", {"value": value}, limit=5)]
        if not ids:
            hint = f"runlane target create {shlex.quote(value)}"
            raise CommandError(f"Target {text!r} not found.", ExitCode.NOT_FOUND, hint=hint)
        if len(ids) > 1:
            message = f"Target {text!r} exists in several networks. Specify an ID: {', '.join(ids)}."
            raise CommandError(message, ExitCode.USAGE)
        return ids[0]

    def _call(self, request: "_Request") -> Json:
        delays = list(_RETRY_DELAYS_S) if request.idempotent or request.method == "GET" else []
        while True:
            outcome = self._attempt(request)
            if not isinstance(outcome, CommandError):
                return outcome
            is_transient = (
                outcome.exit_code is ExitCode.UNREACHABLE or outcome.cause.code == names.IN_FLIGHT_CODE
            )
            if not is_transient or not delays:
                raise outcome
            time.sleep(delays.pop(0))

    def _attempt(self, request: "_Request") -> Json | CommandError:
        import httpx2

        headers = {"Idempotency-Key": request.key} if request.idempotent else {}
        if request.version is not None:
            headers["If-Match"] = f'"{request.version}"'
        try:
            response = self._client.request(
                request.method, request.path, params=request.query, json=request.body, headers=headers
            )
        except httpx2.TransportError as error:
            return self._unreachable(error)
        return as_object(response.json()) if response.is_success else _response_error(response)

    def _unreachable(self, error: "httpx2.TransportError") -> CommandError:
        message = f"Cannot reach the API at {self._client.base_url}: {error}"
        return CommandError(message, ExitCode.UNREACHABLE, hint="runlane doctor")


@dataclass(frozen=True, slots=True)
class _Request:
    method: str
    path: str
    query: Query | None = None
    body: Json | None = None
    idempotent: bool = False
    version: str | None = None
    """The resource version to send in If-Match."""
    key: str = field(default_factory=lambda: str(uuid4()))
    """The idempotency key, reused by every retry."""


def _response_error(response: "httpx2.Response") -> CommandError:
    exit_code = exit_code_of_status(response.status_code)
    try:
        problem = response.json()
    except ValueError:
        problem = None
    if not isinstance(problem, dict):
        return CommandError(f"The API returned HTTP {response.status_code}.", exit_code)
    fields = problem.get("fields")
    cause = Cause(
        code=str(problem.get("code", "")),
        request_id=str(problem.get("request_id", "")),
        fields={str(k): str(v) for k, v in fields.items()} if isinstance(fields, dict) else {},
    )
    # "run.not_found" for /v1/runs/ID/cancel refers to the path segment after "runs".
    resource, _, reason = cause.code.partition(".")
    if reason == "not_found" and not cause.fields:
        for collection, value in pairwise(response.url.path.split("/")):
            is_id = not value.isalpha() or collection in {"connectors", "secrets", "steps"}
            if is_id and resource.replace("_", "-").removesuffix("y") in collection:
                return _not_found(collection, value, cause)
    return CommandError(
        str(problem.get("detail", "")), exit_code, cause=cause, hint=_HINTS.get(cause.code, "")
    )


def _not_found(path: str, value: str, cause: Cause) -> CommandError:
    collection = path.rpartition("/")[2]
    singular = collection.removesuffix("s")
    noun, command = _RESOURCES.get(collection, (singular.capitalize(), f"{singular} list"))
    return CommandError(
        f"{noun} {value!r} not found.", ExitCode.NOT_FOUND, cause=cause, hint=f"runlane {command}"
    )


def get_field(response: Mapping[str, object], name: str, expected: type[T]) -> T:
    """Return a field of an API response, or raise CommandError if it has another type."""
    try:
        return cast(
            "T", _adapter(cast("Hashable", expected)).validate_python(response.get(name), strict=True)
        )
    except ValueError as error:
        message = f"The API response has an invalid {name!r}. Check that the CLI and server versions match."
        raise CommandError(message, ExitCode.UNEXPECTED) from error


def as_object(value: object) -> Json:
    """Validate that a response value is a JSON object."""
    return get_field({"object": value}, "object", Json)


@cache
def _adapter(expected: Hashable) -> "TypeAdapter[object]":
    from pydantic import TypeAdapter

    return TypeAdapter(cast("type[object]", expected))


def state_dir() -> Path:
    """Return RUNLANE_STATE_DIR, or `.runlane` in the working directory."""
    return Path(os.environ.get("RUNLANE_STATE_DIR") or DEFAULT_STATE_DIR)


def load_profile() -> ClientProfile:
    """Use RUNLANE_API_URL and RUNLANE_API_KEY, else RUNLANE_PROFILE, else the state directory.

    Raises:
        CommandError: No readable profile exists.
    """
    url, key = os.environ.get("RUNLANE_API_URL", ""), os.environ.get("RUNLANE_API_KEY", "")
    if url and key:
        return ClientProfile(
            url.rstrip("/"),
            key,
            temporal_ui_url=os.environ.get("RUNLANE_TEMPORAL_UI_URL", ""),
            temporal_namespace=os.environ.get("RUNLANE_TEMPORAL_NAMESPACE") or names.TEMPORAL_NAMESPACE,
        )
    path = Path(os.environ.get("RUNLANE_PROFILE") or state_dir() / PROFILE_FILE)
    profile = read_profile(path)
    if profile is None:
        raise CommandError(
            f"No API is configured in {path}. Set RUNLANE_API_URL and RUNLANE_API_KEY, or start Runlane.",
            ExitCode.UNAUTHENTICATED,
            hint="runlane up",
        )
    return profile


def read_profile(path: Path) -> ClientProfile | None:
    """Read a profile file, or return None if it is missing or malformed."""
    try:
        return ClientProfile(**json.loads(path.read_text()))
    except (FileNotFoundError, NotADirectoryError, ValueError, TypeError):
        return None
    except PermissionError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.", ExitCode.UNAUTHENTICATED) from error


def write_profile(path: Path, profile: ClientProfile) -> None:
    """Write a profile atomically, readable only by its owner."""
    write_private(path, json.dumps(asdict(profile)).encode())


def open_client() -> ApiClient:
    """Create a client for the current profile. Use it as a context manager.

    Raises:
        CommandError: No profile is configured.
    """
    return ApiClient(load_profile())


def parse_sse(lines: Iterator[str]) -> Iterator[tuple[str, str, str]]:
    """Yield the name, ID and data of each server-sent event."""
    found = {"event": "", "id": "", "data": ""}
    for line in lines:
        name, _, value = line.partition(": ")
        if name in found:
            found[name] = value
        elif not line:
            yield found["event"], found["id"], found["data"]
            found = {"event": "", "id": "", "data": ""}
