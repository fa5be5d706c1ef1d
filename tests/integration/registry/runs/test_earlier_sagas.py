"""The migration that finds what the sagas of 0.1.0 owe."""

from runpy import run_path

import pytest

from runlane.db.connection import open_connection
from tests.support.databases import Database
from tests.support.paths import ROOT
from tests.support.registry.manual_runs import Flow
from tests.support.registry.task_steps import echo

pytestmark = [pytest.mark.integration, pytest.mark.ci]

REFUND = echo() | {"undoes": "charge"}


@pytest.fixture(autouse=True)
def record_no_unknown_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("runlane.registry.jobs.task_jobs._MARK_UNKNOWN", "SELECT $1::uuid[]")


async def upgrade(database: Database) -> None:
    statements = ["SET runlane.migrating = on", "UPDATE job_histories SET owed_undos = '{}'"]
    (path,) = ROOT.glob("migrations/versions/*_find_earlier_owed_undos.py")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("migrations.sql.execute", statements.append)
        run_path(str(path))["upgrade"]()
    async with open_connection(database.owner, "test") as conn:
        await conn.execute(";".join(statements))


async def test_crashed_step_owes_its_undo_until_that_has_run(flow: Flow, database: Database) -> None:
    await flow.start(charge=echo(), refund=REFUND)
    await flow.crash()
    assert await flow.state() == ("failed", [])

    await upgrade(database)

    assert await flow.state() == ("failed", ["refund"])
    await flow.rerun(from_step="refund")
    assert len(await flow.complete()) == 1
    assert await flow.state() == ("failed", [])


async def test_only_the_crashed_element_is_left_to_undo(flow: Flow, database: Database) -> None:
    await flow.start([1, 2], charge=echo() | {"for_each": "list"}, refund=REFUND | {"for_each": "charge"})
    charged, crashed = await flow.claim()
    await flow.queue.complete(charged.ref, result=1)
    await flow.queue.fail(crashed.ref, reason="timeout")
    assert len(await flow.complete()) == 1
    assert await flow.state() == ("failed", [])

    await upgrade(database)

    assert await flow.state() == ("failed", ["refund"])
    await flow.rerun(from_step="refund")
    assert len(await flow.complete()) == 1


async def test_open_run_owes_for_an_earlier_crash(flow: Flow, database: Database) -> None:
    await flow.start(charge=echo(), refund=REFUND, tidy=echo("charge") | {"if": "always"})
    await flow.crash()
    await flow.advance()

    await upgrade(database)

    await flow.complete()
    assert await flow.state() == ("failed", ["refund"])


@pytest.mark.parametrize("is_refunded", [True, False])
async def test_failed_undo_is_listed(flow: Flow, database: Database, is_refunded: bool) -> None:
    await flow.start(charge=echo(), ship=echo("charge"), refund=REFUND)
    await flow.complete()
    await flow.crash()
    await (flow.complete() if is_refunded else flow.crash())
    await flow.advance()

    await upgrade(database)

    assert await flow.state() == ("failed", [] if is_refunded else ["refund"])


async def test_declined_and_unstarted_steps_owe_nothing(flow: Flow, database: Database) -> None:
    await flow.start(charge=echo(), refund=REFUND, book=echo(), release=echo() | {"undoes": "book"})
    (item,) = await flow.claim(1)
    await flow.queue.fail(item.ref, error="runlane_sdk.errors.PermanentError: Declined")
    await flow.advance()
    await flow.advance()

    await upgrade(database)

    assert await flow.state() == ("failed", [])
