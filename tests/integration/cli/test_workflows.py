"""What commands say about approvals, pauses and definitions."""

from pathlib import Path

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


async def test_each_pause_says_what_continues(terminal: Terminal, caller: Caller) -> None:
    await save(caller, "release", jobs=STEPS)
    await terminal.run("run", "start", "-d", "release")
    await terminal.run("schedule", "create", "daily", "-d", "release", "--cron", "0 6 * * *")
    answers = {
        "run pause @last": "Tasks that its steps have enqueued continue",
        "policy pause create": "Tasks, waits and approvals continue",
        "policy pause create --toolset probe": "Scans with other toolsets continue",
        "policy pause create --toolset workflow": "work items that are not steps continue",
        "schedule pause daily": "Its open runs continue",
    }

    for command, expected in answers.items():
        result = await terminal.run(*command.split())
        assert expected in result.out + result.err


async def test_saving_warns_of_an_unknown_task(terminal: Terminal, tmp_path: Path) -> None:
    file = tmp_path / "order.yaml"
    file.write_text('name: order\njobs: {ship: {run: "task:shop.shpi"}}')

    saved = await terminal.run("workflow", "save", str(file))

    assert saved.code == 0
    assert "warning: No worker has loaded the task 'shop.shpi'" in saved.err


async def test_start_looks_a_name_up_before_it_takes_it_for_a_target(
    terminal: Terminal, caller: Caller
) -> None:
    for name in ("billing.monthly", "facade", "release", "shop.test"):
        await save(caller, name, jobs=STEPS)
    for target in ("shop.test", "shops.test"):
        await terminal.run("target", "create", target)

    for name in ("billing.monthly", "facade", "shops.test"):
        await terminal.run("run", "start", name)
    errors = [
        (await terminal.run("run", "start", name)).err for name in ("billing.montly", "relaese", "shop.test")
    ]

    runs = (await caller.http.get("/v1/runs")).json()["items"]
    assert [run["name"] for run in runs] == ["Scan of shops.test", "facade", "billing.monthly"]
    assert "Did you mean the workflow 'billing.monthly'?" in errors[0]
    assert "Did you mean 'release'?" in errors[1]
    assert "both a workflow and a target" in errors[2]
