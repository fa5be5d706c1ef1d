import re
from typing import Annotated, Final, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field

from runlane.events.redaction.scrub import scrub_text

EVENT_SCHEMA_VERSION: Final = 1
"""Version of all payloads, for breaking changes only. Source: Event bridge, The contract."""

MAX_TEXT: Final = 4096
"""Characters of a text in a payload; the rest is cut."""

MAX_ERROR: Final = 2000
"""Characters of an error in a payload; the rest is cut."""

_UNSTORABLE: Final = re.compile("[\x00\ud800-\udfff]")


def _storable(text: str, limit: int) -> str:
    cut = text[:limit]
    return cut if cut.isascii() and "\x00" not in cut else _UNSTORABLE.sub("\ufffd", cut)


def _text(value: object) -> object:
    return _storable(value, MAX_TEXT) if isinstance(value, str) else value


def _error(value: object) -> object:
    # masked before it is cut: half a token may look like none
    return _storable(scrub_text(value), MAX_ERROR) if isinstance(value, str) else value


Text = Annotated[str, BeforeValidator(_text)]
"""Text of outside origin: unstorable characters replaced, cut to `MAX_TEXT`. Never refused."""

ErrorText = Annotated[str, BeforeValidator(_error)]
"""As `Text`, with token-looking words masked, cut to `MAX_ERROR`."""

Count = Annotated[int, Field(ge=0)]
FindingSeverity = Literal["info", "low", "medium", "high", "critical"]


class Payload(BaseModel):
    """Base of all payloads."""

    model_config = ConfigDict(frozen=True, extra="forbid")
