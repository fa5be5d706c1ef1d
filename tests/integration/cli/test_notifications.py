"""Notification and event stream commands against a real API."""

import asyncio
import signal
import sys
from pathlib import Path

import pytest

from runlane.cli.errors import ExitCode
from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.bus.inboxes import failed, notify, scan_failed, sequence_events
from tests.support.cli import Terminal
from tests.support.paths import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def test_notifications_are_listed_and_read(
    api: ApiHarness, caller: Caller, pool: Pool, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        saved = await terminal.api(
            "PUT notifications/rules -f name=mine -F 'types=[\"job.*\"]' -F 'recipients=[\"test\"]'"
        )
        await notify(pool, [scan_failed(caller.workspace_id), scan_failed(caller.workspace_id)])
        listed = await terminal.run("notification", "list", "--unread", "--json")
        rows = listed.json["items"]
        assert isinstance(rows, list)
        read = await terminal.run("notification", "read", rows[0]["id"], "--json")
        neither = await terminal.run("notification", "read")

    assert saved.code == 0, saved.err
    assert (len(rows), read.json) == (2, {"changed": 1})
    assert neither.code == ExitCode.USAGE


def _restore_sigint() -> None:
    """Restore SIGINT, which is ignored when a shell runs the tests in the background."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


async def test_api_command_follows_a_stream_until_interrupted(
    api: ApiHarness, caller: Caller, pool: Pool, tmp_path: Path
) -> None:
    await sequence_events(pool)
    newest = await pool.fetchval("SELECT last_seq FROM bus_state")
    event = failed(caller.workspace_id)
    await sequence_events(pool, [event])
    async with served(api.app) as url:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "runlane.cli", "api", "GET", "events/stream", "-f", "type=job.*",
            "-f", f"last_event_id={newest}",
            cwd=tmp_path, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
            preexec_fn=_restore_sigint,
            env={
                "PATH": "", "PYTHONPATH": str(ROOT), "RUNLANE_API_URL": url,
                "RUNLANE_API_KEY": caller.key,
            },
        )  # fmt: skip
        assert process.stdout is not None
        await process.stdout.readuntil(str(event.id).encode())
        process.send_signal(signal.SIGINT)
        await process.communicate()
        await until(lambda: not api.app.state.resources.events._subscribers)

    assert process.returncode == ExitCode.INTERRUPTED
