"""Two registered kinds for tests of the API and the CLI."""

from datetime import timedelta

from runlane.db.connection import Pool
from runlane.work.applications import register_kinds
from runlane_sdk import Payload, WorkKind


class Folder(Payload):
    folder: str


class File(Folder):
    name: str


async def register_folder_kinds(pool: Pool) -> None:
    digest = WorkKind(name="digest_file", payload=File, priority=4, timeout=timedelta(minutes=10))
    async with pool.acquire() as conn:
        await register_kinds(conn, [digest, WorkKind(name="seal_folder", payload=Folder, priority=6)])
