"""The API, the dialogs and the CLI show one plan, and ask again only if an action would do more."""

import re
from typing import Any, Final
from uuid import UUID

import pytest
import typer
from prometheus_client import REGISTRY

from runlane.cli import plans
from runlane.db.rehearsals import rehearse
from runlane.registry.runs.cancel import cancel_run
from tests.support.api_harness import ApiHarness, assert_problem
from tests.support.cli import Terminal
from tests.support.console.client import ConsoleClient, links_of, select, text_of
from tests.support.registry.importer import Importer
from tests.support.registry.manual_runs import Flow
from tests.support.registry.previewed_cases import fingerprint
from tests.support.registry.task_steps import echo

pytestmark = pytest.mark.integration

ORDER: Final[dict[str, Any]] = {
    "charge": echo(),
    "refund": echo() | {"undoes": "charge"},
    "ship": echo("charge") | {"pivot": True},
    "mail": echo("ship"),
}
RECORD: Final = {"reason": "I asked the carrier"}


def call(workflow: str) -> dict[str, Any]:
    return {"run": "child", "config": {"workflow": workflow}}


async def preview(flow: Flow, verb: str, **body: object) -> Any:
    return await flow.runs.post(f"runs/{flow.id}/{verb}/preview", **body)


def list_effects(plan: Any) -> dict[str, str]:
    """Return each step's effect, followed by what that depends on."""
    return {step["path"]: f"{step['effect']} {step['only_if'] or ''}".strip() for step in plan["steps"]}


async def lose_pivot(flow: Flow, *, in_child: bool = False) -> None:
    """Let an order fail without knowing whether it has shipped."""
    await flow.save("order", ORDER)
    await flow.start(**({"sale": call("order")} if in_child else ORDER))
    await flow.complete()
    await flow.crash()
    await flow.advance()


async def charge_keyed_order(flow: Flow) -> str:
    """Return the path of the start form of a workflow whose key has an open run that has been charged."""
    await flow.save("order", ORDER, inputs={"number": "string"}, key={"input": "number"})
    await flow.start_saved("order", number="7")
    await flow.complete()
    await flow.advance()
    return f"/workflows/{(await flow.runs.get(flow.id))['definition_id']}/start"


async def test_cancelling_a_parent_names_the_compensations_of_its_child(
    flow: Flow, console: ConsoleClient
) -> None:
    await flow.save("order", ORDER)
    await flow.start(sale=call("order"))
    await flow.complete()
    await flow.advance()

    plan = await preview(flow, "cancel")

    cancelled = {"sale/ship": "cancel", "sale/mail": "cancel"}
    assert list_effects(plan).items() >= (cancelled | {"sale/refund": "compensate"}).items()
    assert "Compensation runs sale/refund" in text_of(await console.open(f"/runs/{flow.id}/cancel"), ".plan")


async def test_compensation_that_was_not_shown_is_confirmed_again(flow: Flow, console: ConsoleClient) -> None:
    await flow.start(**ORDER)
    await flow.advance()
    dialog = await console.open(f"/runs/{flow.id}/cancel")
    await flow.complete()
    await flow.advance()

    again = await console.submit(dialog)

    assert "refund" not in text_of(dialog, ".plan")
    assert (again.status_code, "Compensation runs refund" in text_of(again, ".plan")) == (409, True)
    assert await flow.statuses("ship") == ["running"]
    assert (await console.submit(again)).status_code == 200
    assert await flow.statuses("ship", "refund") == ["cancelled", "running"]


async def test_possible_compensation_need_not_be_confirmed_again(flow: Flow) -> None:
    await flow.start(**ORDER)
    (charge,) = await flow.claim()
    plan = await preview(flow, "cancel")
    await flow.queue.complete(charge.ref)
    await flow.advance()

    assert list_effects(plan)["refund"] == "compensate success"
    assert (await flow.post("cancel", shown=plan["shown"])).is_success


