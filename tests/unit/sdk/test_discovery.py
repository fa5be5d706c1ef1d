"""The workflows that a worker serves, given the source of its `--app` module."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from runlane_sdk import InvalidInput
from runlane_sdk._discovery import find_handlers, find_workflows

FACTORY = """
from runlane_sdk import Workflow
def make(name, step_id="act"):
    flow = Workflow(name)
    flow.step(lambda: None, step_id=step_id)
    return flow
"""
FLOW = "from factory import make\nflow = make(__name__)\n"
FILES = {
    "other/factory.py": FACTORY,
    "other/vendor.py": FLOW,
    "own/billing.py": FLOW,
    "own/store/flows.py": FLOW,
    "own/twin.py": "from factory import make\nmake('billing', 'other')",
    "own/mailing.py": FLOW + "from runlane_sdk import task\n@task\ndef send(): ...",
}


@pytest.fixture
def app(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    for name, source in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(source)
    for folder in ("own", "other"):
        monkeypatch.syspath_prepend(tmp_path / folder)
    yield tmp_path / "own/store/app.py"
    for name in ("factory", "vendor", "billing", "twin", "mailing", "store", "store.app", "store.flows"):
        sys.modules.pop(name, None)
    for name in ("cleanup", "store.cleanup"):
        sys.modules.pop(name, None)


@pytest.mark.parametrize(
    ("source", "served"),
    [
        ("import billing", ["billing"]),
        ("__import__('billing')", ["billing"]),
        ("from factory import make\nflows = {n: make(n) for n in 'ab'}\nmake('c')", ["a", "b", "c"]),
        ("from store import flows\ndef buy(): flows.flow.start()", ["store.flows"]),
        ("from billing import flow\ndef buy(): flow.start()", ["billing"]),
        ("from vendor import flow", ["vendor"]),
        ("import billing\ndef buy(): billing.flow.start()", ["billing"]),
        (FLOW + "import billing\ndef buy(): billing.flow.start()", ["store.app"]),
        (FLOW + "from billing import flow as theirs\ndef buy(): theirs.find(1), flow.start()", ["store.app"]),
        (FLOW + "from billing import flow as theirs", ["store.app", "billing"]),
        ("import vendor", []),
        ("from vendor import flow as theirs\nasync def buy(): await theirs.astart()", []),
    ],
)
def test_worker_serves_its_own_workflows_but_not_those_that_it_only_starts(
    app: Path, source: str, served: list[str]
) -> None:
    app.write_text(source)

    assert [each.definition["name"] for each in find_workflows(["store.app"])] == served
    assert list(find_handlers(["store.app"], may_be_empty=True)) == [f"{name}.act" for name in served]


def test_tasks_beside_an_imported_workflow_are_served(app: Path) -> None:
    app.write_text("import mailing")

    assert list(find_handlers(["store.app"])) == ["mailing.act", "mailing.send"]


def test_two_imported_workflows_cannot_share_a_name(app: Path) -> None:
    app.write_text("import billing, twin")

    with pytest.raises(InvalidInput, match="in billing and twin"):
        find_workflows(["store.app"])


def test_workflow_to_which_the_application_adds_a_step_is_served(app: Path) -> None:
    app.write_text("from vendor import flow\n@flow.step\ndef more(): flow.find(1)")

    assert list(find_handlers(["store.app"])) == ["vendor.act", "vendor.more"]


def test_worker_says_which_workflow_of_its_folder_it_leaves_out(
    app: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app.write_text(FLOW + "import mailing\ndef buy(): mailing.flow.start()")

    find_workflows(["store.app"])

    assert "add `--app mailing`" in caplog.text


CLEANUP = """
from runlane_sdk import task
@task
def sweep(): ...
@task(cron="@daily")
def nightly(): ...
"""
OWN_TASK = "from runlane_sdk import task\n@task(name='own')\ndef own(): ...\n"


@pytest.mark.parametrize(
    ("path", "source", "served"),
    [
        ("own/cleanup.py", "import cleanup", ["sweep", "nightly"]),
        ("own/cleanup.py", "import billing, cleanup", ["act", "sweep", "nightly"]),
        ("own/cleanup.py", "import cleanup\ndef go(): cleanup.sweep.enqueue()", ["sweep", "nightly"]),
        ("own/cleanup.py", OWN_TASK + "import cleanup\ndef go(): cleanup.sweep.enqueue()", ["own"]),
        ("own/store/cleanup.py", OWN_TASK + "from store import cleanup", ["own", "sweep", "nightly"]),
        (
            "own/store/cleanup.py",
            OWN_TASK + "from . import cleanup\ncleanup.sweep.using()",
            ["own", "nightly"],
        ),
        ("other/cleanup.py", OWN_TASK + "import cleanup", ["own"]),
    ],
)
def test_worker_serves_imported_tasks_but_not_those_that_it_only_enqueues(
    app: Path, path: str, source: str, served: list[str]
) -> None:
    (app.parents[2] / path).write_text(CLEANUP)
    app.write_text(source)

    found = find_handlers(["store.app"], follows_imports=True)

    assert [name.rpartition(".")[2] for name in found] == served


def test_reference_that_is_tested_during_an_import_only_warns(
    app: Path, caplog: pytest.LogCaptureFixture
) -> None:
    app.write_text(FLOW + "needs = [step for step in flow.steps.values() if step]")

    assert list(find_handlers(["store.app"])) == ["store.app.act"]
    assert "add the parameter `act`" in caplog.text


def test_tasks_in_a_dict_are_served(app: Path) -> None:
    app.write_text(
        "from runlane_sdk import task\nby_region = {'eu': task(name='sync.eu')(lambda: None), 'other': 1}"
    )

    assert list(find_handlers(["store.app"])) == ["sync.eu"]
