"""What advisories could say about each service, so that "not checked" does not look like "safe"."""

from collections.abc import Collection
from datetime import UTC, datetime
from typing import Final, TypedDict
from uuid import UUID

from sqlalchemy import select

from runlane.db import query
from runlane.db.connection import Connection
from runlane.db.tables import feeds, service_coverage
from runlane.db.tables import knowledge_slots as slots
from runlane.knowledge.feeds.model import FEEDS
from runlane.knowledge.feeds.service import list_statuses
from runlane.knowledge.model import EXPLOITATION

MATCHED: Final = "matched against"
NOT_MATCHED: Final = "not matched with advisories"
NO_CVE_DATA: Final = "No public CVE data is loaded, so versions were not checked against it."
_HOW_TO_LOAD: Final = "An operator can load it in the console, under Settings › Advisories."


class ProductCoverage(TypedDict):
    """A product on a service, its `Software.version` and `release`, and the number of advisories about it."""

    product: str
    version: str
    release: str
    advisories: int
    is_retired: bool


def _describe_product(entry: ProductCoverage) -> str:
    count, support = entry["advisories"], "out of support, " if entry["is_retired"] else ""
    if not entry["version"]:
        return f"{entry['product']}: {support}version unknown"
    matched = f"{MATCHED} {count} {'advisory' if count == 1 else 'advisories'}"
    return f"{entry['product']} {entry['version']}: {support}{matched if count else 'no advisory data'}"


async def describe_services(
    conn: Connection, workspace_id: UUID, service_ids: Collection[UUID]
) -> dict[UUID, list[str]]:
    """Return, for each matched service, one phrase per product, such as `nginx: version unknown`."""
    statement = select(*service_coverage.c["service_id", "products"]).where(
        service_coverage.c.workspace_id == workspace_id,
        query.any_of(service_coverage.c.service_id, service_ids),
    )
    return {
        service_id: [_describe_product(each) for each in products] or ["product unknown"]
        for service_id, products in await query.fetch_records(conn, statement)
    }


async def has_exploitation_data(conn: Connection, workspace_id: UUID) -> bool:
    """Return whether KEV or the workspace's documents say which vulnerabilities are exploited."""
    is_loaded = await query.exists(conn, feeds, feeds.c.name == "kev", feeds.c.records > 0)
    own = slots.c.workspace_id == workspace_id, slots.c.predicate == EXPLOITATION, slots.c.state != "empty"
    return is_loaded or await query.exists(conn, slots, *own)


async def has_cve_data(conn: Connection) -> bool:
    """Return whether a public feed that names vulnerable versions of servers has records."""
    loaded = (FEEDS[feed.name] for feed in await list_statuses(conn) if feed.records)
    return any(feed.link and not feed.has_fingerprints for feed in loaded)


async def describe_data(conn: Connection) -> str:
    """Return sentences that give the age of each public feed, or say how to load it."""
    ages = {}
    for feed in await list_statuses(conn):
        if feed.published_at:
            days = max(0, (datetime.now(UTC) - feed.published_at).days)
            age = {0: "under a day", 1: "1 day"}.get(days, f"{days} days")
            failure = " (the last update failed)" if feed.status == "failed" else ""
            ages[feed.name] = f"{FEEDS[feed.name].title} {age}{failure}"
    if not ages:
        return f"{NO_CVE_DATA} {_HOW_TO_LOAD} The command is: runlane advisory sync"
    text = f"Age of the advisory data: {', '.join(ages.values())}."
    if missing := [feed.title for name, feed in FEEDS.items() if feed.url and name not in ages]:
        text += f" Not loaded: {', '.join(missing)}."
    return text


async def describe_service(conn: Connection, workspace_id: UUID, service_id: UUID) -> list[str]:
    """Return the phrases of one service, followed by the age of the data."""
    phrases = await describe_services(conn, workspace_id, [service_id])
    return [*phrases.get(service_id, [NOT_MATCHED]), await describe_data(conn)]
