"""Tools are found by their declarations, and nothing else names them."""

import ast
import re
from pathlib import Path

import pytest

from runlane.core.errors import Defect
from runlane.core.outcomes import Outcome
from runlane.scanning.catalog import TOOLS
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools import Category, find_tools
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.tools.workloads import scans_port_list
from runlane.scanning.worker.address_pinning import EarlyOutcome, apply_job_options, pin_address
from tests.support.paths import ROOT
from tests.support.scanner.program_jobs import ADAPTERS, first_command

NAMES = re.compile(rf"(?<![a-z])(?:{'|'.join(TOOLS.keys() - set(Category))})(?![a-z])")
PORT_SCANNERS = [name for name in ADAPTERS if scans_port_list(TOOLS[name])]
DECLARATION = """
from dataclasses import replace
from runlane.scanning.tools.adapters import httpx
TOOL = replace(httpx.TOOL, name="added")
"""


def find_names(source: str) -> list[str]:
    """Return the tool names in a module's identifiers and strings. Comments and docstrings do not count."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            node.value = ast.Constant(None)
    code = ast.unparse(tree).replace("httpx2", "")  # A library
    return NAMES.findall(re.sub("(?<=[a-z])(?=[A-Z])", " ", code).lower())


@pytest.mark.parametrize("package", ["registry", "inventory", "reports"])
def test_only_the_built_in_definitions_name_tools(package: str) -> None:
    found = {
        str(path.relative_to(ROOT)): names
        for path in (ROOT / "runlane" / package).rglob("*.py")
        if (names := find_names(path.read_text()) + NAMES.findall(path.stem))
    }
    found.pop("runlane/registry/definitions/builtin.py", None)

    assert found == {}, "Declare the behavior in the `Tool`, or derive it from the category."


@pytest.mark.parametrize(
    "source",
    ["x == 'nmap'", "f\"{x} WHERE id ^@ 'nmap:'\"", "from a.nmap_xml import b", "NMAP_S = 1", "NmapReader()"],
)
def test_names_are_noticed_in_any_form(source: str) -> None:
    assert find_names(source) == ["nmap"]


def test_new_module_is_found_unless_it_repeats_a_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for package in ("first_tools", "second_tools"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "added.py").write_text(DECLARATION)
    monkeypatch.syspath_prepend(tmp_path)

    assert list(find_tools("first_tools")) == ["added"]
    with pytest.raises(Defect, match="second tool named 'added'"):
        find_tools("first_tools", "second_tools")


def test_every_tool_with_results_has_something_to_find_in_the_lab() -> None:
    assert {tool.category for tool in TOOLS.values() if tool.lab is None} == {Category.BENCH}


@pytest.mark.parametrize("name", PORT_SCANNERS)
def test_port_scanner_gets_only_its_part_of_the_ports(name: str) -> None:
    job = ClaimedJob("job", 1, {"ports": "4097-8192", "deny": [":5000"]})

    options = apply_job_options(ToolOptions(values={"ports": "1-65535"}), job)

    assert "4097-4999,5001-8192" in first_command(name, options=options).argv


@pytest.mark.parametrize("name", PORT_SCANNERS)
async def test_part_whose_ports_are_all_excluded_is_skipped(name: str) -> None:
    job = ClaimedJob("job", 1, {"host": "127.0.0.1", "ports": "4097", "deny": [":4097"]})

    pinned = await pin_address(job, ADAPTERS[name], ToolOptions(allow=("127.0.0.0/8",)))

    assert isinstance(pinned, EarlyOutcome)
    assert pinned.outcome is Outcome.SKIPPED
