"""Running PostgreSQL as an unprivileged user, because it refuses to run as root."""

import os
import pwd
import shutil
import stat
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from runlane.local.embedded.errors import StackError

UNPRIVILEGED_USER: Final = "nobody"
CHECK_TIMEOUT_S: Final = 20


@dataclass(frozen=True, slots=True)
class RunAs:
    """How to run a program without root privileges: as a given user, or inside a Linux user namespace."""

    user: int | None = None
    """User and group ID to switch to."""
    prefix: tuple[str, ...] = ()
    """Wrapper command that execs the program."""

    def chown(self, path: Path) -> None:
        """Make this user the owner of `path` and everything below it, unless the user already owns `path`."""
        owner = os.geteuid() if self.user is None else self.user
        if path.stat().st_uid == owner:
            return
        for entry in (path, *path.rglob("*")):
            os.chown(entry, owner, owner, follow_symlinks=False)


def unprivileged_identity(program: Path, folder: Path) -> RunAs:
    """Choose a non-root user to run `program` in `folder`.

    This is normally the current user. If the current user is root, the account `nobody` is used instead. If
    that account cannot access the program or the folder, the program runs in a Linux user namespace that
    makes root look like `nobody`.

    Raises:
        StackError: Running as root, and neither method works.
    """
    if os.geteuid() != 0:
        return RunAs()
    account = pwd.getpwnam(UNPRIVILEGED_USER)
    as_user = RunAs(user=account.pw_uid)
    # A trial run would miss this: a child can start in a folder that it cannot reach by path.
    blocked = next(
        (path for path in (folder, *folder.parents) if not path.stat().st_mode & stat.S_IXOTH), None
    )
    user_error = (
        f"no permission to enter {blocked}" if blocked else _trial_run_error(as_user, program, folder)
    )
    if user_error is None:
        return as_user
    unshare = shutil.which("unshare")
    if unshare is None:
        raise StackError(
            f"PostgreSQL ({program}) refuses to run as root. "
            f"Running it as the user '{UNPRIVILEGED_USER}' failed ({user_error}). "
            "Run Runlane as an ordinary user, or install `unshare` so that PostgreSQL can run in a user "
            "namespace."
        )
    # Map to a real account, because PostgreSQL looks up its own user ID.
    mapping = (f"--map-user={account.pw_uid}", f"--map-group={account.pw_gid}")
    in_namespace = RunAs(prefix=(unshare, "--user", *mapping, "--"))
    namespace_error = _trial_run_error(in_namespace, program, folder)
    if namespace_error is None:
        return in_namespace
    raise StackError(
        "PostgreSQL refuses to run as root. "
        f"Running it as the user '{UNPRIVILEGED_USER}' failed ({user_error}). "
        f"Running it in a user namespace also failed ({namespace_error}). "
        "Run Runlane as an ordinary user, or move Runlane to a world-readable folder."
    )


def _trial_run_error(identity: RunAs, program: Path, folder: Path) -> str | None:
    try:
        result = subprocess.run(
            [*identity.prefix, str(program), "--version"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=CHECK_TIMEOUT_S,
            check=False,
            user=identity.user,
            group=identity.user,
            extra_groups=None if identity.user is None else [],
            cwd=folder,
        )
    except (OSError, subprocess.SubprocessError) as error:
        return str(error)
    return None if result.returncode == 0 else result.stderr.strip() or f"exit {result.returncode}"
