"""The process of `runlane up` on Linux, which shares its imported modules with the processes it supervises.

The supervisor needs many of the same libraries as they do, and a private copy costs about 60 MiB. It
therefore imports them first, and then forks the fork server from itself.

The fork server must not hold credentials, but a forked process keeps its parent's original environment in
memory and in /proc. So `runlane up` first replaces itself with an interpreter that has no Runlane settings in
its environment. That interpreter reads them from an in-memory file after it has forked.
"""

import asyncio
import fcntl
import gc
import json
import os
import sys
from pathlib import Path
from typing import NoReturn

from runlane.cli import run_command
from runlane.cli.errors import ExitCode
from runlane.core.processes import python_argv
from runlane.embedded.fork_server import ForkServer, fork_server_environment


def can_exec_supervisor() -> bool:
    """Return whether the current process may be replaced, which excludes a program that embeds the CLI."""
    arguments = sys.argv[1:]
    is_cli = arguments[:1] == ["up"] and sys.orig_argv[-len(arguments) :] == arguments
    return is_cli and hasattr(os, "memfd_create")


def exec_supervisor(state_dir: Path, networks: tuple[str, ...]) -> NoReturn:
    """Replace the current process with the supervisor. It keeps the PID, terminal and standard streams."""
    title = " ".join(sys.orig_argv)
    request = {"env": dict(os.environ), "state_dir": str(state_dir), "networks": networks, "title": title}
    # The copy survives the exec, and cannot take the place of a standard stream that is closed.
    descriptor = fcntl.fcntl(os.memfd_create("runlane-up"), fcntl.F_DUPFD, 3)
    with open(descriptor, "w", closefd=False) as file:
        json.dump(request, file)
        file.seek(0)
    # The last argument only reserves space: a process title cannot be longer than the original command line.
    argv = python_argv(__name__, str(descriptor), " " * len(title), unbuffered=True)
    os.execve(argv[0], argv, fork_server_environment(os.environ, state_dir.absolute()))  # noqa: S606


def _supervise(descriptor: int) -> None:
    gc.disable()  # Collecting during the imports takes time and leaves gaps in the shared pages.
    import setproctitle

    from runlane.cli.platform import PRELOADED_MODULES
    from runlane.cli.up import run_up

    fork_server = ForkServer.split_off(PRELOADED_MODULES, private_fd=descriptor)
    gc.enable()
    with open(descriptor) as file:
        request = json.load(file)
    setproctitle.setproctitle(request["title"])
    os.environ.clear()
    os.environ.update(request["env"])
    state_dir, networks = Path(request["state_dir"]), tuple(request["networks"])
    asyncio.run(run_up(state_dir, networks, is_detached=False, fork_server=fork_server))


if __name__ == "__main__":
    try:
        run_command(lambda: _supervise(int(sys.argv[1])))
    except KeyboardInterrupt:
        raise SystemExit(ExitCode.INTERRUPTED) from None
