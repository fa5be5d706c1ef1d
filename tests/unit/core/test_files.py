"""Atomic writes of owner-only files."""

from pathlib import Path

from runlane.core.files import write_private


def test_write_replaces_the_file_with_mode_0600(tmp_path: Path) -> None:
    path = tmp_path / "new" / "secret.json"

    write_private(path, b"first")
    write_private(path, b"second")

    assert path.read_bytes() == b"second"
    assert path.stat().st_mode & 0o777 == 0o600
    assert [entry.name for entry in path.parent.iterdir()] == ["secret.json"]


def test_leftover_temporary_file_is_overwritten(tmp_path: Path) -> None:
    (tmp_path / ".secret.json.draft").write_bytes(b"half of something much lon")

    write_private(tmp_path / "secret.json", b"whole")

    assert (tmp_path / "secret.json").read_bytes() == b"whole"
