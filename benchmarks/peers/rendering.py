"""The comparison as Markdown tables and as an SVG chart."""

import statistics
from typing import Final

from benchmarks.peers.model import LABELS, RECOVERY_LIMIT_S, WORKLOAD_LABELS, Comparison, System, Workload
from benchmarks.publishing import Document, describe_origin, markdown_table

_WIDTH: Final = 760
_BARS_LEFT: Final = 160
_BAR_WIDTH: Final = 520
_ROW_HEIGHT: Final = 22
_OWN_COLOR, _PEER_COLOR, _TEXT_COLOR = "#1f6feb", "#9aa4af", "#1f2328"


def _recovery(results: Comparison, system: System) -> str:
    seconds = results.recovery_s[system]
    return f"Over {RECOVERY_LIMIT_S} s" if seconds is None else f"{seconds} s"


def headline(document: Document) -> str:
    """Return one column per queue, with the workloads in which all run the same handler."""
    results = Comparison.from_document(document)
    queues = [system for system in System if system is not System.REGISTRY]

    def rate(system: System, workload: Workload) -> str:
        return f"{results.rate(system, workload):,.0f}" if results.costs(system, workload) else "Not measured"

    rows = [
        *(
            [f"Jobs per second, {WORKLOAD_LABELS[each].lower()}", *(rate(system, each) for system in queues)]
            for each in (Workload.EMPTY, Workload.WRITES)
        ),
        ["Idle pickup, median", *(f"{results.latency_ms[system][0]:.0f} ms" for system in queues)],
        ["Recovery after a kill", *(_recovery(results, system) for system in queues)],
    ]
    origin = "{cores} cores, `{commit}`".format(**document["origin"])
    return markdown_table([origin, *(LABELS[system] for system in queues)], rows)


def tables(document: Document) -> str:
    results = Comparison.from_document(document)
    throughput = [
        [
            LABELS[system],
            "All writes, relay and five lanes" if system is System.REGISTRY else WORKLOAD_LABELS[workload],
            f"{costs[0].jobs:,}",
            f"{results.rate(system, workload):,.0f}",
            " / ".join(f"{cost.jobs_per_s:,.0f}" for cost in costs),
            f"{statistics.median(cost.cpu_ms_per_job for cost in costs):.2f}",
            f"{statistics.median(cost.wal_kb_per_job for cost in costs):.1f}",
        ]
        for system in System
        for workload, costs in results.rounds[system].items()
    ]
    waits = [
        [
            LABELS[system],
            *(f"{ms:.0f} ms" for ms in results.latency_ms[system]),
            _recovery(results, system),
        ]
        for system in System
    ]
    other_load = statistics.median(
        cost.other_cpu_s / cost.seconds
        for system in System
        for costs in results.rounds[system].values()
        for cost in costs
        if not system.is_runlane
    )
    versions = ", ".join(f"{name} {version}" for name, version in results.versions.items())
    header = ("System", "Workload", "Jobs", "Jobs/s", "Each round", "CPU ms per job", "WAL KB per job")
    return "\n\n".join(
        [
            "![Jobs per second of each system and workload, as in the table below](../docs/images/peers.svg)",
            markdown_table(header, throughput),
            markdown_table(("System", "Idle latency, p50", "p99", "Recovery after a kill"), waits),
            f"{describe_origin(document)}\nVersions: {versions}.\nServers: {', '.join(results.servers)}.\n"
            f"During the peers' turns, other processes, including the idle Runlane, used {other_load:.2f} "
            "cores.",
        ]
    )


def chart(document: Document) -> str:
    """Draw one bar chart per workload, each with its own linear scale that starts at zero."""
    results = Comparison.from_document(document)
    shapes, y = [], 8
    for workload in reversed(Workload):
        y += _ROW_HEIGHT
        title = f"{WORKLOAD_LABELS[workload]}: jobs per second"
        shapes.append(f'<text x="12" y="{y}" font-weight="bold">{title}</text>')
        rates = {
            system: results.rate(system, workload) for system in System if results.costs(system, workload)
        }
        for system, rate in sorted(rates.items(), key=lambda item: -item[1]):
            y += _ROW_HEIGHT
            width = round(_BAR_WIDTH * rate / max(rates.values()))
            color = _OWN_COLOR if system.is_runlane else _PEER_COLOR
            shapes += [
                f'<text x="{_BARS_LEFT - 8}" y="{y}" text-anchor="end">{LABELS[system]}</text>',
                f'<rect x="{_BARS_LEFT}" y="{y - 13}" width="{width}" height="16" fill="{color}"/>',
                f'<text x="{_BARS_LEFT + width + 6}" y="{y}">{rate:,.0f}</text>',
            ]
        y += _ROW_HEIGHT // 2
    note = (
        "In every workload, Runlane also records each attempt, and relays its own events to five consumers."
    )
    shapes.append(f'<text x="12" y="{y + _ROW_HEIGHT}" font-size="12">{note}</text>')
    height = y + _ROW_HEIGHT + 14
    return "\n".join(
        [
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
            f'viewBox="0 0 {_WIDTH} {height}" font-family="sans-serif" font-size="13" fill="{_TEXT_COLOR}">',
            "<title>Throughput of Runlane and other queues</title>",
            f'<rect width="{_WIDTH}" height="{height}" fill="#fff"/>',
            *shapes,
            "</svg>\n",
        ]
    )
