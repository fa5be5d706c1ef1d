"""The commands for origins, tags, notes and related domains."""

import pytest

from runlane.db.connection import Pool
from runlane.inventory.merging.assets import ensure_primary_assets
from tests.support.cli import Terminal
from tests.support.factories import insert_related_domain

pytestmark = pytest.mark.integration


async def test_accepted_domain_becomes_a_host_with_origins_tags_and_note(
    terminal: Terminal, pool: Pool
) -> None:
    async def run(command: str) -> str:
        result = await terminal.run(*command.split())
        assert not result.code, (command, result.err)
        return result.out

    await run("target create acme.test")
    for domain in ("brand.test", "stranger.test"):
        await insert_related_domain(pool, await pool.fetchval("SELECT workspace_id FROM targets"), domain)

    assert "The certificate of shop.acme.test names www.brand.test." in await run("api GET related-domains")
    await run('api POST related-domains/accept -F domains=["brand.test"]')
    await run('api POST related-domains/reject -F domains=["stranger.test"]')
    assert "stranger.test" in await run("api GET related-domains -f status=rejected")
    async with pool.acquire() as conn:
        target = await conn.fetchrow("SELECT workspace_id, id FROM targets WHERE value = 'brand.test'")
        assert target is not None
        await ensure_primary_assets(conn, target["workspace_id"], [target["id"]])
    await run("host tag pci --host brand.test")
    await run("api POST hosts/@last/annotations -f note=Marketing")

    shown = await run("host show brand.test")
    for expected in ("pci", "Marketing", "Added as a target", "In the certificate of shop.acme.test"):
        assert expected in shown
