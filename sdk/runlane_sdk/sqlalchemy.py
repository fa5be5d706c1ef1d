"""Enqueuing when a SQLAlchemy session commits."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final

from sqlalchemy import event
from sqlalchemy.orm import Session, SessionTransaction, scoped_session
from sqlalchemy.util import await_only

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncSession

_WAITING: Final = "runlane.waiting"  # Callbacks by open transaction or savepoint.
_COMMITTED: Final = "runlane.committed"


def on_commit(
    session: "Session | scoped_session[Session] | AsyncSession", callback: Callable[[], object]
) -> None:
    """Call `callback`, such as `task.prepare(…)`, once the session's outermost transaction has committed.

    It is dropped if that transaction or an enclosing savepoint is rolled back. If it raises, the other
    callbacks still run, and `commit()` then raises the error although the data is committed.
    """
    if callable(session):
        session = session()
    if not isinstance(session, Session):
        on_commit(session.sync_session, lambda: await_only(asyncio.to_thread(callback)))
        return
    transaction = _get_innermost(session) or session.begin()
    session.info.setdefault(_WAITING, {}).setdefault(transaction, []).append(callback)


def _get_innermost(session: Session) -> SessionTransaction | None:
    return session.get_nested_transaction() or session.get_transaction()


@event.listens_for(Session, "after_commit")
def _mark_committed(session: Session) -> None:
    if session.info.get(_WAITING):
        session.info[_COMMITTED] = _get_innermost(session)


# An error in `after_commit` would leave the session unusable, so the callbacks run here.
@event.listens_for(Session, "after_transaction_end")
def _run_callbacks(session: Session, transaction: SessionTransaction) -> None:
    callbacks = session.info.get(_WAITING, {}).pop(transaction, [])
    if session.info.pop(_COMMITTED, None) is not transaction:
        return
    if outer := _get_innermost(session):
        session.info[_WAITING].setdefault(outer, []).extend(callbacks)
        return
    with ExitStack() as stack:
        for callback in reversed(callbacks):
            stack.callback(callback)
