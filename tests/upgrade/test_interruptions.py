# ruff: noqa: S608
"""A migration that is killed at any point completes when it is repeated."""

import asyncio
import itertools
import re
from contextlib import suppress
from difflib import unified_diff
from urllib.parse import urlsplit

import asyncpg
import pytest

from runlane.core.errors import Unavailable
from runlane.db import tables
from runlane.db.connection import open_connection
from runlane.maintenance import migrate
from tests.contracts.schema import SCHEMA_FILE, describe_schema
from tests.support.tcp import serve_tcp
from tests.support.waiting import until
from tests.upgrade.releases import RELEASES

pytestmark = pytest.mark.integration

_KILL_WAITING = """
SELECT bool_or(pg_terminate_backend(pid)) FROM pg_stat_activity
WHERE datname = current_database() AND wait_event = 'virtualxid' AND query ~ 'CREATE INDEX CONCURRENTLY'
"""
_VALUES = """
SELECT payload::text FROM work_item_details UNION ALL SELECT result::text FROM jobs
UNION ALL SELECT arguments_hash::text FROM work_items ORDER BY 1
"""


async def find_schema_changes(stack, database):
    """Compare with a new installation's schema. Loading a dump changes the parentheses of conditions."""
    texts = (SCHEMA_FILE.read_text(), await describe_schema(stack, database.owner))
    return "\n".join(unified_diff(*(re.sub("[()]", "", text).splitlines() for text in texts), n=0))


async def read_rows(database):
    """Return the number of rows in each table, and the values that migrations convert."""
    async with open_connection(database.owner) as conn:
        await conn.execute("SET runlane.migrating = on")
        counts = {
            name: await conn.fetchval(f"SELECT count(*) FROM {name}") for name in tables.metadata.tables
        }
        return counts, await conn.fetch(_VALUES)


async def read_revision(database):
    async with open_connection(database.owner) as conn:
        with suppress(asyncpg.UndefinedTableError):
            return await conn.fetchval("SELECT version_num FROM schema_revision")
    return None


async def upgrade_until_cut(database, allowed):
    """Upgrade through a proxy that cuts the migration off after so many requests. Return whether it did."""
    address = urlsplit(database.owner)
    requests = itertools.count()
    is_cut = False

    async def relay(reader, writer):
        nonlocal is_cut
        server_reader, server_writer = await asyncio.open_connection(address.hostname, address.port)

        async def pass_responses():
            while data := await server_reader.read(65_536):
                writer.write(data)
            writer.close()

        responses = asyncio.create_task(pass_responses())
        is_counted = False
        try:
            while data := await reader.read(65_536):
                server_writer.write(data)  # The server may complete it, but the client never learns that.
                if is_counted and data != b"X\0\0\0\4" and next(requests) >= allowed:
                    is_cut = True
                    return
                # Before that, an upgrade only connects and reads.
                is_counted |= b"runlane.migrating" in data
        finally:
            responses.cancel()
            server_writer.close()

    async with serve_tcp(relay) as port:
        try:
            await migrate.upgrade(database.owner.replace(f":{address.port}/", f":{port}/"))
        except Unavailable:
            assert is_cut
    return is_cut


@pytest.mark.parametrize("stride", [31, pytest.param(1, marks=[pytest.mark.slow, pytest.mark.timeout(1800)])])
async def test_upgrade_that_is_cut_off_again_and_again_gives_the_same_database(stack, load, stride):
    whole, interrupted = await load("0.1.0"), await load("0.1.0")
    await migrate.upgrade(whole.owner)

    allowed = cuts = 0
    revision = None
    while await upgrade_until_cut(interrupted, allowed):
        cuts += 1
        previous, revision = revision, await read_revision(interrupted)
        # After progress, the next migration is cut from its start.
        allowed = allowed + stride if revision == previous else stride

    assert cuts > len(migrate.revisions()) / stride
    assert await find_schema_changes(stack, interrupted) == ""
    assert await read_rows(interrupted) == await read_rows(whole)


async def test_index_that_was_half_built_is_built_again(stack, load):
    database = await load("0.1.0")
    async with open_connection(database.system) as reader, open_connection(database.owner) as killer:
        async with reader.transaction(isolation="repeatable_read"):
            await reader.execute("SELECT 1")  # A concurrent build waits for this snapshot.
            upgrade = asyncio.create_task(migrate.upgrade(database.owner))
            await until(lambda: killer.fetchval(_KILL_WAITING))
            with pytest.raises(Unavailable, match="Repeat it"):
                await upgrade
        assert (await migrate.inspect_database(reader)).is_interrupted

        await migrate.upgrade(database.owner)

        assert await reader.fetch("SELECT indexrelid FROM pg_index WHERE NOT indisvalid") == []
    assert await find_schema_changes(stack, database) == ""


@pytest.mark.parametrize("version", list(RELEASES)[1:])
async def test_upgraded_schema_is_that_of_a_new_installation(stack, load, version):
    database = await load(version)

    await migrate.upgrade(database.owner)

    assert await find_schema_changes(stack, database) == ""
