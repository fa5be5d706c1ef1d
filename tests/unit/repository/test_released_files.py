"""Released migrations never change."""

import re
from pathlib import Path

import pytest

from tests.contracts.freeze import MIGRATIONS, ReleasedFiles
from tests.support.paths import ROOT


def test_released_migrations_are_unchanged() -> None:
    assert MIGRATIONS.find_changed() == [], (
        "Installations have already run these files. Restore them and add a new migration."
    )


def test_baseline_has_no_new_file() -> None:
    unreleased = MIGRATIONS.compute_digests().keys() - MIGRATIONS.read_digests().keys()

    assert [name for name in unreleased if name.startswith("baseline/")] == [], (
        "Only new installations would run these files. Remove them and add a new migration."
    )


def test_every_dated_version_of_the_changelog_is_frozen() -> None:
    dated = re.findall(r"^## (\S+) \(\d{4}-\d\d-\d\d\)$", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)

    assert dated[::-1] == list(MIGRATIONS.read_releases()), "Date the version and run `make freeze`."
    assert MIGRATIONS.read_digests()


@pytest.fixture
def files(tmp_path: Path) -> ReleasedFiles:
    """A folder whose version 1 has `first.sql`."""
    for name in ("released.txt", "first.sql", "views.sql"):
        (tmp_path / name).touch()
    files = ReleasedFiles(tmp_path, ("*.sql",), editable=("views.sql",))
    files.record("1")
    return files


@pytest.mark.parametrize(
    ("name", "changed"), [("first.sql", ["first.sql"]), ("views.sql", []), ("second.sql", [])]
)
def test_only_an_edit_of_a_released_file_is_reported(
    files: ReleasedFiles, name: str, changed: list[str]
) -> None:
    (files.folder / name).write_text("SELECT 1")

    assert files.find_changed() == changed


def test_deletion_of_a_released_file_is_reported(files: ReleasedFiles) -> None:
    (files.folder / "first.sql").unlink()

    assert files.find_changed() == ["first.sql"]


def test_recording_a_version_again_accepts_only_edits_of_its_own_files(files: ReleasedFiles) -> None:
    (files.folder / "second.sql").touch()
    files.record("2")
    for name in ("first.sql", "second.sql"):
        (files.folder / name).write_text("SELECT 1")
    assert files.find_changed() == ["first.sql", "second.sql"]

    files.record("2")

    assert files.find_changed() == ["first.sql"]
