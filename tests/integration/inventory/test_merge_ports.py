"""Merging of port scans into ports, services and observations."""

from uuid import UUID

import pytest

from runlane.db.connection import Pool
from runlane.scanning.tools import Category
from tests.support.registry.merge_harness import MergeHarness, at, types

pytestmark = pytest.mark.integration

PORTS = Category.PORTS_SCANNER
ADDRESS, SECOND, UNRELATED = "127.7.0.3", "127.7.0.4", "198.51.100.9"
SET_ADDRESSES = "UPDATE assets SET addresses = $2::text[]::inet[] WHERE id = $1"
PORT = "SELECT * FROM ports WHERE workspace_id = $1 AND port = $2 AND address = $3::text::inet"
SEEN = "SELECT entry_id FROM run_observations WHERE workspace_id = $1 AND kind = 'service'"
SERVICE = "SELECT * FROM asset_services WHERE workspace_id = $1 AND port = $2"
FULL = {"address": ADDRESS, "ports": "1-65535"}


def port(number: int, address: str = ADDRESS, banner: str | None = None, protocol: str = "tcp") -> object:
    return {"port": number, "protocol": protocol, "address": address, "banner": banner, "tls": False}


async def test_open_port_creates_rows_and_events(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(PORTS, port(22, banner="SSH-2.0-x"), minute=1)

    merged = await merge_harness.merge(PORTS, job)

    assert merged.summaries[job.job_id].new == 1
    assert types(merged) == ["asset.port.opened", "asset.service.discovered"]
    service = await merge_harness.row(SERVICE, 22)
    assert (service["banner"], service["is_tls"], str(service["address"])) == ("SSH-2.0-x", False, ADDRESS)
    assert (await merge_harness.row(PORT, 22, ADDRESS))["run_id"] == merge_harness.run_id
    assert (await merge_harness.row(SEEN))["entry_id"] == service["id"]
    discovered = next(event for event in merged.envelopes if event.type == "asset.service.discovered")
    assert discovered.subject == f"service/{service['id']}"
    assert discovered.data["value"] == "app.lab.test"


@pytest.mark.core
async def test_ports_of_one_asset_and_run_have_different_event_ids(merge_harness: MergeHarness) -> None:
    merged = await merge_harness.merge(
        PORTS, merge_harness.job(PORTS, *(port(number) for number in range(1, 50)))
    )

    ids = [event.id for event in merged.envelopes]
    assert len(ids) == len(set(ids)) == 98


async def test_port_on_two_addresses_is_one_service(merge_harness: MergeHarness) -> None:
    await merge_harness.pool.execute(SET_ADDRESSES, merge_harness.asset_id, [ADDRESS, SECOND])
    job = merge_harness.job(PORTS, port(443), port(443, SECOND, banner="x"), port(443, protocol="udp"))

    merged = await merge_harness.merge(PORTS, job)

    assert merged.summaries[job.job_id].new == 3
    assert len(await merge_harness.rows("SELECT FROM ports WHERE workspace_id = $1")) == 3
    services = await merge_harness.rows(
        "SELECT * FROM asset_services WHERE workspace_id = $1 ORDER BY protocol"
    )
    assert [(row["protocol"], row["banner"]) for row in services] == [("tcp", "x"), ("udp", None)]


async def test_port_on_an_unrelated_address_is_skipped(merge_harness: MergeHarness) -> None:
    job = merge_harness.job(PORTS, port(443, UNRELATED), port(22), port(23, "::ffff:127.7.0.4"))

    merged = await merge_harness.merge(PORTS, job)

    summary = merged.summaries[job.job_id]
    assert (summary.records, summary.new, summary.outside) == (3, 1, 2)
    assert [
        row["port"] for row in await merge_harness.rows("SELECT port FROM ports WHERE workspace_id = $1")
    ] == [22]
    assert (await merge_harness.row("SELECT port FROM asset_services WHERE workspace_id = $1"))["port"] == 22
    assert len(await merge_harness.rows(SEEN)) == 1


async def test_assigned_address_is_accepted_after_a_dns_change(
    merge_harness: MergeHarness,
) -> None:
    job = merge_harness.job(PORTS, port(443), port(22, UNRELATED))
    await merge_harness.pool.execute(
        """WITH step AS (
             INSERT INTO run_steps (workspace_id, run_id, step_id, position, name, tool_id)
             VALUES ($1, $2, 'ports', 0, 'ports', 'portprobe')
             RETURNING workspace_id, run_id, step_id
           )
           INSERT INTO jobs (id, workspace_id, run_id, step_id, tool_id, toolset, category, subject_id, spec)
           SELECT $3, workspace_id, run_id, step_id, 'portprobe', 'probe', 'ports_scanner', $4, $5
           FROM step""",
        merge_harness.workspace_id,
        merge_harness.run_id,
        job.job_id,
        merge_harness.asset_id,
        {"host": "app.lab.test", "address": ADDRESS},
    )
    await merge_harness.pool.execute(SET_ADDRESSES, merge_harness.asset_id, [SECOND])

    merged = await merge_harness.merge(PORTS, job)

    assert merged.summaries[job.job_id].outside == 1
    assert str((await merge_harness.row(SERVICE, 443))["address"]) == ADDRESS


async def test_service_of_an_unresolved_name_stores_no_address(merge_harness: MergeHarness) -> None:
    await merge_harness.pool.execute(SET_ADDRESSES, merge_harness.asset_id, [])

    merged = await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443, UNRELATED)))

    assert types(merged) == ["asset.port.opened", "asset.service.discovered"]
    assert (await merge_harness.row(PORT, 443, UNRELATED))["port"] == 443
    assert (await merge_harness.row(SERVICE, 443))["address"] is None


