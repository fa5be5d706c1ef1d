"""The `asset.certificate.expired` event."""

import pytest

from runlane.db.connection import Pool
from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness, at

pytestmark = pytest.mark.integration

WEB = Category.HTTP_PROBE


def http_record(minute: float | None, name: str = "app.lab.test") -> object:
    """Build an HTTP record whose certificate expires at the given minute."""
    not_after = None if minute is None else at(minute).isoformat()
    tls = {"version": "TLSv1.3", "subject_cn": name, "not_after": not_after, "expired": False}
    return {"url": "https://app.lab.test:8443/", "status": 200, "tls": tls}


async def merge_certificate(
    harness: MergeHarness, minute: float, expires: float | None, name: str = "app.lab.test"
) -> list[str]:
    merged = await harness.merge(WEB, harness.job(WEB, http_record(expires, name), minute=minute))
    return [
        str(event.data["expired_at"])
        for event in merged.envelopes
        if event.type == "asset.certificate.expired"
    ]


async def test_each_expired_certificate_emits_one_event(
    pool: Pool,
) -> None:
    harness = await MergeHarness.create(pool)

    seen = [
        await merge_certificate(harness, minute, expires)
        for minute, expires in (
            (1, 3),
            (2, 3),
            (4, 3),
            (5, 3),
            (3.5, 3),
            (6, 20),
            (7, 6.5),
            (30, 20),
            (31, None),
        )
    ]

    assert [len(events) for events in seen] == [0, 0, 1, 0, 0, 0, 1, 1, 0]
    assert seen[2] == [at(3).isoformat()]


async def test_expiry_event_identifies_the_service_and_run(
    pool: Pool,
) -> None:
    harness = await MergeHarness.create(pool)

    merged = await harness.merge(WEB, harness.job(WEB, http_record(1, "old.lab.test"), minute=2))

    (expired,) = [event for event in merged.envelopes if event.type == "asset.certificate.expired"]
    service = await harness.row("SELECT id FROM asset_services WHERE workspace_id = $1")
    assert expired.subject == f"service/{service['id']}"
    assert expired.data == {
        "service_id": str(service["id"]),
        "asset_id": str(harness.asset_id),
        "subject": "old.lab.test",
        "expired_at": at(1).isoformat(),
        "run_id": str(harness.run_id),
    }
