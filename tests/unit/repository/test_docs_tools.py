"""Check the tool reference against the tool registry."""

import re

from runlane.scanning.tools import TOOLS, Toolset
from runlane.scanning.tools.adapters import ADAPTERS, required_programs
from tests.support.paths import ROOT

PAGE = (ROOT / "docs/reference/tools.md").read_text()
ROWS = [
    [cell.strip() for cell in line.strip("|").split("|")] for line in PAGE.splitlines() if line[:1] == "|"
]


def code_spans(cell: str) -> set[str]:
    return set(re.findall(r"`([a-z0-9_-]+)`", cell))


def test_reference_lists_every_toolset() -> None:
    documented = {row[0].strip("`"): row for row in ROWS if len(row) == 3}

    for toolset in Toolset:
        tools = {tool.name for tool in TOOLS.values() if tool.toolset is toolset}
        programs = required_programs(toolset)

        assert code_spans(documented[toolset][1]) == tools
        names = {name for program in programs for name in (program.name, *program.aliases)}
        assert code_spans(documented[toolset][2]) == names


def test_reference_lists_every_external_tool_option() -> None:
    documented = {row[0].strip("`"): code_spans(row[3]) for row in ROWS if len(row) == 4}

    assert {name: documented[name] for name in ADAPTERS} == {
        name: set(adapter.schema) for name, adapter in ADAPTERS.items()
    }


def test_reference_lists_execution_modes() -> None:
    documented = {row[0].strip("`"): code_spans(row[2]) for row in ROWS if len(row) == 3}

    for name in ADAPTERS:
        assert name in documented[TOOLS[name].process_mode]
