"""The lists of the test tiers, and the option that selects by them."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import tiers
from tests.support.paths import ROOT


@pytest.mark.parametrize("tier", ["core", "ci"])
def test_every_entry_exists(tier: str) -> None:
    for entry in tiers.read_list(tier):
        assert (ROOT / entry).exists(), entry


@pytest.mark.parametrize(
    ("path", "markers", "tier"),
    [
        ("tests/work/test_a.py", [], "core"),
        ("tests/work/test_a.py", [{"slow"}], None),
        ("tests/work/test_a.py", [{"ci"}], "ci"),
        ("tests/work/test_a.py", [{"core"}, {"ci"}], "core"),
        ("tests/workspaces/test_a.py", [], "ci"),
        ("tests/workspaces/test_a.py", [{"slow"}, {"core"}], None),
        ("tests/test_scan.py", [{"slow", "core"}], "core"),
        ("tests/test_scan.py", [{"slow"}], "ci"),
    ],
)
def test_each_test_has_at_most_one_tier(
    monkeypatch: pytest.MonkeyPatch, path: str, markers: list[set[str]], tier: str | None
) -> None:
    lists = {"core": ("tests/work",), "ci": ("tests/test_scan.py",)}
    monkeypatch.setattr(tiers, "read_list", lists.get)

    assert tiers.find_tier(path, markers) == tier


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("", ["core"]),
        ("--tier=ci", ["fast"]),
        ("--tier=all", ["core", "fast", "slow"]),
        ("-m slow", ["slow"]),
        ("--tier=core tests", ["core", "fast"]),
        ("--tier=core tests/test_it.py", ["core", "fast", "slow"]),
    ],
)
def test_plain_pytest_is_the_core_tier_and_a_named_file_always_runs(
    tmp_path: Path, arguments: str, expected: list[str]
) -> None:
    shutil.copytree(ROOT / "tests/tiers", tmp_path / "tests/tiers")
    (tmp_path / "pytest.ini").write_text("[pytest]\ntestpaths = tests")
    (tmp_path / "conftest.py").write_text("from tests.support import tiers\ntiers.ROOT = tiers.Path.cwd()")
    tests = [f"@pytest.mark.{name}\ndef test_{name}(): pass" for name in ("core", "fast", "slow")]
    (tmp_path / "tests/test_it.py").write_text("\n".join(["import pytest", *tests]))
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-ptests.support.tiers",
        "--collect-only",
        "-q",
        *arguments.split(),
    ]
    environment = {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    output = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True).stdout

    assert re.findall(r"::test_(\w+)", output) == expected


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
