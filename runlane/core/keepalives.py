"""The datagrams with which a process shows the supervisor of `runlane up` that its event loop responds.

They need neither a disk nor a server, so an outage of those does not make a process look frozen.
"""

import asyncio
import os
import socket
from contextlib import suppress
from typing import Final

PORT_VARIABLE: Final = "_RUNLANE_KEEPALIVE_PORT"
"""The supervisor's UDP port on loopback. It is no setting."""
INTERVAL_S: Final = 5.0


def is_supervised() -> bool:
    """Return whether `runlane up` has started this process."""
    return PORT_VARIABLE in os.environ


def send_keepalives() -> None:
    """Send this process's PID now, and regularly for as long as the event loop runs, if it is supervised."""
    if port := os.environ.get(PORT_VARIABLE):
        with suppress(OSError), socket.socket(type=socket.SOCK_DGRAM) as sender:
            sender.sendto(b"%d" % os.getpid(), ("127.0.0.1", int(port)))
        asyncio.get_running_loop().call_later(INTERVAL_S, send_keepalives)
