"""Each generated folder tells Git whether to track it, and leaves the user's own rules alone."""

import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from deploy.dist import ask_git_to_track
from runlane.cli.startup import check_values
from runlane.local.embedded.state import prepare_folder
from runlane.settings import Settings
from runlane.work.runner.liveness import LOCK_FOLDER, hold_lock


def list_staged(project: Path) -> list[str]:
    for arguments in (["init", "--quiet"], ["add", "-A"]):
        subprocess.run(["git", *arguments], cwd=project, check=True)
    return subprocess.check_output(["git", "ls-files"], cwd=project, text=True).split()


def start_scan_worker(folder: Path) -> None:
    check_values(Settings.model_validate({"state_dir": folder}), ["state_dir"])


@pytest.mark.parametrize("create", [prepare_folder, start_scan_worker])
@pytest.mark.parametrize("exists", [False, True])
def test_state_directory_is_not_staged(
    tmp_path: Path, create: Callable[[Path], object], exists: bool
) -> None:
    (tmp_path / "app.py").touch()
    if exists:
        (tmp_path / "state").mkdir()

    create(tmp_path / "state")
    (tmp_path / "state/cli.json").write_text("a key")

    assert list_staged(tmp_path) == ["app.py"]


def test_queue_workers_lock_is_not_staged(tmp_path: Path) -> None:
    with hold_lock(tmp_path / ".runlane" / LOCK_FOLDER / "host", "worker") as descriptor:
        assert (descriptor is None, list_staged(tmp_path)) == (False, [])


def test_wheels_are_staged_despite_the_projects_rule(tmp_path: Path) -> None:
    (tmp_path / "vendor").mkdir()
    for name, text in {
        ".gitignore": "*.whl",
        "a.whl": "",
        "vendor/b.whl": "",
    }.items():
        (tmp_path / name).write_text(text)

    ask_git_to_track(tmp_path / "vendor")

    assert list_staged(tmp_path) == [".gitignore", "vendor/.gitignore", "vendor/b.whl"]


@pytest.mark.parametrize("create", [prepare_folder, ask_git_to_track])
def test_users_own_rules_are_kept(tmp_path: Path, create: Callable[[Path], object]) -> None:
    (tmp_path / ".gitignore").write_text("mine\n")

    create(tmp_path)

    assert (tmp_path / ".gitignore").read_text() == "mine\n"


@pytest.mark.parametrize(
    ("name", "has_files", "is_warned"),
    [("src", True, True), ("state", False, False), (".runlane", True, False)],
)
def test_hiding_files_from_a_repository_is_reported_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, name: str, has_files: bool, is_warned: bool
) -> None:
    list_staged(tmp_path)
    (tmp_path / name).mkdir()
    if has_files:
        (tmp_path / name / "notes.txt").touch()

    for _ in range(2):
        prepare_folder(tmp_path / name)

    assert caplog.text.count("Git now ignores everything in") == is_warned
