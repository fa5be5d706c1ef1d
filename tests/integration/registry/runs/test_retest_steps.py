"""Every way in which a `retest` step ends. `examples/retest` runs it with a real scan."""

from typing import Any
from uuid import UUID, uuid4

import pytest

from lanes.tasks.triggers import start_triggered
from runlane.registry.scans import rescans
from tests.support.registry.importer import Importer
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo
from tests.support.scanner.scan_samples import json_lines, nuclei_result

pytestmark = pytest.mark.integration

_RETESTS = "SELECT id FROM job_histories WHERE rescan_of IS NOT NULL ORDER BY id"
_PROVE_FIX = """
UPDATE run_observations SET run_id = $1, is_present = false, attributes = '{"proof": "It is gone."}'
WHERE entry_id = $2
"""


@pytest.fixture
async def finding(flow: Flow) -> str:
    await flow.runs.api.add_target(flow.runs.caller, "lab.test")
    await Importer(flow.runs.api, flow.runs.caller).run(json_lines(nuclei_result("http://a.lab.test:81/")))
    return str(await flow.runs.harness.value("SELECT id FROM vulnerabilities"))


async def start(flow: Flow, finding: str) -> None:
    flow.id = await flow.runs.start({"verify": {"run": "retest"}}, input={"vulnerability_id": finding})
    await look_again(flow)


async def look_again(flow: Flow) -> tuple[str, str]:
    """Let the workflow and the lanes work, and return the step's status and its text."""
    await flow.advance()
    for _ in range(2):
        await start_triggered(flow.runs.api.pool)
    await flow.advance()
    step = (await flow.runs.get(flow.id))["steps"][-1]
    return step["status"], step["status_text"]


async def list_retests(flow: Flow) -> list[UUID]:
    return [row["id"] for row in await flow.runs.api.pool.fetch(_RETESTS)]


async def end_retest(flow: Flow, fixed: str | None = None) -> None:
    """Cancel the latest retest, after it has found proof that the finding `fixed` is gone."""
    run_id = (await list_retests(flow))[-1]
    if fixed:
        await flow.runs.api.pool.execute(_PROVE_FIX, run_id, fixed)
    await flow.runs.post(f"runs/{run_id}/cancel")


async def test_steps_share_one_retest_and_complete_with_its_proof(flow: Flow, finding: str) -> None:
    await start(flow, finding)
    await start(flow, finding)
    assert "Waiting for the retest" in (await look_again(flow))[1]

    await end_retest(flow, finding)

    assert (await look_again(flow))[0] == "completed"
    assert await flow.runs.results(flow.id) == {"verify": "It is gone."}
    assert len(await list_retests(flow)) == 1


async def test_earlier_proof_does_not_pass_a_retest_that_checked_nothing(flow: Flow, finding: str) -> None:
    await flow.runs.post(f"findings/{finding}/retest")
    await end_retest(flow, finding)
    await start(flow, finding)

    await end_retest(flow)

    status, text = await look_again(flow)
    assert (status, "not_checked" in text) == ("failed", True)


async def test_retest_from_before_the_fix_does_not_fail_the_step(flow: Flow, finding: str) -> None:
    await flow.runs.post(f"findings/{finding}/retest")
    await start(flow, finding)

    await end_retest(flow)

    assert (await look_again(flow))[0] == "running"
    assert len(await list_retests(flow)) == 2


async def test_retest_of_a_returned_id_continues_the_chain(flow: Flow, finding: str) -> None:
    await flow.start(pick=echo(), verify={"run": "retest", "needs": ["pick"], "config": {"finding": "pick"}})
    await flow.runs.api.pool.execute("UPDATE job_histories SET hops = 3 WHERE id = $1", flow.id)
    await flow.complete(finding)
    await look_again(flow)

    assert await flow.runs.harness.value("SELECT hops FROM job_histories WHERE rescan_of = $1", finding) == 3


@pytest.mark.parametrize("limit", ["scans", "retests"])
async def test_step_waits_for_room(
    flow: Flow, finding: str, limit: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    host_id = await flow.runs.harness.value("SELECT asset_id FROM vulnerabilities")
    await flow.runs.post(f"hosts/{host_id}/rescan")
    if limit == "scans":
        await flow.runs.api.pool.execute("UPDATE workspaces SET max_open_runs = 1")
    else:
        monkeypatch.setattr(rescans, "MAX_AUTOMATIC_RETESTS", 1)
    await start(flow, finding)
    assert len(await list_retests(flow)) == 1

    await end_retest(flow)

    assert (await look_again(flow))[0] == "running"
    assert len(await list_retests(flow)) == 2


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ("UPDATE jobs SET due_at = now() WHERE tool_id = 'retest'", "No retest had a result within 1 day"),
        ("DELETE FROM vulnerabilities", "not found"),
    ],
)
async def test_waiting_step_has_an_exit(flow: Flow, finding: str, change: str, expected: str) -> None:
    await start(flow, finding)

    await flow.runs.api.pool.execute(change)

    status, text = await look_again(flow)
    assert (status, expected in text) == ("failed", True), text


