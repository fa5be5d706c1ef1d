"""Completeness, immutability and static typing of the event catalog."""

import ast
import re
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, build_audit_event
from runlane.bridge.events import (
    EVENT_CATALOG,
    EVENT_POLICY,
    LEAVES,
    SUBSCRIPTIONS,
    Lane,
    Severity,
    catalog,
    find_leaf,
    is_subscribed,
    require_publishable,
)
from runlane.bridge.events.docs import render_events
from runlane.bridge.events.leaf import EVENT_NAME_PATTERN, Leaf
from runlane.bridge.events.payloads import base, scanning
from runlane.bridge.events.policy import AUDIT_ACTIONS
from runlane.core.errors import UnknownEvent
from runlane.core.redaction.scrub import is_credential_name
from tests.support.paths import ROOT

DOMAINS = {
    "workspace", "member", "permission_group", "api_key", "integration", "asset", "vulnerability", "job",
    "scan", "target", "workflow", "project", "worker", "notification",
}  # fmt: skip

DELIVERY_PREFIXES = ("integration.delivery.", "integration.endpoint.", "notification.", "dead_letter.")
"""Events about deliveries, which would cause a feedback loop if they were delivered."""


def test_event_name_matches_its_catalog_path() -> None:
    assert EVENT_CATALOG.job.created.name == "job.created"
    assert EVENT_CATALOG.asset.service.discovered.name == "asset.service.discovered"
    assert find_leaf("job.created") is EVENT_CATALOG.job.created


def test_names_follow_the_grammar_and_have_a_policy() -> None:
    assert all(EVENT_NAME_PATTERN.fullmatch(name) for name in LEAVES)
    assert EVENT_POLICY.keys() == LEAVES.keys()


def test_persisted_events_equal_the_audit_actions() -> None:
    persisted = {name for name, policy in EVENT_POLICY.items() if policy.persist}

    assert len(AUDIT_ACTIONS) == 47
    assert persisted == AUDIT_ACTIONS


def test_catalog_is_rejected_if_it_differs_from_the_audit_actions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(catalog, "AUDIT_ACTIONS", AUDIT_ACTIONS | {"job.created"})

    with pytest.raises(UnknownEvent, match=r"job\.created"):
        catalog.collect_leaves(EVENT_CATALOG)


def test_every_specified_domain_has_events() -> None:
    assert {name.partition(".")[0] for name in LEAVES} >= DOMAINS
    assert len(LEAVES) >= 110


def test_outbound_events_have_a_severity_and_cannot_loop() -> None:
    outbound = {name for name, leaf in LEAVES.items() if leaf.is_outbound}

    assert [name for name in outbound if EVENT_POLICY[name].severity is Severity.NONE] == []
    assert [name for name in outbound if name.startswith(DELIVERY_PREFIXES)] == []


def test_catalog_is_immutable() -> None:
    with pytest.raises(AttributeError):
        EVENT_CATALOG.job.created = None  # type: ignore[misc, assignment]
    with pytest.raises(AttributeError):
        EVENT_CATALOG.jobs = None  # type: ignore[attr-defined]


@pytest.mark.parametrize("name", ["job.abolished", "job", ""])
def test_an_unknown_event_may_not_be_published(name: str) -> None:
    with pytest.raises(UnknownEvent):
        require_publishable(name)


@pytest.mark.parametrize("leaf", LEAVES.values(), ids=lambda leaf: leaf.name)
def test_no_payload_field_has_a_credential_name(leaf: Leaf[base.Payload]) -> None:
    assert [field for field in leaf.payload.model_fields if is_credential_name(field)] == []
    assert leaf.payload.__doc__


def find_event_references(source: str) -> set[str]:
    """Return the catalog paths that code uses, directly or through a variable that holds a branch."""
    nodes = list(ast.walk(ast.parse(source)))
    paths = {ast.unparse(node) for node in nodes if isinstance(node, ast.Attribute)}
    for node in nodes:
        if isinstance(node, ast.Assign | ast.AnnAssign) and isinstance(node.value, ast.Attribute):
            alias = ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
            branch = ast.unparse(node.value)
            paths |= {branch + path.removeprefix(alias) for path in paths if path.startswith(f"{alias}.")}
    return {path.removeprefix("EVENT_CATALOG.") for path in paths if path.startswith("EVENT_CATALOG.")}


