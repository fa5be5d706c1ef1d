"""The base model and field types of event payloads."""

import re
from typing import Annotated, Final, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from runlane.core.redaction.scrub import scrub_excerpt

EVENT_SCHEMA_VERSION: Final = 1
"""Increased only for breaking changes to a payload. Source: event bridge specification, "The contract"."""

MAX_TEXT_LENGTH: Final = 4096
MAX_ERROR_LENGTH: Final = 2000

_ERROR_NAME: Final = re.compile(r"[\w.-]{1,100}")
_UNSTORABLE: Final = re.compile("[\x00\ud800-\udfff]")


def _storable(text: str, limit: int) -> str:
    cut = text[:limit]
    return cut if cut.isascii() and "\x00" not in cut else _UNSTORABLE.sub("\ufffd", cut)


def _text(value: object) -> object:
    return _storable(value, MAX_TEXT_LENGTH) if isinstance(value, str) else value


def _error(value: object) -> object:
    return (
        _storable(scrub_excerpt(value, MAX_ERROR_LENGTH), MAX_ERROR_LENGTH)
        if isinstance(value, str)
        else value
    )


def _error_name(value: object) -> object:
    return value if isinstance(value, str) and _ERROR_NAME.fullmatch(value) else None


Text = Annotated[str, BeforeValidator(_text)]
"""Untrusted text. Unstorable characters are replaced and long values are truncated, never rejected."""

ErrorText = Annotated[str, BeforeValidator(_error)]
"""Like `Text`, but with credentials masked and a lower length limit. Only for errors that Runlane words."""

ErrorName = Annotated[str | None, BeforeValidator(_error_name)]
"""An error's class name or code. Free text becomes null, because it may hold a secret in any encoding."""

Count = Annotated[int, Field(ge=0)]
FindingSeverity = Literal["info", "low", "medium", "high", "critical"]


class Payload(BaseModel):
    # Validators are built on first use, because each process publishes only a few event types.
    model_config = ConfigDict(frozen=True, extra="forbid", defer_build=True)
