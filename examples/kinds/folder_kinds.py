"""Two example work kinds: hash one file, and seal a folder with a hash over the digests of all its files.

A producer enqueues one digest item per file and a seal item that depends on them. If files were added in the
meantime, the seal enqueues follow-ups for the missing digests and another seal after them.
"""

import asyncio
import hashlib
import os
from datetime import timedelta
from pathlib import Path
from typing import Annotated, Final

from pydantic import StringConstraints

from runlane.work import (
    FollowUpOptions,
    HandlerContext,
    KindRegistry,
    Payload,
    PermanentError,
    WorkKind,
    handler,
)

ROOT: Final = "SEALED_FOLDERS"
"""Environment variable with the directory that contains the folders to seal."""

DIGESTS: Final = ".digests"
SEAL: Final = ".seal"
CHUNK_BYTES: Final = 1024 * 1024
MAX_DIGESTS_PER_SEAL: Final = 200
"""Maximum number of digests that one seal enqueues. The next seal enqueues the rest."""

# A single path segment without a leading dot, so it cannot escape the folder or name an output file.
Name = Annotated[str, StringConstraints(pattern=r"^[A-Za-z0-9_-][A-Za-z0-9_.-]{0,99}$")]


class File(Payload):
    """A file in a folder."""

    folder: Name
    name: Name


class Folder(Payload):
    """A folder under the root."""

    folder: Name


DIGEST_FILE: Final = WorkKind(name="digest_file", payload=File, priority=4, timeout=timedelta(minutes=10))
SEAL_FOLDER: Final = WorkKind(name="seal_folder", payload=Folder, priority=6)


@handler(DIGEST_FILE)
async def digest_file(context: HandlerContext[File]) -> None:
    """Write a file's SHA-256 digest. Idempotent."""
    file = context.item.payload
    source = _folder(file.folder) / file.name
    if source.is_symlink():
        raise PermanentError(f"{file.name} is a symbolic link, not a regular file.", code="digest_file.link")
    digest, size_bytes = await asyncio.to_thread(_digest, source)
    context.use(read_bytes=size_bytes)
    _write(_digest_path(file.folder, file.name), digest)


@handler(SEAL_FOLDER)
async def seal_folder(context: HandlerContext[Folder]) -> None:
    """Write the folder's seal, or enqueue the missing digests and another seal."""
    name = context.item.payload.folder
    files = sorted(path.name for path in _folder(name).iterdir() if not path.name.startswith("."))
    missing = [file for file in files if not _digest_path(name, file).exists()]
    context.progress("checked digests", len(files) - len(missing), len(files))
    if missing:
        files_left = [File(folder=name, name=file) for file in missing[:MAX_DIGESTS_PER_SEAL]]
        digests = [context.follow_up(DIGEST_FILE, file) for file in files_left]
        context.follow_up(
            SEAL_FOLDER,
            Folder(folder=name),
            after=digests,
            options=FollowUpOptions(delay=timedelta(seconds=1)),
        )
        return
    lines = [f"{_digest_path(name, file).read_text()}  {file}\n" for file in files]
    _write(_folder(name) / SEAL, hashlib.sha256("".join(lines).encode()).hexdigest())


def register(registry: KindRegistry) -> None:
    """Register both kinds and their handlers. This is the package's entry point."""
    registry.declare(DIGEST_FILE)
    registry.declare(SEAL_FOLDER)
    registry.add(digest_file)
    registry.add(seal_folder)


def _folder(name: str) -> Path:
    root = os.environ.get(ROOT)
    if not root:
        raise PermanentError(f"Set {ROOT} in the queue worker's environment.", code="seal_folder.no_root")
    folder = Path(root) / name
    if not folder.is_dir() or folder.is_symlink():
        raise PermanentError(f"Folder {name} not found under {ROOT}.", code="seal_folder.no_folder")
    return folder


def _digest_path(folder: str, name: str) -> Path:
    return _folder(folder) / DIGESTS / f"{name}.sha256"


def _digest(source: Path) -> tuple[str, int]:
    digest, size_bytes = hashlib.sha256(), 0
    with source.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
            size_bytes += len(chunk)
    return digest.hexdigest(), size_bytes


def _write(path: Path, text: str) -> None:
    """Write a file atomically, because the worker may die at any moment."""
    path.parent.mkdir(exist_ok=True)
    draft = path.with_name(f"{path.name}.{os.getpid()}")
    draft.write_text(text)
    draft.replace(path)
