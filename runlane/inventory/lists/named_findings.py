"""The findings that a workflow's input is about."""

import re
from collections.abc import Iterator, Mapping
from typing import Final
from uuid import UUID

from pydantic import computed_field

from runlane.core.errors import NotFound
from runlane.core.read_models import described, read_model
from runlane.db.connection import Connection
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, FindingStatus
from runlane.inventory.lists.queries import get_finding

_UUID: Final = re.compile(r"[0-9a-fA-F]{8}(?:-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")
_FINDING_FIELD: Final = re.compile(r"(?:vulnerability|vulnerabilities|findings?)(?:_ids?)?")
_MAX_IDS: Final = 20


@read_model
class NamedFinding:
    """A finding and its current status. If the finding no longer exists, only its ID is known."""

    id: UUID
    name: str | None = None
    severity: str | None = None
    location: str | None = described("The URL, `host:port` or host.", default=None)
    status: FindingStatus | None = None

    @computed_field  # type: ignore[prop-decorator]
    @property
    def summary(self) -> str:
        """The other fields as one line."""
        if self.status is None:
            return f"{self.id} is not in the inventory. Its target may have been deleted."
        state = self.status.replace("_", " ")
        if self.status not in OPEN_STATUSES:
            state = f"no longer open ({state})"
        return f"{self.name} ({self.severity}) at {self.location} is {state}"


async def find_named_findings(
    conn: Connection, workspace_id: UUID, fields: Mapping[str, object]
) -> list[NamedFinding]:
    """Return the findings whose IDs are in `fields`, also in lists and objects, whatever they are called.

    An ID in a field such as `vulnerability_id` or `findings` is returned even if no finding has it. Of more
    than 20 IDs, those are looked up first.
    """
    ids = list(_list_ids(fields))
    declared = dict.fromkeys(each for name, each in ids if _FINDING_FIELD.fullmatch(name))
    found = []
    for finding_id in list(declared | dict.fromkeys(each for _, each in ids))[:_MAX_IDS]:
        try:
            each = await get_finding(conn, workspace_id, finding_id)
        except NotFound:
            if finding_id in declared:
                found.append(NamedFinding(finding_id))
        else:
            found.append(NamedFinding(each.id, each.name, each.severity, each.location, each.status))
    return found


def _list_ids(value: object, name: str = "") -> Iterator[tuple[str, UUID]]:
    """Yield each UUID in a JSON value, with the name of the nearest field."""
    if isinstance(value, Mapping):
        for key, each in value.items():
            yield from _list_ids(each, key)
    elif isinstance(value, list):
        for each in value:
            yield from _list_ids(each, name)
    elif isinstance(value, str) and _UUID.fullmatch(value):
        yield name, UUID(value)
