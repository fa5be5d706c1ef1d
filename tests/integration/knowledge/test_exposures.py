"""Exposures follow both the advisories and the inventory."""

import pytest

from runlane.knowledge import exposures
from runlane.maintenance.model import SweepPart
from tests.support.factories import insert_pending_run, insert_run_target, insert_workspace
from tests.support.knowledge.advisories import CVE, kev, osv
from tests.support.knowledge.pipeline import Pipeline
from tests.support.registry.sweep_harness import SweepHarness

pytestmark = pytest.mark.integration


async def test_each_change_of_an_advisory_publishes_one_event(pipeline: Pipeline) -> None:
    other = Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "other"))
    await other.add_service("theirs.test", "nginx/1.24.0")
    await pipeline.add_service("old.test", "nginx/1.24.0")
    await pipeline.add_service("new.test", "nginx/1.25.0")
    await pipeline.add("rating.md", f"# {CVE} (Low)".encode())

    await pipeline.add("a.json", osv())
    await pipeline.add("kev.json", kev(1))
    await pipeline.add("b.json", osv("OTHER-1", fixed="1.20.0"))
    (exposure,) = await pipeline.exposed()
    await pipeline.patch(action="pin", subject=CVE, predicate="affected", product="nginx", value="<1.20.0")

    assert (exposure.host, exposure.fixed_in, exposure.publishers) == ("old.test", "1.25.0", ["DB"])
    events = await pipeline.rows("id, type, data", "outbox", "type LIKE 'exposure.%'")
    assert [(name, data["severity"], data["exploitation"], data["verdict"]) for _, name, data in events] == [
        ("exposure.opened", "high", None, "affected"),
        ("exposure.changed", "high", "active", "affected"),
        ("exposure.changed", "high", "active", "disputed"),
        ("exposure.closed", "high", "active", "disputed"),
    ]
    assert not await other.rows("id", "exposures")


async def test_a_run_updates_the_exposures_of_its_targets(pipeline: Pipeline) -> None:
    target_id = await pipeline.add_service("scanned.test", "nginx/1.24.0")
    await pipeline.add_service("other.test", "nginx/1.24.0")
    await pipeline.add("a.json", osv())
    run_id = await insert_pending_run(pipeline.pool, pipeline.workspace_id, 0)
    await insert_run_target(pipeline.pool, pipeline.workspace_id, run_id, target_id)

    for change, is_exposed in (
        ("server = 'nginx/1.25.0'", False),
        ("server = 'nginx/1.9.0'", True),
        ("closed_at = now()", False),
    ):
        async with pipeline.pool.acquire() as conn, conn.transaction():
            await conn.execute(f"UPDATE asset_services SET {change}")  # noqa: S608
            await exposures.refresh_run(conn, run_id)

        assert (
            sorted(each.host for each in await pipeline.exposed())
            == ["other.test"] + ["scanned.test"] * is_exposed
        )


async def test_an_unknown_product_matches_once_it_is_bound(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    source = await pipeline.add("a.json", osv(product="Engine X"))
    assert source.warnings == [
        "These products are not in the knowledge pack (the product list), "
        "so they are not matched with scanned services: engine-x."
    ]
    assert not await pipeline.exposed()

    await pipeline.patch(action="bind", type="product", name="Engine X", target="nginx")
    assert len(await pipeline.exposed()) == 1

    await pipeline.patch(action="bind", type="product", name="Engine X", target=None)
    assert not await pipeline.exposed()


async def test_sweeps_cover_every_knowledge_base(pipeline: Pipeline, sweeps: SweepHarness) -> None:
    both = [pipeline, Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "other"))]
    for each in both:
        await each.add("a.json", osv())
        await each.add_service("a.test", "nginx/1.24.0")

    await sweeps.sweep(SweepPart.EXPOSURES)
    await sweeps.sweep(SweepPart.KNOWLEDGE)

    for each in both:
        assert len(await each.exposed()) == 1
        assert await each.rows("kind", "work_items", "status = 'runnable'") == [("freshness_sweep",)]