async def test_next_iteration_does_not_block_a_cancellation(flow: Flow) -> None:
    await flow.save("poll", {"fetch": echo(), "again": echo("fetch")}, repeat="again")
    await flow.start_saved("poll")
    plan = await preview(flow, "cancel")
    await flow.complete()
    await flow.complete(result={})
    await flow.advance()

    answer = (await flow.post("cancel", shown=plan["shown"])).json()

    assert (answer["outcome"], answer["run_id"] == flow.id) == ("cancelled", False)


async def test_cancelling_a_step_of_a_saga_names_the_compensation(flow: Flow) -> None:
    await flow.start(**ORDER)
    await flow.complete()
    await flow.advance()

    plan = await preview(flow, "steps/ship/cancel")

    assert list_effects(plan) == {"ship": "cancel", "refund": "compensate"}
    assert_problem(await flow.post("steps/ship/cancel", shown=[]), 409, "plan.changed")
    assert (await flow.post("steps/ship/cancel", shown=plan["shown"])).is_success


@pytest.mark.parametrize("in_child", [False, True])
async def test_unknown_pivot_needs_its_own_confirmation(
    flow: Flow, console: ConsoleClient, in_child: bool
) -> None:
    await lose_pivot(flow, in_child=in_child)
    before = await fingerprint(flow)
    dialog = await console.open(f"/runs/{flow.id}/rerun-failed")

    refused = await console.submit(dialog)

    assert "ship again, although it may already have taken effect" in text_of(dialog, ".plan")
    assert (refused.status_code, await fingerprint(flow)) == (409, before)
    shown = [node.attributes["value"] for node in select(dialog, "[name=_shown]")]
    assert (await console.submit(dialog, {"_shown": shown})).status_code == 200


async def test_recorded_pivot_is_kept_and_can_be_corrected(flow: Flow, console: ConsoleClient) -> None:
    await lose_pivot(flow)
    record = f"/runs/{flow.id}/steps/ship/record"

    await console.submit(record, RECORD | {"outcome": "no_effect"})
    repeated = await preview(flow, "rerun", failed=True)
    assert record in links_of(await console.open(f"/runs/{flow.id}/steps/ship"))
    for result in ('"parcel-1"', '"parcel-2"'):
        corrected = await console.submit(record, RECORD | {"outcome": "took_effect", "result": result})
        assert corrected.status_code == 200, text_of(corrected)
    kept = await preview(flow, "rerun", failed=True)

    assert (list_effects(repeated)["ship"], "unknown:ship" in repeated["shown"]) == ("run", False)
    assert list_effects(kept) == {"charge": "reuse", "ship": "reuse", "mail": "run"}
    await flow.rerun(failed=True, shown=kept["shown"])
    assert len(await flow.complete()) == 1
    assert await flow.state() == ("completed", [])
    assert (await flow.runs.results(flow.id))["ship"] == "parcel-2"


async def test_rerun_marks_repeated_and_conditional_steps(flow: Flow) -> None:
    review = {"run": "approval", "needs": ["build"]}
    await flow.start(build=echo(), review=review, deploy=echo("review"), page=echo("deploy", when="failure"))
    await flow.complete()
    await flow.advance()
    await flow.post("steps/review/approve")
    await flow.complete()
    await flow.advance()

    assert list_effects(await preview(flow, "rerun")) == {
        "build": "repeat",
        "review": "run",
        "deploy": "repeat approval",
        "page": "run failure",
    }
    assert_problem(await flow.post("rerun", shown=["repeat:deploy"]), 409, "plan.changed")
    assert (await flow.runs.get(flow.id))["successor_id"] is None


async def test_previews_change_nothing_and_see_only_their_workspace(flow: Flow) -> None:
    await lose_pivot(flow)
    requests: dict[str, Any] = {
        "rerun": {"from_step": "refund"},
        "steps/refund/settle": RECORD,
        "steps/ship/settle": RECORD | {"took_effect": True},
    }
    before = await fingerprint(flow)

    found = [list_effects(await preview(flow, verb, **body)) for verb, body in requests.items()]

    assert await fingerprint(flow) == before
    assert found == [
        {"charge": "reuse", "refund": "compensate"},
        {"refund": "settle", "ship": "owe"},
        {"ship": "settle", "refund": "owe"},
    ]
    async with flow.runs.api.caller("theirs") as other:
        for verb, body in (requests | {"cancel": {}, "steps/ship/cancel": {}}).items():
            assert_problem(await flow.post(f"{verb}/preview", other, **body), 404, "run.not_found")


