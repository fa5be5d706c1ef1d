"""Tasks that record their effects outside the database, in a file that no restore takes back."""

import os
import time
from pathlib import Path

from runlane_sdk import task

JOURNAL = "effects"
GO = "go"


def _record(name: str) -> Path:
    folder = Path(os.environ["RESTORE_FOLDER"])
    with (folder / JOURNAL).open("a") as journal:
        journal.write(f"{name}\n")
    return folder


@task(name="restore.build")
def build(name: str) -> None:
    _record(name)


@task(name="restore.discard")
def discard(name: str) -> None:
    _record(name)


@task(name="restore.deploy", max_attempts=1)
def deploy(name: str) -> None:
    """Runs until the file `GO` exists."""
    folder = _record(name)
    while not (folder / GO).exists():
        time.sleep(0.05)
