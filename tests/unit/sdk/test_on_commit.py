"""Enqueuing when a SQLAlchemy session commits."""

import asyncio
from collections.abc import Iterator
from functools import partial

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from runlane_sdk.sqlalchemy import on_commit


@pytest.fixture
def session() -> Iterator[Session]:
    engine = create_engine("sqlite://")
    with Session(engine) as opened:
        opened.execute(text("SELECT 1"))
        yield opened
    engine.dispose()


def test_only_committed_callbacks_run_and_only_once(session: Session) -> None:
    calls: list[str] = []
    for end in (session.rollback, session.close):
        on_commit(session, partial(calls.append, "abandoned"))
        end()
    on_commit(session, partial(calls.append, "outer"))
    with session.begin_nested():
        on_commit(session, partial(calls.append, "savepoint"))
    savepoint = session.begin_nested()
    with session.begin_nested():
        on_commit(session, partial(calls.append, "rolled back"))
    savepoint.rollback()
    session.begin_nested()
    on_commit(session, partial(calls.append, "open savepoint"))
    assert calls == []

    session.commit()
    session.commit()

    assert calls == ["outer", "savepoint", "open savepoint"]


def test_failing_callback_spoils_neither_the_others_nor_the_session(session: Session) -> None:
    calls: list[str] = []
    on_commit(session, lambda: 1 / 0)
    on_commit(session, partial(calls.append, "second"))

    with pytest.raises(ZeroDivisionError):
        session.commit()

    assert (calls, session.scalar(text("SELECT 1"))) == (["second"], 1)


async def test_async_session_does_not_block_its_loop() -> None:
    async with AsyncSession() as session:
        on_commit(session, asyncio.get_running_loop)
        with pytest.raises(RuntimeError, match="no running event loop"):
            await session.commit()
