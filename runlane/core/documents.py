"""Strict, size-limited parsing of user-written YAML and JSON documents."""

from collections.abc import Mapping

import orjson
import yaml

from runlane.core.errors import Invalid
from runlane.core.parsed_text import TOO_DEEP, check_parsed
from runlane_sdk._values.json_limits import check_complexity
from runlane_sdk._values.strict_yaml import load_yaml


class DocumentError(ValueError):
    """The text is not an acceptable YAML or JSON object."""


def load_document(
    source: bytes | str, label: str, max_bytes: int, *, allows_nul: bool = False
) -> Mapping[str, object]:
    """Parse a YAML or JSON object. `label` names the document in error messages.

    `allows_nul` is for a document that is stored as its source, in which a NUL is only an escape.

    Raises:
        DocumentError: The text is too large, is malformed, uses YAML aliases, fails `check_parsed` or is not
            an object.
    """
    if len(source) > max_bytes:
        raise DocumentError(f"The size of {label} must be at most {max_bytes} bytes, but is {len(source)}.")
    try:
        text = source.decode() if isinstance(source, bytes) else source
        parsed = orjson.loads(text) if text.lstrip().startswith("{") else load_yaml(text)
        check_parsed(parsed, allows_nul=allows_nul)
        # Normalize to JSON: YAML also allows sets, bytes and non-string keys.
        document = orjson.loads(orjson.dumps(parsed, option=orjson.OPT_NON_STR_KEYS))
        check_complexity(document)
    except Invalid as error:
        raise DocumentError(error.detail) from error
    except RecursionError as error:
        raise DocumentError(TOO_DEEP) from error
    except (LookupError, AttributeError) as error:  # PyYAML raises these for `!!bool maybe` and the like.
        raise DocumentError(
            "A value does not fit its YAML tag. Correct the value, or remove the tag."
        ) from error
    except (yaml.YAMLError, ValueError, TypeError) as error:  # TypeError: a list as a key
        raise DocumentError(f"The document cannot be read as YAML or JSON: {str(error)[:300]}") from error
    if not isinstance(document, dict):
        raise DocumentError(
            "The document must be an object with keys and values, not a list or a single value."
        )
    return document
