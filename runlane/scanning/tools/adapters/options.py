"""Validation of the options that a user sets for a scan tool in a step's `config`.

Only options that the tool's adapter declares are accepted. They never reach a program directly: the adapter
builds the command-line arguments from them.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Annotated, Any, Final, Literal

from pydantic import AfterValidator, ConfigDict, Field, TypeAdapter, ValidationError

from runlane.core.addresses import is_allowed, parse_address, parse_networks
from runlane.scanning.tools.exclusions import DenyList, parse_denied, read_denied
from runlane.scanning.tools.headers import read_headers, validate_headers
from runlane.scanning.tools.login_sites import MAX_LOGIN_SITES, parse_login_site
from runlane.scanning.tools.paths import MAX_START_URLS, read_excluded_paths
from runlane.scanning.tools.portlists import parse_ports
from runlane.scanning.tools.urls import parse_url
from runlane_sdk._engine.secret_refs import is_reference
from runlane_sdk._values.validation import field_errors

MAX_PROVIDERS: Final = 100
MAX_KEYS: Final = 10
"""Maximum number of API keys per provider. The tool picks one."""

_PROVIDER: Final = re.compile(r"[a-z0-9][a-z0-9_.-]{0,63}")
_KEY: Final = re.compile(r"[\x21-\x7e]{1,1000}")
"""A valid API key.

It has no whitespace, because subfinder expands words that resemble environment variables.
"""

type OptionType = TypeAdapter[object]
type Schema = Mapping[str, OptionType]


def validate_provider_keys(value: object) -> None:
    """Raise `ValueError` unless the value maps subfinder's data providers to API keys.

    The error message never contains a key.
    """
    if not isinstance(value, Mapping) or not 1 <= len(value) <= MAX_PROVIDERS:
        raise ValueError(
            "Use an object that maps subfinder data providers to their API keys. "
            f"It must have between 1 and {MAX_PROVIDERS} providers"
        )
    for provider, keys in value.items():
        if not isinstance(provider, str) or not _PROVIDER.fullmatch(provider):
            raise ValueError(
                "Use only lower-case letters, digits, underscores, dots and hyphens in provider names"
            )
        if not 1 <= len(_as_list(keys)) <= MAX_KEYS or not all(map(_is_key, _as_list(keys))):
            raise ValueError(
                f"Provider {provider!r} needs 1 to {MAX_KEYS} API keys. A key must not contain whitespace"
            )


def has_literal_key(value: object) -> bool:
    """Return whether subfinder's provider settings contain an API key as plain text.

    References to stored secrets do not count.
    """
    lists = [_as_list(keys) for keys in value.values()] if isinstance(value, Mapping) else []
    return any(isinstance(key, str) for keys in lists for key in keys)


def provider_file(value: object) -> bytes:
    """Return the content of the file that gives subfinder the API keys of its data providers.

    subfinder expects YAML; this returns JSON, which is valid YAML. Returns `b""` if `value` is not a mapping.
    """
    if not isinstance(value, Mapping):
        return b""
    keys = {str(provider): _as_list(entry) for provider, entry in value.items()}
    return json.dumps(keys, separators=(",", ":")).encode()


def _as_list(keys: object) -> list[object]:
    return list(keys) if isinstance(keys, list) else [keys]


def _is_key(key: object) -> bool:
    return is_reference(key) or (isinstance(key, str) and _KEY.fullmatch(key) is not None)


class BadOption(ValueError):
    """An option is invalid. The message names it."""


def strict(annotation: Any) -> OptionType:
    """Return a pydantic validator that accepts only values of the type `annotation`, without coercion."""
    return TypeAdapter(annotation, config=ConfigDict(strict=True, allow_inf_nan=False))


@lru_cache
def integer(low: int, high: int) -> OptionType:
    """Return the pydantic type of a tool option that is an integer from `low` to `high`, inclusive."""
    return strict(Annotated[int, Field(ge=low, le=high)])


@lru_cache
def choice(*allowed: str) -> OptionType:
    """Return the pydantic type of a tool option that is one of the words in `allowed`."""
    return strict(Literal[allowed])


def word_list(*allowed: str) -> OptionType:
    """Return the pydantic type of a tool option that is a list of lower-case words.

    If `allowed` is given, only those words are accepted.
    """
    pattern = "|".join(map(re.escape, sorted(allowed))) or "[a-z0-9][a-z0-9_.-]{0,63}"
    return strict(
        Annotated[list[Annotated[str, Field(pattern=f"^({pattern})$")]], Field(min_length=1, max_length=100)]
    )


def parse_resolver(text: str) -> tuple[str, int]:
    """Split a DNS server's `address:port`, or raise `ValueError`."""
    host, _, port = text.rpartition(":")
    address = host.removeprefix("[").removesuffix("]")
    if parse_address(address) is None or not re.fullmatch("[0-9]{1,5}", port) or not 0 < int(port) <= 65_535:
        raise ValueError("Use an IP address and a port, such as 192.0.2.53:53")
    return address, int(port)


