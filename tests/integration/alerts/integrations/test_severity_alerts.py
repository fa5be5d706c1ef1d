"""Events and alerts for a finding whose severity changes."""

from typing import Any
from uuid import UUID

import pytest

from runlane.alerts.integrations.model import IntegrationKind, Preset, list_presets
from runlane.alerts.messages.service import load_titles
from runlane.bridge.bus import outbox
from runlane.bridge.bus.audit import AuditContext
from runlane.bridge.events import Envelope
from runlane.inventory.findings.triage import update_findings
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.statistics.progress import read_progress
from runlane.scanning.tools import Category
from tests.support.bus.delivery_harness import UNREACHABLE_URL, DeliveryHarness
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import COVERAGE, finding

pytestmark = pytest.mark.integration


@pytest.fixture
def workspace_id(merge_harness: MergeHarness) -> UUID:
    return merge_harness.workspace_id


ACCEPT, REOPEN = {"status": "accepted"}, {"status": "open"}
CRITICAL, RESET = {"severity_override": "critical"}, {"severity_override": None}


async def apply_steps(harness: MergeHarness, steps: list[Any], patch: pytest.MonkeyPatch) -> list[Envelope]:
    """Return the events of the steps: a scanned severity, None for a clean scan, or a user's changes."""
    events: list[Envelope] = []
    insert = outbox.insert

    async def record(conn: Any, envelopes: list[Envelope]) -> None:
        events.extend(each for each in envelopes if each.type.startswith("vulnerability."))
        await insert(conn, envelopes)

    for minute, step in enumerate(steps):
        if isinstance(step, dict):
            with patch.context() as context:
                context.setattr(outbox, "insert", record)
                async with harness.pool.acquire() as conn, conn.transaction():
                    ids = [await conn.fetchval("SELECT id FROM vulnerabilities")]
                    await update_findings(conn, harness.workspace_id, ids, step, AuditContext())  # type: ignore[arg-type]  # plain dict
        else:
            found = [finding(severity=step)] if step else []
            job = harness.job(Category.VULNERABILITIES, *found, minute=minute, coverage=COVERAGE)
            events += (await harness.merge(Category.VULNERABILITIES, job)).envelopes
    return events


async def add_urgent(harness: DeliveryHarness, kind: IntegrationKind) -> None:
    await harness.pool.execute(
        "UPDATE integrations SET kind = $2, filter = $3 WHERE id = $1",
        await harness.add_chat(UNREACHABLE_URL),
        kind,
        {"types": list_presets(kind)[Preset.URGENT_FINDINGS].types, "min_severity": "high"},
    )


@pytest.mark.parametrize(
    ("steps", "alerts"),
    [
        (["low", "critical", "critical"], ["Critical, raised from low"]),
        (["low", "high", "critical", "high"], ["High, raised from low", "Critical, raised from high"]),
        (["low", {"status": "confirmed"}, "high"], ["High, raised from low"]),
        (["low", CRITICAL, CRITICAL, "high"], ["Critical, raised from low"]),
        (["low", {"severity_override": "info"}, "critical"], []),
        (["low", {"severity_override": "info"}, "high", RESET], ["High, raised from info"]),
        (["low", {"status": "false_positive"}, "critical"], []),
        (["low", ACCEPT, "high", {"assignee": None}, CRITICAL, REOPEN], ["Critical, raised from low"]),
        (["low", ACCEPT, REOPEN | CRITICAL], ["Critical, raised from low"]),
        (["low", None, None, "critical"], ["Critical, reopened"]),
    ],
)
async def test_rise_in_severity_alerts_once(
    merge_harness: MergeHarness,
    delivery_harness: DeliveryHarness,
    monkeypatch: pytest.MonkeyPatch,
    steps: list[Any],
    alerts: list[str],
) -> None:
    await add_urgent(delivery_harness, IntegrationKind.SLACK)
    events = await apply_steps(merge_harness, steps, monkeypatch)

    await delivery_harness.enqueue(*events)

    async with merge_harness.pool.acquire() as conn:
        titles = await load_titles(conn, events)
        rows = await conn.fetch("SELECT event_id FROM deliveries ORDER BY sequence")
    assert [titles[row["event_id"]].partition(":")[0] for row in rows] == alerts


async def test_override_emits_one_event_and_counts_no_new_finding(
    merge_harness: MergeHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    events = await apply_steps(merge_harness, ["low", CRITICAL], monkeypatch)

    assert [event.data["previous_severity"] for event in events] == [None, "low"]
    async with merge_harness.pool.acquire() as conn:
        progress = await read_progress(conn, merge_harness.workspace_id, InventoryFilter())
    assert progress.total.open_before + progress.total.new == progress.total.open == 1


async def test_tracker_learns_the_end_of_a_finding_that_fell_below_its_minimum(
    merge_harness: MergeHarness, delivery_harness: DeliveryHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_urgent(delivery_harness, IntegrationKind.GITHUB)

    await delivery_harness.enqueue(
        *await apply_steps(merge_harness, ["high", "low", None, None], monkeypatch)
    )

    rows = await merge_harness.pool.fetch("SELECT type FROM deliveries ORDER BY sequence")
    assert [row["type"] for row in rows] == ["vulnerability.detected", "vulnerability.resolved"]
