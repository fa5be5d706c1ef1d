"""Whether a state directory is a copy, such as an unpacked backup, and not the one that Runlane left.

A file that is never changed serves as the witness. Copying gives it a new change time, and a new inode or
modification time. Moving the directory or rebooting keeps the first, and `chown` keeps the other two.
"""

import json
from pathlib import Path
from typing import Final

from runlane.core.files import write_private

_WITNESS: Final = "origin"
_RECORD: Final = "origin.json"


def is_copy(folder: Path) -> bool:
    try:
        changed_at, *identity = json.loads((folder / _RECORD).read_bytes())
        now_changed_at, *now_identity = _describe(folder / _WITNESS)
    except FileNotFoundError, ValueError:
        return False
    return bool(changed_at != now_changed_at and identity != now_identity)


def adopt(folder: Path) -> None:
    """Make this directory the original."""
    if not (folder / _WITNESS).exists():
        write_private(folder / _WITNESS, b"")
    record = json.dumps(_describe(folder / _WITNESS)).encode()
    if not ((folder / _RECORD).exists() and (folder / _RECORD).read_bytes() == record):
        write_private(folder / _RECORD, record)


def _describe(path: Path) -> list[int]:
    status = path.stat()
    return [status.st_ctime_ns, status.st_ino, status.st_mtime_ns]
