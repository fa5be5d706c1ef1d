"""The demo fails if its records do not prove what it claims, and touches no data but its own."""

from pathlib import Path
from uuid import UUID

import pytest
from redis.asyncio import Redis

from runlane.cli.demo import records
from runlane.cli.demo.command import ignore_own_servers, reset_state_dir
from runlane.cli.demo.orders import OrderResult
from runlane.cli.errors import CommandError
from runlane.db.connection import Pool
from runlane.local.embedded.binaries import PATH_VARIABLES
from runlane.local.embedded.state import StackState, prepare_folder
from runlane.local.embedded.urls import EXTERNAL_VARIABLES
from tests.support.bus.event_bus import cancelled
from tests.support.bus.inboxes import sequence_events

pytestmark = pytest.mark.integration


async def test_doubled_outcome_and_unread_events_are_problems(
    pool: Pool, redis: Redis, workspace_id: UUID, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "SETTLE_TIMEOUT_S", 0)
    await sequence_events(pool, [cancelled(workspace_id)] * 2)

    async with pool.acquire() as conn:
        problems = (await records.check_records(conn, redis, workspace_id, jobs=1)).problems

    assert "1 jobs have 2 outcomes." in problems
    assert "Violated 5 times: Every lane has processed the newest event." in problems


@pytest.mark.parametrize(
    ("undos", "is_right"),
    [
        (["undo invoice 40", "undo reserve tea"], True),
        (["undo reserve tea"], False),
        (["undo reserve tea", "undo invoice 40"], False),
        (["undo invoice 40", "undo invoice 40", "undo reserve tea"], False),
    ],
)
def test_each_effect_must_be_undone_once_in_reverse_order(undos: list[str], is_right: bool) -> None:
    order = OrderResult("1002", "", "failed", 9, ["reserve tea", "invoice 40", "refund ch_1002", *undos])

    assert (not order.problems) is is_right


def test_lines_may_be_reserved_in_any_order() -> None:
    entries = ["reserve lamp", "reserve desk", "reserve chair", "invoice 1250", "ship ch_1001 by rail"]

    assert not OrderResult("1001", "", "completed", 9, entries).problems


@pytest.mark.parametrize("name", [".runlane", "demo"])
async def test_installation_is_never_deleted(tmp_path: Path, name: str) -> None:
    folder = prepare_folder(tmp_path / name)
    StackState.load(folder).save()
    (folder / "data").touch()

    with pytest.raises(CommandError, match="is not from an earlier demo"):
        await reset_state_dir(folder)

    assert (folder / "data").exists()


async def test_earlier_demos_are_replaced(tmp_path: Path) -> None:
    unmarked, marked = tmp_path / ".runlane/demo", tmp_path / "elsewhere"
    StackState.load(prepare_folder(unmarked)).save()
    await reset_state_dir(marked)

    for folder in (unmarked, marked):
        (folder / "data").touch()
        await reset_state_dir(folder)
        assert not (folder / "data").exists()


def test_demo_ignores_the_users_servers_but_not_their_programs() -> None:
    programs = dict.fromkeys(PATH_VARIABLES.values(), "/opt/bin")
    env = programs | {name: "production" for names in EXTERNAL_VARIABLES.values() for name in names}

    ignore_own_servers(env)

    assert env == programs
