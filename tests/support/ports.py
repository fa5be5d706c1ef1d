"""Ports for servers that cannot choose their own."""

import itertools
import os
import secrets
import socket
from contextlib import suppress
from typing import Final

_WORKER: Final = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
_WORKERS: Final = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
_PORTS: Final = range(61_000 + _WORKER, 65_536, _WORKERS)
"""This test process's share of the ports above Linux's ephemeral range."""

# The random start keeps concurrent test sessions apart.
_positions: Final = itertools.count(secrets.randbelow(len(_PORTS)))


def free_port(address: str = "127.0.0.1") -> int:
    """Return an unused port that neither the kernel nor another test process will hand out.

    Binding to port 0 and closing the socket is not enough: the kernel can return the same port to the next
    caller, in any process, before the server has started or while it restarts.
    """
    for _ in _PORTS:
        port = _PORTS[next(_positions) % len(_PORTS)]
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with socket.socket(family) as probe, suppress(OSError):
            probe.bind((address, port))
            return port
    raise OSError(f"Found no free port on {address}.")
