"""The REST client for CLI commands, and the profile file that stores the API's URL and key."""

import json
import os
import re
import shlex
import sys
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from functools import cache
from itertools import batched, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast
from urllib.parse import unquote
from uuid import UUID

from runlane.cli.errors import Cause, CommandError, ExitCode, describe_invalid, exit_code_of_status
from runlane.cli.stopped import refuse_if_stopped
from runlane.core.errors import Invalid
from runlane.core.files import write_private
from runlane.core.hosts import parse_range
from runlane.core.names import CONSOLE_PATH, NOTICE_HEADER
from runlane_sdk._transport import rest
from runlane_sdk._transport.rest import (
    PROFILE_FILE,
    ClientProfile,
    Json,
    Query,
    RestClient,
    parse_sse,
    state_dir,
)
from runlane_sdk.errors import ApiError, NotConfigured

if TYPE_CHECKING:
    import httpx2
    from pydantic import TypeAdapter


__all__ = ["PROFILE_FILE", "ClientProfile", "Json", "Query", "parse_sse", "state_dir"]  # From the SDK.

_MIN_SUFFIX_LENGTH: Final = 6
_TARGETS_PER_IMPORT: Final = 2_000
"""This many names of the maximum length fit the default size limit of a request."""

NAMED_COLLECTIONS: Final = frozenset({"connectors", "events", "lanes", "secrets", "steps", "subjects"})
"""The collections whose members are not identified by a UUID."""
_UNPAGED: Final = frozenset(
    {
        "blackouts",
        "declarations",
        "exclusions",
        "members",
        "mutes",
        "pauses",
        "permission-groups",
        "rate-limits",
        "rules",
    }
)
_UNFILTERED: Final = {
    "hosts": {"gone": "true"},
    "services": {"gone": "true"},
    "findings": {"status": "any", "sort": "-created_at"},
}
"""The parameters that make a list include what it hides by default."""

_RESOURCES: Final = {
    "connectors": ("Connector", "config connector list"),
    "definitions": ("Workflow", "workflow list"),
    "exclusions": ("Exclusion", "policy exclusion list"),
    "keys": ("Key", "admin key list"),
    "members": ("Member", "admin member list"),
    "networks": ("Network", "target network list"),
    "publications": ("Publication", "advisory list"),
    "secrets": ("Secret", "config secret list"),
    "sources": ("Source", "target source list"),
    "steps": ("Step", "run show RUN"),
    "work-items": ("Work item", "work list"),
    **{
        f"{noun}s": (noun.capitalize(), f"{noun} list")
        for noun in (
            "finding",
            "host",
            "integration",
            "job",
            "notification",
            "project",
            "run",
            "schedule",
            "target",
            "worker",
        )
    },
}
"""The display name and list command of the collections that commands look things up in."""

_HINTS: Final = {
    "definition.unknown": "runlane workflow list",
    "network.not_found": "runlane target network list",
    "target.address_refused": (
        "runlane admin workspace update WORKSPACE --allow CIDR to allow a private range "
        "(`runlane up` names its workspace `default`), "
        "or choose an internal --network that contains the address. "
        "Cloud metadata addresses can never be allowed"
    ),
}
"""Suggested remedies by API error code."""


