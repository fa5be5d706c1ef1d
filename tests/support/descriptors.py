"""Detecting leaked file descriptors."""

from contextlib import suppress
from pathlib import Path


def open_descriptors() -> set[tuple[int, str]]:
    """Return the number and target of each open descriptor of this process.

    Compare the sets, not their sizes: connections that earlier tests opened can close at any time.
    """
    descriptors = set()
    for link in list(Path("/proc/self/fd").iterdir()):
        with suppress(FileNotFoundError):
            descriptors.add((int(link.name), str(link.readlink())))
    return descriptors
