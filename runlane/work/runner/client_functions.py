"""The worker functions through which the SDK's client enqueues and reads items in a task's workspace."""

from dataclasses import replace
from uuid import UUID

from runlane.work import queries
from runlane.work.enqueue import enqueue
from runlane.work.functions import CallContext, WorkerFunctions
from runlane.work.registry import load_kinds
from runlane.work.runner.in_flight import follow_up_items
from runlane_sdk.client import ENQUEUE, GET_ITEM
from runlane_sdk.effects import to_json
from runlane_sdk.models import WorkItem
from runlane_sdk.protocol import FollowUpSpec


def register(functions: WorkerFunctions) -> None:
    functions.add_function(ENQUEUE, _enqueue)
    functions.add_function(GET_ITEM, _get_item)


async def _enqueue(context: CallContext, spec: FollowUpSpec) -> UUID:
    async with context.pool.acquire() as conn, conn.transaction():
        (item,) = follow_up_items([spec], await load_kinds(conn, [spec.kind]))
        item = replace(item, provenance={"parent": str(context.item_id)})
        (result,) = await enqueue(conn, context.workspace_id, [item])
    return result.id


async def _get_item(context: CallContext, item_id: UUID) -> WorkItem:
    async with context.pool.acquire() as conn:
        row = await queries.get_item(conn, context.workspace_id, item_id)
    return WorkItem.model_validate_json(to_json(row, "item"))
