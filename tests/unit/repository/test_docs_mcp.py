"""The page for agents has every tool with its scope."""

import re

from api.mcp.tools import TOOLS
from tests.support.paths import ROOT

PAGE = (ROOT / "docs" / "mcp.md").read_text()


def test_every_tool_is_told_with_its_scope() -> None:
    told = dict(re.findall(r"^\| `(\w+)` \|.*\| `([\w:]+)` \|$", PAGE, re.MULTILINE))

    assert told == {name: tool.scope for name, tool in TOOLS.items()}
