"""Workflows that take an event as their input, and `retest` steps in the test runner."""

import runpy
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel

from runlane_sdk import Client, InvalidInput, RunFailed, RunHandle, Scope, Workflow
from runlane_sdk.testing import InlineQueue, RetestResult, runlane_event_loop, runlane_queue  # noqa: F401
from runlane_sdk.testing._starts import read_definition
from tests.support.guides import read_examples

GATE = {"gate": {"run": "approval"}}


class Case(BaseModel):
    vulnerability_id: UUID
    attempts: int = 0


@pytest.fixture
def queue(runlane_queue: InlineQueue) -> InlineQueue:  # noqa: F811
    return runlane_queue


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"inputs": {"host": "string"}}, {"types": ["vulnerability.detected"], "per_event": True}),
        ({"inputs": {"host": {"type": "string", "default": "a"}}}, "vulnerability.detected"),
        ({}, "vulnerability.detected"),
    ],
)
def test_only_required_input_makes_one_run_per_event(keys: dict[str, Any], expected: object) -> None:
    document = {"name": "t", "on": ["vulnerability.detected", "emitted:paid"], "jobs": GATE, **keys}

    stored = read_definition(document).as_json()

    assert stored["on"] == [expected, "emitted:paid"]
    assert read_definition(stored).as_json() == stored


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"on": "target.created"}, "Declare a default for input.name"),
        ({"on": "job.completed"}, "cannot start a run"),
        ({"on": {"types": "asset.technology.detected", "tools": "httpx"}}, "Remove `tools`"),
        ({"on": "workflow.run.failed", "jobs": {"look": {"run": "dnsprobe"}}}, "names no host"),
        ({"jobs": {"verify": {"run": "retest"}}}, "Cannot read '$input.vulnerability_id'"),
        ({"jobs": {"verify": {"run": "retest", "tolerance": 1}}}, "takes no `optional` or `tolerance`"),
    ],
)
def test_definition_that_could_not_work_is_refused(keys: dict[str, Any], expected: str) -> None:
    with pytest.raises(InvalidInput) as caught:
        read_definition({"name": "t", "inputs": {"name": "string"}, "jobs": GATE, **keys})
    assert expected in str(caught.value)


def test_trigger_can_have_the_filters_of_yaml() -> None:
    flow = Workflow("after", on={"types": ["workflow.run.completed"], "definitions": "checkout"})
    flow.approval("gate")

    assert [each.definitions for each in read_definition(flow.definition).on] == [["checkout"]]


def test_own_model_gets_only_its_fields_of_an_event() -> None:
    flow = Workflow("partial", Case, on="vulnerability.resolved")
    flow.retest("verify")

    selected = read_definition(flow.definition).select_event_fields({"vulnerability_id": "7", "port": 80})

    assert selected == {"vulnerability_id": "7"}
    with pytest.raises(InvalidInput, match="takes a finding's ID"):
        flow.retest("wrong", "attempts")


def test_later_step_reads_the_proof_of_a_returned_finding(queue: InlineQueue) -> None:
    flow = Workflow("returned")

    @flow.step
    def pick() -> UUID:
        return uuid4()

    verify = flow.retest("verify", pick, timeout="1h")

    @flow.step
    def close(verify: str) -> str:
        return verify.upper()

    fixed, forgotten = flow.start(), flow.start()
    queue.end_retest(fixed, verify, "fixed")
    queue.advance_time("2h")

    assert "FIXED" in fixed.result(close)
    assert forgotten.wait().statuses == {"pick": "completed", "verify": "failed", "close": "skipped"}


def test_malformed_id_fails_the_step_in_a_test_too(queue: InlineQueue) -> None:
    run = Client().start_run(
        {"name": "t", "jobs": {"verify": {"run": "retest"}}}, input={"vulnerability_id": 7}
    )

    with pytest.raises(RunFailed, match="Cannot retest 7"):
        RunHandle(run.id).result("verify")


def test_start_defaults_to_the_declared_scope() -> None:
    flow = Workflow("scoped", scope=Scope(targets=["example.com"]))
    client = Mock(**{"post.return_value": {"run_id": uuid4()}})

    flow.start(client=client)
    flow.start(client=client, scope=Scope(tags=["shop"]))

    scopes = [call.args[1]["scope"] for call in client.post.call_args_list]
    assert scopes == [{"targets": ["example.com"]}, {"tags": ["shop"]}]


@pytest.mark.parametrize(("result", "status"), [("fixed", "completed"), ("not_checked", "failed")])
def test_guides_workflow_completes_only_with_a_verified_fix(
    queue: InlineQueue, tmp_path: Path, result: RetestResult, status: str
) -> None:
    (tmp_path / "guide.py").write_text(read_examples("workflows/findings"))
    names = runpy.run_path(str(tmp_path / "guide.py"))
    ids = dict.fromkeys(("event_id", "vulnerability_id", "asset_id"), uuid4())
    texts = dict.fromkeys(("event_type", "check_id", "severity"), "high")
    run = names["remedy"].start({**ids, **texts, "occurred_at": queue.now})
    run.approve("consent")

    queue.end_retest(run, "verify", result)

    assert run.status() == status
