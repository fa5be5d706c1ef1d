"""The tools: each does what a route does, under the same scope. Its docstring is what agents read."""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from pydantic import BaseModel

from api.dependencies import Access
from api.mcp.schemas import (
    ItemAsked,
    ItemQueued,
    ItemsAsked,
    ItemShown,
    ItemsShown,
    RetryAsked,
    shorten,
    shorten_entry,
)
from api.schemas import Answer
from api.work_items.schemas import WorkItemDetail
from runlane.work import admin
from runlane.work import queries as work_queries
from runlane.work.states import WorkStatus
from runlane.workspaces.api_keys import Scope

_QUEUED: Final = (
    "The item was queued, not done. Call get_work_item until its status is done or failed. Items that wait "
    "for it go on by themselves."
)

AskedT = TypeVar("AskedT", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class AgentTool(Generic[AskedT]):
    """A tool, with the types of its arguments and of its answer."""

    title: str
    scope: Scope
    asked: type[AskedT]
    answered: type[Answer]
    act: Callable[[Access, AskedT], Awaitable[Answer]]
    is_read_only: bool = True

    async def call(self, access: Access, arguments: Mapping[str, object]) -> Answer:
        """Does what the arguments ask for, in the caller's transaction.

        Raises:
            ValidationError: the arguments are not those of the tool.
        """
        return await self.act(access, self.asked.model_validate(arguments))


async def list_work_items(access: Access, asked: ItemsAsked) -> ItemsShown:
    """Lists work items of the workspace, the newest first.

    With status "failed" it shows what needs somebody: look at kind, last_error and failures. The answer has
    one page; call again with its `next` as `after` for more. Sort by "created_at" for the oldest first.
    """
    page = await work_queries.list_items(access.conn, access.workspace_id, asked.wanted, asked.page)
    return ItemsShown.model_validate({"items": list(map(shorten_entry, page.items)), "next": page.next})


async def get_work_item(access: Access, asked: ItemAsked) -> ItemShown:
    """Shows a work item with its payload, its attempts and what holds it up.

    last_error says why it failed, attempts which worker had it and when. blocked_by names the items that a
    pending one waits for; one of them that failed has to be retried first.
    """
    found = await work_queries.get_item(access.conn, access.workspace_id, asked.id)
    return shorten(WorkItemDetail.model_validate(found))


async def retry_work_item(access: Access, asked: RetryAsked) -> ItemQueued:
    """Queues a failed work item to be tried again, with its whole budget of attempts.

    Mend the cause first: the same input fails the same way. Only an item whose status is failed is retried.
    The answer says that the item was queued, not that it is done. Say in `reason` what was mended; people
    read it in the audit trail.
    """
    audit = access.act(asked.reason)
    await admin.retry(access.conn, access.workspace_id, asked.id, audit)
    return ItemQueued(id=asked.id, status=WorkStatus.RUNNABLE, changed=True, note=_QUEUED)


_TOOLS: Final[tuple[AgentTool[Any], ...]] = (  # each has arguments of its own
    AgentTool("List work items", Scope.WORK_ITEMS_READ, ItemsAsked, ItemsShown, list_work_items),
    AgentTool("Show a work item", Scope.WORK_ITEMS_READ, ItemAsked, ItemShown, get_work_item),
    AgentTool(
        "Retry a failed work item",
        Scope.WORK_ITEMS_WRITE,
        RetryAsked,
        ItemQueued,
        retry_work_item,
        is_read_only=False,
    ),
)
TOOLS: Final = {tool.act.__name__: tool for tool in _TOOLS}
"""All tools by name."""
