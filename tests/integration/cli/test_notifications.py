"""Notification and event stream commands against a real API."""

import asyncio
import json
import signal
import sys
from pathlib import Path

import pytest

from runlane.cli.errors import ExitCode
from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.bus.inboxes import failed, notify, sequence_events
from tests.support.cli import Terminal
from tests.support.paths import ROOT
from tests.support.waiting import until

pytestmark = pytest.mark.integration


async def test_notification_rule_list_read_and_mute_commands(
    api: ApiHarness, caller: Caller, pool: Pool, tmp_path: Path
) -> None:
    async with served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        saved = await terminal.run(
            "alert", "notification", "rule", "set", "mine", "--type", "job.*", "--to", "test"
        )
        await notify(pool, [failed(caller.workspace_id), failed(caller.workspace_id)])
        listed = await terminal.run("alert", "notification", "list", "--unread", "--json")
        rows = listed.json["items"]
        assert isinstance(rows, list)
        read = await terminal.run("alert", "notification", "read", rows[0]["id"], "--json")
        neither = await terminal.run("alert", "notification", "read")
        muted = await terminal.run(
            "alert", "notification", "mute", "--type", "job.*", "--minutes", "5", "--json"
        )
        removed = await terminal.run("alert", "notification", "rule", "delete", "mine")

    assert (saved.code, saved.err) == (0, "Saved rule mine.\n")
    assert (len(rows), read.json) == (2, {"changed": 1})
    assert neither.code == ExitCode.USAGE
    assert (muted.json["types"], removed.code) == (["job.*"], 0)


def _restore_sigint() -> None:
    """Restore SIGINT, which is ignored when a shell runs the tests in the background."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)


async def test_event_tail_resumes_after_an_id_until_interrupted(
    api: ApiHarness, caller: Caller, pool: Pool, tmp_path: Path
) -> None:
    await sequence_events(pool)
    newest = await pool.fetchval("SELECT last_seq FROM bus_state")
    event = failed(caller.workspace_id)
    await sequence_events(pool, [event])
    lines: list[dict[str, object]] = []
    async with served(api.app) as url:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "runlane.cli", "alert", "event", "tail", "--type", "job.*", "--json",
            "--after", str(newest),
            cwd=tmp_path, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
            preexec_fn=_restore_sigint,
            env={
                "PATH": "", "PYTHONPATH": str(ROOT), "RUNLANE_API_URL": url,
                "RUNLANE_API_KEY": caller.key,
            },
        )  # fmt: skip
        assert process.stdout is not None
        lines.append(json.loads(await process.stdout.readline()))
        process.send_signal(signal.SIGINT)
        await process.communicate()
        await until(lambda: not api.app.state.resources.events._subscribers)

    assert process.returncode == ExitCode.INTERRUPTED
    data = lines[0]["data"]
    assert isinstance(data, dict)
    assert (lines[0]["event"], data["id"]) == ("event", str(event.id))
