"""The state "stopped" of a local installation, which every command names in the same way."""

import os

from runlane.cli.errors import Cause, CommandError, ExitCode
from runlane_sdk._transport.rest import STATE_FILE, state_dir


def refuse_if_stopped() -> None:
    """Raise the `CommandError` `installation.stopped` if a local installation exists, but does not run."""
    folder = state_dir()
    if not os.path.exists(folder / STATE_FILE):
        return
    from runlane.local.embedded.urls import running_environment

    if not running_environment(folder):
        cause = Cause("installation.stopped")
        raise CommandError("Runlane is stopped.", ExitCode.UNREACHABLE, cause=cause, hint="runlane up")
