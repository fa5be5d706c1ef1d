"""The examples of child workflows and loops on a real installation, and a deploy while they run."""

import importlib
import shutil
import sys
from asyncio import to_thread
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import pytest_asyncio
from temporalio.client import WorkflowExecutionStatus

from runlane.core.names import NUDGE_SIGNAL, run_workflow_id
from runlane.local.embedded.fork_server import ForkServer
from runlane_sdk import Client, RunHandle
from tests.e2e.installation import RUN_LIMIT_S, Installation, open_installation, until
from tests.support.paths import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

EXAMPLES = ROOT / "examples/composition"
MODULES = ("agent", "documents", "pages", "subscription")

RELEASE = """
from pydantic import BaseModel
from runlane_sdk import Workflow
class Round(BaseModel):
    seen: list[str] = []
    {field}
kid = Workflow("kid")
@kid.step
def {version}() -> str: return "{version}"
flow = Workflow("rounds", Round)
called = flow.child("called", kid, result={version}, needs=[flow.receive("go", bool)])
@flow.step
def note(seen: list[str], called: str) -> list[str]: return [*seen, called]
@flow.repeat
def again(state: Round, go: bool, note: list[str]) -> Round | None:
    return state.model_copy(update={{"seen": note}}) if go else None
"""


@pytest_asyncio.fixture(scope="module")
async def installation(
    tmp_path_factory: pytest.TempPathFactory, fork_server: ForkServer | None
) -> AsyncIterator[Installation]:
    folder = tmp_path_factory.mktemp("composition")
    async with open_installation(folder, {}, scenario="small", fork_server=fork_server) as opened:
        yield opened


@pytest.fixture(scope="module")
def client(installation: Installation) -> Iterator[Client]:
    profile = installation.platform.profile
    with Client(profile.api_url, profile.api_key) as opened:
        yield opened


@pytest_asyncio.fixture(scope="module")
async def examples(
    installation: Installation, tmp_path_factory: pytest.TempPathFactory
) -> AsyncIterator[Any]:
    """The examples' modules, which this process imports as a user's application would."""
    folder = shutil.copytree(EXAMPLES, tmp_path_factory.mktemp("app") / "examples")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        modules = SimpleNamespace(**{name: importlib.import_module(name) for name in MODULES})
    async with installation.deployed("examples", folder, ",".join(MODULES)):
        yield modules
    for name in MODULES:
        del sys.modules[name]


async def _wait_for_children(run: RunHandle, step: str) -> list[RunHandle]:
    await until(lambda: to_thread(lambda: bool(run.children(step))), RUN_LIMIT_S)
    return await to_thread(run.children, step)


@pytest.mark.timeout(900)
async def test_import_loads_300_pages(examples: Any, client: Client, installation: Installation) -> None:
    module = examples.pages

    run = await module.pages.astart(module.Progress(pages=300), client=client)

    assert (await run.aresult(module.load, 800)).rows == 3_000
    listed: Any = await to_thread(client.get, "/v1/runs", {"workflow": "pages"})
    assert [each["iteration"] for each in listed["items"]] == [300]
    assert (
        await installation.pool.fetchval("SELECT count(*) FROM job_histories WHERE chain_id = $1", run.id)
        == 300
    )


async def test_each_document_has_its_own_pipeline(examples: Any, client: Client) -> None:
    module = examples.documents
    urls = [*(f"{number}.pdf" for number in range(30)), "picture.png"]

    run = await module.folder.astart(module.Folder(documents=[{"url": url} for url in urls]), client=client)

    summary = await run.aresult(module.summary, RUN_LIMIT_S)
    assert summary == module.Summary(words=120, unreadable=["picture.png"])


@pytest.mark.parametrize(
    ("verb", "ending"), [("approve", "It has been refunded."), ("refuse", "It is past the return period.")]
)
async def test_agent_reports_the_decision_on_its_refund(
    examples: Any, client: Client, verb: str, ending: str
) -> None:
    module = examples.agent
    run = await module.agent.astart(module.Chat(order="7"), client=client)

    (refund,) = await _wait_for_children(run, "refunds")
    await to_thread(client.wait_for_run, refund.id, RUN_LIMIT_S, step_id="allow", until="started")
    await to_thread(getattr(refund, verb), module.allow, "It is past the return period.")

    assert (await run.aresult(module.think, RUN_LIMIT_S)).answer.endswith(ending)


