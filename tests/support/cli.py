"""Run `runlane` commands in the test process. Tests of signals and pipes start a subprocess instead."""

import asyncio
import json
import os
import shlex
import sys
import threading
from collections import deque
from collections.abc import Mapping
from contextlib import chdir
from dataclasses import dataclass
from functools import cache
from io import BytesIO, StringIO, TextIOWrapper
from pathlib import Path
from typing import Final, TextIO
from unittest.mock import patch

import typer.main

from runlane.cli import main
from runlane.settings import Settings

_PROCESS_STATE: Final = threading.Lock()
"""Commands run one at a time because they share the environment, working directory and standard streams."""

_RECENT_CAPTURES: Final[deque[object]] = deque(maxlen=32)
"""Python 3.11's `print` only borrows `sys.stdout`, and crashes if another thread frees it meanwhile."""

# Typer would rebuild the whole command tree for every call.
_get_command: Final = cache(typer.main.get_command)


@dataclass(frozen=True, slots=True)
class CommandResult:
    """Exit code, standard output and standard error of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> dict[str, object]:
        value: dict[str, object] = json.loads(self.out)
        return value


class _ThreadCapture:
    """Captures the current thread's output, but not the logs of a server in another thread."""

    def __init__(self, original: TextIO) -> None:
        self._original = original
        self._thread = threading.current_thread()
        self._captured = TextIOWrapper(BytesIO(), encoding="utf-8", write_through=True)

    def __getattr__(self, name: str) -> object:
        return getattr(self._captured if threading.current_thread() is self._thread else self._original, name)

    def text(self) -> str:
        return self._captured.buffer.getvalue().decode(errors="surrogateescape")


def run_cli(*arguments: str, cwd: Path, env: Mapping[str, str] | None = None) -> CommandResult:
    """Run a command with empty standard input and with `env` added to the environment."""
    with _PROCESS_STATE, chdir(cwd), patch.dict(os.environ, env or {}):
        out, err = _ThreadCapture(sys.stdout), _ThreadCapture(sys.stderr)
        _RECENT_CAPTURES.extend((out, err))
        code = 0
        with (
            patch.multiple(sys, argv=["runlane", *arguments], stdin=StringIO(), stdout=out, stderr=err),
            patch.object(sys, "excepthook", sys.excepthook),  # Typer installs its own
            patch.object(typer.main, "get_command", _get_command),
        ):
            try:
                main()
            except SystemExit as stop:
                code = int(stop.code or 0)
        return CommandResult(code, out.text(), err.text())


@dataclass(frozen=True, slots=True)
class Terminal:
    """Runs commands against one API with one key."""

    url: str
    key: str
    cwd: Path
    settings: Settings

    async def run(self, *arguments: str) -> CommandResult:
        """Run a command in a thread, so that the test's event loop can serve its requests."""
        env = {
            "RUNLANE_API_URL": self.url,
            "RUNLANE_API_KEY": self.key,
            "RUNLANE_DATABASE_SYSTEM_URL": self.settings.database_system_url,
            "RUNLANE_KEY_PEPPER": self.settings.key_pepper.get_secret_value(),
        }
        return await asyncio.to_thread(run_cli, *arguments, cwd=self.cwd, env=env)

    async def api(self, arguments: str) -> CommandResult:
        """Run `runlane api` with arguments that are quoted as in a shell."""
        return await self.run("api", *shlex.split(arguments))
