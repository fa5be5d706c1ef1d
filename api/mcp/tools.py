"""The MCP tools. Each mirrors a REST route, and its docstring is the description that agents read."""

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
    "The item was queued, not done. Call get_work_item until its status is done or failed. Its dependents "
    "continue automatically."
)

AskedT = TypeVar("AskedT", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class AgentTool(Generic[AskedT]):
    """An MCP tool with its argument and result types."""

    title: str
    scope: Scope
    asked: type[AskedT]
    answered: type[Answer]
    act: Callable[[Access, AskedT], Awaitable[Answer]]
    is_read_only: bool = True

    async def call(self, access: Access, arguments: Mapping[str, object]) -> Answer:
        """Validate the arguments and run the tool in the caller's transaction.

        Raises:
            ValidationError: The arguments do not match the tool's schema.
        """
        return await self.act(access, self.asked.model_validate(arguments))


async def list_work_items(access: Access, asked: ItemsAsked) -> ItemsShown:
    """List the workspace's work items, newest first.

    Use status "failed" to find items that need attention, then check kind, last_error and failures. For the
    next page, pass the result's `next` as `after`. Sort by "created_at" to get the oldest first.
    """
    page = await work_queries.list_items(access.conn, access.workspace_id, asked.wanted, asked.page)
    items = [shorten_entry(vars(item)) for item in page.items]
    return ItemsShown.model_validate({"items": items, "next": page.next})


async def get_work_item(access: Access, asked: ItemAsked) -> ItemShown:
    """Get a work item with its payload, attempts and blockers.

    last_error explains a failure, and attempts shows which worker ran the item and when. blocked_by lists the
    items that a pending item is waiting for; retry any failed ones first.
    """
    found = await work_queries.get_item(access.conn, access.workspace_id, asked.id)
    return shorten(WorkItemDetail.model_validate(found))


async def retry_work_item(access: Access, asked: RetryAsked) -> ItemQueued:
    """Queue a failed work item for a retry and reset its failure count.

    Fix the cause first, or it will fail again. Only items with status failed can be retried. Success means
    that the item was queued, not that it is done. Describe the fix in `reason`, which is stored in the audit
    log.
    """
    audit = access.act(asked.reason)
    await admin.retry(access.conn, access.workspace_id, asked.id, audit)
    return ItemQueued(id=asked.id, status=WorkStatus.RUNNABLE, changed=True, note=_QUEUED)


_TOOLS: Final[tuple[AgentTool[Any], ...]] = (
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
