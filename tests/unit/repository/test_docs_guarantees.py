"""The architecture page names tests for each guarantee, and `make test` runs them."""

import re
from pathlib import Path

from tests.support.paths import ROOT
from tests.support.tiers import read_list

SECTIONS = (ROOT / "docs/concepts/architecture.md").read_text().partition("## Concurrency control")[2]
CORE_TIER = read_list("core")
NAMED_TEST = re.compile(r"`(test_\w+|tests/[\w/]+/test_\w+\.py)`")
TEST_FUNCTION = re.compile(r"def (test_\w+)")


def list_core_files() -> list[Path]:
    paths = [ROOT / line for line in CORE_TIER if "::" not in line]
    return [file for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])]


def list_fast_tests(file: Path) -> list[str]:
    """Return the names of the tests that neither their module nor a decorator marks as slow."""
    paragraphs = file.read_text().split("\n\n")
    if any("pytestmark" in each and "mark.slow" in each for each in paragraphs):
        return []
    return [name for each in paragraphs if "mark.slow" not in each for name in TEST_FUNCTION.findall(each)]


def test_each_guarantee_names_a_test() -> None:
    rows = [line for line in SECTIONS.splitlines() if line.startswith("| ") and "| Tests |" not in line]

    assert rows
    assert [row for row in rows if not NAMED_TEST.search(row)] == []


def test_named_tests_are_in_the_core_tier() -> None:
    available = {line.rpartition("::")[2] for line in CORE_TIER if "::" in line}
    for file in list_core_files():
        if tests := list_fast_tests(file):
            available.update(tests, [str(file.relative_to(ROOT))])

    assert set(NAMED_TEST.findall(SECTIONS)) - available == set()
