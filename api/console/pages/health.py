"""Console page for the installation's health."""

from api.console.components import Column, Facts, Link, Pairs, Status, Table, View
from api.console.formatting import duration
from api.console.routing import Context, page
from api.events import routes as rest
from api.health.model import CheckLevel, CheckResult
from runlane.workspaces.api_keys import Permission

_STATUSES = {
    CheckLevel.FAIL: "failing",
    CheckLevel.WARN: "unconfirmed",
    CheckLevel.UNKNOWN: "not_checked",
    CheckLevel.OK: "ok",
}


def _list_problems(result: CheckResult) -> list[tuple[object, object]]:
    return [(f"Workspace {each.workspace}:", each.describe()) for each in result.problems]


@page("/health", Permission.PLATFORM_ADMIN, "Health")
async def show_health(context: Context) -> View:
    monitor = context.resources.health
    checks = Table(
        sorted(monitor.results, key=lambda each: list(_STATUSES).index(each.level)),
        [
            Column("Status", lambda each: Status("warning" if each.problems else _STATUSES[each.level]), "s"),
            Column("Check", "name", "m"),
            Column("Details", lambda each: Pairs(_list_problems(each)) if each.problems else each.detail),
        ],
        title="Checks",
        empty="Not checked yet, because the API has just started.",
        key="name",
        wrap=True,
    )
    async with context.platform() as platform:
        bus = await rest.list_lanes(platform)
    facts = {
        "Last checked": monitor.checked_at,
        "Lanes": Link("Lag and errors of each lane", "/lanes"),
        "Published events": bus.published_seq,
        "Waiting to be published": bus.unpublished,
        "Longest wait": duration(bus.oldest_unpublished_s),
    }
    return View("Health", [checks, Facts(facts)])
