"""Commands find their installation, say when it is stopped, and suggest the nearest field."""

import os
from pathlib import Path

import pytest

from runlane.cli.client import ClientProfile, write_profile
from runlane.core.errors import Invalid
from runlane.local.embedded.state import StackState, prepare_folder
from runlane.registry.definitions.model import parse_definition
from runlane_sdk._transport.rest import PROFILE_FILE, state_dir
from runlane_sdk._values.json_schemas import list_schema_errors
from tests.support.cli import run_cli

CLOSED = "http://127.0.0.1:1"


@pytest.fixture
def subfolder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder below that of a stopped installation."""
    monkeypatch.delenv("RUNLANE_STATE_DIR", raising=False)
    monkeypatch.setattr("runlane_sdk._transport.rest._RETRY_DELAYS_S", ())
    folder = prepare_folder(tmp_path / ".runlane")
    StackState.load(folder).save()
    write_profile(folder / PROFILE_FILE, ClientProfile(CLOSED, "key", enrollment_key="local"))
    (tmp_path / "src/shop").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "src/shop")
    return Path.cwd()


@pytest.mark.parametrize(
    "command",
    ["run list", "status", "sign-in", "admin key create ci", "admin sweep list", "worker queue", "doctor"],
)
def test_command_says_that_runlane_is_stopped(subfolder: Path, command: str) -> None:
    result = run_cli(*command.split(), cwd=subfolder)

    assert result.code != 0
    assert "Runlane is stopped." in result.out + result.err
    assert "runlane up" in result.out + result.err
    assert "PEPPER" not in result.out + result.err


def test_unreachable_other_installation_is_not_called_stopped(subfolder: Path) -> None:
    result = run_cli("run", "list", cwd=subfolder, env={"RUNLANE_API_URL": CLOSED, "RUNLANE_API_KEY": "k"})

    assert f"Cannot reach the API at {CLOSED}" in result.err


def test_nearest_state_directory_in_use_is_chosen(subfolder: Path, tmp_path: Path) -> None:
    nearer = subfolder.parent / ".runlane"
    nearer.mkdir()
    assert state_dir() == tmp_path / ".runlane"

    write_profile(nearer / PROFILE_FILE, ClientProfile(CLOSED, "key"))
    assert state_dir() == nearer


@pytest.mark.usefixtures("subfolder")
def test_another_users_state_directory_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    stranger = os.getuid() + 1
    monkeypatch.setattr(os, "getuid", lambda: stranger)

    assert state_dir() == Path(".runlane")


@pytest.mark.parametrize(
    ("document", "remedy"),
    [
        ({"timout": "1h"}, "did you mean `timeout`?"),
        ({"jobs": {"run": {"run": "approval", "need": []}}}, "did you mean `needs`?"),
        ({"jobs": {"a": {"run": "approval", "iff": "any"}}}, "did you mean `if`?"),
        ({"jobs": {"a": {"run": "approval", "config": {"mesage": "Go?"}}}}, "did you mean `message`?"),
        ({"inputs": {"id": {"type": "string", "defualt": "a"}}}, "did you mean `default`?"),
        ({"need": []}, "remove it"),
    ],
)
def test_unknown_field_suggests_the_nearest_at_its_level(document: dict[str, object], remedy: str) -> None:
    with pytest.raises(Invalid) as raised:
        parse_definition({"name": "n", "jobs": {"a": {"run": "approval"}}} | document)

    assert list(raised.value.fields.values()) == [f"No such field; {remedy}"]


def test_unknown_input_suggests_the_nearest() -> None:
    schema = {"properties": {"customer": {}}, "additionalProperties": False}

    assert "`customer`" in list_schema_errors(schema, {"costumer": 1}, "input")["input.costumer"]