async def test_scan_of_an_unrelated_address_counts_no_miss(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443), minute=0))
    await merge_harness.pool.execute(SET_ADDRESSES, merge_harness.asset_id, [SECOND])

    coverage = {"address": UNRELATED, "ports": "443"}
    await merge_harness.merge(
        PORTS, *(merge_harness.job(PORTS, minute=minute, coverage=coverage) for minute in (1, 2))
    )

    assert (await merge_harness.row(PORT, 443, ADDRESS))["missed"] == 0


async def test_empty_result_records_nothing(merge_harness: MergeHarness) -> None:
    merged = await merge_harness.merge(PORTS, merge_harness.job(PORTS, complete=False))

    assert merged.envelopes == []
    assert await merge_harness.rows(SEEN) == []


async def test_older_scan_merged_late_closes_nothing(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(
        PORTS, merge_harness.job(PORTS, port(443, banner="new"), minute=30, coverage=FULL)
    )

    for _ in range(3):
        await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(22), minute=0, coverage=FULL))

    for table_row in (await merge_harness.row(PORT, 443, ADDRESS), await merge_harness.row(SERVICE, 443)):
        assert (table_row["missed"], table_row["closed_at"], table_row["last_seen"]) == (0, None, at(30))


async def test_older_scan_does_not_overwrite_a_service(merge_harness: MergeHarness) -> None:
    await merge_harness.pool.execute(SET_ADDRESSES, merge_harness.asset_id, [ADDRESS, SECOND])
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443, banner="new"), minute=30))

    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443, SECOND, banner="old"), minute=0))

    service = await merge_harness.row(SERVICE, 443)
    assert (service["banner"], str(service["address"])) == ("new", ADDRESS)
    assert (service["first_seen"], service["last_seen"]) == (at(0), at(30))


@pytest.mark.core
async def test_port_missed_twice_is_closed_with_its_service(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443), port(22), minute=0))

    for minute in (1, 2):
        await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(22), minute=minute, coverage=FULL))

    for closed in (await merge_harness.row(PORT, 443, ADDRESS), await merge_harness.row(SERVICE, 443)):
        assert (closed["missed"], closed["closed_at"]) == (2, at(2))
    for opened in (await merge_harness.row(PORT, 22, ADDRESS), await merge_harness.row(SERVICE, 22)):
        assert (opened["missed"], opened["closed_at"]) == (0, None)


async def test_closed_port_reopens_when_seen_again(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443), minute=0))
    gone = await merge_harness.merge(
        PORTS, *(merge_harness.job(PORTS, minute=minute, coverage=FULL) for minute in (1, 2))
    )

    merged = await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443), minute=3))

    for opened in (await merge_harness.row(PORT, 443, ADDRESS), await merge_harness.row(SERVICE, 443)):
        assert (opened["missed"], opened["closed_at"]) == (0, None)
    assert types(gone) == ["asset.port.closed", "asset.service.closed"]
    assert types(merged) == ["asset.port.opened", "asset.service.discovered"]
    assert [summary.new for summary in merged.summaries.values()] == [0]


