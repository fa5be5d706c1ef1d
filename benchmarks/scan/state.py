"""Snapshots of the scanned servers' files, data and processes, which a harmless scan leaves unchanged."""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Final

import psutil

from benchmarks.scan.hosts import Host

Snapshot = Mapping[str, bytes]
"""Contents by name, such as `www.corp.test file public/index.html`."""

_LOG: Final = re.compile(r" file (.*/)?(log|log\.[\w-]+|[^/]*\.log|logs/.*)$")


def take_snapshot(hosts: Iterable[Host]) -> Snapshot:
    return {f"{host.name} {name}": content for host in hosts for name, content in _read_state(host)}


def list_changes(before: Snapshot, after: Snapshot) -> list[str]:
    """Return the names of the entries that differ. A log may appear or grow, but must keep what it had."""

    def is_unchanged(name: str) -> bool:
        if _LOG.search(name) and name in after:
            return after[name].startswith(before.get(name, b""))
        return before.get(name) == after.get(name)

    return sorted(name for name in {*before, *after} if not is_unchanged(name))


def _read_state(host: Host) -> Iterator[tuple[str, bytes]]:
    for path in host.folder.rglob("*"):
        name = str(path.relative_to(host.folder))
        if path.is_file() and not name.startswith(tuple(host.working_files)):
            yield f"file {name}", path.read_bytes()
    for name, command in host.dumps.items():
        yield f"data {name}", host.read_output(command)
    for server in host.servers:
        # Servers start and end workers as they like, so only the programs are compared, not their number.
        programs = set()
        for process in (main := psutil.Process(server.pid), *main.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                programs.add(process.exe())
        yield f"processes of {main.name()} {server.pid}", " ".join(sorted(filter(None, programs))).encode()
