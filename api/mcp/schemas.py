"""Arguments and results of the MCP tools.

They mirror the REST models, but results are truncated to fit an agent's context and name the truncated
fields.
"""

from collections.abc import Mapping
from typing import Final

import orjson
from pydantic import Field

from api.schemas import Answer, ReasonRequest, Request
from api.work_items.schemas import ItemId, WorkItem, WorkItemChanged, WorkItemDetail, WorkQuery

MAX_LISTED: Final = 50
MAX_ENTRIES: Final = 10  # Lists inside an item keep their last entries.
MAX_TEXT: Final = 500
MAX_OBJECT_BYTES: Final = 4096  # Larger objects, such as payloads, are replaced by {}.


class ItemsAsked(WorkQuery):
    """Filters and pagination for listing work items."""

    limit: int = Field(20, ge=1, le=MAX_LISTED, description="Maximum number of items per page.")


class ItemAsked(Request):
    """The work item to fetch."""

    id: ItemId = Field(description="The item's id, as `work_item:<uuid>` or `<uuid>`.")


class RetryAsked(ItemAsked, ReasonRequest):
    """The failed work item to retry, and the reason."""


class ItemsShown(Answer):
    """A page of work items."""

    items: list[WorkItem] = Field(description=f"`last_error` is truncated to {MAX_TEXT} characters.")
    next: str | None = Field(description="Pass as `after` to get the next page. Null on the last page.")


class ItemShown(WorkItemDetail):
    """A work item with its most recent history."""

    partial: list[str] = Field(description="Truncated fields. Use `GET /v1/work-items/{id}` for more.")


class ItemQueued(WorkItemChanged):
    """A work item that has been queued for a retry."""

    note: str = Field(description="An explanation of the result and the next step.")


def shorten(item: WorkItemDetail) -> ItemShown:
    """Truncate an item's lists and large objects, and name them in `partial`."""
    whole = item.model_dump(mode="json")
    shown = {name: _cut(value) for name, value in whole.items()}
    partial = [name for name, value in whole.items() if shown[name] != value]
    return ItemShown.model_validate({**shown, "partial": partial})


def shorten_entry(entry: Mapping[str, object]) -> dict[str, object]:
    """Truncate the long strings in one list entry."""
    return {name: _cut_text(value) for name, value in entry.items()}


def _cut(value: object) -> object:
    match value:
        case list():
            return [shorten_entry(entry) for entry in value[-MAX_ENTRIES:]]
        case dict() if len(orjson.dumps(value)) > MAX_OBJECT_BYTES:
            return {}
    return value


def _cut_text(value: object) -> object:
    return f"{value[:MAX_TEXT]}…" if isinstance(value, str) and len(value) > MAX_TEXT else value
