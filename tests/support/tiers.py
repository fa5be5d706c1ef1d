"""The pytest option `--tier`, which selects tests by `tests/tiers` and by markers, and a summary of skips.

`core` is `make test`, and what plain `pytest` runs. `ci` is what `.ci/run` runs besides.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from functools import cache
from pathlib import Path

import pytest

from tests.support.paths import ROOT

MARKERS = ("core", "ci", "slow")
"""Of several in one place, the first counts."""


@cache
def read_list(tier: str) -> tuple[str, ...]:
    """Return the folders and files in a tier's list."""
    lines = (ROOT / "tests" / "tiers" / f"{tier}.txt").read_text().splitlines()
    return tuple(line.rstrip("/") for line in lines if line and not line.startswith("#"))


@cache
def list_core_files() -> tuple[Path, ...]:
    """Return the files that may have a test of the core tier, without importing any."""
    return tuple(
        file
        for file in (ROOT / "tests").rglob("test_*.py")
        if _is_listed("core", file.relative_to(ROOT).as_posix()) or b"mark.core" in file.read_bytes()
    )


def find_tier(path: str, markers: Sequence[Collection[str]]) -> str | None:
    """Return the one tier that runs a test, or None if only `make test-all` does.

    `markers` are the names of those on its parameters, function, class and module. The closest decides.
    """
    closest = next((name for place in markers for name in MARKERS if name in place), None)
    if closest == "slow":
        return "ci" if _is_listed("ci", path) else None
    return closest or ("core" if _is_listed("core", path) else "ci")


def _is_listed(tier: str, path: str) -> bool:
    return any(path == entry or path.startswith(f"{entry}/") for entry in read_list(tier))


def _list_markers(item: pytest.Item) -> Iterator[set[str]]:
    if callspec := getattr(item, "callspec", None):
        yield {mark.name for mark in callspec.marks}
    for node in item.iter_parents():
        yield {mark.name for mark in node.own_markers}


def _has_paths(config: pytest.Config) -> bool:
    return config.args_source is pytest.Config.ArgsSource.ARGS


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier",
        choices=("core", "ci", "all"),
        help="Run one tier, the fast tests of named folders, and all tests of named files. "
        "Defaults to core, unless paths or -m select the tests.",
    )


def pytest_configure(config: pytest.Config) -> None:
    if config.option.tier is None:
        is_plain = config.args_source is pytest.Config.ArgsSource.TESTPATHS and not config.option.markexpr
        config.option.tier = "core" if is_plain else "all"


@cache
def _list_core_paths() -> frozenset[Path]:
    return frozenset(path for file in list_core_files() for path in (file, *file.parents))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep `make test` from importing the other tiers' files, which every worker would do."""
    if config.getoption("tier") != "core" or _has_paths(config):
        return None
    return None if collection_path in _list_core_paths() else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if (tier := config.getoption("tier")) == "all":
        return
    selected = []
    deselected = []
    for item in items:
        is_fast = item.get_closest_marker("slow") is None
        is_requested = _has_paths(config) and (is_fast or item.session.isinitpath(item.path))
        if is_requested or find_tier(item.nodeid.partition("::")[0], list(_list_markers(item))) == tier:
            selected.append(item)
        else:
            deselected.append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = selected


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print one line for each reason to skip, such as a missing program. `-rs` lists the tests."""
    skipped = terminalreporter.stats.get("skipped", [])
    reasons = Counter(report.longrepr[2].removeprefix("Skipped: ").rstrip(".") for report in skipped)
    for reason, count in sorted(reasons.items()):
        terminalreporter.write_line(f"SKIPPED [{count}] {reason}.")
