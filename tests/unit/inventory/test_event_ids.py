"""The IDs of inventory events are those of 0.1.0. Consumers drop duplicates by ID, so never update them."""

from collections import Counter
from datetime import UTC, datetime
from types import SimpleNamespace
from typing import Any
from uuid import UUID

import pytest

from runlane.bridge.events import EVENT_CATALOG, Envelope
from runlane.inventory import events
from runlane.scanning.tools.records import Technology

WORKSPACE, RUN, ASSET, SERVICE, TARGET = (UUID(int=number) for number in range(1, 6))
AT = datetime(2027, 1, 2, 3, 4, 5, 6, UTC)
JOB: Any = SimpleNamespace(workspace_id=WORKSPACE, run_id=RUN, observed_at=AT)
ROW: Any = {
    "workspace_id": WORKSPACE,
    "id": UUID(int=6),
    "run_id": RUN,
    "job_id": UUID(int=7),
    "asset_id": ASSET,
    "service_id": SERVICE,
    "target_id": TARGET,
    "at": AT,
    "value": "www.example.test",
    "host": "shop.example.test",
    "address": "192.0.2.1",
    "port": 443,
    "protocol": "tcp",
    "name": "nginx",
    "version": "1.24",
    "subject": "example.test",
    "expired_at": "2026-01-01T00:00:00Z",
    "url": "https://www.example.test/",
    "check_id": "git-exposed",
    "severity": "high",
    "previous_severity": "low",
    "reason": "Fixed.",
    "member_id": UUID(int=8),
    "assignee": "ada",
    "due_on": "2027-02-01",
}
"""Has the columns of all statements, so an ID cannot depend on which ones a statement returns."""

RELEASED = {
    "1a759404-2479-51c1-b3a4-16038c8a5fca": events.asset_discovered(WORKSPACE, RUN, ASSET, TARGET, "a.test"),
    "531d7c78-3b84-5720-b05f-5413db831010": events.asset_disappeared(ROW),
    "4ff0c3ed-7677-5127-adfa-9e190e2e77cb": events.asset_reappeared(ROW, RUN),
    "8035d51b-3782-5945-be4d-b14000ccdd31": events.asset_stale(ROW, Counter(urls=1)),
    "dca1ef74-89b3-511c-a3ed-3c216e78238e": events.port_opened(ROW, RUN),
    "c13e9a5e-bdae-500c-8af0-2197728e0fe9": events.port_opened(ROW, None),
    "36f661dd-0ee4-5c5d-b8ad-1a5a9dd69ddc": events.port_closed(ROW),
    "a1c46229-f298-5465-aa9f-a52a6b738638": events.service_closed(ROW),
    "858fc598-c2bd-5f2c-a199-2a8f1ed3a515": events.service_discovered(ROW, "a.test", RUN),
    "04d5c134-7fc3-5aaa-8d82-e09fd6bfb103": events.service_discovered(ROW, "a.test", None),
    "7b87b306-074a-5f58-a775-07eafffd6fca": events.certificate_expired(ROW, RUN),
    "9e038b9b-e147-571a-9cbb-162a6c7dd18d": events.technology_detected(
        JOB, SERVICE, Technology("nginx", None)
    ),
    "1bb58014-735c-5411-aaf0-549eefca3538": events.technology_removed(ROW),
    "62be355d-b37a-5e35-afaa-d8c5ae3e560e": events.screenshot_captured(ROW, ASSET),
    "83bd5b2c-863b-5154-8f2c-a0f1e83a4095": events.url_discovered(ROW),
    "ee8e62f2-19ae-5f4c-adf4-a6911b04aa15": events.finding_detected(ROW, RUN),
    "2562486b-0cb2-564c-b448-d38f81a75313": events.finding_cleared(ROW),
    "5aa0dfad-fb2e-5c6c-b4f4-cd13aa8989e9": events.finding_assignment(
        EVENT_CATALOG.vulnerability.overdue, ROW, None
    ),
    "6967b312-c9b8-56ef-bb4b-3b973a8d2398": events.exposure_detected(ROW),
    "dfcc39fb-5d44-54fd-af55-7d25aef7ec3d": events.exposure_reopened(ROW),
}


@pytest.mark.parametrize(
    ("released_id", "event"), RELEASED.items(), ids=[each.type for each in RELEASED.values()]
)
def test_event_keeps_its_released_id(released_id: str, event: Envelope) -> None:
    assert str(event.id) == released_id
