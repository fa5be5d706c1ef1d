"""Check the site's menu, and the statements that several pages repeat."""

import re
import tomllib

import pytest
from typer.testing import CliRunner

import runlane
from api.openapi import DESCRIPTION
from runlane.cli import app
from tests.support.paths import ROOT

DOCS = ROOT / "docs"
SITE = tomllib.loads((DOCS / "zensical.toml").read_text())["project"]


def test_menu_lists_every_page_except_decision_records() -> None:
    listed = re.findall(r"[\w/-]+\.md", str(SITE["nav"]))
    pages = {*DOCS.rglob("*.md")} - {*DOCS.glob("adr/[0-9]*")}

    assert {DOCS / path for path in listed if not path.startswith("repository/")} == pages


def test_one_sentence_describes_the_product_everywhere() -> None:
    sentence = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["description"]
    texts = [(folder / "README.md").read_text() for folder in (ROOT, DOCS)]
    texts.append(CliRunner().invoke(app, ["--help"]).output)

    assert {" ".join(text.split("\n\n")[1].split()) for text in texts} == {sentence}
    others = (SITE["site_description"], runlane.__doc__ or "", DESCRIPTION.split("\n\n")[0])
    assert {" ".join(text.split()) for text in others} == {sentence}


@pytest.mark.parametrize(
    ("page", "package"),
    [
        ("README.md", "."),
        ("docs/install.md", "."),
        ("docs/guides/production.md", "."),
        ("docs/operations/upgrading.md", "."),
        ("sdk/README.md", "sdk"),
    ],
)
def test_page_first_names_the_python_that_its_package_requires(page: str, package: str) -> None:
    project = tomllib.loads((ROOT / package / "pyproject.toml").read_text())["project"]

    stated = re.findall(r"Python (3\.\d+) or later", (ROOT / page).read_text())

    assert f">={stated[0]}" == project["requires-python"]


def test_readme_is_short() -> None:
    assert len((ROOT / "README.md").read_text().splitlines()) <= 150
