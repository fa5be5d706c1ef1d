"""The credential that a local installation gives to the workers of applications."""

from pathlib import Path
from typing import Final

from runlane.bridge.bus.audit import AuditContext
from runlane.cli.commands.credentials import change
from runlane.core import names
from runlane.core.files import write_private
from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import work_kinds
from runlane.settings import Settings
from runlane.work import credentials
from runlane.work.credentials import Credential, WorkspaceChoice

NAME: Final = "local"
_PASSWORD_FILE: Final = "worker-password"  # noqa: S105


async def ensure_local_credential(settings: Settings, state_dir: Path, choice: WorkspaceChoice) -> str:
    """Create the credential `local` or change its workspaces, and return its URL.

    A new credential replaces a worker that had none, if there was one, and keeps serving all its workspaces.

    Raises:
        Invalid: `credential.workspaces` if it is new, there are several workspaces and `choice` is empty.
    """
    path = state_dir / _PASSWORD_FILE

    async def apply(conn: Connection) -> Credential:
        known = await credentials.find_credential(conn, NAME)  # Its lock also guards the file.
        if not path.exists() or (known and known.has_retired(path.read_text())):
            write_private(path, credentials.draw_password().encode())
        audit = AuditContext(reason="For the application's worker of this local installation.")
        is_unlimited = not (known or choice) and await _has_served_several_workspaces(conn)
        chosen = WorkspaceChoice(is_all=True) if is_unlimited else choice
        return await credentials.apply_credential(conn, NAME, path.read_text(), chosen, audit)

    await change(settings, apply)
    return credentials.build_url(settings.database_system_url, NAME, path.read_text())


async def _has_served_several_workspaces(conn: Connection) -> bool:
    """Return whether a worker without a credential has registered tasks, and there are several workspaces."""
    has_no_credential = ~work_kinds.c.role.startswith(names.WORKER_ROLE_PREFIX)
    if not await query.exists(conn, work_kinds, has_no_credential):
        return False
    return len(await credentials.list_workspaces(conn)) > 1