async def test_parent_with_a_long_history_continues_as_new_and_keeps_its_child(
    examples: Any, client: Client, installation: Installation
) -> None:
    module = examples.agent
    run = await module.agent.astart(module.Chat(order="8"), client=client)
    (refund,) = await _wait_for_children(run, "refunds")
    await to_thread(client.wait_for_run, refund.id, RUN_LIMIT_S, step_id="allow", until="started")
    parent = (await to_thread(client.get_latest_run, run.id)).id
    handle = installation.temporal.get_workflow_handle(run_workflow_id(parent))
    first_execution = (await handle.describe()).run_id

    async def has_continued() -> bool:
        await handle.signal(NUDGE_SIGNAL)
        return (await handle.describe()).run_id != first_execution

    for _ in range(18):  # Temporal suggests continue-as-new from 4 MiB of history.
        await handle.signal("padding", bytes(250_000))
    await until(has_continued, RUN_LIMIT_S)
    await to_thread(refund.approve, module.allow)

    assert (await run.aresult(module.think, RUN_LIMIT_S)).answer.endswith("It has been refunded.")
    replaced = installation.temporal.get_workflow_handle(handle.id, run_id=first_execution)
    assert (await replaced.describe()).status is WorkflowExecutionStatus.CONTINUED_AS_NEW
    children = "SELECT id FROM job_histories WHERE parent_id = $1"
    assert [row["id"] for row in await installation.pool.fetch(children, parent)] == [refund.id]


@pytest.mark.parametrize(("customer", "runs", "is_paid"), [("late", 48, True), ("broke", 3, False)])
async def test_subscription_bills_24_periods_with_dunning(
    examples: Any, client: Client, customer: str, runs: int, *, is_paid: bool
) -> None:
    module = examples.subscription
    plan = module.Plan(customer=customer, due=datetime.now(UTC), period=timedelta(milliseconds=500))

    run = await module.subscription.astart(plan, client=client)

    assert await run.aresult(module.paid, 2 * RUN_LIMIT_S) is is_paid
    assert (await to_thread(run.wait)).iteration == runs


async def test_cancelled_subscription_is_not_charged_again(examples: Any, client: Client) -> None:
    module = examples.subscription
    plan = module.Plan(customer="ada", due=datetime.now(UTC) - timedelta(days=70))
    first = await module.subscription.astart(plan, client=client)

    async def is_waiting_for_the_fourth_period() -> bool:
        return bool((await to_thread(client.get_latest_run, first.id)).iteration == 4)

    await until(is_waiting_for_the_fourth_period, RUN_LIMIT_S)
    found = await module.subscription.afind("ada", client=client)
    await found.asend(module.cancel, module.Cancellation(reason="Too expensive"), key="request-1")

    assert await first.aresult(module.paid, RUN_LIMIT_S) is False
    assert (await to_thread(first.wait)).iteration == 4


async def test_child_keeps_its_parents_release_and_the_next_run_takes_the_current_one(
    installation: Installation, client: Client, tmp_path: Path
) -> None:
    def deploy(version: str, field: str = "") -> Any:
        (folder := tmp_path / version).mkdir()
        (folder / "rounds.py").write_text(RELEASE.format(version=version, field=field))
        return installation.deployed("rounds", folder, "rounds")

    is_held = "SELECT blocked_reasons::text ~ 'The next run cannot start' FROM job_histories WHERE id = $1"
    async with deploy("old"):
        run = RunHandle((await to_thread(client.start_run, "rounds")).id, client)
        async with deploy("broken", "currency: str"):
            await run.asend("go", True, key="first")
            await run.asend("go", False, key="second")
            await until(lambda: installation.pool.fetchval(is_held, run.id), RUN_LIMIT_S)
        async with deploy("new", "currency: str = 'EUR'"):
            assert await run.aresult("note", RUN_LIMIT_S) == ["old", "new"]
