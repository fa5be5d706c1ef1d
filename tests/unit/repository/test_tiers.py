"""The lists of the test tiers, and the option that selects by them."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import tiers
from tests.support.paths import ROOT


@pytest.mark.parametrize("tier", ["core", "ci"])
def test_every_entry_exists(tier: str) -> None:
    for entry in tiers.read_list(tier):
        path, *names = entry.split("::")
        assert (ROOT / path).exists(), entry
        assert not names or f"def {names[-1].partition('[')[0]}(" in (ROOT / path).read_text(), entry


@pytest.mark.parametrize(
    ("nodeid", "is_slow", "tier"),
    [
        ("tests/work/test_a.py::test_a", False, "core"),
        ("tests/work/test_a.py::test_a", True, None),
        ("tests/workspaces/test_a.py::test_a", False, "ci"),
        ("tests/test_scan.py::test_scan[tls]", True, "core"),
        ("tests/test_scan.py::test_scan_again", True, "ci"),
    ],
)
def test_each_test_has_at_most_one_tier(
    monkeypatch: pytest.MonkeyPatch, nodeid: str, is_slow: bool, tier: str | None
) -> None:
    lists = {"core": ("tests/work", "tests/test_scan.py::test_scan"), "ci": ("tests/test_scan.py",)}
    monkeypatch.setattr(tiers, "read_list", lists.get)

    assert tiers.find_tier(nodeid, is_slow=is_slow) == tier


def test_missing_program_gives_one_line(tmp_path: Path) -> None:
    (tmp_path / "test_it.py").write_text(
        "import pytest\n"
        "def test_a(): pytest.skip('nmap is not installed')\n"
        "@pytest.mark.skipif(True, reason='nmap is not installed.')\n"
        "def test_b(): pass\n"
    )
    command = [sys.executable, "-m", "pytest", "-c", "pyproject.toml", str(tmp_path)]

    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout

    assert [line for line in output.splitlines() if "nmap" in line] == ["SKIPPED [2] nmap is not installed."]
