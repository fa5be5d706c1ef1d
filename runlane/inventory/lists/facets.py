"""How many hosts or services each port, product and technology would match as a filter."""

from collections import Counter
from functools import cache
from typing import Any, Final
from uuid import UUID

from sqlalchemy import ColumnElement, func, select
from sqlalchemy.dialects.postgresql import array

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.pagination import Statement
from runlane.db.tables import asset_services, technologies
from runlane.inventory.lists.queries import (
    InventoryFilter,
    resolve_filter,
    select_services,
    select_services_of_hosts,
)
from runlane.inventory.lists.search_texts import PRODUCT, TECHNOLOGY

_PRODUCT_TEXT: Final = func.concat_ws("\n", PRODUCT, asset_services.c.server)


async def count_hosts_by(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, name: str
) -> dict[str, int]:
    """Count the matching hosts by `port`, `product` or `technology`, the most frequent first."""
    services = select_services_of_hosts(workspace_id, await resolve_filter(conn, workspace_id, filters))
    service = asset_services.c
    if name == "port":
        return await _count_ports(conn, services.with_only_columns(service.asset_id, service.port).distinct())
    if name == "product":
        return await _count_substrings(
            conn, _group(services, service.asset_id, service.product, _PRODUCT_TEXT)
        )
    return await _count_substrings(conn, _group_technologies(services, service.asset_id))


async def count_services_by(
    conn: Connection, workspace_id: UUID, filters: InventoryFilter, name: str, *, per_host: bool = False
) -> dict[str, int]:
    """Like `count_hosts_by`, for the rows of `list_services`."""
    filters = await resolve_filter(conn, workspace_id, filters)
    services = select_services(workspace_id, filters, per_host=per_host, per_product=name == "product")
    service = asset_services.c
    if name == "port":
        return await _count_ports(conn, services.with_only_columns(service.port))
    if name == "product":
        groups = services.with_only_columns(array([service.product]), array([_PRODUCT_TEXT]), func.count())
        return await _count_substrings(conn, groups.group_by(*service["product", "version", "server"]))
    return await _count_substrings(conn, _group_technologies(services, service.id))


async def _count_ports(conn: Connection, rows: Statement) -> dict[str, int]:
    port = rows.subquery().c.port
    return {str(number): count for number, count in (await query.count_by(conn, select(port), port)).items()}


def _group_technologies(services: Statement, key: ColumnElement[UUID]) -> Statement:
    uses = services.where(
        technologies.c.workspace_id == asset_services.c.workspace_id,
        technologies.c.service_id == asset_services.c.id,
        technologies.c.gone_at.is_(None),
    )
    return _group(uses, key, technologies.c.name, TECHNOLOGY)


def _group(
    rows: Statement, key: ColumnElement[UUID], name: ColumnElement[str], text: ColumnElement[Any]
) -> Statement:
    """Select each combination of names and texts, and how many keys have it."""
    by_key = rows.with_only_columns(func.array_agg(name), func.array_agg(text)).group_by(key).subquery()
    return select(by_key, func.count()).group_by(*by_key.c)


async def _count_substrings(conn: Connection, statement: Statement) -> dict[str, int]:
    """From rows of names, texts and a count, add up for each name the rows with a text that contains it.

    The filter `Apache` also matches `Apache Tomcat`, and a host that has both counts once.
    """
    groups = await query.fetch_records(conn, statement)
    choices = {each: each.lower() for names, _, _ in groups for each in names if each}

    @cache
    def find_choices(text: str) -> list[str]:
        return [choice for choice, part in choices.items() if part in text]

    counts: Counter[str] = Counter()
    for _, texts, count in groups:
        for choice in {choice for each in texts for choice in find_choices(each.lower())}:
            counts[choice] += count
    return dict(sorted(counts.items(), key=lambda item: (-item[1], item[0])))
