"""Finds credentials in a step's options, which are stored in plain text and shown to users."""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Final

from runlane_sdk._engine.secret_refs import is_reference
from runlane_sdk.errors import InvalidInput

INLINE_CREDENTIAL_ERROR: Final = (
    "Options must not contain credentials. Refer to a secret with {secret_ref: NAME}."
)
TASK_CREDENTIAL_ERROR: Final = (
    "This looks like a credential, which anyone who reads the run would see. Put it in the environment of "
    "the task's worker. If it is none, rename it or pass it in the run's input."
)
"""Only scan tools can get secrets from Runlane."""

_MAX_PATH: Final = 300
"""The maximum length of an error path; options may be nested thousands of levels deep."""

_HEADER: Final = re.compile(r"\s*([A-Za-z0-9_-]{1,64})\s*:\s*\S")
_INLINE_CREDENTIAL: Final = re.compile(r"-----BEGIN (?!CERTIFICATE-----)|://[^/\s@:]*:[^/\s@]+@")
"""A private key, or a URL with a password."""

_PASSWORD_NAME: Final = re.compile(r"(^|_)(password|passwd|passphrase|pwd)\Z")
_SUSPECT_NAME: Final = re.compile(
    r"secret|token|passw|passphrase|pwd|credential|cert|authorization|bearer|cookie"
    r"|(api|private|access|ssh|signing|encryption).?key",
    re.IGNORECASE,
)


def is_password(name: str, value: object) -> bool:
    """Return whether every server takes a value under this name for a credential."""
    return bool(_PASSWORD_NAME.search(name) and isinstance(value, str) and value)


def may_be_credential(name: str, value: object) -> bool:
    """Return whether a server might take a value under this name for a credential."""
    is_text = isinstance(value, str | list) and bool(value)
    return bool(_SUSPECT_NAME.search(name) and is_text) or bool(_PASSWORD_NAME.search(name) and value)


def find_credentials(value: object, path: str, is_secret: Callable[[str, object], bool]) -> Iterator[str]:
    """Yield the path of each private key, URL with a password, and named value that `is_secret`."""
    left = [(path, value)]
    while left:
        path, value = left.pop()
        if isinstance(value, Mapping) and not is_reference(value):
            inside = [(str(key), f"{path}.{str(key)[:64]}"[:_MAX_PATH], item) for key, item in value.items()]
            yield from (inner for key, inner, item in inside if is_secret(key, item))
            left += [(inner, item) for key, inner, item in inside if not is_secret(key, item)]
        elif isinstance(value, list):
            left += [(f"{path}.{number}"[:_MAX_PATH], item) for number, item in enumerate(value)]
        elif isinstance(value, str):
            header = _HEADER.match(value)
            if _INLINE_CREDENTIAL.search(value) or (
                header and is_secret(header[1], value[header.end() - 1 :])
            ):
                yield path


def refuse_credentials(fields: Mapping[str, str]) -> InvalidInput:
    """Build the error for options whose only problems, by path, are credentials."""
    return InvalidInput(next(iter(fields.values())), code="definition.inline_secret", fields=fields)
