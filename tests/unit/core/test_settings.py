"""Settings that also accept the variable name used by the specification."""

import os
import subprocess
import sys
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from runlane.core.errors import Invalid
from runlane.local.doctor.host import check_machine
from runlane.local.doctor.results import CheckLevel
from runlane.settings import ALIASES, Settings, alias_conflicts, unknown_variables
from runlane.work.kinds import MAX_ATTEMPTS, AttemptLimits

ATTEMPTS, ATTEMPTS_ALIAS = "RUNLANE_WORK_MAX_ATTEMPTS", "PIPELINE_WORK_TRANSIENT_RETRY_MAX_ATTEMPTS"
TIMEOUT, TIMEOUT_ALIAS = "RUNLANE_WORK_ITEM_TIMEOUT_S", "PIPELINE_WORK_ITEM_TIMEOUT_SECS"

Load = Callable[..., Settings]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Load:
    """Return a function that loads settings from the given variables and secret files."""
    for name in (ATTEMPTS, ATTEMPTS_ALIAS, TIMEOUT, TIMEOUT_ALIAS):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("RUNLANE_SECRETS_DIR", str(tmp_path))

    def read(files: dict[str, str] | None = None, **variables: str) -> Settings:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        for name, value in (files or {}).items():
            (tmp_path / name.lower()).write_text(value)
        return Settings.load()

    return read


def test_work_items_get_three_attempts_by_default(load: Load) -> None:
    assert load().work_limits.max_attempts == MAX_ATTEMPTS == 3


def test_aliases_are_read(load: Load) -> None:
    settings = load(**{ATTEMPTS_ALIAS: "5", TIMEOUT_ALIAS: "900"})

    assert settings.work_limits == AttemptLimits(max_attempts=5, timeout=timedelta(minutes=15))
    assert alias_conflicts(settings) == []
    assert set(ALIASES.values()) == {ATTEMPTS_ALIAS, TIMEOUT_ALIAS}


def test_conflicting_alias_is_ignored_with_a_doctor_warning(load: Load) -> None:
    settings = load(**{TIMEOUT: "60", TIMEOUT_ALIAS: "900"})

    warning = f"{TIMEOUT_ALIAS}=900 is ignored because {TIMEOUT}=60 takes precedence. Unset one of them."
    assert settings.work_limits.timeout == timedelta(minutes=1)
    assert alias_conflicts(settings) == [warning]
    assert [check.detail for check in check_machine(settings) if check.level is CheckLevel.WARN][
        -1
    ] == warning


def test_secret_file_takes_precedence_over_alias(load: Load) -> None:
    settings = load({ATTEMPTS: "4"}, **{ATTEMPTS_ALIAS: "9"})

    assert settings.work_max_attempts == 4
    assert len(alias_conflicts(settings)) == 1


@pytest.mark.parametrize("same", ["60", "60.0", " 60 ", ""])
def test_alias_with_an_equal_value_is_not_a_conflict(load: Load, same: str) -> None:
    assert alias_conflicts(load(**{TIMEOUT: "60", TIMEOUT_ALIAS: same})) == []


def test_empty_alias_is_ignored(load: Load) -> None:
    assert load(**{ATTEMPTS_ALIAS: ""}).work_max_attempts == MAX_ATTEMPTS


@pytest.mark.parametrize("value", ["0", "21", "many", "2.5"])
def test_invalid_max_attempts_is_rejected_under_either_name(load: Load, value: str) -> None:
    for name in (ATTEMPTS_ALIAS, ATTEMPTS):
        with pytest.raises(Invalid, match=ATTEMPTS):
            load(**{name: value})


@pytest.mark.parametrize("value", ["0", "-5", "nan", "inf", "604801"])
def test_invalid_timeout_is_rejected(load: Load, value: str) -> None:
    with pytest.raises(Invalid, match=TIMEOUT):
        load(**{TIMEOUT: value})


def test_aliases_are_not_reported_as_unknown_variables() -> None:
    assert unknown_variables({ATTEMPTS: "3", TIMEOUT_ALIAS: "9", "RUNLANE_WORK_TIMEOUT": "9"}) == [
        "RUNLANE_WORK_TIMEOUT"
    ]


def test_process_warns_about_alias_conflicts_at_startup(tmp_path: Path) -> None:
    start = "from runlane.cli.commands.processes import _load; _load()"
    environment = {TIMEOUT: "60", TIMEOUT_ALIAS: "900", "PATH": os.environ["PATH"]}

    done = subprocess.run(
        [sys.executable, "-c", start],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )

    assert f"warning: {TIMEOUT_ALIAS}=900 is ignored because {TIMEOUT}=60 takes precedence." in done.stderr