async def test_rehearsed_cancellation_is_not_counted(flow: Flow) -> None:
    await flow.start(work=echo())
    sample = "runlane_run_duration_seconds_count", {"status": "cancelled"}
    before = REGISTRY.get_sample_value(*sample) or 0

    async with flow.runs.api.pool.acquire() as conn, rehearse(conn):
        await cancel_run(conn, flow.runs.caller.workspace_id, UUID(flow.id))

    assert (REGISTRY.get_sample_value(*sample) or 0) == before
    await flow.post("cancel")
    assert REGISTRY.get_sample_value(*sample) == before + 1


async def test_start_form_shows_what_it_replaces_first(flow: Flow, console: ConsoleClient) -> None:
    form = await charge_keyed_order(flow)

    shown = await console.submit(form, {"input_number": "7", "if_running": "replace"})

    assert "Compensation runs refund" in text_of(shown, ".plan")
    assert "new/ship (irreversible)" in text_of(shown, ".plan")
    assert await flow.statuses("ship") == ["running"]
    assert (await console.submit(shown)).status_code == 200
    assert await flow.statuses("ship", "refund") == ["cancelled", "running"]


@pytest.mark.parametrize(("number", "if_running"), [("7", "wait"), ("8", "replace")])
async def test_start_that_replaces_nothing_needs_no_confirmation(
    flow: Flow, console: ConsoleClient, number: str, if_running: str
) -> None:
    form = await charge_keyed_order(flow)

    started = await console.submit(form, {"input_number": number, "if_running": if_running})

    assert started.status_code == 200, text_of(started)
    assert await flow.statuses("ship") == ["running"]


async def test_signal_reaches_a_child_through_its_parent(flow: Flow, console: ConsoleClient) -> None:
    await flow.save("payment", {"paid": {"run": "receive"}})
    await flow.start(prepare=echo(), pay=call("payment") | {"needs": ["prepare"]})
    (form,) = links_of(await console.open(f"/runs/{flow.id}/steps/pay"), "a[href*=signal]")

    refused = await console.submit(form, {"value": "ch_1"})
    await console.submit(form, {"value": '"ch_1"'})

    assert "This is not JSON" in text_of(refused, ".error")
    assert not links_of(await console.open(f"/runs/{flow.id}/steps/prepare"), "a[href*=signal]")
    await flow.complete()
    assert await flow.state() == ("completed", [])


