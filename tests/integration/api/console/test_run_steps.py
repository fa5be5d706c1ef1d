"""Runs with tasks and approvals in the console, and the causes of failures."""

import re
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Final
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.cli.reports import describe_summary, list_causes
from runlane.core.outcomes import Outcome
from runlane.registry.scan_jobs.claims import ClaimedJobRow
from tests.support.api_harness import ApiHarness, Caller
from tests.support.console.client import MEMBER, ConsoleClient, links_of, signed_in, text_of
from tests.support.console.seed import run_lanes
from tests.support.registry.run_harness import RunHarness, graph
from tests.support.registry.task_steps import Runs, echo, fake_queue_worker, lanes
from tests.support.registry.triggers import save
from tests.support.scanner.scan_host import FakeResult
from tests.support.work import step_tasks
from tests.support.work.work_runner_harness import queue_worker

pytestmark = pytest.mark.integration

RELEASE: Final = {
    "build": echo(value=0),
    "gate": {"run": "approval", "needs": ["build"], "config": {"message": "Ship <b>it</b>?"}},
    "deploy": echo("gate"),
    "announce": echo("deploy"),
    "unlock": echo("announce", when="always"),
}


@pytest_asyncio.fixture
async def runs(api: ApiHarness, caller: Caller, run_harness: RunHarness) -> AsyncIterator[Runs]:
    harness = replace(run_harness, workspace_id=caller.workspace_id)
    async with lanes(harness):
        yield Runs(api, caller, harness)


def assert_no_scan_words(text: str) -> None:
    assert not [word for word in ("scan", "host", "finding", "target") if word in text.lower()], text


@pytest.mark.slow
async def test_member_starts_refuses_reruns_and_approves_a_release(
    runs: Runs, console: ConsoleClient
) -> None:
    api, caller = runs.api, runs.caller
    async with (
        fake_queue_worker(runs.harness),
        signed_in(api, caller.workspace_id, "analysts", "bo") as analyst,
    ):
        await caller.http.put("/v1/definitions", json={"definition": {"name": "release", "jobs": RELEASE}})
        (form,) = (link for link in links_of(await analyst.open("/workflows")) if link.endswith("/start"))
        assert text_of(await analyst.submit(form, {"input": "[1]"}), "#field-input-note.error")
        path = (await analyst.submit(form, {"input": '{"version": "1.4"}'})).url.path.removeprefix("/console")
        run_id = path.rpartition("/")[2]
        await runs.until_started(run_id, "gate")
        await run_lanes(api)

        page = await console.open(path)
        for expected in (
            "Needs approval",
            "Ship <b>it</b>?",
            '"version": "1.4"',
            "Completed build 0",
        ):
            assert expected in text_of(page)
        assert text_of(page, ".step .primary") == "Approve"
        assert "Approve" not in text_of(await analyst.open(path), ".actions")
        assert "unlock Not started if: always" in text_of(page, ".graph text")
        assert "Runs unlock" in text_of(await console.open(f"{path}/cancel"), ".plan")
        for client in (console, analyst):
            overview, inbox = await client.open("/"), text_of(await client.open("/notifications"))
            assert "Ship <b>it</b>?" in text_of(overview)
            assert "cannot continue" not in text_of(overview)
            assert (f"{path}/steps/gate/approve" in links_of(overview)) == (client is console)
            assert inbox.count("Step gate needs approval: release, started by bo") == (client is console)

        refusal = await console.open(f"{path}/steps/gate/refuse")
        for expected in ("Ship <b>it</b>?", "Started by bo", '"version": "1.4"'):
            assert expected in text_of(refusal)
        await console.submit(refusal, {"reason": "Friday"})
        await runs.finish(run_id)
        await run_lanes(api)
        page, run = await console.open(path), await runs.get(run_id)
        cause = f"Step gate failed: {MEMBER} refused: Friday"
        assert text_of(page, ".notice") == f"Step gate: Refused by {MEMBER}: Friday."
        assert text_of(page, "tbody").count("Skipped, because gate failed.") == 2
        assert list_causes(run) == [cause]
        assert "Run failed: release, at gate" in text_of(await console.open("/notifications"))
        assert_no_scan_words(text_of(page) + " ".join(describe_summary(run)))
        assert (await console.submit(f"{path}/steps/gate/approve")).status_code == 409

        rerun = (await console.submit(f"{path}/rerun-failed")).url.path.rpartition("/")[2]
        await runs.until_started(rerun, "gate")
        await console.submit(f"/runs/{rerun}/steps/deploy/cancel")
        await console.submit(f"/runs/{rerun}/steps/gate/approve", {"reason": "Monday"})
        ended = {"gate": "completed", "deploy": "cancelled", "announce": "skipped", "unlock": "completed"}
        assert await runs.finish(rerun) == ("cancelled", ended | {"build": "completed"})
        assert f"{path}/rerun-failed" not in links_of(await console.open(path))
        assert "Copied" in text_of(await console.open(f"/runs/{rerun}"), ".graph text")
        assert f"Approved by {MEMBER}: Monday" in text_of(await console.open(f"/runs/{rerun}"))


