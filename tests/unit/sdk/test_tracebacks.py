"""A failure keeps the traceback that Python would print."""

import traceback
from collections.abc import Callable

import pytest

from runlane.registry.inspection.outcome import summarize_error
from runlane.work.model import clean_error
from runlane.work.runner.in_flight import describe_failure
from runlane_sdk._transport.protocol import build_failure
from runlane_sdk._transport.tracebacks import format_traceback
from tests.support.paths import ROOT

ROW: dict[str, str] = {}


def catch(function: Callable[[], object]) -> Exception:
    try:
        function()
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError


def store(function: Callable[[], object]) -> str:
    return clean_error(describe_failure(build_failure(catch(function))))


def with_cause(inner: Callable[[], object] = lambda: ROW["sku"]) -> None:
    raise ValueError("bad export") from catch(inner)


def with_context() -> None:
    try:
        ROW["sku"]
    finally:
        int("one")


def without_context() -> None:
    try:
        ROW["sku"]
    except KeyError:
        raise ValueError("bad export") from None


def with_members_and_note() -> None:
    group = ExceptionGroup("two", [catch(with_cause), catch(with_context)])
    group.add_note("Invoice 7")
    raise group


def descend(depth: int) -> object:
    if not depth:
        return ROW["sku"]
    if depth % 2:  # Python would collapse equal lines.
        return descend(depth - 1)
    return descend(depth - 1)


def wrap(depth: int) -> object:
    return with_cause(lambda: wrap(depth - 1)) if depth else ROW["sku"]  # type: ignore[func-returns-value]


@pytest.mark.parametrize("function", [with_cause, with_context, without_context, with_members_and_note])
def test_traceback_is_pythons(function: Callable[[], None], monkeypatch: pytest.MonkeyPatch) -> None:
    error = catch(function)
    printed = "".join(traceback.format_exception(error)).rstrip()
    monkeypatch.setattr("sys.path", [str(ROOT)])

    assert format_traceback(error) == printed.replace(f"{ROOT}/", "")


def test_stored_error_begins_with_its_message_and_names_the_line() -> None:
    stored = store(with_cause)

    assert summarize_error(stored) == "ValueError: bad export"
    assert 'test_tracebacks.py", line ' in stored
    assert 'ROW["sku"]' in stored


@pytest.mark.parametrize("function", [lambda: with_cause(lambda: descend(300)), lambda: wrap(100)])
def test_long_traceback_keeps_both_ends_and_marks_the_gap(function: Callable[[], None]) -> None:
    stored = store(function)

    assert "KeyError: 'sku'" in stored
    assert "left out]" in stored
    assert stored.endswith("ValueError: bad export")


def test_credentials_are_masked_in_causes_and_source_lines() -> None:
    def connect() -> None:
        raise ConnectionError("postgresql://shop:hunter2hunter2@db/shop is down")

    stored = store(lambda: with_cause(connect))

    assert "hunter2" not in stored
    assert stored.count("is down") == 2
