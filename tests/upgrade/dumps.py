"""A small stored installation of each release: its database, and what the tests need to know about it.

To record a release, add it to `RELEASES` and run `python -m tests.upgrade.dumps VERSION`.
"""

import asyncio
import json
import lzma
import re
import socket
import sys
import tempfile
from dataclasses import asdict, dataclass
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from typing import Any, Self

from runlane.cli.client import PROFILE_FILE
from runlane.core.files import write_private
from runlane.local.embedded.supervisor import Stack
from tests.support.databases import database_url, run_postgres_tool
from tests.support.paths import ROOT
from tests.support.servers.sources import stack_environment
from tests.upgrade.open_work import Work, leave_work, serve_sites
from tests.upgrade.releases import RELEASES, Release, run_shop
from tests.upgrade.responses import read_responses

FOLDER = Path(__file__).with_name("dumps")
_DATE = re.compile(r"(?<![\d-])(\d{4})(-)(\d\d)-(\d\d)(?![\d-])|(?<=outbox_)(\d{4})()(\d\d)(\d\d)")
_SHIFTED = timedelta(days=100)
"""Dates that are further from the recording are users' values, or the times of a yearly schedule."""


@dataclass(frozen=True)
class Installation:
    """What a release has left in a state directory, apart from its servers' data."""

    work: Work
    responses: dict[str, Any]
    effects: str
    profile: str


async def fill(folder: Path, release: Release, python: str) -> Installation:
    """Let a release create an installation with finished and open work, and stop it."""
    async with serve_sites() as sites, run_shop(folder, python, release.modules) as old:
        work = await leave_work(old, release.modules, sites)
    async with run_shop(folder, python) as old:
        responses = await read_responses(old)
    return Installation(work, responses, *((folder / name).read_text() for name in ("effects", PROFILE_FILE)))


@dataclass(frozen=True)
class Dump:
    installation: Installation
    sql: str

    @classmethod
    def load(cls, version: str) -> Self:
        """Read a dump as if it had been made in the last 24 hours, so that nothing in it has expired."""
        text = lzma.decompress((FOLDER / f"{version}.json.xz").read_bytes()).decode()
        recorded_at = datetime.fromisoformat(json.loads(text)["recorded_at"])
        days = timedelta(days=(datetime.now(UTC) - recorded_at).days)

        def shift(found: re.Match[str]) -> str:
            year, separator, month, day = (each for each in found.groups() if each is not None)
            stored = date(int(year), int(month), int(day))
            if abs(stored - recorded_at.date()) > _SHIFTED:
                return found[0]
            return (stored + days).isoformat().replace("-", separator)

        stored = json.loads(_DATE.sub(shift, text))
        return cls(Installation(**stored["installation"]), stored["sql"])

    async def load_into(self, stack: Stack, database: str) -> None:
        url = database_url(stack.database_admin, database)
        options = ("--quiet", "--no-psqlrc", "--single-transaction", "--set=ON_ERROR_STOP=1", "--file=-")
        await run_postgres_tool(stack, "psql", *options, url, stdin=self.sql.encode())

    async def restore(self, folder: Path) -> None:
        """Create a state directory with this database. Temporal, Valkey and S3 are empty."""
        async with Stack.open(folder, stack_environment(), guarded=True) as stack:
            await self.load_into(stack, "runlane")
        (folder / "effects").write_text(self.installation.effects)
        write_private(folder / PROFILE_FILE, self.installation.profile.encode())


async def record(release: Release, scratch: Path) -> None:
    installation = await fill(scratch / "state", release, release.install(scratch))
    async with Stack.open(scratch / "state", stack_environment(), guarded=True) as stack:
        sql = await run_postgres_tool(stack, "pg_dump", database_url(stack.database_admin, "runlane"))
    text = json.dumps({"recorded_at": datetime.now(UTC).isoformat(), **asdict(Dump(installation, sql))})
    for local, neutral in {
        str(scratch): "/tmp",
        str(ROOT): "/runlane",
        f"{socket.gethostname()}.": "web.",
    }.items():
        text = text.replace(local, neutral)
    (FOLDER / f"{release}.json.xz").write_bytes(lzma.compress(text.encode()))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as name:
        Path(name).chmod(0o711)  # For PostgreSQL's user, if this runs as root.
        asyncio.run(record(RELEASES[sys.argv[1]], Path(name)))
