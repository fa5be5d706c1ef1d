"""The worker function through which a task lists the inventory of its own workspace."""

import json
from typing import Annotated, Any, Final
from uuid import UUID

from pydantic import BeforeValidator, Field, ValidationError

from runlane.core.errors import Invalid
from runlane.core.severities import RecordSeverity
from runlane.db.pagination import PageRequest
from runlane.inventory.findings.lifecycle import OPEN_STATUSES, FindingStatus
from runlane.inventory.lists import queries
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.scopes import ListScope
from runlane.work.functions import CallContext, WorkerFunctions
from runlane_sdk._values.codec import to_json
from runlane_sdk._values.validation import StrictModel, field_errors
from runlane_sdk.client import READ_INVENTORY
from runlane_sdk.scope import Entries, Entry

_PAGE_SIZE: Final = 100
_ONE_OR_MORE: Final = BeforeValidator(lambda value: value if isinstance(value, list) else [value])


class _Query(StrictModel, strict=False):
    """The filters of hosts and services, which mean the same as in the REST API."""

    target: Entries = Field([])
    host: Entries = Field([])
    tag: Entries = Field([])
    project: Entries = Field([])
    run: UUID | None = None
    port: Annotated[list[Annotated[int, Field(ge=1, le=65_535)]], _ONE_OR_MORE] = Field([])
    product: Entry | None = None
    search: Entry | None = None
    selected_by: UUID | None = None
    after: str | None = None


class _FindingQuery(_Query):
    severity: Annotated[list[RecordSeverity], _ONE_OR_MORE] = Field([])
    status: Annotated[list[FindingStatus], _ONE_OR_MORE] = Field(list(OPEN_STATUSES))
    check: Entry | None = None
    cve: Entry | None = None
    exploited: bool | None = None


_LISTS: Final[dict[str, tuple[type[_Query], Any]]] = {
    "hosts": (_Query, queries.list_assets),
    "services": (_Query, queries.list_services),
    "findings": (_FindingQuery, queries.list_findings),
}


def register(functions: WorkerFunctions) -> None:
    functions.add_function(READ_INVENTORY, _read)


async def _read(context: CallContext, request: tuple[str, dict[str, Any]]) -> tuple[list[Any], str | None]:
    model, list_rows = _LISTS[request[0]]
    try:
        given = dict(model.model_validate(request[1]))
    except ValidationError as error:
        problems = "; ".join(f"{name}: {message}" for name, message in field_errors(error).items())
        known = ", ".join(name for name in model.model_fields if name not in ("selected_by", "after"))
        detail = f"Invalid filter ({problems}). In a task, {request[0]} take these: {known}."
        raise Invalid(detail, code="filter.invalid") from None
    scope = ListScope(**{f"{name}s": given.pop(name) for name in ("target", "host", "tag", "project")})
    page, run_id = PageRequest(_PAGE_SIZE, after=given.pop("after")), given.pop("run")
    filters = InventoryFilter(scope, run_id=run_id, include_gone=run_id is not None, **given)
    async with context.pool.acquire() as conn:
        found = await list_rows(conn, context.workspace_id, filters, page)
    return json.loads(to_json(found.items, "page")), found.next
