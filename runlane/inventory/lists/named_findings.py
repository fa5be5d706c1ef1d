"""The findings that a workflow's input is about."""

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final
from uuid import UUID

from pydantic import computed_field

from runlane.core.errors import NotFound
from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, FindingStatus
from runlane.inventory.lists.queries import get_finding

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_MAX_IDS: Final = 20


@read_model
class NamedFinding:
    """A finding and its current status."""

    id: UUID
    name: str
    severity: str
    location: str = described("The URL, `host:port` or host.")
    status: FindingStatus

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The other fields as one line."""
        state = self.status.replace("_", " ")
        if self.status not in OPEN_STATUSES:
            state = f"no longer open ({state})"
        return f"{self.name} ({self.severity}) at {self.location} is {state}"


async def find_named_findings(
    conn: Connection, workspace_id: UUID, fields: Mapping[str, object]
) -> list[NamedFinding]:
    """Return the findings whose IDs are values of `fields`, whatever the fields are called.

    Of more than 20 IDs, those in fields such as `vulnerability_id` or `finding` are looked up first.
    """
    names = sorted(fields, key=lambda name: not re.search("vulnerability|finding", name))
    ids = dict.fromkeys(UUID(text) for name in names if _UUID.fullmatch(text := str(fields[name])))
    found = []
    for finding_id in list(ids)[:_MAX_IDS]:
        with suppress(NotFound):
            each = await get_finding(conn, workspace_id, finding_id)
            found.append(NamedFinding(each.id, each.name, each.severity, each.location, each.status))
    return found
