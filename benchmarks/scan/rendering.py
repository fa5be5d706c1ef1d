"""The scan benchmark's tables."""

from typing import Final

from benchmarks.publishing import Document, describe_origin, markdown_table
from benchmarks.report import Bound, bounds_table
from benchmarks.scan.scoring import SERVICE_COUNT, WEAKNESSES

_COSTS: Final = {"Packets": "{packets:,}", "CPU": "{cpu_s:.0f} s", "Time": "{wall_s:.0f} s"}


def estate_table(document: Document) -> str:
    scores = {
        f"Weaknesses (of {len(WEAKNESSES)})": "{found}",
        "False": "{false}",
        f"Protocols (of {SERVICE_COUNT})": "{protocols}",
    }
    return _table(document["estate"], {"Scanner": "{scanner}", **scores, **_COSTS})


def networks_table(document: Document) -> str:
    return _table(
        document["networks"], {"Case": "{scanner}", "Open ports": "{found:,} of {total:,}", **_COSTS}
    )


TABLES: Final = {"estate": estate_table, "networks": networks_table}


def tables(document: Document) -> str:
    bounds = bounds_table([Bound(**bound) for part in TABLES for bound in document[part]["bounds"]])
    return "\n\n".join([*(table(document) for table in TABLES.values()), bounds, describe_origin(document)])


def _table(part: Document, columns: dict[str, str]) -> str:
    return markdown_table(
        columns, ([cell.format(**row) for cell in columns.values()] for row in part["rows"])
    )
