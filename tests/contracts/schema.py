"""The generator of `migrations/schema.sql`. Run it with `make schema`."""

import asyncio
import re
import tempfile
from pathlib import Path
from typing import Final

from runlane.local.embedded.supervisor import Stack
from runlane.maintenance.migrate import upgrade
from tests.support.databases import run_postgres_tool
from tests.support.paths import ROOT
from tests.support.servers.sources import stack_environment

SCHEMA_FILE: Final = ROOT / "migrations/schema.sql"
_HEADER: Final = """\
-- The schema that all migrations produce, for reading. `make schema` generates it, and nothing runs it.
--
-- Each table stands with its indexes, policies and grants. Left out are the outbox's daily partitions, the
-- grants to runlane_backup, the trigger `check_version` of every table (see fence.sql), and the policy
-- `migrations` of every table with row-level security.
"""
_OBJECT: Final = re.compile(r"^--\n-- Name: .*\n--\n", re.MULTILINE)
_DUMP_END: Final = "--\n-- PostgreSQL database dump complete"
_NOISE: Final = re.compile(r"^(SET default_.*|.* TO runlane_backup);\n", re.MULTILINE)
_LEFT_OUT: Final = re.compile(
    r"outbox_\d{8}|TRIGGER check_version |POLICY migrations |^CREATE FUNCTION public.runlane_version\("
)
_TABLE: Final = re.compile(r"\b(?:TABLE|ON|ONLY|COLUMN) public\.(\w+)\b(?!\()")


async def describe_schema(stack: Stack, url: str) -> str:
    """Return the schema of a database, grouped by table."""
    dump = await run_postgres_tool(stack, "pg_dump", "--schema-only", "--no-owner", "--dbname", url)
    by_table: dict[str, list[str]] = {}
    for entry in _OBJECT.split(dump.partition(_DUMP_END)[0])[1:]:
        statement = _NOISE.sub("", entry).strip()
        if statement and not _LEFT_OUT.search(statement):
            table = None if re.match(r"CREATE (FUNCTION|PROCEDURE)", statement) else _TABLE.search(statement)
            by_table.setdefault(table[1] if table else "", []).append(statement)
    sections = (
        f"\n-- {name or 'Types, functions and views'}\n\n" + "\n".join(by_table[name]) + "\n"
        for name in sorted(by_table, key=lambda name: (not name, name))
    )
    return _HEADER + "".join(sections).replace(" public.", " ")


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        async with Stack.open(Path(folder), stack_environment(), guarded=True) as stack:
            await upgrade(stack.urls.database_owner)
            text = await describe_schema(stack, stack.urls.database_owner)
    await asyncio.to_thread(SCHEMA_FILE.write_text, text)


if __name__ == "__main__":
    asyncio.run(main())
