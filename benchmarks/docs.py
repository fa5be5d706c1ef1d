"""The documentation's tables and chart, generated from the results in `benchmarks/results/`."""

from collections.abc import Callable
from pathlib import Path
from typing import Final

from benchmarks import publishing
from benchmarks.peers import rendering
from benchmarks.publishing import README, Document, Section
from tests.support.paths import ROOT

CHART: Final = ROOT / "docs" / "images" / "peers.svg"
_SECTIONS: Final[dict[Section, Callable[[Document], str]]] = {
    Section(README, "peers"): rendering.tables,
}
"""Each section is named after the results that it shows."""


def render() -> dict[Path, str]:
    """Return the up-to-date content of each file."""
    files: dict[Path, str] = {}
    for section, to_markdown in _SECTIONS.items():
        document = publishing.load(section.name)
        content = to_markdown(document) if document else "No results have been recorded yet."
        files[section.page] = section.replace(files.get(section.page) or section.page.read_text(), content)
    if peers := publishing.load("peers"):
        files[CHART] = rendering.chart(peers)
    return files


def regenerate() -> None:
    for path, content in render().items():
        path.write_text(content)
        print(f"Wrote {path}")


if __name__ == "__main__":
    regenerate()
