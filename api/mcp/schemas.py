from collections.abc import Mapping
from typing import Final

import orjson
from pydantic import Field

from api.schemas import Answer, ReasonRequest, Request
from api.work_items.schemas import ItemId, WorkItem, WorkItemChanged, WorkItemDetail, WorkQuery

MAX_PAGE_SIZE: Final = 50
MAX_ENTRIES: Final = 10  # Lists inside an item keep their last entries.
MAX_TEXT_LENGTH: Final = 500
MAX_OBJECT_BYTES: Final = 4096  # Larger objects, such as payloads, are replaced by {}.


class ListItemsArguments(WorkQuery):
    """Filters and pagination for listing work items."""

    limit: int = Field(20, ge=1, le=MAX_PAGE_SIZE, description="Maximum number of items per page.")


class GetItemArguments(Request):
    """The work item to fetch."""

    id: ItemId = Field(description="The item's id, as `work_item:<uuid>` or `<uuid>`.")


class RetryItemArguments(GetItemArguments, ReasonRequest):
    """The failed work item to retry, and the reason."""


class ListItemsResult(Answer):
    """A page of work items."""

    items: list[WorkItem] = Field(description=f"`last_error` is truncated to {MAX_TEXT_LENGTH} characters.")
    next: str | None = Field(description="Pass as `after` to get the next page. Null on the last page.")


class GetItemResult(WorkItemDetail):
    """A work item with its most recent history."""

    partial: list[str] = Field(description="Truncated fields. Use `GET /v1/work-items/{id}` for more.")


class RetryItemResult(WorkItemChanged):
    """A work item that has been queued for a retry."""

    note: str = Field(description="An explanation of the result and the next step.")


def truncate_item(item: WorkItemDetail) -> GetItemResult:
    """Truncate an item's lists and large objects, and name them in `partial`."""
    full = item.model_dump(mode="json")
    truncated = {name: _truncate_value(value) for name, value in full.items()}
    partial = [name for name, value in full.items() if truncated[name] != value]
    return GetItemResult.model_validate({**truncated, "partial": partial})


def truncate_entry(entry: Mapping[str, object]) -> dict[str, object]:
    """Truncate the long strings in one list entry."""
    return {name: _truncate_text(value) for name, value in entry.items()}


def _truncate_value(value: object) -> object:
    match value:
        case list():
            return [truncate_entry(entry) for entry in value[-MAX_ENTRIES:]]
        case dict() if len(orjson.dumps(value)) > MAX_OBJECT_BYTES:
            return {}
    return value


def _truncate_text(value: object) -> object:
    return f"{value[:MAX_TEXT_LENGTH]}…" if isinstance(value, str) and len(value) > MAX_TEXT_LENGTH else value
