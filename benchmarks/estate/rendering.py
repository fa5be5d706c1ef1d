"""The tables of the estate benchmark, for the terminal and the documentation."""

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Final

from benchmarks import publishing
from benchmarks.publishing import Document, describe_origin
from benchmarks.report import Bound, bounds_table

LARGE_FACTOR: Final = 10
_PROJECTED_SITES: Final = 100_000
_PROJECTED_GROUPS: Final = {
    "Scan workers and their probes": ("probes", "scan worker"),
    "PostgreSQL": ("postgres",),
    "Temporal": ("temporal",),
}
_HEADER: Final = ("Scan", "Sites", "Found", "Requests/site", "CPU/site", "Time", "Time/site", "Database/site")


def headline(document: Document) -> str:
    """Return the costs of a first scan, of a mean day's scan by change, and of the bare client."""
    week = document["changes"]
    day = {key: _total(week, key) / len(week["scans"]) for key in ("requests", "cpu_s", "wall_s")}
    day["growth_bytes"] = sum(week["growth_bytes_by_table"].values()) / len(week["scans"])
    day["sites"] = round(_total(week, "sites") / len(week["scans"]))
    missed = {tuple(weakness) for scan in week["scans"] for weakness in scan["missed"]}
    scans = {
        "First scan": document["first"],
        "Daily `--changed`": week["scans"][-1] | day | {"missed": missed},
        "Bare client": document["bare"],
    }
    return publishing.markdown_table(_HEADER, (_format_row(title, scan) for title, scan in scans.items()))


def tables(document: Document) -> str:
    parts = [*describe(document), bounds_table(list(list_bounds(document))), describe_origin(document)]
    return "\n\n".join(part.strip() for part in parts)


def projection(document: Document) -> str:
    """Return the hours of one core that each part needs for `_PROJECTED_SITES`, if costs grow linearly."""
    large, week = document["large"], document["changes"]
    daily: Counter[str] = Counter()
    for scan in week["scans"]:
        daily.update(scan["cpu_s_by_group"])
    columns = ((large["cpu_s_by_group"], large["sites"]), (daily, _total(week, "sites")))
    rest = {group for cpu_s, _ in columns for group in cpu_s}.difference(*_PROJECTED_GROUPS.values())
    parts = {**_PROJECTED_GROUPS, "Everything else, such as the API, the lanes and Redis": tuple(rest)}
    rows = [
        [
            title,
            *(
                f"{sum(cpu_s.get(g, 0) for g in groups) / sites * _PROJECTED_SITES / 3600:.1f} h"
                for cpu_s, sites in columns
            ),
        ]
        for title, groups in parts.items()
    ]
    growth = (large["growth_bytes"], sum(week["growth_bytes_by_table"].values()))
    sizes = (size / sites * _PROJECTED_SITES / 1e9 for size, (_, sites) in zip(growth, columns, strict=True))
    rows.append(["Database growth", *(f"{size:.1f} GB" for size in sizes)])
    table = publishing.markdown_table(
        (f"{_PROJECTED_SITES:,} sites", "First scan", "Daily `--changed`"), rows
    )
    return f"{headline(document)}\n\n{table}\n\n{describe_origin(document)}"


def list_scans(results: Document) -> dict[str, Document]:
    """Return the scans of Runlane in `results`, by title."""
    days = results.get("changes", {}).get("scans", ())
    scans = {
        "First scan": results["first"],
        "The other checkout": results.get("against"),
        **{f"`--changed`, day {day}": scan for day, scan in enumerate(days, 1)},
        "With slow sites": results.get("slow"),
        "Large estate": results.get("large"),
    }
    return {title: scan for title, scan in scans.items() if scan}


def describe(results: Document) -> Iterator[str]:
    scans = list_scans(results) | ({"Bare client": results["bare"]} if "bare" in results else {})
    yield publishing.markdown_table(_HEADER, (_format_row(title, scan) for title, scan in scans.items()))
    first = results["first"]
    yield f"\nCPU ms per site: {_format_shares(first['cpu_s_by_group'], 1000 / first['sites'])}"
    if week := results.get("changes"):
        shares = _format_shares(week["growth_bytes_by_table"], 1 / 1000 / _total(week, "sites"))
        yield f"KB per site and `--changed` scan, after the sweeps: {shares}"


def list_bounds(results: Document) -> Iterator[Bound]:
    first, scans = results["first"], list(list_scans(results).values())
    scans += [results["retest"]["scan"]] if "retest" in results else []
    missed = {tuple(weakness) for scan in scans for weakness in scan["missed"]}
    yield Bound("planted weaknesses that were missed or found late", len(missed), 0, False, "")
    yield Bound("requests per site in the first scan", first["requests"] / first["sites"], 263, False, "")
    if other := results.get("against"):
        pairs = {"first scan": ({"scans": [first]}, {"scans": [other]})}
        if results.get("changes") and other.get("changes"):
            pairs["`--changed`"] = (results["changes"], other["changes"])
        for title, (own, theirs) in pairs.items():
            requests, cpu = (_total(own, key) / _total(theirs, key) for key in ("requests", "cpu_s"))
            yield Bound(f"{title}: requests ÷ the other checkout's", requests, 1.2, False, "×")
            yield Bound(f"{title}: CPU ÷ the other checkout's", cpu, 1.3, False, "×", is_timed=True)
    if week := results.get("changes"):
        sites, growth_kb = _total(week, "sites"), sum(week["growth_bytes_by_table"].values()) / 1000
        yield Bound("requests per site and `--changed` scan", _total(week, "requests") / sites, 55, False, "")
        yield Bound("database growth per site and `--changed` scan", growth_kb / sites, 10, False, "KB")
    if large := results.get("large"):
        ratio = large["cpu_s"] / LARGE_FACTOR / first["cpu_s"]
        yield Bound(
            f"CPU per site at {large['sites']:,} sites ÷ at {first['sites']:,}",
            ratio,
            1.2,
            False,
            "×",
            is_timed=True,
        )
    if slow := results.get("slow"):
        ratio = slow["others_done_s"] / first["others_done_s"]
        yield Bound(
            "time for the other sites beside slow ones ÷ without", ratio, 1.3, False, "×", is_timed=True
        )
    if retest := results.get("retest"):
        yield Bound(
            "time of a retest during a scan ÷ idle",
            retest["busy_s"] / retest["idle_s"],
            2,
            False,
            "×",
            is_timed=True,
        )


def _total(week: Document, key: str) -> int:
    return sum(scan[key] for scan in week["scans"])


def _format_row(title: str, scan: Document) -> list[str]:
    sites, is_runlane = scan["sites"], "planted" in scan
    return [
        title,
        f"{sites:,}",
        f"{scan['planted'] - len(scan['missed'])} of {scan['planted']}" if is_runlane else "",
        f"{scan['requests'] / sites:.0f}",
        f"{1000 * scan['cpu_s'] / sites:,.0f} ms",
        f"{scan['wall_s']:,.0f} s",
        f"{1000 * scan['wall_s'] / sites:,.0f} ms",
        f"{scan['growth_bytes'] / 1000 / sites:.0f} KB" if is_runlane else "",
    ]


def _format_shares(amounts: Mapping[str, float], factor: float) -> str:
    largest_first = sorted(amounts, key=amounts.__getitem__, reverse=True)
    return ", ".join(f"{name} {amounts[name] * factor:.1f}" for name in largest_first)
