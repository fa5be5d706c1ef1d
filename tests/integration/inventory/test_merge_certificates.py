"""A certificate that a service shows past its time is told once."""

import pytest

from runlane.db.connection import Pool
from runlane.tools import Category
from tests.support.registry.merge_harness import World, at

pytestmark = pytest.mark.integration

WEB = Category.HTTP_PROBE


def answer(minute: float | None, name: str = "app.lab.test") -> object:
    """A web record whose certificate ends at a minute of the scene."""
    shown = None if minute is None else at(minute).isoformat()
    tls = {"version": "TLSv1.3", "subject_cn": name, "not_after": shown, "expired": False}
    return {"url": "https://app.lab.test:8443/", "status": 200, "tls": tls}


async def told(world: World, minute: float, ends: float | None, name: str = "app.lab.test") -> list[str]:
    merged = await world.merge(WEB, world.job(WEB, answer(ends, name), minute=minute))
    return [
        str(each.data["expired_at"]) for each in merged.envelopes if each.type == "asset.certificate.expired"
    ]


async def test_certificate_is_told_once_when_it_is_seen_past_its_time_and_so_is_the_next_one(
    pool: Pool,
) -> None:
    world = await World.make(pool)

    seen = [
        await told(world, minute, ends)
        for minute, ends in (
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

    assert [len(each) for each in seen] == [0, 0, 1, 0, 0, 0, 1, 1, 0]
    assert seen[2] == [at(3).isoformat()]


async def test_certificate_that_is_past_its_time_at_first_sight_is_told_with_service_and_run(
    pool: Pool,
) -> None:
    world = await World.make(pool)

    merged = await world.merge(WEB, world.job(WEB, answer(1, "old.lab.test"), minute=2))

    (expired,) = [each for each in merged.envelopes if each.type == "asset.certificate.expired"]
    service = await world.row("SELECT id FROM asset_services WHERE workspace_id = $1")
    assert expired.subject == f"service/{service['id']}"
    assert expired.data == {
        "service_id": str(service["id"]),
        "asset_id": str(world.asset_id),
        "subject": "old.lab.test",
        "expired_at": at(1).isoformat(),
        "run_id": str(world.run_id),
    }
