"""What tools take and give: as the routes, but no more than an agent can read.

A route gives a program up to 1,000 attempts and a payload of 256 KiB. An agent has to keep in mind whatever
it is answered, so here an answer is cut, and says where.
"""

from collections.abc import Mapping
from typing import Final

import orjson
from pydantic import Field

from api.schemas import Answer, ReasonRequest, Request
from api.work_items.schemas import ItemId, WorkItem, WorkItemChanged, WorkItemDetail, WorkQuery

MAX_LISTED: Final = 50
"""Items of a page."""

MAX_ENTRIES: Final = 10
"""Entries of a list inside of an item: the last ones."""

MAX_TEXT: Final = 500
"""Characters of a text in an entry."""

MAX_OBJECT_BYTES: Final = 4096
"""Bytes of a payload and the like, as JSON; one that is larger is left out."""


class ItemsAsked(WorkQuery):
    """Which work items, and which page of them."""

    limit: int = Field(20, ge=1, le=MAX_LISTED, description="items of a page")


class ItemAsked(Request):
    """Which work item."""

    id: ItemId = Field(description="id of the item, as `work_item:<uuid>` or `<uuid>`")


class RetryAsked(ItemAsked, ReasonRequest):
    """Which failed work item is tried again, and why."""


class ItemsShown(Answer):
    """A page of work items."""

    items: list[WorkItem] = Field(description=f"of `last_error` the first {MAX_TEXT} characters")
    next: str | None = Field(description="give it as `after` to get the next page; null at the end")


class ItemShown(WorkItemDetail):
    """A work item with the end of its history."""

    partial: list[str] = Field(
        description="fields of which only a part is here; `GET /v1/work-items/{id}` has more of them"
    )


class ItemQueued(WorkItemChanged):
    """A work item that will be tried again."""

    note: str = Field(description="what this means, and what to do next")


def shorten(item: WorkItemDetail) -> ItemShown:
    """Cuts an item to what an agent can read."""
    whole = item.model_dump(mode="json")
    shown = {name: _cut(value) for name, value in whole.items()}
    partial = [name for name, value in whole.items() if shown[name] != value]
    return ItemShown.model_validate({**shown, "partial": partial})


def shorten_entry(entry: Mapping[str, object]) -> dict[str, object]:
    """Cuts the long texts of an entry of a list."""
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
