"""The `runlane run stats` and `runlane host summary` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import Json, get_field, open_client
from runlane.cli.options import JsonFlag
from runlane.cli.output import Column, print_all, print_resource

COLUMNS: Final = (Column("METRIC", "metric"), Column("SINCE", "since"), Column("VALUE", "value"))


def stats(
    metrics: Annotated[
        list[str] | None,
        typer.Argument(metavar="[METRIC]…", help="Metric names or prefixes, such as jobs.failed."),
    ] = None,
    days: Annotated[int, typer.Option("--days", min=1, max=400, help="Number of days to include.")] = 30,
    until: Annotated[
        str | None, typer.Option("--until", help="Last day (UTC), such as 2026-12-01; defaults to today.")
    ] = None,
    by: Annotated[str, typer.Option("--by", help="One of: day, week or month.")] = "day",
    as_json: JsonFlag = False,
) -> None:
    """Show statistics by day, week or month. Empty periods are omitted."""
    query: dict[str, str | int | list[str]] = {"days": days, "by": by}
    query |= {"metric": metrics} if metrics else {}
    query |= {"until": until} if until else {}
    print_all("/v1/statistics", COLUMNS, query, as_json=as_json)


def summary(
    target: Annotated[
        str | None, typer.Argument(help="Target value or ID; defaults to the whole workspace.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Summarize the results of a target or workspace."""
    with open_client() as client:
        path = "/v1/workspace/summary"
        if target is not None:
            path = f"/v1/targets/{client.resolve_target(target)}/summary"
        found = client.get(path)
    print_resource(found, _summary_fields(found), as_json=as_json)


def _summary_fields(found: Json) -> list[tuple[str, object]]:
    names = ("value", "targets", "hosts", "ports", "services")
    pairs = [(name, found[name]) for name in names if name in found]
    pairs += [
        (f"{severity} findings", count)
        for severity, count in get_field(found, "findings", dict[str, int]).items()
    ]
    if found.get("last_run"):
        run = get_field(found, "last_run", Json)
        pairs += [("last run", f"{run['run_id']} {run['status']}")]
    pairs += [("completed", found["scanned_at"]), ("stale since", found["stale_since"])]
    return pairs + list(get_field(found, "today", dict[str, int]).items() if "today" in found else ())
