"""A step's arguments, elements and logs, and the early retry, in the API, the console and the CLI."""

from datetime import timedelta
from pathlib import Path

import pytest

from runlane.registry.inspection import step_details
from tests.support.api_harness import served
from tests.support.cli import Terminal
from tests.support.console.client import links_of, signed_in, text_of
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.work.work_queue_harness import item as new_item

pytestmark = [pytest.mark.integration, pytest.mark.ci]

HOUR = timedelta(hours=1)


@pytest.mark.checks_route_event("POST /v1/runs/{run_id}/steps/{step_id}/retry")
async def test_retry_ends_only_the_back_off_of_its_step_and_keeps_the_failures(flow: Flow) -> None:
    await flow.start(a=echo(value="a"), b=echo(value="b"))
    items = await flow.claim()
    assert (await flow.post("steps/a/retry")).json()["code"] == "step.not_retrying"
    await flow.queue.fail(*(each.ref for each in items), transient=True, delay=HOUR)
    await flow.post("pause")

    retried = (await flow.post("steps/a/retry")).json()

    assert retried["tasks"] == 1
    assert f"runlane run resume {flow.id}" in retried["warning"]
    assert not await flow.claim()
    await flow.post("resume")
    (again,) = await flow.claim()
    assert (again.payload["value"], (await flow.queue.row(again.id))["failures"]) == ("a", 1)
    assert await flow.queue.pool.fetchval(
        "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'step.retry'"
    )
    assert (await flow.post("steps/b/retry")).json()["warning"] is None


async def test_refused_retry_names_the_command_that_helps(flow: Flow) -> None:
    await flow.start(a={"run": "approval"}, b={"run": "receive"}, c=echo(), d=echo("a"))
    await flow.crash()
    await flow.advance()

    for step, command in {"a": "step approve", "b": "step send", "c": "rerun", "d": "step show"}.items():
        assert f"runlane run {command} {flow.id}" in (await flow.post(f"steps/{step}/retry")).json()["detail"]


async def test_steps_come_after_those_that_they_need(flow: Flow) -> None:
    await flow.start(ship=echo("charge"), charge=echo("review"), review={"run": "approval"})
    await flow.advance()

    pending = (await flow.runs.get(f"{flow.id}/pending-reasons"))["steps"]
    below = (await flow.runs.get(f"{flow.id}/steps/review/approval"))["next_steps"]

    assert [each["step_id"] for each in pending] == ["review", "charge", "ship"]
    assert [each["step_id"] for each in below] == ["charge", "ship"]


async def test_commands_take_the_newest_run_with_a_key(flow: Flow, tmp_path: Path) -> None:
    async with served(flow.runs.api.app) as url:
        terminal = Terminal(url, flow.runs.caller.key, tmp_path, flow.runs.api.settings)
        for _ in range(2):
            flow.id = await flow.runs.start({"a": echo()}, key="order/7")
            other = await flow.runs.start({"a": echo()})
            assert flow.id in (await terminal.run("run", "cancel", "order/7")).err
            await flow.advance()

        assert other in (await terminal.run("run", "pause", other[-8:])).err


async def test_work_retry_ends_a_back_off(flow: Flow) -> None:
    (item_id,) = await flow.queue.add(new_item())
    await flow.queue.fail(await flow.queue.claim_one(), transient=True, delay=HOUR)

    await flow.queue.retry(item_id)

    assert (await flow.queue.claim_one()).id == item_id


async def test_arguments_include_the_results_that_the_task_gets(flow: Flow) -> None:
    total = echo("each") | {"arguments": {"value": "each"}}
    await flow.start([1, 2], each=echo() | {"for_each": "list"}, total=total)
    await flow.complete("paid")
    await flow.claim()
    http = flow.runs.caller.http

    selected = (await http.get(f"/v1/runs/{flow.id}/steps/total")).json()["selected"]

    assert selected["call"]["arguments"]["value"] == ["paid", "paid"]
    assert (await http.get(f"/v1/runs/{flow.id}/steps/each?job={selected['id']}")).status_code == 404


@pytest.mark.core
async def test_commands_select_an_element_and_read_every_page_of_archived_logs(
    flow: Flow, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(step_details, "MAX_LOGS", 2)
    await flow.start([71, 7, 8], each=echo() | {"for_each": "list"})
    await flow.queue.fail(*(each.ref for each in await flow.claim()))
    await flow.advance()
    await flow.queue.archive()

    async with served(flow.runs.api.app) as url:
        terminal = Terminal(url, flow.runs.caller.key, tmp_path, flow.runs.api.settings)
        logs = await terminal.run("run", "logs", "--follow")
        step = await terminal.run("run", "step", "show", flow.id, "each", "--element", "7")
        explained = await terminal.run("run", "explain")
        tail = await terminal.run("job", "tail", "@last")

    assert logs.out.splitlines() == [f"each[{element}] #1 | it broke" for element in (71, 7, 8)]
    assert "ELEMENT    7\n" in step.out
    assert explained.out.startswith("Step each: 3 of 3 failed. Element 71 failed: it broke.")
    assert tail.out == "each[8] #1 | it broke\n"


async def test_console_has_a_failure_and_its_whole_log_only_on_its_step(flow: Flow) -> None:
    await flow.start(ship=echo())
    item = await flow.crash()
    await flow.advance()
    await flow.queue.pool.execute("UPDATE work_attempts SET log = repeat('x ', 15000) || 'the end'")

    async with signed_in(flow.runs.api, flow.runs.caller.workspace_id) as console:
        page = await console.open(f"/work-items/{item.id}")
        (download,) = (link for link in links_of(page) if link.endswith("/log"))

        assert page.url.path == f"/console/runs/{flow.id}/steps/ship"
        assert "the end" in text_of(page, ".log")
        assert (await console.http.get(download)).text.endswith("the end\nit broke\n")
        assert "work item" not in text_of(await console.open("/"))
        assert "Retry 0 failed work items" in text_of(await console.open("/work-items/retry-all"))
        by_kind = await console.open("/work-items/retry-all?kind=steps.echo")
        assert "leaves out 1 item of steps" in text_of(by_kind)
