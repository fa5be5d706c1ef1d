# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Descriptions of the tasks and steps that a stopping or reloading queue worker waits for."""

import socket
from collections import Counter
from collections.abc import Sequence
from typing import Final
from uuid import uuid4

from runlane.db import query
from runlane.db.connection import Connection
from runlane.work.states import running_sql

_MAX_NAMES: Final = 8

_MAX_HOST_CHARS: Final = 60

# Index: work_items_leases.
_RUNNING: Final = f"SELECT kind FROM work_items w WHERE {running_sql('w')} AND starts_with(worker, $1)"


def name_host() -> str:
    return socket.gethostname()[:_MAX_HOST_CHARS]


def is_on_host(worker: str, host: str) -> bool:
    return worker.rpartition(".")[0] == host[:_MAX_HOST_CHARS]


def name_worker(pid: int) -> str:
    """Return a new name for a worker in the process `pid`. With `--reload`, a process has several workers."""
    return f"{_name_process(pid)}{uuid4().hex[:12]}"


def _name_process(pid: int) -> str:
    return f"{name_host()}.{pid}-"


async def list_running_kinds(conn: Connection, pid: int) -> list[str]:
    """Return the kind of each item that the queue worker process `pid` on this host holds.

    Like the worker, this covers all workspaces, and needs the system role.
    """
    return await query.fetch_values(conn, _RUNNING, _name_process(pid))


def name_kinds(kinds: Sequence[str]) -> str:
    """Join the kinds of running items, as in `shop.export (2 running), shop.order.charge`."""
    counts = sorted(Counter(kinds).items())
    names = [kind if count == 1 else f"{kind} ({count} running)" for kind, count in counts]
    others = len(names[_MAX_NAMES:])
    return ", ".join(names[:_MAX_NAMES]) + (f" and {others} more" if others else "")


def describe_drain(kinds: Sequence[str], drain_s: float) -> str:
    """Say which items a stopping worker waits for, and what happens to those that take too long."""
    return (
        f"Waiting up to {drain_s:g} s for running tasks and steps to finish: {name_kinds(kinds)}. "
        "Any that are still running then are interrupted. They start again on the next worker, "
        "or fail if they may run only once."
    )
