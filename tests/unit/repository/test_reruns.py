"""`--rerun-alone` forgives a test that fails once, and nothing else."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from tests.support.reruns import FLAKY, MAX_RERUNS

pytestmark = pytest.mark.slow

HEADER = """
import pathlib, pytest
from tests.support.reruns import checking_invariants

def is_first(name="ran"):
    seen = pathlib.Path(name).exists()
    pathlib.Path(name).touch()
    return not seen

def break_invariant():
    with checking_invariants():
        assert not is_first()

@pytest.fixture
def checked():
    yield
    break_invariant()
"""
FAILS_ONCE = "def test_race(): assert not is_first('race')\n"


def run(folder: Path, tests: str, *options: str) -> subprocess.CompletedProcess[str]:
    (folder / "pytest.ini").write_text("[pytest]\naddopts = -p tests.support.reruns -p xdist.plugin")
    (folder / "test_sample.py").write_text(HEADER + tests)
    env = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "--rerun-alone", *options]
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True)


@pytest.mark.parametrize("workers", ["0", "1"])
def test_failure_that_passes_alone_is_named(tmp_path: Path, workers: str) -> None:
    done = run(tmp_path, FAILS_ONCE, "-n", workers)

    assert done.returncode == 0
    assert f"{FLAKY} (passed alone): test_sample.py::test_race" in done.stdout


@pytest.mark.parametrize(
    "tests",
    [
        "def test_it(): assert False",
        "def test_it():\n  assert not is_first()\n  pytest.skip()",
        "def test_it(): break_invariant()",
        "def test_it(checked): pass",
        "def test_it():\n  try: break_invariant()\n  finally: assert not is_first('clean-up')",
        "@pytest.mark.invariant\ndef test_it(): assert not is_first()",
        f"@pytest.mark.parametrize('n', range({MAX_RERUNS}))\ndef test_it(n): assert not is_first(str(n))",
    ],
    ids=["twice", "then skipped", "invariant", "in teardown", "hidden by clean-up", "marked", "too many"],
)
def test_other_failures_fail_the_session(tmp_path: Path, tests: str) -> None:
    assert run(tmp_path, FAILS_ONCE + tests, "-n", "1").returncode == 1


def test_module_that_cannot_be_imported_fails_the_session(tmp_path: Path) -> None:
    (tmp_path / "test_broken.py").write_text("import missing")

    assert run(tmp_path, FAILS_ONCE, "-n", "1").returncode == 1


def test_session_that_stopped_early_fails(tmp_path: Path) -> None:
    assert run(tmp_path, FAILS_ONCE, "-x").returncode == 1
