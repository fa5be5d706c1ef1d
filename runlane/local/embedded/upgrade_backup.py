"""The backup of a local installation's state folder that precedes its upgrade.

It must be made while the servers are stopped, but only the running database can tell whether it needs an
upgrade. So a *draft* is made whenever another version has used the folder, and is kept or dropped afterwards.
"""

import asyncio
import os
import tarfile
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from runlane.core.files import write_private
from runlane.db.version import own_version
from runlane.local.embedded.conda import Report
from runlane.local.embedded.errors import StackError
from runlane.local.embedded.shutdown import stop_all
from runlane.local.embedded.state import hold_lock, prepare_folder

_VERSION_FILE: Final = "version"
_BACKUPS: Final = "backups"
_DRAFT: Final = "backups/draft"
_LEFT_OUT: Final = (_BACKUPS, "lock", "logs")


async def draft_backup(state_dir: Path, report: Report) -> None:
    """Stop what is left running and archive the folder, if another version has used it last.

    Raises:
        StackBusy: Another process is using the folder.
        StackError: The archive cannot be written.
    """
    if not (state_dir / "postgres").exists() or _read_version(state_dir) == own_version():
        return
    folder = prepare_folder(state_dir)
    with hold_lock(folder):
        await stop_all(folder)
        report("Backing up the state directory, because another version of Runlane has used it…")
        try:
            await asyncio.to_thread(_archive, folder)
        except OSError as error:
            drop_draft(folder)
            raise StackError(
                f"Cannot back up {folder} ({error}), so it was not upgraded. Remove the cause, or start the "
                "version that you had."
            ) from error


def keep_draft(folder: Path) -> Path | None:
    """Turn the draft into a backup, and return that. Returns None if there is no draft."""
    backup = folder / _BACKUPS / f"before-upgrade-{datetime.now(UTC):%Y%m%dT%H%M%SZ}.tar.gz"
    return (folder / _DRAFT).rename(backup) if (folder / _DRAFT).exists() else None


def drop_draft(folder: Path) -> None:
    (folder / _DRAFT).unlink(missing_ok=True)


def record_version(folder: Path) -> None:
    """Record that the folder's database belongs to this version."""
    write_private(folder / _VERSION_FILE, own_version().encode())


def _read_version(folder: Path) -> str | None:
    path = folder / _VERSION_FILE
    return path.read_text() if path.exists() else None


def _archive(folder: Path) -> None:
    (folder / _BACKUPS).mkdir(mode=0o700, exist_ok=True)
    with open(folder / _DRAFT, "wb", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
        with tarfile.open(fileobj=file, mode="w:gz", compresslevel=1) as archive:
            archive.add(folder, folder.name, recursive=False)
            for path in sorted(folder.iterdir()):
                if path.name not in _LEFT_OUT:
                    archive.add(path.resolve(), f"{folder.name}/{path.name}")
        file.flush()
        os.fsync(file.fileno())
