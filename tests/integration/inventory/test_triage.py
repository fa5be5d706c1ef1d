"""What a person says of findings: it stays, it is told, and it is nobody else's business."""

from datetime import UTC, datetime, timedelta
from pathlib import Path
from uuid import UUID, uuid4

import pytest
import pytest_asyncio

from lanes.tasks import summaries
from runlane.db.connection import Pool
from runlane.events import Envelope
from runlane.tools import Category
from tests.support.api_harness import ApiWorld, Caller, assert_problem, served
from tests.support.bus.projections import hand, settle
from tests.support.cli import Terminal
from tests.support.registry.merge_harness import START, World
from tests.support.scanner.scan_records import COVERAGE, finding

pytestmark = pytest.mark.integration

FINDINGS = Category.VULNERABILITIES
CHECKS = ("exposed-git", "exposed-env")
TOLD = """
SELECT type, subject, data, attributes ->> 'cause' AS cause, attributes ->> 'actortype' AS actor
FROM outbox WHERE type LIKE 'vulnerability.%' ORDER BY id
"""


@pytest_asyncio.fixture
async def scene(caller: Caller, pool: Pool) -> World:
    """Two findings of the caller's workspace."""
    scene = World(pool, caller.workspace_id, uuid4(), uuid4(), uuid4())
    scene.run_id = await scene.add_run()
    scene.target_id = await scene.add_target("domain", "lab.test")
    scene.asset_id = await scene.add_asset("app.lab.test", "127.7.0.3")
    await see(scene, minute=0)
    return scene


async def see(scene: World, minute: float) -> list[str]:
    """Sees both findings; returns what it tells."""
    found = [finding(check, url=f"http://app.lab.test:8080/{check}") for check in CHECKS]
    job = scene.job(FINDINGS, *found, minute=minute, coverage=COVERAGE)
    return [each.type for each in (await scene.merge(FINDINGS, job)).envelopes]


async def ids_of(caller: Caller) -> list[str]:
    found = (await caller.http.get("/v1/findings", params={"sort": "created_at"})).json()["items"]
    return [each["id"] for each in found]


async def shown(caller: Caller, finding_id: str) -> dict[str, object]:
    found = (await caller.http.get("/v1/findings")).json()["items"]
    return next(each for each in found if each["id"] == finding_id)


def minutes_from_now(minutes: int) -> float:
    return (datetime.now(UTC) + timedelta(minutes=minutes) - START).total_seconds() / 60


@pytest.mark.parametrize("status", ["confirmed", "accepted", "false_positive"])
async def test_word_of_a_person_is_told_once_and_stays_when_a_scan_sees_the_finding_again(
    scene: World, caller: Caller, pool: Pool, status: str
) -> None:
    one, _ = await ids_of(caller)
    path, said = f"/v1/findings/{one}/status", {"status": status, "reason": "looked at it by hand"}

    answers = [await caller.http.post(path, json=said) for _ in range(2)]
    told_by_scan = await see(scene, minute=minutes_from_now(5))

    assert [answer.json() for answer in answers] == [{"changed": 1}, {"changed": 0}]
    now = await shown(caller, one)
    triage = now["triage"]
    assert isinstance(triage, dict)
    assert (now["status"], triage["by"], triage["reason"]) == (status, "test", "looked at it by hand")
    assert told_by_scan == []
    (told,) = await pool.fetch(TOLD)
    assert (told["type"], told["subject"]) == ("vulnerability.status.updated", f"vulnerability/{one}")
    assert (told["data"]["before"], told["data"]["after"], told["actor"]) == ("open", status, "api_key")
    assert (told["data"]["reason"], told["cause"]) == ("looked at it by hand", None)


async def test_finding_that_was_said_to_be_resolved_is_open_again_when_a_later_scan_sees_it(
    scene: World, caller: Caller
) -> None:
    one, _ = await ids_of(caller)
    await caller.http.post(f"/v1/findings/{one}/status", json={"status": "resolved", "reason": "patched"})

    assert await see(scene, minute=1) == []  # from before
    still = await shown(caller, one)
    assert await see(scene, minute=minutes_from_now(5)) == ["vulnerability.reopened"]
    again = await shown(caller, one)

    assert (still["status"], still["resolved_at"] is not None) == ("resolved", True)
    assert (again["status"], again["resolved_at"], again["triage"]) == ("open", None, None)


async def test_confirmed_finding_counts_as_open_and_resolves_when_scans_miss_it(
    scene: World, caller: Caller, pool: Pool
) -> None:
    one, other = await ids_of(caller)
    for finding_id, status in ((one, "confirmed"), (other, "false_positive")):
        said = {"status": status, "reason": "seen"}
        await caller.http.post(f"/v1/findings/{finding_id}/status", json=said)
    await pool.execute(
        "INSERT INTO target_summaries (workspace_id, target_id) VALUES ($1, $2)",
        caller.workspace_id,
        scene.target_id,
    )
    await summaries.turn(pool)
    assert await pool.fetchval("SELECT findings_high FROM target_summaries") == 1

    for minute in (4, 5):
        job = scene.job(FINDINGS, minute=minutes_from_now(minute), coverage=COVERAGE)
        await scene.merge(FINDINGS, job)

    assert [(await shown(caller, each))["status"] for each in (one, other)] == ["resolved", "false_positive"]
    assert (await shown(caller, one))["triage"] is None


