"""Every Python block of both READMEs and of the workflow guides is executed, with the tests that it defines.

A guide's examples must have their own imports, and print the output that the guide shows.
`test_sdk_client.py` checks the block that needs an API.
"""

import re
import runpy
import sys
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from runlane.registry.definitions.model import parse_definition
from runlane_sdk import Client, RunHandle, Workflow
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.guides import list_blocks
from tests.support.paths import ROOT

GUIDES = ROOT / "docs/guides"
PAGES = [
    *("workflows", "steps", "automation"),
    *sorted(f"workflows/{path.stem}" for path in GUIDES.glob("workflows/*.md")),
]
BLOCK = re.compile(r'^```(\w+)(?: title="(\S+)")?\n(.*?)^```$', re.DOTALL | re.MULTILINE)

FollowGuide = Callable[[str], SimpleNamespace]


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def execute(source: str, path: Path, queue: InlineQueue) -> dict[str, Any]:
    path.write_text(source)
    variables = runpy.run_path(str(path), run_name=path.stem)
    for name, value in variables.items():
        if name.startswith("test_"):
            value(queue)
        elif isinstance(value, Workflow) and value.steps:
            parse_definition(value.definition)
    return variables


@pytest.fixture
def follow(
    queue: InlineQueue, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> FollowGuide:
    """Save a guide's files, run its scripts, check each block titled "Output", and return all variables."""
    monkeypatch.setitem(sys.modules, "payments", Mock(**{"charge.return_value": "ch_1"}))

    def follow_guide(page: str) -> SimpleNamespace:
        blocks = BLOCK.findall((GUIDES / f"{page}.md").read_text())
        names: dict[str, Any] = {}
        for number, (language, title, text) in enumerate(blocks):
            path = tmp_path / (title or f"script_{number}.py")
            if title == "Output":
                # On a server, the earlier lines that steps print go to the run's log instead.
                assert f"\n{capsys.readouterr().out}".endswith(f"\n{text}")
            elif language == "python":
                earlier = path.read_text() if title and path.exists() else ""
                variables = execute(earlier + text, path, queue)
                monkeypatch.setitem(sys.modules, path.stem, SimpleNamespace(**variables))
                names |= variables
            elif title:
                path.write_text(text)
        return SimpleNamespace(**names)

    return follow_guide


@pytest.mark.parametrize(
    "page", [each for each in PAGES if "```python" in (GUIDES / f"{each}.md").read_text()]
)
def test_guide_runs(page: str, follow: FollowGuide) -> None:
    assert vars(follow(page))


def test_guides_order_is_the_input_of_a_follow_up_and_of_a_subscriber(
    follow: FollowGuide, queue: InlineQueue
) -> None:
    subscriber = follow("automation")
    publisher = follow("workflows/start")

    publisher.bill.start(publisher.Order(order_id="7", amount=Decimal("12.50")))
    queue.run_follow_ups()

    name, data = [start for attempt in queue.attempts for start in attempt.run_starts][-1]
    assert (name, subscriber.orders.definition["on"]) == ("deliver", ["emitted:order.placed"])
    assert Client().start_run("orders", input=data).results == {"pack": "Packed order 7, worth 12.50"}


def test_guides_yaml_workflow_deploys(follow: FollowGuide, queue: InlineQueue, tmp_path: Path) -> None:
    follow("steps")
    queue.save_definition(tmp_path / "release.yaml")

    run = RunHandle(Client().start_run("release", input={"version": "1.4"}).id)
    run.approve("approve")

    assert run.wait().results["deploy"] == "Deployed shop-1.4-stable.tar"


def test_guides_charge_is_refunded_after_a_crash(follow: FollowGuide, queue: InlineQueue) -> None:
    guide = follow("workflows/undo")
    queue.fail("charge", ConnectionError(), after_effect=True)

    guide.booking.start()

    guide.payments.refund.assert_called_once_with(guide.payments.find_charge.return_value)


def test_guides_received_payment_is_refunded(
    follow: FollowGuide, queue: InlineQueue, capsys: pytest.CaptureFixture[str]
) -> None:
    guide = follow("workflows/callbacks")
    queue.fail(guide.ship, ConnectionError())

    guide.prepaid.start(guide.Order(order_id="8")).send(guide.payment, guide.Payment(charge_id="ch_2"))

    assert capsys.readouterr().out == "Refunding ch_2\n"


def test_readme_runs(tmp_path: Path, queue: InlineQueue) -> None:
    execute("\n".join(list_blocks((ROOT / "README.md").read_text())), tmp_path / "release.py", queue)

    assert queue.attempts


def test_sdk_readme_runs(tmp_path: Path, queue: InlineQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    tasks, *others, _needs_api = list_blocks((ROOT / "sdk/README.md").read_text())
    module = SimpleNamespace(**execute(tasks, tmp_path / "tasks.py", queue))
    monkeypatch.setitem(sys.modules, "tasks", module)

    names = execute("\n".join(others), tmp_path / "articles.py", queue)

    run = names["publish"].start(names["Article"](text="a durable queue"))
    assert run.result(names["teaser"]) == "Read all 3 words"