FLAG: Final = strict(bool)
PORTS: Final = strict(Annotated[object, AfterValidator(parse_ports)])
EXCLUDE_PATHS: Final = strict(Annotated[object, AfterValidator(read_excluded_paths)])
START_URLS: Final = strict(
    Annotated[list[Annotated[str, AfterValidator(parse_url)]], Field(max_length=MAX_START_URLS)]
)
HEADERS: Final = strict(Annotated[object, AfterValidator(validate_headers)])
LOGIN_SITES: Final = strict(
    Annotated[list[Annotated[str, AfterValidator(parse_login_site)]], Field(max_length=MAX_LOGIN_SITES)]
)
HEADER_OPTIONS: Final[Schema] = {"headers": HEADERS, "login_sites": LOGIN_SITES}
PROVIDER_KEYS: Final = strict(Annotated[object, AfterValidator(validate_provider_keys)])

COMMON: Final[Schema] = {
    "allow": strict(Annotated[list[str], AfterValidator(lambda cidrs: parse_networks(tuple(cidrs)))]),
    "bound": FLAG,
    "deny": strict(Annotated[object, AfterValidator(read_denied)]),
    "timeout_s": strict(Annotated[float, Field(gt=0, lt=1e6)]),
    "resolver": strict(Annotated[str, AfterValidator(parse_resolver)]),
    "intrusive": FLAG,
}
"""Options that every tool accepts. The platform sets all of them except `resolver` and `intrusive`."""


def schema_errors(
    schema: Schema, config: Mapping[str, object], *, show_values: bool = True
) -> dict[str, str]:
    """Return an error message for each unknown or invalid tool option. A null value selects the default."""
    known = {**COMMON, **schema}
    errors: dict[str, str] = {}
    for name, value in config.items():
        if name not in known:
            errors[name] = f"The tool has no such option; use one of: {', '.join(sorted(known))}"
        elif value is not None:
            try:
                known[name].validate_python(value)
            except ValidationError as error:
                is_public = show_values and known[name] not in (HEADERS, PROVIDER_KEYS)
                errors[name] = next(iter(field_errors(error, show_values=is_public).values()))
    return errors


@dataclass(frozen=True, slots=True, kw_only=True)
class CommonOptions:
    """The validated options of every tool. Those of a particular tool are in `values`."""

    allow: tuple[str, ...] = ()
    """CIDRs that may be contacted in addition to public addresses."""
    resolver: tuple[str, int] | None = None
    """The DNS server's address and port, or None for the system resolver."""
    values: Mapping[str, object] = field(default_factory=dict)
    deny: tuple[str, ...] = ()
    """Excluded names, networks and ports. They take precedence over `allow`."""
    rate_per_s: int | None = None
    """The rate limit in packets, connections or requests per second, if one applies."""
    is_bound: bool = False
    """Whether the worker is bound to an internal network and may contact only `allow`."""

    @property
    def is_intrusive(self) -> bool:
        """Whether the tool may send what is not known to be harmless."""
        return self.values.get("intrusive") is True

    @property
    def denied(self) -> DenyList:
        return parse_denied(self.deny)


class ToolOptions(CommonOptions):
    """The options that all jobs of a program's batch share."""

    def rate(self, name: str, default: int) -> int:
        """Return the value of the option `name`, a rate per second, capped at the job's rate limit if any."""
        configured = self.integer(name, default)
        return configured if self.rate_per_s is None else min(configured, self.rate_per_s)

    def integer(self, name: str, default: int) -> int:
        value = self.values.get(name)
        return value if isinstance(value, int) else default

    def flag(self, name: str, *, default: bool) -> bool:
        value = self.values.get(name)
        return value if isinstance(value, bool) else default

    def words(self, name: str, default: tuple[str, ...] = ()) -> tuple[str, ...]:
        value = self.values.get(name)
        return tuple(str(word) for word in value) if isinstance(value, list) else default

    def headers(self, name: str) -> dict[str, str]:
        """Return the HTTP headers in the option `name`, or an empty mapping if it is not set."""
        return read_headers(self.values.get(name))

    def ports(self, name: str) -> list[int]:
        """Return the sorted ports in the option `name`, or the default ports if the option is not set.

        Ports that are excluded from scanning are left out.
        """
        return sorted(set(parse_ports(self.values.get(name))).difference(self.denied.ports))


def read_options(schema: Schema, raw: Mapping[str, object]) -> ToolOptions:
    """Validate a scan tool's options on the worker, and return them as `ToolOptions`.

    References to secrets must already have been replaced by their values.

    Raises:
        BadOption: An option is unknown or invalid, or names a DNS server that may not be contacted.
    """
    for name, message in schema_errors(schema, raw, show_values=False).items():
        raise BadOption(f"Invalid option '{name}': {message}")
    allow = raw.get("allow")
    allowed = tuple(str(network) for network in allow) if isinstance(allow, list) else ()
    deny = tuple(read_denied(raw.get("deny")))
    resolver = parse_resolver(str(raw["resolver"])) if raw.get("resolver") else None
    is_bound = raw.get("bound") is True
    # The definition's author chooses the resolver, so it is subject to the same rules as any target.
    if resolver and (
        not is_allowed(resolver[0], allowed, is_bound=is_bound) or parse_denied(deny).covers(resolver[0])
    ):
        raise BadOption(
            f"Invalid option 'resolver': {resolver[0]} may not be contacted. "
            "Use a DNS server that is in an allowed network and not excluded."
        )
    return ToolOptions(allow=allowed, resolver=resolver, values=raw, deny=deny, is_bound=is_bound)