class ApiClient(RestClient):
    """The CLI's REST client. It can also look up a resource by its name or the last characters of its ID.

    Every failure is raised as `CommandError`.
    """

    def __init__(self, profile: ClientProfile) -> None:
        super().__init__(profile.api_url, profile.api_key)
        self._profile = profile

    def resolve(self, path: str, text: str) -> str:
        """Convert a user's reference to a resource (`text`) into the resource's full ID.

        `text` is an ID, the last 6 or more characters of an ID, or `@last` for the newest resource. `path` is
        the API path that lists such resources, for example `/v1/runs`. A run also goes by its key, which
        takes precedence over the end of an ID.

        Raises:
            CommandError: No resource matches, or several do.
        """
        with suppress(ValueError):
            return str(UUID(text))
        if path == "/v1/runs" and text != "@last" and (run_id := self.find_run_by_key(text)):
            return run_id
        return match_id(path, text, self.search_ids(path, text))

    def find_run_by_key(self, key: str) -> str | None:
        """Return the ID of the newest run with this key, except those that wait for it."""
        rows = self.items("/v1/runs", {"key": key, "without_waiting": True}, limit=1) if key else ()
        return next((str(row["id"]) for row in rows), None)

    def search_ids(self, path: str, text: str) -> Iterator[object]:
        """Yield the IDs in the list at `path` to which an ID suffix or `@last` may refer."""
        collection = path.rpartition("/")[2]
        if collection in _UNPAGED:
            yield from (row["id"] for row in get_field(self.get(path), "items", list[Json]))
        elif text == "@last":
            yield from (row["id"] for row in self.items(path, _UNFILTERED.get(collection), limit=1))
        elif re.fullmatch(r"[0-9a-f-]{1,36}", suffix := _read_suffix(text)):
            query = {"id_suffix": suffix, **_UNFILTERED.get(collection, {})}
            yield from (row["id"] for row in self.items(path, query, limit=5))

    def resolve_host(self, text: str) -> str:
        """Return the ID of the host given as a host name, address, ID, ID suffix or `@last`."""
        if "." not in text and ":" not in text:
            return self.resolve("/v1/hosts", text)
        address = parse_range(text)
        rows = self.items("/v1/hosts", {"host": text, "gone": "true"}, limit=None if address else 5)
        # An address also lists the names that resolve to it, which must not be deleted or scanned instead.
        ids = [str(row["id"]) for row in rows if parse_range(str(row["value"])) == address]
        if not ids:
            raise _not_found("hosts", text, Cause())
        if len(ids) > 1:
            message = f"Host {text!r} exists in several networks. Specify an ID: {', '.join(ids)}."
            raise CommandError(message, ExitCode.USAGE)
        return ids[0]

    def resolve_name(self, path: str, text: str) -> str:
        """Convert a resource's name or ID (`text`) into its ID.

        `path` is the API path that lists such resources.
        """
        ids = (str(row["id"]) for row in self.items(path, limit=None) if row["name"] == text)
        return next(ids, None) or self.resolve(path, text)

    def resolve_target(self, text: str) -> str:
        """Return the ID of the target given as a domain, address, CIDR, ID, ID suffix or `@last`."""
        if "." not in text and ":" not in text:
            return self.resolve("/v1/targets", text)
        from runlane.scanning.tools.targets import parse_target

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

    def add_targets(self, values: Sequence[str], network: str | None = None) -> Iterator[Json]:
        """Create the targets that do not exist yet, `_TARGETS_PER_IMPORT` per request, and yield them.

        Raises:
            CommandError: A value was rejected. No value of the same request has been created.
        """
        for batch in batched(values, _TARGETS_PER_IMPORT, strict=False):
            text = "\n".join(json.dumps({"value": value}) for value in batch)
            result = self.post("/v1/targets/import", {"text": text, "network": network})
            for error in get_field(result, "errors", list[Json]):
                code, value = str(error["code"]), batch[get_field(error, "line", int) - 1]
                message = f"Target {value!r}: {error['detail']}"
                raise CommandError(message, ExitCode.REFUSED, cause=Cause(code), hint=_HINTS.get(code, ""))
            yield from get_field(result, "created", list[Json])

    def _send(self, method: str, path: str, *, stream: bool = False, **options: Any) -> httpx2.Response:
        response = super()._send(method, path, stream=stream, **options)
        if notice := response.headers.get(NOTICE_HEADER):
            from runlane.cli.output import note  # That module imports this one.

            note(unquote(notice))
        return response

    def _wait_for_rate_limit(self, wait_s: int) -> None:
        print(f"Rate limit reached. Retrying in {wait_s} s.", file=sys.stderr, flush=True)
        super()._wait_for_rate_limit(wait_s)

    def _convert_error(self, error: ApiError) -> CommandError:
        converted = _command_error(error)
        if error.code == "key.permission" and "'platform:" in error.detail:
            key = "RUNLANE_API_KEY=$(runlane admin key create operator --platform --days 1)"
            converted.hint = (
                f"RUNLANE_API_URL={shlex.quote(self._api_url)} {key} runlane {shlex.join(sys.argv[1:])}"
            )
        return converted

    def _unreachable(self, error: Exception) -> ApiError:
        if self._profile.enrollment_key and self._profile == read_profile(state_dir() / PROFILE_FILE):
            refuse_if_stopped()
        return super()._unreachable(error)


