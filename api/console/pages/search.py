"""The console page that searches all lists at once."""

from collections.abc import Sequence
from typing import Any, Final

from api.advisories.routes import list_subjects
from api.advisories.schemas import SubjectQuery
from api.console.components import Filters, Link, Notice, Table, View
from api.console.formatting import with_query
from api.console.forms import validate
from api.console.pages.advisories import ADVISORY_COLUMNS
from api.console.pages.findings import FINDING_COLUMNS
from api.console.pages.inventory import load_host_columns, load_service_columns
from api.console.pages.runs import load_run_columns
from api.console.pages.targets import load_target_columns
from api.console.routing import Context, page
from api.inventory.routes import list_findings, list_hosts, list_services
from api.inventory.schemas import FindingQuery, InventoryQuery, ServiceQuery
from api.runs.routes import list_runs
from api.runs.schemas import RunQuery
from api.schemas import Name, RequestModel
from api.targets.routes import list_targets
from api.targets.schemas import TargetQuery
from runlane.workspaces.api_keys import Permission

_LISTS: Final[Sequence[tuple[Any, ...]]] = (
    (
        "Hosts",
        Permission.INVENTORY_READ,
        "/inventory",
        "search",
        InventoryQuery,
        list_hosts,
        load_host_columns,
    ),
    (
        "Open findings",
        Permission.INVENTORY_READ,
        "/findings",
        "search",
        FindingQuery,
        list_findings,
        FINDING_COLUMNS,
    ),
    (
        "Services",
        Permission.INVENTORY_READ,
        "/inventory/services",
        "search",
        ServiceQuery,
        list_services,
        load_service_columns,
    ),
    (
        "Targets",
        Permission.TARGETS_READ,
        "/targets",
        "search",
        TargetQuery,
        list_targets,
        load_target_columns,
    ),
    ("Runs", Permission.RUNS_READ, "/runs", "name", RunQuery, list_runs, load_run_columns),
    (
        "Advisories",
        Permission.ADVISORIES_READ,
        "/advisories",
        "q",
        SubjectQuery,
        list_subjects,
        ADVISORY_COLUMNS,
    ),
)


class SearchQuery(RequestModel):
    q: Name | None = None


@page("/search", Permission.INVENTORY_READ)
async def search(context: Context) -> View:
    text, tables = context.query(SearchQuery).q, []
    for title, permission, path, parameter, model, list_rows, columns in _LISTS:
        if text and context.can(permission):
            found = await list_rows(context.access, validate(model, {parameter: text, "limit": 5}))
            more = Link("More matches" if found.next else "Open list", with_query(path, **{parameter: text}))
            shown = await columns(context, found.items) if callable(columns) else columns
            tables += [Table(found.items, shown, title=title, more=more)] if found.items else []
    hint = Notice(
        f"{'Nothing matches. ' if text else ''}Try a host, address, range, port, product, finding or CVE ID."
    )
    # A search can read whole tables, which is too costly to repeat on every event.
    return View(
        "Search",
        [Filters(SearchQuery, ["q"], {"q": "Search for"}), *tables, None if tables else hint],
        is_live=False,
    )
