"""Check the MCP guide against the registered tools."""

import re

from api.mcp.tools import TOOLS
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/guides/mcp.md").read_text()


def test_guide_lists_every_tool_with_its_permission() -> None:
    documented = dict(re.findall(r"^\| `(\w+)` \|.*\| `([\w:]+)` \|$", PAGE, re.MULTILINE))

    assert documented == {name: tool.permission for name, tool in TOOLS.items()}
