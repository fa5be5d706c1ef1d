"""Console pages for services that run a vulnerable version (exposures), and for advisory articles."""

from typing import Final

import pydantic

from api.console.components import (
    Column,
    Filters,
    Link,
    Notice,
    Pager,
    Severity,
    Status,
    Table,
    View,
)
from api.console.formatting import with_query
from api.console.forms import validate
from api.console.routing import Context, page
from api.knowledge import routes as rest
from api.knowledge.schemas import Exposure, ExposureQuery
from api.schemas import Name, RequestModel
from runlane.tools.hosts import format_endpoint
from runlane.workspaces.api_keys import Scope

_EXPLOITATION: Final = {"active": "In the wild", "poc": "Proof of concept", "none": "None known"}


class ArticleQuery(RequestModel):
    subject: Name
    revision: int | None = pydantic.Field(None, ge=1, lt=2**31)


def _article_path(subject: str, revision: int | None = None) -> str:
    return with_query("/advisories/article", subject=subject, revision=revision)


def _status(exposure: Exposure) -> Status:
    return Status(
        "closed" if exposure.closed_at else "confirmed" if exposure.is_confirmed else exposure.verdict
    )


_SEVERITY: Final = Column("Severity", lambda row: row.severity and Severity(row.severity), "xs")
_ADVISORY: Final = Column("Advisory", lambda row: Link(row.subject, _article_path(row.subject)))
_EXPLOITED: Final = Column(
    "Exploitation", lambda row: _EXPLOITATION.get(row.exploitation, row.exploitation), "s"
)
_EXPOSURE_COLUMNS: Final = (
    _SEVERITY,
    _ADVISORY,
    Column(
        "Service",
        lambda row: Link(format_endpoint(row.host, row.port), f"/inventory/services/{row.service_id}"),
    ),
    Column("Product", lambda row: f"{row.product} {row.version}"),
    Column("Fixed in", "fixed_in", "xs"),
    _EXPLOITED,
    Column("Status", _status, "s"),
)


async def load_exposures(context: Context, **filters: object) -> Table:
    """Build a table of the ten most urgent exposures (vulnerable services) that match `filters`."""
    found = await rest.list_exposures(context.access, validate(ExposureQuery, {**filters, "limit": 10}))
    more = Link("All exposures", with_query("/exposures", **filters))
    return Table(found.items, _EXPOSURE_COLUMNS, title="Exposures", more=more)


@page("/exposures", Scope.INVENTORY_READ, "Exposures")
async def list_exposures(context: Context) -> View:
    found = await rest.list_exposures(context.access, context.query(ExposureQuery))
    blocks = [
        Notice("These services report a version that an advisory lists. A fix may have been backported."),
        Filters(
            ExposureQuery,
            ["host", "subject", "severity", "exploitation", "include_closed"],
            {"subject": "Advisory"},
        ),
        Table(
            found.items, _EXPOSURE_COLUMNS, empty="No exposures. Add advisories with “runlane knowledge add”."
        ),
        Pager(found.next),
    ]
    return View("Exposures", blocks)
