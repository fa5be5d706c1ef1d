"""References to secrets in scan tool options: `{secret_ref: name}` stands for the secret's value.

The value is filled in only on the host that runs the job.
"""

from collections.abc import Mapping
from typing import Final

REFERENCE: Final = "secret_ref"
MAX_SECRET_NAME: Final = 100


def is_reference(value: object) -> bool:
    """Return whether the value has exactly the form `{secret_ref: name}`."""
    if not isinstance(value, Mapping) or value.keys() != {REFERENCE}:
        return False
    name = value[REFERENCE]
    return isinstance(name, str) and 1 <= len(name) <= MAX_SECRET_NAME


def find_secret_names(value: object) -> frozenset[str]:
    """Return the name in every `{secret_ref: name}` that a JSON value contains, at any depth."""
    found: set[str] = set()
    stack = [value]
    while stack:
        element = stack.pop()
        if isinstance(element, Mapping):
            if is_reference(element):
                found.add(str(element[REFERENCE]))
            else:
                stack += element.values()
        elif isinstance(element, list):
            stack += element
    return frozenset(found)


def resolve_references(value: object, secrets: Mapping[str, str]) -> object:
    """Return a copy of a JSON value with each `{secret_ref: name}` replaced by the secret of that name.

    References to names that are not in `secrets` are left in place.
    """
    if isinstance(value, Mapping):
        if is_reference(value):
            return secrets.get(str(value[REFERENCE]), value)
        return {key: resolve_references(element, secrets) for key, element in value.items()}
    if isinstance(value, list):
        return [resolve_references(element, secrets) for element in value]
    return value
