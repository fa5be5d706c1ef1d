"""Rules that apply to all product source code."""

import re
import tomllib
from collections.abc import Iterator

import pytest

from tests.support.paths import ROOT

PRODUCT = ("runlane", "api", "lanes", "workflows", "activities", "migrations")


def _lines(*folders: str) -> Iterator[tuple[str, str]]:
    for folder in folders:
        for path in sorted((ROOT / folder).rglob("*.py")):
            name = str(path.relative_to(ROOT))
            for number, line in enumerate(path.read_text().splitlines(), 1):
                yield f"{name}:{number}", line


@pytest.mark.parametrize(
    "pattern",
    [
        # Archive entries can escape the destination directory.
        r"\b(extractall|unpack_archive)\b",
        # A shell would interpret target names.
        r"shell=True|\bos\.system\(|create_subprocess_shell",
        # These return the transaction's start time, so a new lease could already be expired.
        r"(?<![\w.])now\(\)|CURRENT_TIMESTAMP|transaction_timestamp",
        # A fragment must not depend on the order of its statement's arguments. Use `$name`.
        r"_sql\([^)]*\$\d",
    ],
    ids=["archives", "shells", "transaction_time", "numbered_fragments"],
)
def test_source_has_no_forbidden_pattern(pattern: str) -> None:
    assert [place for place, line in _lines(*PRODUCT) if re.search(pattern, line)] == []


def test_only_feeds_and_backups_open_archives_and_they_extract_nothing() -> None:
    users = {place.split(":")[0] for place, line in _lines(*PRODUCT) if re.search(r"\b(zip|tar)file\b", line)}

    assert users == {"runlane/knowledge/feeds/files.py", "runlane/local/embedded/upgrade_backup.py"}
    assert [
        name for name in users if ".extract" in (ROOT / name).read_text().replace(".extractfile", "")
    ] == []


def test_possessive_groups_are_atomic() -> None:
    """Before Python 3.11.5, `(?:...)*+` keeps what a failed repetition consumed. `(?>...)*+` does not."""

    def opening_parenthesis(line: str, end: int) -> int:
        depth = 0
        for found in reversed(list(re.finditer(r"(?<!\\)[()]", line[: end + 1]))):
            depth += 1 if found[0] == ")" else -1
            if not depth:
                return found.start()
        return 0

    assert [
        place
        for place, line in _lines(*PRODUCT, "sdk")
        for found in re.finditer(r"(?<![(\\])\)(?:[*+?]|\{+[0-9,]+\}+)\+", line)
        if not line.startswith("(?>", opening_parenthesis(line, found.start()))
    ] == []


def test_every_module_is_in_a_layer() -> None:
    document = tomllib.loads((ROOT / "pyproject.toml").read_text())
    contract = document["tool"]["importlinter"]["contracts"][0]
    layers = [set(layer.split(" | ")) for layer in contract["layers"]]
    places = [
        place for place in (ROOT / "runlane").iterdir() if place.suffix == ".py" or any(place.glob("*.py"))
    ]
    modules = {f"runlane.{place.stem}" for place in places if not place.stem.startswith("__")}

    assert modules | {"api", "lanes", "workflows", "activities"} == set().union(*layers)


def test_layers_below_the_database_are_declared_pure() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    layers = [set(layer.split(" | ")) for layer in contracts[0]["layers"]]
    database = next(index for index, layer in enumerate(layers) if "runlane.db" in layer)
    pure = next(contract for contract in contracts if contract["name"].startswith("Pure modules"))

    assert set(pure["source_modules"]) >= set().union(*layers[database + 1 :])


@pytest.mark.parametrize(
    ("pattern", "module"),
    [
        (r"pg_(try_)?advisory", "runlane/db/locks.py"),
        (r"\.add_termination_listener\(", "runlane/db/listener.py"),
        (r"(?i)offset 0\b|\.offset\(0\)", "runlane/db/lookups.py"),
    ],
)
def test_shared_mechanism_has_one_implementation(pattern: str, module: str) -> None:
    assert {place.split(":")[0] for place, line in _lines(*PRODUCT) if re.search(pattern, line)} == {module}