@pytest.mark.slow
async def test_step_shows_failures_first_and_logs_only_with_permission(
    runs: Runs, console: ConsoleClient
) -> None:
    await runs.add_hosts("lab.test", "bad", *(f"h{n}" for n in range(11)))
    async with queue_worker(runs.api.settings, work_apps=step_tasks.__name__, work_slots=2):
        await runs.harness.until("SELECT count(*) > 0 FROM work_kinds")
        steps = {"check": {"run": "task:steps.check", "for_each": "host"}}
        run_id = await runs.start(steps, scope={"targets": ["lab.test"]}, input={"version": "1.4"})
        await runs.finish(run_id)
    error, log = "LookupError: No owner for <b>bad.lab.test</b>.", "Checking bad.lab.test for version 1.4"
    path = f"/runs/{run_id}"
    history = str(list((await runs.harness.handle(UUID(run_id)).fetch_history()).events))
    assert "1 failed (its function raised LookupError)" in history
    assert "No owner" not in history

    run, step = await console.open(path), await console.open(f"{path}/steps/check")
    assert text_of(run, ".notice").startswith("Step check: 1 of ")
    assert f"bad.lab.test failed: {error}" in text_of(run, ".notice")
    assert text_of(step, ".elements a").startswith("✕ bad.lab.test")
    assert f"/jobs?run={run_id}&step=check" in links_of(step)
    failed, completed, *_ = links_of(step, ".elements a")
    job = await console.open(f"/jobs/{completed.rpartition('=')[2]}")
    assert str(job.url).endswith(completed)
    assert re.search(r"} 0 \S+ INFO output: Checking", text_of(job, "pre"))
    for permissions in (["jobs:read", "work_items:read"], ["jobs:read"], ["work_items:read"]):
        await runs.api.pool.execute(
            "UPDATE permission_groups SET permissions = $1", ["runs:read", *permissions]
        )
        for each in (path, f"{path}/steps/check", failed):
            assert (log in (await console.http.get(each)).text) == (len(permissions) == 2), (
                each,
                permissions,
            )


async def test_failed_scan_starts_with_the_tools_own_message(runs: Runs, console: ConsoleClient) -> None:
    def tool(step_id: str, job: ClaimedJobRow) -> FakeResult:
        return FakeResult(Outcome.FATAL, error="The DNS server did not respond.")

    async with runs.harness.host(tool):
        run_id = str(await runs.harness.start(graph(a=[], b=["a"], c=["b"]), count=1))
        await runs.finish(run_id)

    page = await console.open(f"/runs/{run_id}")
    report = (await runs.caller.http.get("/v1/report", params={"run": run_id})).json()
    cause = "Step a failed for h1.lab.test: The DNS server did not respond."
    warning = "The run failed, so its results are incomplete. Skipped steps: b, c."
    assert text_of(page, ".notice") == f"{cause} Show the step {warning}"
    assert report["warnings"][:2] == [cause, warning]
    assert [gap["step_id"] for gap in report["summary"]["gaps"]] == ["a"]


async def test_declared_inputs_are_the_start_form(
    api: ApiHarness, caller: Caller, console: ConsoleClient
) -> None:
    inputs = {
        "name": {"type": "string", "pattern": "^v", "description": "Such as v1."},
        "replicas": {"type": "integer", "enum": [1, 3], "default": 1},
        "share": "number",
        "notify": {"type": "boolean", "default": True},
        "regions": {"type": "array", "required": False},
        "note": {"type": "string", "required": False},
    }
    definition_id = await save(caller, "release", jobs={"gate": {"run": "approval"}}, inputs=inputs)
    form = f"/workflows/{definition_id}/start"
    values = {"input_name": "1.4", "input_replicas": "3", "input_share": "0.5", "input_regions": '["eu"]'}

    assert text_of(await console.open(form), "#field-input_name-note") == "Such as v1."
    assert "pattern" in text_of(await console.submit(form, values), "#field-input_name-note.error")
    await console.submit(form, values | {"input_name": "v1", "input_notify": "false"})

    stored = await api.pool.fetchval("SELECT input FROM job_histories")
    assert stored == {"name": "v1", "replicas": 3, "share": 0.5, "notify": False, "regions": ["eu"]}


async def test_owed_undo_is_run_or_settled_from_its_run(runs: Runs, console: ConsoleClient) -> None:
    refund = echo(fails=True) | {"undoes": "charge"}
    async with fake_queue_worker(runs.harness):
        first = await runs.start({"charge": echo(), "ship": echo("charge", fails=True), "refund": refund})
        await runs.finish(first)
        page = await console.open(f"/runs/{first}")
        assert "Undo owed" in text_of(page)
        assert {f"/runs/{first}/steps/refund/{verb}" for verb in ("settle", "undo")} <= set(links_of(page))
        summary = describe_summary(await runs.get(first))
        assert any("The compensation refund is pending" in line for line in summary)

        second = (await console.submit(f"/runs/{first}/steps/refund/undo")).url.path.rpartition("/")[2]
        await runs.finish(second)
    page = await console.submit(f"/runs/{second}/steps/refund/settle", {"reason": "By hand"})

    assert f"Resolved manually by {MEMBER}: By hand" in text_of(page)
    assert "Undo owed" not in text_of(await console.open("/runs"))
