"""Files that only their owner may read, such as credentials, and folders that must stay out of Git."""

import os
from contextlib import suppress
from pathlib import Path


def create_ignored_folder(folder: Path) -> None:
    """Create a private folder if it is missing, and make Git ignore it. An existing `.gitignore` is kept."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(FileExistsError), (folder / ".gitignore").open("x") as file:
        file.write("# Created by Runlane. This folder holds keys and local data.\n*\n")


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
