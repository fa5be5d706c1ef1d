"""The texts in which a search looks. Each expression needs `assets` beside its own table.

`host_summaries` stores them. Add a new column to its triggers, in a migration that queues all hosts.
"""

from contextlib import suppress
from typing import Any, Final

from sqlalchemy import ColumnElement, FromClause, Text, case, cast, func

from runlane.core.hosts import MalformedHost, normalize_name
from runlane.db.tables import asset_services, assets, finding_locations, technologies

_SEARCHED: Final = frozenset(
    {"addresses", "address", "url", "name", "check_id", "cve", "title", "banner", "product", "server"}
)


def join_texts(*parts: ColumnElement[Any]) -> ColumnElement[str]:
    return func.concat_ws(" ", *parts, type_=Text)


def _bracket(host: ColumnElement[str]) -> ColumnElement[str]:
    return case((host.contains(":"), "[" + host + "]"), else_=host)


HOST: Final = _bracket(assets.c.value)
TAGS: Final = func.array_to_string(assets.c.tags, " ", type_=Text)
PRODUCT: Final = asset_services.c.product + func.coalesce(" " + asset_services.c.version, "")
TECHNOLOGY: Final = technologies.c.name + func.coalesce(" " + technologies.c.version, "")
SERVICE_DETAILS: Final = join_texts(
    HOST + ":" + cast(asset_services.c.port, Text),
    _bracket(func.host(asset_services.c.address, type_=Text)) + ":" + cast(asset_services.c.port, Text),
    *asset_services.c["service", "product", "version"],
)
LOCATION: Final = join_texts(assets.c.value, finding_locations.c.address)


def text_of(table: FromClause) -> ColumnElement[str]:
    """Build the text of a row of the inventory: its host and the columns in `_SEARCHED`."""
    return join_texts(assets.c.value, *(column for column in table.c if column.name in _SEARCHED))


def as_stored_name(text: str) -> str | None:
    """Return a host name as it is stored, if that differs: DNS tools add a dot, and browsers show Unicode."""
    with suppress(MalformedHost):
        if (name := normalize_name(text, underscores=True)) != text.lower():
            return name
    return None
