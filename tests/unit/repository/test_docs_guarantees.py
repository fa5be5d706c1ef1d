"""The architecture page names tests for each guarantee, and `make test` runs them."""

import re
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.tiers import find_tier, list_core_files

SECTIONS = (ROOT / "docs/concepts/architecture.md").read_text().partition("## Concurrency control")[2]
NAMED_TEST = re.compile(r"`(test_\w+|tests/[\w/]+/test_\w+\.py)`")
TEST_FUNCTION = re.compile(r"def (test_\w+)")
MARKER = re.compile(r"mark\.(\w+)")


def list_core_tests(file: Path) -> list[str]:
    paragraphs = file.read_text().split("\n\n")
    of_module = [name for each in paragraphs if "pytestmark" in each for name in MARKER.findall(each)]
    path = file.relative_to(ROOT).as_posix()
    return [
        name
        for each in paragraphs
        for name in TEST_FUNCTION.findall(each)
        if find_tier(path, [MARKER.findall(each), of_module]) == "core"
    ]


def test_each_guarantee_names_a_test() -> None:
    rows = [line for line in SECTIONS.splitlines() if line.startswith("| ") and "| Tests |" not in line]

    assert rows
    assert [row for row in rows if not NAMED_TEST.search(row)] == []


def test_named_tests_are_in_the_core_tier() -> None:
    available: set[str] = set()
    for file in list_core_files():
        if tests := list_core_tests(file):
            available.update(tests, [str(file.relative_to(ROOT))])

    assert set(NAMED_TEST.findall(SECTIONS)) - available == set()
