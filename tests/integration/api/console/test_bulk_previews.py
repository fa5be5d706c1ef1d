"""The dialog of a bulk action shows what it takes, and what the engine would do to each run."""

import pytest

from runlane.registry.bulk import run_plans
from tests.support.console.client import links_of, text_of
from tests.support.registry.previewed_cases import fingerprint
from tests.support.registry.task_steps import echo
from tests.support.work.work_queue_harness import item

pytestmark = pytest.mark.integration

SALE = {"charge": echo(), "refund": echo() | {"undoes": "charge"}, "mail": echo("charge")}


async def fail(flow, error="it broke"):
    (claimed,) = await flow.claim()
    await flow.queue.fail(claimed.ref, error=error, had_no_effect=True)
    await flow.advance()


async def fail_sale(flow, *, is_refunded, error="it broke"):
    await flow.save("sale", SALE)
    await flow.start_saved("sale")
    await flow.complete()
    await fail(flow, error)
    await (flow.complete() if is_refunded else fail(flow))
    await flow.advance()
    return flow.id


async def test_each_run_gets_the_plan_of_its_own_rerun(flow, console, terminal):
    owing = await fail_sale(flow, is_refunded=False)
    refunded = [await fail_sale(flow, is_refunded=True) for _ in range(2)]
    before = await fingerprint(flow)

    dialog = await console.open(f"/runs/rerun-failed?ids={'&ids='.join([owing, *refunded])}")
    unasked = await terminal.run("run", "rerun", "--failed", "--workflow", "sale")

    assert await fingerprint(flow) == before
    for text in (text_of(dialog, ".preview"), unasked.err):
        shown = " ".join(text.replace(".", "").replace(":", "").split())
        assert "sale 2 runs A new run starts Runs mail Runs again charge" in shown
        assert "sale 1 run A new run only compensates, and does not go on" in shown
        assert "Keeps its result charge Compensation runs refund" in shown
    assert text_of(await console.submit(dialog), "#flash") == "Reran 3 of 3 runs."


async def test_run_that_would_refuse_is_not_promised(flow, console):
    await flow.save("parcel", {"ship": echo() | {"pivot": True}, "mail": echo("ship")})
    await flow.start_saved("parcel")
    await flow.complete()
    await flow.claim()
    await flow.start_saved("parcel")

    dialog = await console.open("/runs/cancel-all?workflow=parcel")

    assert "Cancel 1 open run?" in text_of(dialog)
    assert "parcel: 1 run will be skipped" in text_of(dialog, ".preview")
    assert "Cancelled 1 of 2 runs. Skipped 1." in text_of(await console.submit(dialog))


async def test_ticked_child_is_not_promised_a_rerun(flow, console):
    await flow.save("mail", {"send": echo()})
    await flow.start(sent={"run": "child", "config": {"workflow": "mail"}})
    await fail(flow)
    (child,) = await flow.list_runs(parent=flow.id)

    dialog = text_of(await console.open(f"/runs/rerun-failed?ids={child['id']}"))

    assert "Rerun 0 runs?" in dialog
    assert "mail: 1 run will be skipped" in dialog


async def test_plans_cover_each_sort_of_run_and_count_the_rest(flow, monkeypatch):
    monkeypatch.setattr(run_plans, "MAX_PLANNED_RUNS", 2)
    first, *_ = [await fail_sale(flow, is_refunded=True) for _ in range(3)]
    owing = await fail_sale(flow, is_refunded=False)
    body = {"action": "rerun_failed", "filter": {"workflow": "sale"}}

    plan = await flow.runs.post("run-operations?plan=true", **body)
    async with flow.runs.api.caller("theirs") as other:
        foreign = await other.http.post(
            "/v1/run-operations?plan=true", json=body | {"filter": {"id": [owing]}}
        )

    assert [(group["runs"], group["run_ids"]) for group in plan["groups"]] == [
        (1, [first]),
        (1, [owing]),
        (2, []),
    ]
    assert foreign.json()["groups"] == []


async def test_messages_that_are_left_out_are_counted(flow, console):
    for number in range(4):
        await fail_sale(flow, is_refunded=True, error=f"Postcode {number}")

    shown = text_of(await console.open("/runs/rerun-all-failed?workflow=sale"), ".preview")

    assert (shown.count("Postcode"), "1 × Not shown here" in shown) == (3, True)


async def test_retry_of_all_items_names_their_kinds_and_can_be_narrowed(flow, console):
    await flow.queue.add(*(item(kind=f"steps.{name}") for name in ("echo", "echo", "build")))
    for claimed in await flow.runs.claim():
        await flow.queue.fail(claimed.ref, error=f"{claimed.kind} is down")

    dialog = await console.open("/work-items/retry-all")

    assert "steps.echo: 2 Only these 2 × steps.echo is down" in text_of(dialog, ".preview")
    assert "1 × steps.build is down" in text_of(dialog, ".preview")
    assert "Queued 2 work items." in text_of(await console.submit(links_of(dialog, ".preview a")[0]))