def test_comments_and_siblings_do_not_count_as_references() -> None:
    source = "job = EVENT_CATALOG.job; emit(job.created, run.failed)  # EVENT_CATALOG.job.started"

    assert find_event_references(source) == {"job", "job.created"}


@pytest.mark.parametrize("producer", sorted({leaf.producer for leaf in LEAVES.values()}))
def test_every_event_has_a_producer(producer: str) -> None:
    source = (ROOT / f"{producer.replace('.', '/')}.py").read_text()
    declared = {name for name, leaf in LEAVES.items() if leaf.producer == producer}

    assert declared - find_event_references(source) == set()


def test_every_audit_action_is_recorded_somewhere() -> None:
    files = (file for package in ("runlane", "api", "activities") for file in (ROOT / package).rglob("*.py"))
    source = "".join(file.read_text() for file in files if file != ROOT / "runlane/bridge/bus/audit.py")

    assert AuditAction.__members__.keys() - set(re.findall(r"AuditAction[.]([A-Z_]+)", source)) == set()


def test_every_lane_is_subscribed_to_something() -> None:
    assert SUBSCRIPTIONS.keys() == set(Lane)
    assert is_subscribed(Lane.AUDIT, "job.created")


INVALID_PROGRAM = """
from uuid import uuid4
from runlane.bridge.events import EVENT_CATALOG, Severity, envelope
from runlane.bridge.events.leaf import Leaf, audited
from runlane.bridge.events.payloads.scanning import JobStarted, WorkerLeft

EVENT_CATALOG.job.craeted
EVENT_CATALOG.jobs.created
envelope("job.created", None, workspace_id=uuid4(), subject="job/1")
payload = WorkerLeft(worker_id=uuid4(), name="x")
envelope(EVENT_CATALOG.job.created, payload, workspace_id=uuid4(), subject="job/1")
JobStarted(job_id=uuid4())
Leaf("job.abolished", JobStarted, producer="")
audited("job.abolished", JobStarted)
audited("job.abolished", severity=Severity.NONE)
"""


@pytest.mark.slow
def test_catalog_misuse_fails_type_checking(tmp_path: Path) -> None:
    program = tmp_path / "misspelt.py"
    program.write_text(INVALID_PROGRAM)

    result = subprocess.run(
        [sys.executable, "-m", "mypy", "--config-file", str(ROOT / "pyproject.toml"), str(program)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=240,
    )

    lines = [int(line.split(":")[1]) for line in result.stdout.splitlines() if ": error:" in line]
    assert result.returncode == 1
    assert set(lines) == {7, 8, 9, 11, 12, 13, 14, 15}, result.stdout


def test_generated_events_page_is_up_to_date() -> None:
    assert (ROOT / "docs/generated/events.md").read_text() == render_events()


def test_the_page_names_every_event_and_payload() -> None:
    page = render_events()

    assert all(f"| {name} |" in page for name in LEAVES)
    assert all(f"### {leaf.payload.__name__}" in page for leaf in LEAVES.values())


def test_nullable_field_is_still_required() -> None:
    with pytest.raises(ValueError, match="asset_id"):
        scanning.JobCreated.model_validate(
            {
                "job_id": uuid4(), "run_id": uuid4(), "step_id": "s", "tool_id": "t", "attempt": 0,
                "category": "c", "target_id": None,
            }
        )  # fmt: skip


def test_audit_actions_map_to_their_event_types() -> None:
    workspace = uuid4()
    types = {
        action: build_audit_event(AuditContext(), AuditEntry(action, workspace, f"thing/{uuid4()}")).type
        for action in AuditAction
    }
    paused = build_audit_event(
        AuditContext(), AuditEntry(AuditAction.PAUSE, workspace, f"pause/{uuid4()}", run_id=uuid4())
    )

    assert types[AuditAction.RATE] == types[AuditAction.PAUSE] == "workspace.config.updated"
    assert types[AuditAction.WORKER_DRAIN] == "worker.command.executed"
    assert types[AuditAction.DEFINITION_CREATE] == "workflow.created"
    assert types[AuditAction.JOB_RERUN] == types[AuditAction.RUN_CANCEL] == paused.type == "operator.acted"
    assert set(types.values()) <= AUDIT_ACTIONS
