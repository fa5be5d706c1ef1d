"""A merge reports the open ports that their own workspace's declarations and decisions do not allow."""

import pytest

from runlane.scanning.tools import Category
from tests.support.factories import insert_network
from tests.support.registry.merge_harness import MergeHarness

pytestmark = pytest.mark.integration

PORTS = [{"address": "127.7.0.3", "port": port, "protocol": "tcp"} for port in (22, 80, 443)]
DECLARE = """
INSERT INTO declarations (workspace_id, scope, ports, requires_login, public_paths)
VALUES ($1, '{}', $2, false, '{}')
"""
DECIDE = "INSERT INTO port_decisions (workspace_id, host, port, decision) VALUES ($1, $2, $3, $4)"
REPORTED = "SELECT port FROM vulnerabilities WHERE workspace_id = $1 AND status = 'open' ORDER BY port"


async def test_workspaces_with_the_same_host_in_one_merge_have_their_own_intents(
    merge_harness: MergeHarness,
) -> None:
    pool = merge_harness.pool
    first, second, deciding = sites = [merge_harness, *[await MergeHarness.create(pool) for _ in range(2)]]
    second.number, deciding.number = 100, 200

    async def scan(minute: int) -> list[list[int]]:
        jobs = (each.job(Category.PORTS_SCANNER, *PORTS, minute=minute) for each in sites)
        await first.merge(Category.PORTS_SCANNER, *jobs)
        return [[row["port"] for row in await each.rows(REPORTED)] for each in sites]

    await pool.executemany(DECLARE, [(first.workspace_id, "22"), (second.workspace_id, "80")])
    await pool.executemany(
        DECIDE,
        [
            (second.workspace_id, "app.lab.test", 443, "open"),
            (second.workspace_id, "www.lab.test", 22, "open"),
            (deciding.workspace_id, "app.lab.test", 80, "closed"),
        ],
    )
    assert await scan(1) == [[80, 443], [22], [80]]

    await pool.execute("UPDATE declarations SET ports = '22,80'")

    assert await scan(2) == [[443], [], [80]]


async def test_declaration_covers_its_own_network_or_else_all(merge_harness: MergeHarness) -> None:
    pool, workspace_id = merge_harness.pool, merge_harness.workspace_id
    office, plant = [await insert_network(pool, workspace_id, name) for name in ("office", "plant")]
    await pool.execute("UPDATE targets SET network_id = $1", office)
    await pool.execute("UPDATE assets SET network_id = $1", office)
    await pool.execute(DECLARE, workspace_id, "22")

    for minute, (network_id, expected) in enumerate([(plant, []), (office, [80, 443]), (None, [80, 443])]):
        await pool.execute("UPDATE declarations SET network_id = $1", network_id)
        job = merge_harness.job(Category.PORTS_SCANNER, *PORTS, minute=minute + 1)
        await merge_harness.merge(Category.PORTS_SCANNER, job)
        assert [row["port"] for row in await merge_harness.rows(REPORTED)] == expected
