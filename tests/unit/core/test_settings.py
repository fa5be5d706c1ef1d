"""The number of settings, their derived values, and the variable names used by the specification."""

import os
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import pytest

from runlane.core.errors import Invalid
from runlane.settings import Settings, describe_unknown_variables
from runlane.work.kinds import MAX_ATTEMPTS, AttemptLimits
from tests.support.cli import run_cli

ATTEMPTS, TIMEOUT = "PIPELINE_WORK_TRANSIENT_RETRY_MAX_ATTEMPTS", "PIPELINE_WORK_ITEM_TIMEOUT_SECS"

Load = Callable[..., Settings]


@pytest.fixture
def load(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Load:
    """Return a function that loads settings from the given variables and secret files."""
    for name in [name for name in os.environ if name.startswith(("RUNLANE_", "PIPELINE_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("RUNLANE_SECRETS_DIR", str(tmp_path))

    def read(files: dict[str, str] | None = None, **variables: str) -> Settings:
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        for name, value in (files or {}).items():
            (tmp_path / name.lower()).write_text(value)
        return Settings.load()

    return read


@pytest.mark.parametrize(
    ("scheme", "api_key", "uses_tls"),
    [("", "", False), ("", "k", True), ("https://", "", True), ("http://", "k", False)],
)
def test_temporal_api_key_implies_tls_unless_the_scheme_forbids_it(
    scheme: str, api_key: str, uses_tls: bool
) -> None:
    values = {"temporal_address": f"{scheme}temporal.test:7233", "temporal_api_key": api_key}
    config = Settings.model_validate(values).temporal

    assert (config.target, config.uses_tls) == ("temporal.test:7233", uses_tls)


def test_client_certificate_needs_tls(load: Load) -> None:
    with pytest.raises(Invalid, match="requires TLS"):
        load(RUNLANE_TEMPORAL_ADDRESS="http://temporal.test:7233", RUNLANE_TEMPORAL_TLS_CERT_FILE="a.pem")


@pytest.mark.parametrize(("value", "expected"), [("", (30, 0)), ("0", (0, 0)), ("5", (5, 5))])
def test_drain_timeout_has_a_default_for_each_kind_of_worker(
    load: Load, value: str, expected: tuple[int, int]
) -> None:
    settings = load(RUNLANE_DRAIN_TIMEOUT_S=value)

    assert (settings.queue_drain_s, settings.scan_drain_s) == expected


def test_empty_numbers_of_slots_count_as_unset(load: Load) -> None:
    settings = load(RUNLANE_WORK_SLOTS="", RUNLANE_WORK_ASYNC_SLOTS="")

    assert (settings.work_slots, settings.work_async_slots) == (None, None)


def test_work_items_get_three_attempts_by_default(load: Load) -> None:
    assert load().work_limits.max_attempts == MAX_ATTEMPTS == 3


def test_variables_of_the_specification_are_read(load: Load) -> None:
    settings = load(**{ATTEMPTS: "5", TIMEOUT: "900"})

    assert settings.work_limits == AttemptLimits(max_attempts=5, timeout=timedelta(minutes=15))


def test_variable_takes_precedence_over_secret_file(load: Load) -> None:
    settings = load({"RUNLANE_WORK_SLOTS": "4", "RUNLANE_LLM_MODEL": "file"}, RUNLANE_WORK_SLOTS="9")

    assert (settings.work_slots, settings.llm_model) == (9, "file")


@pytest.mark.parametrize("value", ["0", "21", "many", "2.5"])
def test_invalid_max_attempts_is_rejected(load: Load, value: str) -> None:
    with pytest.raises(Invalid, match=ATTEMPTS):
        load(**{ATTEMPTS: value})


@pytest.mark.parametrize("value", ["0", "-5", "nan", "inf", "604801"])
def test_invalid_timeout_is_rejected(load: Load, value: str) -> None:
    with pytest.raises(Invalid, match=TIMEOUT):
        load(**{TIMEOUT: value})


def test_unknown_variables_are_reported_with_a_remedy(load: Load) -> None:
    load(RUNLANE_REDIS_ULR="x", RUNLANE_WORK_TIMEOUT="9", RUNLANE_PROFILE="x", RUNLANE_WORK_SLOTS="2")

    assert describe_unknown_variables() == [
        "RUNLANE_REDIS_ULR is ignored because it is not a setting. Did you mean RUNLANE_REDIS_URL?",
        "RUNLANE_WORK_TIMEOUT is ignored because it is not a setting. See .env.example for the settings.",
    ]


def test_process_warns_about_unknown_variables_at_startup(tmp_path: Path) -> None:
    result = run_cli("admin", "migrate", cwd=tmp_path, env={"RUNLANE_DATABASE_ULR": "x"})

    assert "warning: RUNLANE_DATABASE_ULR is ignored" in result.err