async def test_paused_run_starts_its_retest_once_it_is_resumed(flow: Flow, finding: str) -> None:
    flow.id = await flow.runs.start({"verify": {"run": "retest"}}, input={"vulnerability_id": finding})
    await flow.advance()
    await flow.runs.post(f"runs/{flow.id}/pause")
    await look_again(flow)
    assert not await list_retests(flow)

    await flow.runs.post(f"runs/{flow.id}/resume")

    await look_again(flow)
    assert await list_retests(flow)


async def test_cancelled_run_leaves_its_retest_running(flow: Flow, finding: str) -> None:
    await start(flow, finding)

    await flow.post("cancel")

    assert await flow.state() == ("cancelled", [])
    assert await flow.runs.harness.value("SELECT rescan_of::text FROM job_histories WHERE closed_at IS NULL")


async def test_unknown_malformed_or_foreign_id_fails_the_step(flow: Flow, finding: str) -> None:
    async with flow.runs.api.caller("theirs") as other:
        await flow.runs.api.add_target(other, "lab.test")
        await Importer(flow.runs.api, other).run(json_lines(nuclei_result("http://a.lab.test:81/")))
    theirs = await flow.runs.api.pool.fetchval("SELECT id::text FROM vulnerabilities WHERE id <> $1", finding)

    for value, expected in {str(uuid4()): "not found", "7": "Cannot retest '7'", theirs: "not found"}.items():
        await start(flow, value)
        status, text = await look_again(flow)
        assert (status, expected in text) == ("failed", True), text
    assert not await list_retests(flow)


async def test_step_does_not_repeat_an_intrusive_scan(flow: Flow, finding: str) -> None:
    steps: dict[str, Any] = {"nuclei": {"run": "nuclei", "config": {"intrusive": True}}}
    pool = flow.runs.api.pool
    # The import stands in for that scan.
    await pool.execute(
        "UPDATE job_histories SET kind = DEFAULT, definition = $1", {"name": "t", "jobs": steps}
    )
    await pool.execute("UPDATE run_steps SET tool_id = 'nuclei'")

    await start(flow, finding)

    status, text = await look_again(flow)
    assert (status, "runs:intrusive" in text) == ("failed", True), text
    assert not await list_retests(flow)


async def test_approval_shows_its_finding_as_it_is_now(flow: Flow, finding: str) -> None:
    run_input = {"asset_id": str(uuid4()), "vulnerability_id": finding, "host": "a.lab.test"}
    flow.id = await flow.runs.start({"consent": {"run": "approval"}}, input=run_input)
    await flow.advance()
    http, summaries = flow.runs.caller.http, []

    for status in ("confirmed", "false_positive"):
        decision = {"status": status, "reason": "Checked by hand"}
        (await http.post(f"/v1/findings/{finding}/triage", json=decision)).raise_for_status()
        [shown] = (await http.get(f"/v1/runs/{flow.id}/steps/consent/approval")).json()["findings"]
        assert (shown["id"], shown["status"]) == (finding, status)
        summaries.append(shown["summary"].partition(" at ")[2])

    url = "http://a.lab.test:81/"
    assert summaries == [f"{url} is confirmed", f"{url} is no longer open (false positive)"]
    assert (await flow.runs.get(flow.id))["status"] == "running"


async def test_approval_shows_nested_and_deleted_findings_only_with_permission(
    flow: Flow, finding: str
) -> None:
    deleted = str(uuid4())
    run_input = {"batch": [{"id": finding, "asset_id": str(uuid4())}], "vulnerability_id": deleted}
    flow.id = await flow.runs.start({"consent": {"run": "approval"}}, input=run_input)
    await flow.advance()
    path, caller = f"/v1/runs/{flow.id}/steps/consent/approval", flow.runs.caller

    shown = (await caller.http.get(path)).json()["findings"]

    assert [(each["id"], each["status"]) for each in shown] == [(deleted, None), (finding, "open")]
    assert "is not in the inventory" in shown[0]["summary"]
    async with flow.runs.api.caller_in(caller.workspace_id, ["runs:read"], "reader") as reader:
        assert (await reader.http.get(path)).json()["findings"] == []
