"""Lookup of server executables and detection of external servers."""

from pathlib import Path

import pytest

from runlane.embedded import binaries
from runlane.embedded.errors import StackError
from runlane.embedded.urls import is_external


def _programs(folder: Path, names: tuple[str, ...]) -> Path:
    folder.mkdir(parents=True)
    for name in names:
        (folder / name).touch(mode=0o755)
    return folder


def test_configured_postgres_folder_takes_precedence(tmp_path: Path) -> None:
    chosen = _programs(tmp_path / "pg", binaries.POSTGRES_PROGRAMS)

    assert binaries.postgres_bin({"RUNLANE_PG_BIN": str(chosen)}) == chosen


def test_incomplete_postgres_folder_is_skipped(tmp_path: Path) -> None:
    partial = _programs(tmp_path / "pg", ("postgres",))

    assert binaries.postgres_bin({"RUNLANE_PG_BIN": str(partial)}) == binaries.postgres_bin({})


def test_every_server_executable_is_found() -> None:
    assert binaries.valkey_server().is_file()
    assert binaries.temporal_cli().is_file()
    assert binaries.object_store_argv()[1:] == ("-P", "-m", "nanio")


def test_a_server_is_external_only_when_all_its_variables_are_set() -> None:
    given = {
        "RUNLANE_S3_ENDPOINT": "http://s3.test",
        "RUNLANE_S3_ACCESS_KEY": "a",
        "RUNLANE_S3_SECRET_KEY": "b",
    }

    assert is_external("s3", given)
    assert not is_external("s3", {})
    assert not is_external("valkey", given)


def test_partial_server_settings_are_rejected() -> None:
    with pytest.raises(StackError, match="RUNLANE_S3_SECRET_KEY"):
        is_external("s3", {"RUNLANE_S3_ENDPOINT": "http://s3.test", "RUNLANE_S3_ACCESS_KEY": "a"})