@pytest.mark.parametrize(
    "changes",
    [
        {"complete": False},
        {"reachable": False},
        {"coverage": {"address": ADDRESS, "ports": "1-442,444-65535"}},
        {"coverage": {"address": ADDRESS, "ports": [22, 80]}},
        {"coverage": {"address": "127.7.0.99", "ports": "1-65535"}},
        {"coverage": {"address": ADDRESS, "ports": "1-65535", "protocol": "udp"}},
        {"coverage": {"address": ADDRESS, "ports": "all"}},
        {"coverage": {"ports": "1-65535"}},
    ],
)
async def test_scan_that_does_not_cover_a_port_counts_no_miss(
    merge_harness: MergeHarness, changes: dict[str, object]
) -> None:
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443), minute=0))

    for minute in (1, 2, 3):
        values = {"minute": minute, "coverage": FULL} | changes
        await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(22), **values))  # type: ignore[arg-type]

    assert (await merge_harness.row(PORT, 443, ADDRESS))["missed"] == 0
    assert (await merge_harness.row(SERVICE, 443))["missed"] == 0


async def test_scan_of_a_new_address_closes_ports_on_the_former_one(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443), minute=0))
    await merge_harness.pool.execute(SET_ADDRESSES, merge_harness.asset_id, [SECOND])

    coverage = {"address": SECOND, "ports": "443"}
    await merge_harness.merge(
        PORTS, *(merge_harness.job(PORTS, minute=minute, coverage=coverage) for minute in (1, 2))
    )

    assert (await merge_harness.row(PORT, 443, ADDRESS))["closed_at"] == at(2)
    assert (await merge_harness.row(SERVICE, 443))["closed_at"] == at(2)


async def test_scan_of_one_of_two_addresses_leaves_the_other_open(merge_harness: MergeHarness) -> None:
    await merge_harness.pool.execute(SET_ADDRESSES, merge_harness.asset_id, [ADDRESS, SECOND])
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(443, SECOND), minute=0))

    await merge_harness.merge(
        PORTS, *(merge_harness.job(PORTS, minute=minute, coverage=FULL) for minute in (1, 2))
    )

    assert (await merge_harness.row(PORT, 443, SECOND))["closed_at"] is None
    assert (await merge_harness.row(SERVICE, 443))["closed_at"] is None


async def test_job_of_a_deleted_asset_merges_nothing(merge_harness: MergeHarness) -> None:
    gone = merge_harness.job(PORTS, port(22), asset_id=UUID(int=5))
    unknown = merge_harness.job(PORTS, port(22), asset_id=None)

    merged = await merge_harness.merge(PORTS, gone, unknown)

    assert {summary.outside for summary in merged.summaries.values()} == {1}
    assert await merge_harness.rows(SEEN) == []


async def test_asset_of_another_workspace_is_not_touched(merge_harness: MergeHarness, pool: Pool) -> None:
    other = await MergeHarness.create(pool)
    await other.merge(PORTS, other.job(PORTS, port(443), minute=0))

    for minute in (1, 2):
        job = merge_harness.job(PORTS, port(22), minute=minute, coverage=FULL, asset_id=other.asset_id)
        assert (await merge_harness.merge(PORTS, job)).summaries[job.job_id].outside == 1

    assert [row["port"] for row in await other.rows("SELECT port FROM ports WHERE workspace_id = $1")] == [
        443
    ]
    assert (await other.row(PORT, 443, ADDRESS))["missed"] == 0


async def test_jobs_of_several_workspaces_merge_in_one_call(merge_harness: MergeHarness, pool: Pool) -> None:
    other = await MergeHarness.create(pool)
    job, other_job = merge_harness.job(PORTS, port(22)), other.job(PORTS, port(23), job_id=UUID(int=99))

    merged = await merge_harness.merge(PORTS, job, other_job)

    assert {event.workspace_id for event in merged.envelopes} == {
        merge_harness.workspace_id,
        other.workspace_id,
    }
    assert [
        row["port"] for row in await merge_harness.rows("SELECT port FROM ports WHERE workspace_id = $1")
    ] == [22]
    assert [row["port"] for row in await other.rows("SELECT port FROM ports WHERE workspace_id = $1")] == [23]


async def test_deleting_a_run_removes_observations_but_keeps_ports(merge_harness: MergeHarness) -> None:
    await merge_harness.merge(PORTS, merge_harness.job(PORTS, port(22)))

    await merge_harness.pool.execute("DELETE FROM job_histories WHERE id = $1", merge_harness.run_id)

    assert (await merge_harness.row(PORT, 22, ADDRESS))["run_id"] is None
    assert await merge_harness.rows(SEEN) == []
