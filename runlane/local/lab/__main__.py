"""Run the lab until SIGTERM, SIGINT or the end of standard input.

When ready, it prints `{"resolver": "127.7.0.1:40053", "manifest": {…}}`. Logs go to standard error. Start it
with an open pipe as standard input, so that it also exits if its parent is killed.
"""

import argparse
import asyncio
import contextlib
import os
import signal
import sys
import threading

import orjson
import structlog

from runlane.core.errors import RunlaneError
from runlane.local.lab.network import DEFAULT_BASE
from runlane.local.lab.scenario import SCENARIOS
from runlane.local.lab.server import Lab


def main() -> int:
    """Run the lab. Return exit code 1 if it cannot start, otherwise 0."""
    arguments = _parse_arguments()
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    try:
        asyncio.run(_run(arguments.base, arguments.scenario, arguments.slow_ms))
    except RunlaneError as error:
        sys.stderr.write(f"{error.detail}\n")
        return 1
    return 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m runlane.local.lab", description="A small network to scan."
    )
    parser.add_argument("--base", default=DEFAULT_BASE, help="The loopback CIDR to listen on.")
    parser.add_argument("--scenario", default="full", choices=list(SCENARIOS))
    parser.add_argument("--slow-ms", type=int, default=0, help="Latency per connection, in milliseconds.")
    return parser.parse_args()


async def _run(base: str, scenario: str, slow_ms: int) -> None:
    loop, stop = asyncio.get_running_loop(), asyncio.Event()
    for signum in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(signum, stop.set)
    async with Lab.open(base, scenario, slow_ms) as lab:
        ready = {"resolver": lab.resolver, "manifest": lab.manifest}
        sys.stdout.buffer.write(orjson.dumps(ready) + b"\n")
        sys.stdout.buffer.flush()
        _watch_stdin(loop, stop)
        await stop.wait()


def _watch_stdin(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """Set `stop` when standard input ends. Uses a thread because the event loop cannot poll a file."""

    def wait_for_end() -> None:
        while os.read(sys.stdin.fileno(), 4096):
            continue
        with contextlib.suppress(RuntimeError):  # The loop is already closed.
            loop.call_soon_threadsafe(stop.set)

    threading.Thread(target=wait_for_end, name="stdin", daemon=True).start()


if __name__ == "__main__":
    sys.exit(main())
