"""The worker functions through which the SDK's client enqueues and reads items in a task's workspace."""

from dataclasses import replace
from typing import Any
from uuid import UUID

from runlane.bridge.bus.audit import AuditContext
from runlane.core.errors import Conflict
from runlane.work import admin, queries
from runlane.work.enqueue import enqueue
from runlane.work.functions import CallContext, WorkerFunctions
from runlane.work.registry import load_kinds
from runlane.work.runner.in_flight import follow_up_items
from runlane_sdk._transport.protocol import FollowUpSpec
from runlane_sdk._values.codec import to_json
from runlane_sdk.client import CANCEL, ENQUEUE, FIND_KEY, GET_ITEM
from runlane_sdk.handlers import GET_RESULTS
from runlane_sdk.models import WorkItem


def register(functions: WorkerFunctions) -> None:
    functions.add_function(ENQUEUE, _enqueue)
    functions.add_function(GET_ITEM, _get_item)
    functions.add_function(FIND_KEY, _find_key)
    functions.add_function(GET_RESULTS, _get_results)
    functions.add_function(CANCEL, _cancel)


async def _enqueue(context: CallContext, specs: list[FollowUpSpec]) -> list[tuple[UUID, bool]]:
    async with context.pool.acquire() as conn, conn.transaction():
        kinds = await load_kinds(conn, context.workspace_id, {spec.kind for spec in specs})
        parent = {"parent": str(context.item_id)}
        items = [
            context.chain.pass_to(replace(item, provenance={**parent, **item.provenance}))
            for item in follow_up_items(specs, kinds)
        ]
        return [(result.id, result.is_new) for result in await enqueue(conn, context.workspace_id, items)]


async def _cancel(context: CallContext, item_id: UUID) -> bool:
    audit = AuditContext(reason=f"Cancelled by work item {context.item_id}.")
    try:
        async with context.pool.acquire() as conn, conn.transaction():
            return await admin.cancel_item(conn, context.workspace_id, item_id, audit)
    except Conflict:
        return False


async def _get_results(context: CallContext, offset: int) -> list[tuple[str, Any]]:
    async with context.pool.acquire() as conn:
        return await queries.list_dependency_results(conn, context.workspace_id, context.item_id, offset)


async def _find_key(context: CallContext, key: str) -> list[UUID]:
    async with context.pool.acquire() as conn:
        return await queries.find_by_key(conn, context.workspace_id, key)


async def _get_item(context: CallContext, item_id: UUID) -> WorkItem:
    async with context.pool.acquire() as conn:
        row = await queries.get_item(conn, context.workspace_id, item_id)
    return WorkItem.model_validate_json(to_json(row, "item"))
