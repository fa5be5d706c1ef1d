"""Strict, size-limited parsing of user-written YAML and JSON documents."""

from collections.abc import Mapping

import orjson
import yaml

from runlane_sdk._values.json_limits import check_complexity
from runlane_sdk._values.strict_yaml import load_yaml


class DocumentError(ValueError):
    """The text is not an acceptable YAML or JSON object."""


def load_document(source: bytes | str, label: str, max_bytes: int) -> Mapping[str, object]:
    """Parse a YAML or JSON object. `label` names the document in error messages.

    Raises:
        DocumentError: The text is too large, is malformed, uses YAML aliases or is not an object.
    """
    if len(source) > max_bytes:
        raise DocumentError(f"The size of {label} must be at most {max_bytes} bytes, but is {len(source)}.")
    try:
        text = source.decode() if isinstance(source, bytes) else source
        document = orjson.loads(text) if text.lstrip().startswith("{") else _load_yaml(text)
        check_complexity(document)
    except (yaml.YAMLError, ValueError, TypeError, RecursionError) as error:  # TypeError: a list as a key
        raise DocumentError(f"The document cannot be read as YAML or JSON: {str(error)[:300]}") from error
    if not isinstance(document, dict):
        raise DocumentError(
            "The document must be an object with keys and values, not a list or a single value."
        )
    return document


def _load_yaml(text: str) -> object:
    # Normalize to JSON: YAML also allows sets, bytes and non-string keys.
    return orjson.loads(orjson.dumps(load_yaml(text), option=orjson.OPT_NON_STR_KEYS))
