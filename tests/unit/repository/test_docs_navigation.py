"""Check the site's menu, and the versions of Python that the pages name."""

import re
import tomllib

import pytest

from tests.support.paths import ROOT

DOCS = ROOT / "docs"
SITE = tomllib.loads((DOCS / "zensical.toml").read_text())["project"]


def test_menu_lists_every_page() -> None:
    listed = re.findall(r"[\w/-]+\.md", str(SITE["nav"]))
    pages = {*DOCS.rglob("*.md")}

    assert {DOCS / path for path in listed if not path.startswith("repository/")} == pages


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
