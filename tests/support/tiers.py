"""The pytest option `--tier`, which selects tests by the lists in `tests/tiers`, and a summary of skips.

`core` is `make test`. `ci` is what `.ci/run` runs besides: the other fast tests, and its list.
"""

from collections import Counter
from functools import cache
from pathlib import Path

import pytest

from tests.support.paths import ROOT


@cache
def read_list(tier: str) -> tuple[str, ...]:
    """Return the folders, files and `file::test` names in a tier's list."""
    lines = (ROOT / "tests" / "tiers" / f"{tier}.txt").read_text().splitlines()
    return tuple(line.rstrip("/") for line in lines if line and not line.startswith("#"))


def find_tier(nodeid: str, *, is_slow: bool) -> str | None:
    """Return the one tier that runs a test, or None if only `make test-all` does."""
    core = [entry for entry in read_list("core") if "::" in entry or not is_slow]
    if any(_contains(entry, nodeid) for entry in core):
        return "core"
    if not is_slow or any(_contains(entry, nodeid) for entry in read_list("ci")):
        return "ci"
    return None


def _contains(outer: str, inner: str) -> bool:
    return inner == outer or inner.startswith((f"{outer}/", f"{outer}::", f"{outer}["))


def _has_paths(config: pytest.Config) -> bool:
    return config.args_source is pytest.Config.ArgsSource.ARGS


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--tier", choices=("core", "ci"), help="Run one tier. With paths, also run their other fast tests."
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Keep `make test` from importing the other tiers' files, which every worker would do."""
    if config.getoption("tier") != "core" or _has_paths(config):
        return None
    path = collection_path.relative_to(ROOT).as_posix()
    is_listed = any(_contains(entry, path) or _contains(path, entry) for entry in read_list("core"))
    return None if is_listed else True


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not (tier := config.getoption("tier")):
        return
    selected = []
    deselected = []
    for item in items:
        is_slow = item.get_closest_marker("slow") is not None
        if find_tier(item.nodeid, is_slow=is_slow) == tier or (_has_paths(config) and not is_slow):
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
