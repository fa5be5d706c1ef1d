"""Signal handling of handler processes and their forks."""

import _signal  # type: ignore[import-not-found]
import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Final

_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)

set_handler: Final[Callable[[int, Callable[[int, FrameType | None], object]], object]] = _signal.signal
"""`signal.signal` without its enum conversions, which would take a tenth of a short attempt's time."""


def ignore_stop_signals() -> None:
    """Ignore shutdown signals in a process that runs work item handlers, so that it can finish its work.

    Service managers send these signals to every process of a service, not only to the queue worker. A no-op
    signal handler is used instead of SIG_IGN, which subprocesses would inherit.
    """
    for signum in _STOP_SIGNALS:
        set_handler(signum, _ignore_signal)


def _ignore_signal(_signal: int, _frame: FrameType | None) -> None:
    pass


def restore_signals_in_forks() -> None:
    """Make processes forked from this one handle SIGTERM, SIGINT and SIGHUP in the default way again.

    This process ignores those signals. If its forks did too, `multiprocessing` could not terminate them.
    """
    # Signals are blocked during the fork, so that none is lost before the defaults are restored.
    forking = threading.local()

    def block() -> None:
        forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _STOP_SIGNALS)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_SETMASK, forking.mask)

    def restore_defaults() -> None:
        for signum in _STOP_SIGNALS:
            if signal.getsignal(signum) is _ignore_signal:
                signal.signal(signum, signal.SIG_DFL)
        unblock()

    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore_defaults)
