"""The temporary installation that a benchmark measures, and its progress messages."""

import logging
import os
import tempfile
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import structlog

from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.local.embedded.selection import read_records

_BEGAN: Final = time.monotonic()


def announce(message: str) -> None:
    """Print a message at once, with the minutes and seconds since the benchmark began."""
    minutes, seconds = divmod(round(time.monotonic() - _BEGAN), 60)
    print(f"[{minutes}:{seconds:02}] {message}", flush=True)


def describe_servers(state_dir: Path) -> list[str]:
    """Return the name, version and distributor of each server of an installation."""
    return [f"{binary} ({binary.distributor})" for binary in read_records(state_dir).values()]


@asynccontextmanager
async def open_installation(settings: Mapping[str, str]) -> AsyncIterator[Platform]:
    """Run a new installation with these RUNLANE_* variables, and delete it afterwards."""
    environment = {**os.environ, "RUNLANE_LOG_LEVEL": "warning", **settings}
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    announce("Starting a temporary installation")
    with tempfile.TemporaryDirectory(prefix="runlane-bench-", ignore_cleanup_errors=True) as folder:
        options = PlatformOptions(Path(folder) / "state", ("127.0.0.0/8",), guarded=True, enable_noop=True)
        async with open_platform(options, environment) as platform:
            yield platform