async def test_cli_prompts_only_at_a_terminal(
    flow: Flow, terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    await lose_pivot(flow)
    questions: list[str] = []
    monkeypatch.setattr(typer, "confirm", lambda question, **_: questions.append(question))

    dry = await terminal.run("run", "rerun", flow.id, "--failed", "--dry-run")
    assert "Runs: ship (irreversible, and may have taken effect), mail" in dry.out
    assert (await flow.runs.get(flow.id))["successor_id"] is None
    flow.id = (await terminal.run("run", "rerun", flow.id, "--failed")).out.strip()
    assert not questions
    monkeypatch.setattr(plans, "is_interactive", lambda: True)
    cancelled = await terminal.run("run", "cancel", flow.id)

    assert (cancelled.code, questions) == (0, ["Cancel the run?"])
    assert "Is cancelled: ship, mail" in cancelled.err


async def test_import_is_not_offered_again(flow: Flow, console: ConsoleClient) -> None:
    imported = await Importer(flow.runs.api, flow.runs.caller).run(b'{"ip": "127.0.0.9", "port": 80}')

    page = await console.open(f"/runs/{imported['run_id']}")

    assert not links_of(page, "a[href*=rerun]")
    assert "Import it again" in text_of(page)


async def fail_mail(flow: Flow) -> None:
    await flow.save("mail", {"send": echo()}, inputs={"to": "string"})
    await flow.start_saved("mail", to="ada")
    await flow.crash()
    await flow.advance()


async def list_ids(flow: Flow, **filters: str) -> list[str]:
    return [run["id"] for run in await flow.list_runs(**filters)]


@pytest.mark.parametrize("is_replaced", [True, False])
async def test_person_says_whether_a_correction_replaces_the_run(
    flow: Flow, console: ConsoleClient, is_replaced: bool
) -> None:
    await fail_mail(flow)
    values = {"input_to": "bob", "is_correction": "true" if is_replaced else ""}

    new = (await console.submit(f"/runs/{flow.id}/edit", values)).url.path.rpartition("/")[2]

    links = links_of(await console.open(f"/runs/{flow.id}"))
    assert (f"/runs/{new}" in links, f"/runs/{flow.id}/rerun-failed" in links) == (
        is_replaced,
        not is_replaced,
    )
    assert await list_ids(flow, status="failed", was_rerun="false") == ([] if is_replaced else [flow.id])
    bulk = await flow.runs.post("run-operations", action="rerun_failed", filter={"id": [flow.id]})
    assert (bulk["changed"], bulk["skipped"]) == ((0, 1) if is_replaced else (1, 0))


async def test_corrected_run_is_corrected_once_and_rerun_only_when_confirmed(flow: Flow) -> None:
    await fail_mail(flow)
    start = {"definition": "mail", "input": {"to": "bob"}, "corrects": flow.id}
    async with flow.runs.api.caller("theirs") as other:
        theirs = start | {"definition": {"name": "t", "jobs": {"wait": {"run": "approval"}}}, "input": {}}
        assert_problem(await other.http.post("/v1/runs", json=theirs), 404, "run.not_found")
    http = flow.runs.caller.http
    new = (await http.post("/v1/runs", json=start)).json()["run_id"]

    assert_problem(await http.post("/v1/runs", json=start), 409, "run.has_successor")
    assert_problem(await http.post("/v1/runs", json=start | {"corrects": new}), 409, "run.open")
    assert_problem(await flow.post("rerun", failed=True), 409, "run.has_newer")
    assert (await flow.post("rerun", failed=True, confirmed=True)).is_success


@pytest.mark.parametrize("in_child", [False, True])
async def test_corrected_run_stays_listed_with_its_debts(flow: Flow, in_child: bool) -> None:
    await lose_pivot(flow, in_child=in_child)

    await flow.runs.post("runs", definition="order", corrects=flow.id)

    (debtor,) = await list_ids(flow, owes_undo="true")
    assert await list_ids(flow, has_unknown_pivot="true") == [debtor]
    assert await list_ids(flow, status="failed", was_rerun="false", with_children="true") == []
    compensation = await flow.runs.post(f"runs/{debtor}/rerun", from_step="refund")
    assert (await flow.runs.get(compensation["run_id"]))["redone_by"]


async def test_redelivered_webhook_links_to_its_successor(
    api: ApiHarness, console: ConsoleClient, ids: dict[str, str]
) -> None:
    await api.pool.execute("UPDATE deliveries SET state = 'failed', ended_at = now()")
    path = f"/integrations/deliveries/{ids['delivery_id']}"
    assert f"{path}/resend" in links_of(await console.open(path))

    copy = await console.submit(f"{path}/resend")

    page = await console.open(path)
    assert copy.url.path.removeprefix("/console") in links_of(page)
    assert f"{path}/resend" not in links_of(page)
    assert ("Redelivered" in text_of(page), "Redelivered" in text_of(copy)) == (True, False)


async def fail_scan(flow: Flow) -> list[UUID]:
    """Return the two failed jobs of a failed scan."""
    api = flow.runs.api
    targets = [await api.add_target(flow.runs.caller, name) for name in ("a.test", "b.test")]
    flow.id = await flow.runs.start({"names": {"run": "dnsprobe"}}, scope={"targets": targets})
    failed = "UPDATE jobs SET status = 'failed', completed_at = now() WHERE run_id = $1 RETURNING id"
    job_ids = [row["id"] for row in await api.pool.fetch(failed, flow.id)]
    await api.pool.execute(
        "UPDATE run_steps SET status = 'failed', closed_at = now() WHERE run_id = $1", flow.id
    )
    await api.pool.execute(
        "UPDATE job_histories SET status = 'failed', closed_at = now() WHERE id = $1", flow.id
    )
    return job_ids


async def test_scan_is_redone_once_all_its_failed_jobs_are_retried_together(
    flow: Flow, console: ConsoleClient
) -> None:
    await fail_scan(flow)

    await console.submit("/jobs/retry-all")

    assert await list_ids(flow, status="failed", was_rerun="false") == []
    assert "/jobs/retry-all" not in links_of(await console.open("/jobs"))
    await flow.runs.api.pool.execute("DELETE FROM job_histories WHERE id = $1", flow.id)


async def test_scan_is_redone_once_its_last_failed_job_is_retried(flow: Flow, console: ConsoleClient) -> None:
    first, last = await fail_scan(flow)

    retry = await flow.runs.post(f"jobs/{first}/rerun")
    assert (await flow.runs.get(flow.id))["redone_by"] is None
    links = links_of(await console.open(f"/jobs/{first}"))
    assert (f"/jobs/{retry['job_id']}" in links, f"/jobs/{first}/rerun" in links) == (True, False)
    assert f"/jobs/{last}/rerun" in links_of(await console.open(f"/jobs/{last}"))
    retry = await flow.runs.post(f"jobs/{last}/rerun")

    assert (await flow.runs.get(flow.id))["redone_by"] == retry["run_id"]
    await flow.runs.api.pool.execute("DELETE FROM job_histories WHERE id = $1", flow.id)


async def fail_keyed_children(flow: Flow) -> list[Any]:
    """Return the children A and B of a failed parent."""
    await flow.save("mail", {"send": echo()}, inputs={"to": "string"}, key={"input": "to"})
    await flow.start(list=echo(), kids=call("mail") | {"needs": ["list"], "for_each": "list"})
    await flow.complete(result=[{"to": "A"}, {"to": "B"}])
    for item in await flow.claim():
        await flow.queue.fail(item.ref, reason="timeout")
    return sorted(await flow.list_runs(parent=flow.id), key=lambda run: run["key"])


async def edit_child(flow: Flow, console: ConsoleClient, child: Any, **values: str) -> str:
    started = await console.submit(f"/runs/{child['id']}/edit", values)
    assert started.status_code == 200, text_of(started)
    flow.others.append(started.url.path.rpartition("/")[2])
    return flow.others[-1]


async def continue_parent(flow: Flow, console: ConsoleClient, **values: str) -> list[str]:
    """Rerun the parent from its failure, and return the keys of the children that this starts."""
    started = await console.submit(f"/runs/{flow.id}/rerun-failed", values)
    assert started.status_code == 200, text_of(started)
    flow.id = started.url.path.rpartition("/")[2]
    return sorted(run["key"] for run in await flow.list_runs(parent=flow.id))


@pytest.mark.parametrize("is_open", [False, True])
async def test_parent_takes_the_result_of_a_replaced_child_and_resumes_the_other(
    flow: Flow, console: ConsoleClient, is_open: bool
) -> None:
    first, second = await fail_keyed_children(flow)
    await edit_child(flow, console, first)
    (replacing,) = await flow.claim()
    if not is_open:
        await flow.queue.complete(replacing.ref)

    assert await list_ids(flow, status="failed", was_rerun="false", workflow="mail") == [second["id"]]
    assert not select(await console.open(f"/runs/{flow.id}/rerun-failed"), "[name=confirmed]")
    assert await continue_parent(flow, console) == ["mail/B"]
    assert len(await flow.complete()) == 1
    if is_open:
        assert await flow.state() == ("running", [])
        await flow.queue.complete(replacing.ref)
    assert await flow.state() == ("completed", [])
    await flow.rerun()
    await flow.complete(result=[{"to": "A"}, {"to": "B"}])
    assert [run["key"] for run in await flow.list_runs(parent=flow.id)] == ["mail/B"]


async def test_failed_replacement_is_not_taken_for_done(flow: Flow, console: ConsoleClient) -> None:
    first, _ = await fail_keyed_children(flow)
    replacement = await edit_child(flow, console, first)
    await flow.crash()
    await flow.advance()

    text = text_of(await console.open(f"/runs/{first['id']}"))
    assert ("A newer run replaces it" in text, "redone" in text.lower()) == (True, False)
    assert await continue_parent(flow, console) == ["mail/B"]
    await flow.complete()
    assert await flow.state() == ("failed", [])
    assert f"Run '{replacement}' replaces this child" in (await flow.runs.get(flow.id))["status_text"]

    flow.others.append((await flow.runs.post(f"runs/{replacement}/rerun", failed=True))["run_id"])
    await flow.complete()
    await flow.advance()
    assert await continue_parent(flow, console) == []
    assert await flow.state() == ("completed", [])


async def test_child_with_a_newer_run_is_repeated_only_when_confirmed(
    flow: Flow, console: ConsoleClient
) -> None:
    first, _ = await fail_keyed_children(flow)
    await edit_child(flow, console, first, is_correction="")
    await flow.complete()
    await flow.advance()

    refused = await console.submit(f"/runs/{flow.id}/rerun-failed")

    assert (refused.status_code, "--yes" in text_of(refused)) == (409, False)
    assert ("mail/A" in text_of(refused, ".preview"), "mail/B" in text_of(refused)) == (True, False)
    assert await continue_parent(flow, console, confirmed="true") == ["mail/A", "mail/B"]


async def test_correction_of_a_parent_replaces_none_of_its_children(
    flow: Flow, console: ConsoleClient
) -> None:
    first, _ = await fail_keyed_children(flow)
    await flow.save("other", {"wait": {"run": "approval"}})
    wrong = await flow.runs.caller.http.post(
        "/v1/runs", json={"definition": "other", "corrects": first["id"]}
    )
    assert_problem(wrong, 409, "run.is_child")

    await flow.runs.post("runs", definition="other", corrects=flow.id)

    assert await continue_parent(flow, console, confirmed="true") == ["mail/A", "mail/B"]


async def test_bulk_rerun_shows_the_siblings_that_it_resumes(flow: Flow, console: ConsoleClient) -> None:
    await lose_pivot(flow, in_child=True)  # Its child is no sibling.
    first, second = await fail_keyed_children(flow)
    path = "/runs/rerun-all-failed?search=mail/A"

    dialog = await console.open(path)
    await edit_child(flow, console, second)
    later = await console.open(path)

    assert "This resumes 2 child runs" in text_of(dialog)
    assert {f"/runs/{first['id']}", f"/runs/{second['id']}"} <= set(links_of(dialog, ".preview a"))
    assert ("This resumes 1 child run" in text_of(later), "mail/B" in text_of(later)) == (True, False)


async def test_bulk_rerun_by_filter_leaves_out_a_replaced_run(flow: Flow) -> None:
    await fail_mail(flow)
    replaced = flow.id
    await fail_mail(flow)
    await flow.runs.post("runs", definition="mail", input={"to": "bob"}, corrects=replaced)

    bulk = await flow.runs.post("run-operations", action="rerun_failed", filter={"workflow": "mail"})

    assert (bulk["matched"], bulk["changed"], bulk["skipped"]) == (1, 1, 0)
    assert (await flow.runs.get(flow.id))["successor_id"]


async def test_running_all_again_says_that_it_skips_a_completed_pivot(
    flow: Flow, console: ConsoleClient
) -> None:
    await charge_keyed_order(flow)
    await flow.complete()
    await flow.complete()
    await flow.advance()

    dialog = await console.open("/runs/rerun-all?workflow=order")

    assert re.search("order: 1 run will be skipped .*pivot", text_of(dialog, ".preview"))
    assert "Skipped 1" in text_of(await console.submit(dialog))


@pytest.mark.parametrize("in_child", [False, True])
@pytest.mark.parametrize("took_effect", [False, True])
async def test_held_compensation_follows_the_record_of_its_pivot(
    flow: Flow, console: ConsoleClient, took_effect: bool, in_child: bool
) -> None:
    await lose_pivot(flow, in_child=in_child)
    (run_id,) = await list_ids(flow, has_unknown_pivot="true")
    assert "Result, if it took effect" in (
        dialog := text_of(await console.open(f"/runs/{run_id}/steps/ship/record"))
    )
    assert "(optional)" not in dialog

    await flow.runs.post(f"runs/{run_id}/steps/ship/settle", took_effect=took_effect, **RECORD)

    text = text_of(await console.open(f"/runs/{run_id}"))
    assert ("reached an irreversible step" in text, "had no effect. R" in text) == (
        took_effect,
        not took_effect,
    )


async def test_settled_compensation_is_neither_failed_nor_done(flow: Flow) -> None:
    steps = {"release": echo() | {"undoes": "reserve"}, "refund": ORDER["refund"]}
    await flow.start(reserve=echo(), charge=echo("reserve"), pack=echo("charge"), **steps)
    await flow.complete()
    await flow.complete()
    await flow.crash()
    await flow.crash()
    await flow.complete()
    await flow.advance()

    await flow.post("steps/refund/settle", **RECORD)

    text = (await flow.runs.get(flow.id))["status_text"]
    assert text.endswith("Compensated steps: reserve. Compensation resolved manually: refund.")
    assert "Also failed" not in text


@pytest.mark.parametrize("is_past_pivot", [False, True])
async def test_editing_a_run_past_its_pivot_needs_a_confirmation(
    flow: Flow, console: ConsoleClient, is_past_pivot: bool
) -> None:
    await charge_keyed_order(flow)
    if is_past_pivot:
        await flow.complete()
        await flow.crash()
    else:
        await flow.post("cancel")
        await flow.complete()
    await flow.advance()

    dialog = await console.open(f"/runs/{flow.id}/edit")

    repeated = text_of(dialog, ".preview").partition("or may have: ")[2]
    assert sorted(re.findall(r"\w+", repeated)) == (["charge", "mail", "ship"] if is_past_pivot else [])
    if is_past_pivot:
        assert (await console.submit(dialog)).status_code == 422
    assert (await console.submit(dialog, {"repeats_pivots": "true"} if is_past_pivot else {})).is_success


async def test_dialogs_name_the_key_of_their_run(flow: Flow, console: ConsoleClient) -> None:
    await charge_keyed_order(flow)

    for verb in ("cancel", "pause", "steps/ship/cancel", "steps/ship/retry"):
        assert "“order” (key order/7)" in text_of(await console.open(f"/runs/{flow.id}/{verb}"))


@pytest.mark.parametrize("rows", [10, 30_000])
async def test_result_that_is_cut_off_can_be_downloaded(
    flow: Flow, console: ConsoleClient, rows: int
) -> None:
    result = "row " * rows + "the end"
    await flow.start(report=echo())
    await flow.complete(result=result)
    await flow.advance()

    links = links_of(await console.open(f"/runs/{flow.id}"), "a[download]")

    assert [(await console.http.get(link)).text for link in links] == ([result] if rows > 10 else [])


async def test_delivery_names_its_run(flow: Flow, console: ConsoleClient, ids: dict[str, str]) -> None:
    await charge_keyed_order(flow)
    await flow.runs.api.pool.execute("UPDATE deliveries SET subject = $1", f"run/{flow.id}/ship")

    page = await console.open(f"/integrations/{ids['integration_id']}")

    assert ("order 7" in text_of(page, "table"), f"/runs/{flow.id}" in links_of(page)) == (True, True)
