"""What commands say about approvals, pauses and definitions."""

import pytest

from tests.support.api_harness import Caller
from tests.support.cli import Terminal
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

STEPS = {"gate": {"run": "approval"}, "rest": {"run": "wait", "needs": "gate", "config": {"duration": "1h"}}}


async def test_run_shows_what_its_approval_covers(terminal: Terminal, caller: Caller) -> None:
    await save(caller, "release", jobs=STEPS)
    await terminal.run("run", "start", "-d", "release", "--set", "rest.duration=1s")

    shown = (await terminal.run("run", "show")).out

    assert '{"rest": {"duration": "1s"}}' in shown
    assert 'Step gate awaits approval.\n  Then rest: wait {"duration": "1s"}' in shown