def match_id(path: str, text: str, ids: Iterable[object]) -> str:
    """Select one of `ids` as `ApiClient.resolve` does. They are not read if `text` is a full ID."""
    with suppress(ValueError):
        return str(UUID(text))
    known, suffix = sorted(str(each) for each in ids if each), _read_suffix(text)
    matches = known[-1:] if text == "@last" else [each for each in known if each.endswith(suffix)]
    if not matches:
        raise _not_found(path, text, Cause())
    if len(matches) > 1 or (text != "@last" and len(suffix) < _MIN_SUFFIX_LENGTH):
        message = f"The ID suffix {text!r} is too short. Use one of these IDs: {', '.join(matches[:5])}."
        raise CommandError(message, ExitCode.USAGE)
    return matches[0]


def _read_suffix(text: str) -> str:
    return text.lower().removeprefix("…")  # As the console shows it.


def _command_error(error: ApiError) -> CommandError:
    if error.status is None:
        return CommandError(error.detail, ExitCode.UNREACHABLE, hint="runlane doctor")
    exit_code = exit_code_of_status(error.status)
    if error.code in ("request.invalid", "integration.config", "project.rules") and error.fields:
        lines = dict.fromkeys(describe_invalid(*each) for each in error.fields.items())
        return CommandError("\n".join(lines), exit_code, cause=Cause(error.code, error.request_id))
    cause = Cause(error.code, error.request_id, error.fields)
    # "run.not_found" for /v1/runs/ID/cancel refers to the path segment after "runs".
    resource, _, reason = cause.code.partition(".")
    if reason == "not_found" and not cause.fields:
        for collection, value in pairwise(error.path.split("/")):
            is_id = not value.isalpha() or collection in NAMED_COLLECTIONS
            if is_id and collection in _RESOURCES and resource.replace("_", "-") in collection:
                return _not_found(collection, value, cause)
    return CommandError(error.detail, exit_code, cause=cause, hint=_HINTS.get(cause.code, ""))


def _not_found(path: str, value: str, cause: Cause) -> CommandError:
    collection = path.rpartition("/")[2]
    noun, command = _RESOURCES.get(collection, ("ID", f"api GET {path.removeprefix('/v1/')}"))
    return CommandError(
        f"{noun} {value!r} not found.", ExitCode.NOT_FOUND, cause=cause, hint=f"runlane {command}"
    )


def get_field[T](response: Mapping[str, object], name: str, expected: type[T]) -> T:
    """Return a field of an API response. Raise `CommandError` if the value is not of the expected type."""
    try:
        return cast(
            "T", _adapter(cast("Hashable", expected)).validate_python(response.get(name), strict=True)
        )
    except ValueError as error:
        message = f"The API returned an invalid {name!r} field. Check that the CLI and server versions match."
        raise CommandError(message, ExitCode.UNEXPECTED) from error


def as_object(value: object) -> Json:
    """Validate that a response value is a JSON object."""
    return get_field({"object": value}, "object", Json)


@cache
def _adapter(expected: Hashable) -> TypeAdapter[object]:
    from pydantic import TypeAdapter

    return TypeAdapter(cast("type[object]", expected))


def load_profile() -> ClientProfile:
    """Return the configured API URL and key (the profile), or raise CommandError if there is none."""
    try:
        return rest.load_profile()
    except NotConfigured as error:
        raise CommandError(
            error.detail, ExitCode.UNAUTHENTICATED, hint="runlane up, or runlane connect URL"
        ) from error


def console_url(path: str) -> str:
    """Return the URL of a console page, such as `/runs`."""
    origin = os.environ.get("RUNLANE_PUBLIC_URL") or load_profile().api_url
    return f"{origin.rstrip('/')}{CONSOLE_PATH}{path}"


def read_profile(path: Path) -> ClientProfile | None:
    """Read the API URL and key from a profile file, or return None if it is missing or malformed."""
    try:
        return rest.read_profile(path)
    except NotConfigured as error:
        raise CommandError(error.detail, ExitCode.UNAUTHENTICATED) from error


def write_profile(path: Path, profile: ClientProfile) -> None:
    """Atomically write the API URL and key to a profile file that only its owner can read."""
    write_private(path, json.dumps(asdict(profile)).encode())


def open_client() -> ApiClient:
    """Create an API client with the configured URL and key. Use it as a context manager.

    Raises:
        CommandError: No profile is configured.
    """
    return ApiClient(load_profile())
