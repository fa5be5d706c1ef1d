"""Processes that the supervisor runs to completion, such as the migration."""

import sys

import pytest

from runlane.local.embedded.errors import StackError
from runlane.local.embedded.processes import ProcessSpec
from runlane.local.embedded.state import StackState
from runlane.local.embedded.supervisor import Stack

pytestmark = pytest.mark.integration


async def test_failure_is_reported_with_the_end_of_the_log(stack: Stack) -> None:
    program = "import os; print(os.environ['RUNLANE_STATE_DIR']); raise SystemExit(3)"

    with pytest.raises(StackError, match=r"once exited (immediately )?with code 3") as raised:
        await stack.run_once(ProcessSpec("once", (sys.executable, "-c", program)))

    assert raised.value.detail.endswith(f"\n{stack.folder}\n")
    assert "once" not in StackState.load(stack.folder).processes
