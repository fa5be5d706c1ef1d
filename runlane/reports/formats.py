"""Rendering of reports as HTML, JSON or SARIF. `findings_csv` streams the fourth format.

Much of a report's text comes from scanned hosts and is untrusted, so every renderer escapes all text.
Renderers import their dependencies lazily, to keep CLI startup fast.
"""

from collections import defaultdict
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from jinja2 import Template

    from runlane.reports.model import Report


class ReportFormat(StrEnum):
    """A report format. The values are also the file extensions."""

    HTML = "html"
    JSON = "json"
    CSV = "csv"
    SARIF = "sarif"


MEDIA_TYPES: Final = {
    ReportFormat.HTML: "text/html",
    ReportFormat.JSON: "application/json",
    ReportFormat.CSV: "text/csv",
    ReportFormat.SARIF: "application/sarif+json",
}


def render(
    report: Report, report_format: Literal[ReportFormat.HTML, ReportFormat.JSON, ReportFormat.SARIF]
) -> bytes:
    """Return the report as UTF-8. This is CPU-bound, so servers should call it in a thread."""
    match report_format:
        case ReportFormat.HTML:
            return _render_html(report)
        case ReportFormat.JSON:
            return _render_json(report)
        case ReportFormat.SARIF:
            from runlane.reports.sarif import build_sarif

            return _render_json(build_sarif(report))


def _render_json(value: object) -> bytes:
    import orjson

    options = orjson.OPT_INDENT_2 | orjson.OPT_UTC_Z | orjson.OPT_APPEND_NEWLINE
    return orjson.dumps(value, default=str, option=options)


def _render_html(report: Report) -> bytes:
    # Findings that differ only in location and evidence share one section, as do those of one upgrade.
    groups = defaultdict(list)
    for row in report.findings:
        groups[
            row.upgrade
            or (row.severity, row.verdict, row.check_id, row.name, row.description, row.remediation)
        ].append(row)
    return _load_template().render(report=report, groups=list(groups.values())).encode()


@cache
def _load_template() -> Template:
    import jinja2

    from runlane.reports.progress_labels import EXPLANATION, LABELS, format_figures, format_on_time
    from runlane.scanning.tools.products import merge_labels, omit_binary

    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("runlane.reports", "."),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        finalize=lambda value: "" if value is None else value,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters.update(
        merge_labels=merge_labels,
        omit_binary=omit_binary,
        format_figures=format_figures,
        on_time=format_on_time,
    )
    environment.globals.update(progress_labels=LABELS, progress_explanation=EXPLANATION)
    return environment.get_template("report.html")
