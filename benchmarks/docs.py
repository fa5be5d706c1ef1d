"""The documentation's tables and chart, generated from the results in `benchmarks/results/`."""

from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Final

from benchmarks import publishing, scaling
from benchmarks.estate import rendering as estate_rendering
from benchmarks.peers import chain, neighbours, rendering, runs, steady, waiting_tables
from benchmarks.publishing import README, Document, Section, describe_origin
from benchmarks.report import Bound, bounds_table
from benchmarks.scan import rendering as scan_rendering
from tests.support.paths import ROOT

CHART: Final = ROOT / "docs" / "images" / "peers.svg"
SIZING_GUIDE: Final = ROOT / "docs" / "operations" / "sizing.md"
SIZING_PAGES: Final = ROOT / "docs" / "operations" / "sizing"


def _growth(document: Document) -> str:
    bounds = [Bound(**bound) for bound in document["bounds"]["growth"]]
    return f"{bounds_table(bounds)}\n\n{describe_origin(document)}"


def _idle(document: Document) -> str:
    idle = document["idle"]
    servers = f"Servers: {', '.join(idle['servers'])}."
    result = f"It used {idle['pss_mib']:.0f} MiB. Its first start took {idle['startup_s']:.1f} s."
    return f"{result}\n\n{describe_origin(document)}\n{servers}"


def _lists(document: Document) -> str:
    ratios = [bound["value"] for bound in document["bounds"]["lists"]]
    limit = document["bounds"]["lists"][0]["limit"]
    bounds = [
        Bound(
            f"time with 100,000 rows ÷ time with 1,000, {name} of {len(ratios)} pages",
            r,
            limit,
            False,
            "×",
            is_timed=True,
        )
        for name, r in (("median", median(ratios)), ("maximum", max(ratios)))
    ]
    return f"{bounds_table(bounds)}\n\n{describe_origin(document)}"


def _chaos_headline(document: Document) -> str:
    problems = document["problems"]
    verdict = f"The checks found {problems} problems." if problems else "No job was lost or recorded twice."
    return (
        f"In `make chaos`, workers and servers were killed, stopped or frozen {document['injections']} times "
        f"during {document['runs']} runs with {document['jobs']:,} jobs. {verdict}"
    )


def _chaos(document: Document) -> str:
    return f"{_chaos_headline(document)} The seed was {document['seed']}.\n\n{describe_origin(document)}"


def _workflows(document: Document) -> str:
    return steady.headline(document, publishing.load("steady"))


_SECTIONS: Final[dict[Section, tuple[str, Callable[[Document], str]]]] = {
    Section(README, "scan"): ("scan", scan_rendering.tables),
    Section(README, "estate"): ("estate", estate_rendering.tables),
    Section(SIZING_PAGES / "scans.md", "estate"): ("estate", estate_rendering.projection),
    Section(ROOT / "README.md", "peers"): ("peers", rendering.headline),
    Section(README, "peers"): ("peers", rendering.tables),
    Section(README, "chain"): ("chain", chain.section),
    Section(ROOT / "README.md", "runs"): ("runs", _workflows),
    Section(README, "runs"): ("runs", runs.section),
    Section(SIZING_GUIDE, "runs"): ("runs", runs.projection),
    Section(README, "steady"): ("steady", steady.section),
    Section(SIZING_GUIDE, "steady"): ("steady", steady.split),
    Section(README, "waiting"): ("waiting", waiting_tables.section),
    Section(SIZING_GUIDE, "waiting"): ("waiting", waiting_tables.worker_memory),
    Section(README, "neighbours"): ("neighbours", neighbours.section),
    Section(README, "idle"): ("bench", _idle),
    Section(README, "growth"): ("bench", _growth),
    Section(README, "lists"): ("bench", _lists),
    Section(ROOT / "README.md", "chaos"): ("chaos", _chaos_headline),
    Section(README, "chaos"): ("chaos", _chaos),
    Section(SIZING_PAGES / "jobs.md", "scaling"): ("scaling", scaling.tables),
}
"""The name of the results that each section shows, and the function that formats them."""


def render() -> dict[Path, str]:
    """Return the up-to-date content of each file. A section without recorded results is left as it is."""
    files = {section.page: section.page.read_text() for section in _SECTIONS}
    for section, (name, to_markdown) in _SECTIONS.items():
        if document := publishing.load(name):
            files[section.page] = section.replace(files[section.page], to_markdown(document))
    if peers := publishing.load("peers"):
        files[CHART] = rendering.chart(peers)
    return files


def regenerate() -> None:
    for path, content in render().items():
        if not path.exists() or path.read_text() != content:
            path.write_text(content)
            print(f"Wrote {path}")


if __name__ == "__main__":
    regenerate()
