"""The console page that searches all lists at once."""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from api.advisories.routes import list_subjects
from api.advisories.schemas import SubjectQuery
from api.console.components import Block, Column, Filters, Link, Notice, Table, View
from api.console.formatting import with_query
from api.console.forms import validate
from api.console.pages.advisories import ADVISORY_COLUMNS
from api.console.pages.findings import FINDING_COLUMNS
from api.console.pages.inventory import load_host_columns, load_service_columns
from api.console.pages.run_list import load_run_columns
from api.console.pages.targets import load_target_columns
from api.console.routing import Context, find_route, page
from api.dependencies import Access
from api.runs.schemas import RunQuery
from api.schemas import Name, RequestModel
from api.targets.routes import list_targets
from api.targets.schemas import TargetQuery
from runlane.db.pagination import Page, PageRequest
from runlane.inventory.findings.lifecycle import OPEN_STATUSES
from runlane.inventory.lists import queries
from runlane.inventory.lists.queries import InventoryFilter
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.service import list_definition_names
from runlane.registry.inspection.listing import ListedRun, list_best_matches
from runlane.workspaces.api_keys import Permission


async def _find_runs(access: Access, asked: RunQuery) -> Page[ListedRun]:
    return await list_best_matches(access.conn, access.workspace_id, str(asked.search), asked.limit)


async def _find_workflows(access: Access, text: str) -> list[Link]:
    saved = await list_definition_names(access.conn, access.workspace_id)
    names = {f"/workflows/{key}": name for key, name in saved.items()}
    names |= {f"/workflows/builtin/{name}": name for name in BUILTIN}
    return [Link(name, path) for path, name in names.items() if text.lower() in name.lower()]


def _may_open(context: Context, path: str) -> bool:
    route = find_route(path)
    return route is not None and route.allows(context.access.principal)


_INVENTORY: Final[Sequence[tuple[Any, ...]]] = (
    ("Hosts", "/inventory", queries.list_assets, load_host_columns, ()),
    ("Open findings", "/findings", queries.list_findings, FINDING_COLUMNS, OPEN_STATUSES),
    ("Services", "/inventory/services", queries.list_services, load_service_columns, ()),
)
_LISTS: Final[Sequence[tuple[Any, ...]]] = (
    ("/targets", "search", TargetQuery, list_targets, load_target_columns),
    ("/runs", "search", RunQuery, _find_runs, load_run_columns),
    ("/advisories", "q", SubjectQuery, list_subjects, ADVISORY_COLUMNS),
)


class SearchQuery(RequestModel):
    q: Name | None = None


@page("/search", None)
async def search(context: Context) -> View:
    asked = context.query(SearchQuery)
    tables: list[Block] = []

    async def add(title: str, path: str, parameter: str, found: Any, columns: Any) -> None:
        more = Link("More matches" if found.next else "Open list", with_query(path, **{parameter: text}))
        if found.items:
            shown = await columns(context, found.items) if callable(columns) else columns
            tables.append(Table(found.items, shown, title=title, more=more))

    text = asked.q
    if text and _may_open(context, "/workflows") and (links := await _find_workflows(context.access, text)):
        tables.append(
            Table(links, [Column("Name", lambda link: link)], title="Workflows", key="path", has_export=False)
        )
    if text and context.can(Permission.INVENTORY_READ):
        conn, workspace_id = context.access.conn, context.access.workspace_id
        filters = await queries.resolve_filter(conn, workspace_id, InventoryFilter(search=text))
        for title, path, list_rows, columns, status in _INVENTORY:
            found = await list_rows(conn, workspace_id, replace(filters, status=status), PageRequest(5))
            await add(title, path, "search", found, columns)
    if text:
        for path, parameter, model, list_rows, columns in _LISTS:
            if (route := find_route(path)) and route.allows(context.access.principal):
                found = await list_rows(context.access, validate(model, {parameter: text, "limit": 5}))
                await add(route.label, path, parameter, found, columns)
    events = None
    if text and _may_open(context, "/events"):  # No index finds an event by its name or ID.
        link = Link("so search them for this name, ID or text", with_query("/events", search=text))
        events = Notice(["Events are not included here", link])
    hint = Notice(
        f"{'Nothing matches. ' if text else ''}Try a workflow, a run's key, ID or input, "
        "or a host, address, range, port, product, finding or CVE ID."
    )
    # A search can read whole tables, which is too costly to repeat on every event.
    form = Filters(SearchQuery, ["q"])
    return View("Search", [form, *(tables or [hint]), events], is_live=False)
