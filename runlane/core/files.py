"""Files that only their owner may read, such as credentials, and folders that must stay out of Git."""

import logging
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

logger: Final = logging.getLogger(__name__)


def create_ignored_folder(folder: Path) -> None:
    """Create a private folder if it is missing, and make Git ignore it. An existing `.gitignore` is kept.

    Logs a warning if that may hide the user's own files from a repository.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(FileExistsError), (folder / ".gitignore").open("x") as file:
        file.write("# Created by Runlane. This folder holds keys and local data.\n*\n")
        if _may_hold_tracked_files(folder.absolute()):
            logger.warning(
                "Git now ignores everything in %s, because Runlane keeps keys there. If that folder also has "
                "files of your own, give Runlane a folder for itself with --state-dir.",
                folder,
            )


def _may_hold_tracked_files(folder: Path) -> bool:
    is_in_repository = any((each / ".git").exists() for each in (folder, *folder.parents))
    has_files = any(each.name != ".gitignore" for each in folder.iterdir())
    return is_in_repository and has_files and not folder.name.startswith(".runlane")


def write_private(path: Path, content: bytes) -> None:
    """Atomically create or replace a file. The new file has mode 0600.

    Missing parent directories are created. Readers see the old or the new content, even if the writer is
    killed. Not safe for concurrent writers.
    """
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = path.with_name(f".{path.name}.draft")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    draft.replace(path)
