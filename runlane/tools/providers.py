import json
import re
from collections.abc import Mapping
from typing import Final

from runlane.core.secret_refs import is_reference

MAX_PROVIDERS: Final = 100
MAX_KEYS: Final = 10
"""Per provider. The tool picks one."""

_PROVIDER: Final = re.compile(r"[a-z0-9][a-z0-9_.-]{0,63}")
_KEY: Final = re.compile(r"[\x21-\x7e]{1,1000}")
"""Excludes whitespace, because subfinder expands words that resemble environment variables."""


def validate_provider_keys(value: object) -> None:
    """Raise `ValueError`, without quoting a key, unless the value maps provider names to keys."""
    if not isinstance(value, Mapping) or not 1 <= len(value) <= MAX_PROVIDERS:
        raise ValueError(f"Use an object with 1 to {MAX_PROVIDERS} providers")
    for provider, keys in value.items():
        if not isinstance(provider, str) or not _PROVIDER.fullmatch(provider):
            raise ValueError("Use only lower-case letters, digits and _.- in provider names")
        if not 1 <= len(_as_list(keys)) <= MAX_KEYS or not all(map(_is_key, _as_list(keys))):
            raise ValueError(f"Give provider {provider!r} 1 to {MAX_KEYS} keys without whitespace")


def has_literal_key(value: object) -> bool:
    """Return whether the option contains a literal key instead of a secret reference."""
    lists = [_as_list(keys) for keys in value.values()] if isinstance(value, Mapping) else []
    return any(isinstance(key, str) for keys in lists for key in keys)


def provider_file(value: object) -> bytes:
    """Return subfinder's provider configuration as JSON, which is valid YAML. Empty if there are no keys."""
    if not isinstance(value, Mapping):
        return b""
    keys = {str(provider): _as_list(entry) for provider, entry in value.items()}
    return json.dumps(keys, separators=(",", ":")).encode()


def _as_list(keys: object) -> list[object]:
    return list(keys) if isinstance(keys, list) else [keys]


def _is_key(key: object) -> bool:
    return is_reference(key) or (isinstance(key, str) and _KEY.fullmatch(key) is not None)
