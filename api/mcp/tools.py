"""The MCP tools. Each mirrors a REST route, and its docstring is the description that agents read.

Results are truncated to fit an agent's context.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from pydantic import BaseModel

from api.dependencies import Access
from api.mcp.schemas import (
    GetItemArguments,
    GetItemResult,
    ListItemsArguments,
    ListItemsResult,
    RetryItemArguments,
    RetryItemResult,
    truncate_entry,
    truncate_item,
)
from api.schemas import Answer
from api.work_items.schemas import WorkItemDetail
from runlane.work import admin, queries
from runlane.work.states import WorkStatus
from runlane.workspaces.api_keys import Scope

_QUEUED: Final = (
    "The item was queued, not done. Call get_work_item until its status is done or failed. Its dependents "
    "continue automatically."
)

ArgumentsT = TypeVar("ArgumentsT", bound=BaseModel)


@dataclass(frozen=True, slots=True)
class AgentTool(Generic[ArgumentsT]):
    """An MCP tool with its argument and result types."""

    title: str
    scope: Scope
    arguments_type: type[ArgumentsT]
    result_type: type[Answer]
    run: Callable[[Access, ArgumentsT], Awaitable[Answer]]
    is_read_only: bool = True

    async def call(self, access: Access, arguments: Mapping[str, object]) -> Answer:
        """Validate the arguments and run the tool in the caller's transaction.

        Raises:
            ValidationError: The arguments do not match the tool's schema.
        """
        return await self.run(access, self.arguments_type.model_validate(arguments))


async def list_work_items(access: Access, arguments: ListItemsArguments) -> ListItemsResult:
    """List the workspace's work items, newest first.

    Use status "failed" to find items that need attention, then check kind, last_error and failures. For the
    next page, pass the result's `next` as `after`. Sort by "created_at" to get the oldest first.
    """
    page = await queries.list_items(access.conn, access.workspace_id, arguments.filters, arguments.page)
    items = [truncate_entry(vars(item)) for item in page.items]
    return ListItemsResult.model_validate({"items": items, "next": page.next})


async def get_work_item(access: Access, arguments: GetItemArguments) -> GetItemResult:
    """Get a work item with its payload, attempts and blockers.

    last_error explains a failure, and attempts shows which worker ran the item and when. blocked_by lists the
    items that a pending item is waiting for; retry any failed ones first.
    """
    found = await queries.get_item(access.conn, access.workspace_id, arguments.id)
    return truncate_item(WorkItemDetail.model_validate(found))


async def retry_work_item(access: Access, arguments: RetryItemArguments) -> RetryItemResult:
    """Queue a failed work item for a retry and reset its failure count.

    Fix the cause first, or it will fail again. Only items with status failed can be retried. Success means
    that the item was queued, not that it is done. Describe the fix in `reason`, which is stored in the audit
    log.
    """
    audit = access.act(arguments.reason)
    await admin.retry_item(access.conn, access.workspace_id, arguments.id, audit)
    return RetryItemResult(id=arguments.id, status=WorkStatus.RUNNABLE, changed=True, note=_QUEUED)


_TOOLS: Final[tuple[AgentTool[Any], ...]] = (
    AgentTool("List work items", Scope.WORK_ITEMS_READ, ListItemsArguments, ListItemsResult, list_work_items),
    AgentTool("Show a work item", Scope.WORK_ITEMS_READ, GetItemArguments, GetItemResult, get_work_item),
    AgentTool(
        "Retry a failed work item",
        Scope.WORK_ITEMS_WRITE,
        RetryItemArguments,
        RetryItemResult,
        retry_work_item,
        is_read_only=False,
    ),
)
TOOLS: Final = {tool.run.__name__: tool for tool in _TOOLS}
