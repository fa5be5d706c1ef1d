"""A release's checksum changes with the scanner's code and checks, and with nothing else."""

from pathlib import Path

import pytest

from runlane.scanning.tools import checks

CHECK = "tools/checks/catalog/files/env.yaml"
CODE = "probes/detectors.py"


@pytest.mark.parametrize(
    ("name", "content", "is_same"),
    [
        (CHECK, b"other\n", False),
        (CODE, b"other\n", False),
        ("tools/ports.yaml", b"80\n", False),
        (CHECK, b"first\r\n", True),
        (f"{CHECK}~", b"backup\n", True),
        ("probes/._detectors.py", b"\xff", True),
        ("probes/__pycache__/detectors.pyc", b"\xff", True),
    ],
)
def test_release_follows_the_files_that_scan(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, content: bytes, is_same: bool
) -> None:
    def write(name: str, content: bytes) -> str:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_bytes(content)
        return checks.get_release.__wrapped__()

    monkeypatch.setattr(checks, "CATALOG", tmp_path / "tools/checks/catalog")
    write(CODE, b"first\n")

    assert (write(CHECK, b"first\n") == write(name, content)) is is_same


@pytest.mark.parametrize(("installed", "is_same"), [("1.2.3+g0a1b2c3d.456", True), ("1.2.4", False)])
def test_release_follows_the_version_but_not_the_revision_of_an_image(
    monkeypatch: pytest.MonkeyPatch, installed: str, is_same: bool
) -> None:
    def get_release(version: str) -> str:
        monkeypatch.setattr(checks, "version", lambda _: version)
        return checks.get_release.__wrapped__()

    assert (get_release("1.2.3") == get_release(installed)) is is_same
