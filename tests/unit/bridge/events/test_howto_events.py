"""Apply the snippets of the "Add an event" guide to a copy of the repository."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.paths import ROOT

PAGE = ROOT / "docs/guides/extending/events.md"
BLOCK = re.compile(r"^```python\n(.*?)^```$", re.DOTALL | re.MULTILINE)
LOCATION = re.compile(r'^# ([\w/]+\.py)(?:, (at the end|after|before|inside)(?: "(.+)")?)?\n', re.MULTILINE)
PACKAGES = ("runlane", "lanes", "api", "activities", "workflows")
CHANGED_PATHS = (
    "runlane/bridge/events",
    "runlane/inventory/escalations.py",
    "lanes/sinks/escalations.py",
    "lanes/runner.py",
)

CHECK = """
from uuid import uuid4

from lanes.sinks.escalations import EscalationSink
from lanes.runner import SINKS
from runlane.bridge.events import EVENT_CATALOG, LEAVES, SUBSCRIPTIONS, Lane, envelope
from runlane.bridge.events.payloads.inventory import VulnerabilityEscalated

payload = VulnerabilityEscalated(
    vulnerability_id=uuid4(), asset_id=uuid4(), check_id="c", severity="low", team="security"
)
event = envelope(EVENT_CATALOG.vulnerability.escalated, payload, workspace_id=uuid4(), subject="finding/1")
assert event.data["team"] == "security"
assert {sink.lane for sink in SINKS} == set(Lane) == SUBSCRIPTIONS.keys()
assert [name for name in LEAVES if EscalationSink().accepts(name)] == ["vulnerability.escalated"]
"""


class Step(NamedTuple):
    """A snippet and its insertion point."""

    path: str
    position: str
    anchor: str
    text: str


def steps() -> list[Step]:
    """Parse the snippets in order."""
    found = []
    for block in BLOCK.findall(PAGE.read_text()):
        _, *parts = LOCATION.split(block)
        for path, position, anchor, text in zip(*(iter(parts),) * 4, strict=True):
            found.append(Step(path, position or "", anchor or "", text))
    return found


def apply_step(step: Step, root: Path) -> None:
    """Insert a snippet. Its anchor must occur exactly once in the file."""
    path = root / step.path
    if not step.position:
        assert not path.exists()
        path.write_text(step.text)
        return
    source = path.read_text()
    if step.position == "at the end":
        path.write_text(f"{source}\n\n{step.text}")
        return
    assert source.count(step.anchor) == 1, step
    if step.position == "before":
        path.write_text(source.replace(step.anchor, f"{step.text.strip()} {step.anchor}"))
    else:
        terminator = "\n\n\n" if step.position == "inside" else "\n"
        line_end = (source + terminator).index(terminator, source.index(step.anchor)) + 1
        path.write_text(source[:line_end] + step.text + source[line_end:])


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """Copy the source packages with their bytecode, and the mypy cache."""
    for folder in (*PACKAGES, "sdk"):
        # Other test processes write bytecode to temporary files, which can vanish during the copy.
        shutil.copytree(ROOT / folder, tmp_path / folder, ignore=shutil.ignore_patterns("*.pyc.*"))
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    if (ROOT / ".mypy_cache").exists():
        shutil.copytree(ROOT / ".mypy_cache", tmp_path / ".mypy_cache")
    return tmp_path


def run(root: Path, *arguments: str) -> None:
    """Run Python in the copy."""
    environment = {**os.environ, "PYTHONPATH": str(root)}
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=root,
        env=environment,
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.slow
def test_guide_adds_a_working_event_in_under_sixty_lines(checkout: Path) -> None:
    lines = [line for step in steps() for line in step.text.splitlines() if line.strip()]

    for step in steps():
        apply_step(step, checkout)

    assert len(lines) < 60
    run(checkout, "-c", CHECK)
    run(checkout, "-m", "mypy", *CHANGED_PATHS)
