"""The codes with which programs color their output and move a terminal's cursor."""

import re
from typing import Final

# Source: ECMA-48. A control sequence, an operating system command such as a link, or a character set.
_ESCAPE_CODE: Final = re.compile(r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b\n]*(?:\x07|\x1b\\)|[()][0-9A-B])")


def strip_escape_codes(text: str) -> str:
    """Remove complete escape codes from a log. Other control characters remain, to be shown by name."""
    return _ESCAPE_CODE.sub("", text)
