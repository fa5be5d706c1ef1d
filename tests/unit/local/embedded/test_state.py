"""The state folder: saved ports and secrets, the supervisor lock and process records."""

import os
import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from runlane.local.embedded.errors import StackBusy, StackError
from runlane.local.embedded.state import (
    LOOPBACK,
    PORT_RANGE,
    ProcessRecord,
    StackState,
    hold_lock,
    is_port_free,
    lock_holder,
    prepare_folder,
)
from runlane.local.embedded.urls import environment_file, running_environment


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return prepare_folder(tmp_path / "state folder")


def test_ports_and_secrets_are_the_same_after_reload(folder: Path) -> None:
    first = StackState.load(folder)
    port, secret = first.port("redis"), first.secret("redis")
    first.save()

    second = StackState.load(folder)

    assert (second.port("redis"), second.secret("redis")) == (port, secret)
    assert port in PORT_RANGE


def test_secrets_differ_from_each_other_and_between_folders(tmp_path: Path) -> None:
    folders = [prepare_folder(tmp_path / name) for name in ("a", "b")]
    states = [StackState.load(path) for path in folders]

    secrets = {state.secret(name) for state in states for name in ("redis", "postgres", "key_pepper")}

    assert len(secrets) == 6
    assert min(len(secret) for secret in secrets) >= 32


def test_files_with_secrets_are_readable_by_their_owner_only(folder: Path) -> None:
    StackState.load(folder).save()

    assert (folder / "state.json").stat().st_mode & 0o777 == 0o600
    assert (folder / "logs").stat().st_mode & 0o777 == 0o700


def test_missing_secret_is_generated(folder: Path) -> None:
    (folder / "state.json").write_text('{"ports": {}, "secrets": {"redis": "kept"}, "processes": {}}')

    state = StackState.load(folder)

    assert state.secret("redis") == "kept"
    assert state.secret("key_pepper")


@pytest.mark.parametrize("content", ["", "[]", "{}", '{"ports": 1}'])
def test_an_unreadable_state_file_is_refused_and_left_alone(folder: Path, content: str) -> None:
    (folder / "state.json").write_text(content)

    with pytest.raises(StackError, match=r"state\.json cannot be read"):
        StackState.load(folder)

    assert (folder / "state.json").read_text() == content


def test_released_port_is_reallocated(folder: Path) -> None:
    state = StackState.load(folder)
    port = state.port("s3")
    with socket.create_server((LOOPBACK, port)):
        assert not is_port_free(port)
        state.release_port("s3")

        assert state.port("s3") != port


def test_processes_are_recorded_in_start_order(folder: Path) -> None:
    state = StackState.load(folder)
    me = ProcessRecord.from_pid(os.getpid())
    assert me is not None
    for name in ("a", "b", "a"):
        state.record(name, me)

    assert list(StackState.load(folder).processes) == ["b", "a"]


def _pretend_running(folder: Path) -> ProcessRecord:
    me = ProcessRecord.from_pid(os.getpid())
    assert me is not None
    StackState.load(folder).record("postgres", me)
    environment_file(folder).write_text('{"RUNLANE_REDIS_URL": "redis://original"}')
    return me


def test_copy_of_a_running_folder_has_neither_its_processes_nor_its_servers(folder: Path) -> None:
    _pretend_running(folder)

    copy = shutil.copytree(folder, folder.with_name("copy"))

    assert StackState.load(copy).processes == {}
    assert running_environment(copy) == {}
    assert StackState.load(copy).secret("postgres") == StackState.load(folder).secret("postgres")


def test_renamed_or_linked_folder_keeps_its_processes_and_servers(folder: Path) -> None:
    me = _pretend_running(folder)

    renamed = folder.rename(folder.with_name("renamed"))
    folder.symlink_to(renamed)

    for path in (renamed, folder):
        assert StackState.load(path).processes == {"postgres": me}
        assert running_environment(path) == {"RUNLANE_REDIS_URL": "redis://original"}


def test_folder_is_not_running_after_a_power_cut(folder: Path) -> None:
    me = _pretend_running(folder)

    StackState.load(folder).record("postgres", replace(me, started_at=me.started_at - 60))

    assert running_environment(folder) == {}


def test_lock_conflict_reports_holder_pid(folder: Path) -> None:
    with hold_lock(folder), pytest.raises(StackBusy, match=f"pid {os.getpid()}"), hold_lock(folder):
        pass

    with hold_lock(folder):
        assert lock_holder(folder) is not None


def test_reused_pid_is_not_the_recorded_process() -> None:
    me = ProcessRecord.from_pid(os.getpid())
    assert me is not None

    assert me.is_alive()
    assert not replace(me, started_at=me.started_at - 60).is_alive()
