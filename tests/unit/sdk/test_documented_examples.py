"""Every Python block of both READMEs and of the workflow guides is executed, with the tests that it defines.

`test_patterns.py` checks the guides' stories, and `test_sdk_client.py` the block that needs an API.
"""

import runpy
import sys
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from runlane.registry.definitions.model import parse_definition
from runlane_sdk import Client, Workflow
from runlane_sdk.testing import InlineQueue, runlane_event_loop, runlane_queue  # noqa: F401
from tests.support.guides import list_blocks, read_examples
from tests.support.paths import ROOT

GUIDES = ROOT / "docs/guides"
STORY = [
    f"workflows/{page}"
    for page in ("fan-out", "branches", "undo", "clean-up", "callbacks", "waits", "pivots")
]
"""The pages that build on each other, in their order."""
PAGES = ["steps", "automation", *sorted(f"workflows/{path.stem}" for path in GUIDES.glob("workflows/*.md"))]


@pytest.fixture
def queue(request: pytest.FixtureRequest) -> Any:
    return request.getfixturevalue("runlane_queue")


def execute(source: str, path: Path, queue: InlineQueue, **names: object) -> dict[str, Any]:
    path.write_text(source)
    payments = Mock(**{"charge.return_value": "ch_1"})
    variables = runpy.run_path(str(path), {"payments": payments, **names}, path.stem)
    for name, value in variables.items():
        if name.startswith("test_"):
            value(queue)
        elif isinstance(value, Workflow) and value.steps:
            parse_definition(value.definition)
    return variables


@pytest.mark.parametrize(
    "page", [each for each in PAGES if "```python" in (GUIDES / f"{each}.md").read_text()]
)
def test_guide_runs(page: str, tmp_path: Path, queue: InlineQueue) -> None:
    earlier = STORY[:-1] if page == "workflows/testing" else []
    if page in STORY:
        earlier = STORY[: STORY.index(page)]
    blocks = list_blocks((GUIDES / f"{page}.md").read_text())
    source = "\n".join([read_examples("workflows", *earlier), *blocks])

    execute(
        "from runlane_sdk import current_step, task\n" + source, tmp_path / "shop.py", queue, Invoice=dict
    )


def test_guides_event_is_the_input_of_another_workflow(tmp_path: Path, queue: InlineQueue) -> None:
    (emitter,) = [
        each for each in list_blocks((GUIDES / "workflows/start.md").read_text()) if ".emit(" in each
    ]
    names = execute(read_examples("workflows", "automation") + emitter, tmp_path / "shop.py", queue)
    names["orders"].step(names["total"])

    names["checkout"].start(names["Order"](order_id="99", prices=[Decimal("12.50")]))

    name, data = [event for attempt in queue.attempts for event in attempt.events][-1]
    assert names["orders"].definition["on"] == [f"emitted:{name}"]
    assert Client().start_run("orders", input=data).results == {"total": "12.50"}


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