async def test_many_are_judged_together_or_not_at_all_and_told_each_with_its_cause(
    scene: World, caller: Caller, pool: Pool
) -> None:
    findings = await ids_of(caller)
    said = {"status": "accepted", "reason": "behind the firewall"}
    path = "/v1/findings/status"

    missing = await caller.http.post(path, json={**said, "findings": [*findings, str(uuid4())]})
    assert_problem(missing, 404, "finding.not_found")
    assert await pool.fetch(TOLD) == []
    done = [await caller.http.post(path, json={**said, "findings": findings}) for _ in range(2)]

    assert [answer.json()["changed"] for answer in done] == [2, 0]
    told = await pool.fetch(TOLD)
    assert [(row["type"].partition(".")[2], row["cause"]) for row in told] == [
        ("status.updated", "bulk"),
        ("status.updated", "bulk"),
        ("bulk_updated", None),
    ]
    assert told[2]["data"] == {"vulnerabilities": 2, "after": "accepted", "reason": "behind the firewall"}


async def test_summary_counts_anew_what_a_person_has_judged(scene: World, caller: Caller, pool: Pool) -> None:
    findings = await ids_of(caller)
    said = {"status": "false_positive", "reason": "no"}
    await caller.http.post("/v1/findings/status", json={**said, "findings": findings[:1]})
    events = await pool.fetch("SELECT event_id, type, subject, data FROM outbox WHERE type LIKE 'vuln%'")

    told = [
        Envelope(row["event_id"], row["type"], caller.workspace_id, row["subject"], row["data"])
        for row in events
    ]
    await hand(pool, told)
    await settle(pool)

    summary = (await caller.http.get(f"/v1/targets/{scene.target_id}/summary")).json()
    assert (summary["findings"]["high"], summary["stale_since"]) == (1, None)


async def test_findings_of_others_and_bad_words_are_refused(
    api: ApiWorld, scene: World, caller: Caller, pool: Pool
) -> None:
    one, _ = await ids_of(caller)
    path, said = f"/v1/findings/{one}/status", {"status": "accepted", "reason": "mine"}

    async with api.caller("theirs") as theirs:
        assert_problem(await theirs.http.post(path, json=said), 404, "finding.not_found")
    async with api.caller_of(caller.workspace_id, ["inventory:read"]) as reader:
        assert_problem(await reader.http.post(path, json=said), 403, "key.scope")
    for bad in ({"status": "fixed"}, {"reason": ""}, {"reason": None}, {"reason": "x" * 1001}, {"x": 1}):
        assert_problem(await caller.http.post(path, json={**said, **bad}), 422, "request.invalid")
    empty = await caller.http.post("/v1/findings/status", json={**said, "findings": []})
    assert_problem(empty, 422, "request.invalid")

    assert scene.workspace_id == caller.workspace_id
    assert (await shown(caller, one))["status"] == "open"
    assert await pool.fetch(TOLD) == []


async def test_credential_in_a_reason_is_masked_in_row_and_event(
    scene: World, caller: Caller, pool: Pool
) -> None:
    one, _ = await ids_of(caller)
    reason = "the key is AKIAIOSFODNN7EXAMPLE"
    await caller.http.post(f"/v1/findings/{one}/status", json={"status": "accepted", "reason": reason})

    kept = await pool.fetchval("SELECT triage ->> 'reason' FROM vulnerabilities WHERE id = $1", UUID(one))
    (told,) = await pool.fetch(TOLD)
    assert kept == told["data"]["reason"] == "the key is ***"
    assert scene.workspace_id == caller.workspace_id


async def test_person_judges_findings_on_the_command_line(
    api: ApiWorld, scene: World, caller: Caller, tmp_path: Path
) -> None:
    one, other = await ids_of(caller)
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        single = await terminal.run("finding", "triage", "confirmed", one[-12:], "--reason", "seen")
        both = await terminal.run("finding", "triage", "accepted", one, other, "--reason", "old", "--json")
        listed = await terminal.run("finding", "list", "--json")
        wrong = await terminal.run("finding", "triage", "fixed", one, "--reason", "no")

    assert "Findings updated: 1." in single.err
    assert both.json == {"changed": 2}
    assert {row["status"] for row in listed.json["items"]} == {"accepted"}  # type: ignore[attr-defined]  # JSON
    assert wrong.code != 0
    assert scene.workspace_id == caller.workspace_id
