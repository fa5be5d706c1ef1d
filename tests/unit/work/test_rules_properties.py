"""Property tests for error classification, retry delays, payloads and follow-ups."""

import json
from datetime import timedelta
from uuid import UUID

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from runlane.core.errors import Invalid
from runlane.work.registry import validate_payload
from runlane.work.retry_backoff import BASE_DELAY, MAX_DELAY, retry_delay
from runlane.work.states import WORK_ITEMS, WorkStatus, WorkVerb
from runlane_sdk import FollowUp, FollowUpOptions, Payload, WorkKind
from runlane_sdk._transport.failures import MAX_REQUESTED_DELAY, classify
from runlane_sdk.effects import AttemptEffects

PHRASES = st.sampled_from(
    [
        *("read or write conflict", "transaction can be retried", "temporarily unavailable"),
        *("timeout", "timed out", "rate limit", "too many requests", "connection reset", "broken pipe"),
        *("StorageError::Conflict", "StorageError::ConnectionError", "PipelineError::LeaseConflict"),
    ]
)
"""Source: work queue specification, "Retry with Exponential Backoff"."""

WORD = st.characters(categories=["L", "N"]) | st.just("_")
SEPARATORS = st.sampled_from(["", " ", "\n", "(", '"', "[E7] ", "... ", "– "])
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=5), inner, max_size=4),
    max_leaves=12,
)


class Anything(Payload):
    value: object
    note: str = "none"


class Letter(Payload):
    to: str


ANYTHING = WorkKind(name="anything", payload=Anything)
SEND = WorkKind(name="send_letter", payload=Letter)


@given(PHRASES, SEPARATORS, SEPARATORS, st.booleans())
def test_specified_phrase_is_transient_as_whole_words(
    phrase: str, before: str, behind: str, is_upper: bool
) -> None:
    text = f"{before}{phrase.upper() if is_upper else phrase}{behind[::-1]}"

    assert classify(RuntimeError(text)).is_transient


@given(PHRASES, st.text(WORD, max_size=5), st.text(WORD, max_size=5))
def test_phrase_inside_a_longer_word_is_ignored(phrase: str, before: str, behind: str) -> None:
    assume(before or behind)
    assume(not (phrase == "rate limit" and not before and behind.lower() in ("ed", "ing", "s")))

    assert not classify(RuntimeError(f"{before}{phrase}{behind}")).is_transient


@pytest.mark.ci
@given(PHRASES, st.sampled_from([ValueError, TypeError, KeyError, AssertionError]), st.text(max_size=20))
def test_phrase_in_a_programming_error_is_ignored(phrase: str, kind: type[Exception], text: str) -> None:
    assert not classify(kind(f"{text} {phrase}")).is_transient


@pytest.mark.ci
@given(st.text(max_size=200), st.booleans())
def test_classification_is_deterministic_for_any_message(text: str, is_wrapped: bool) -> None:
    error: BaseException = RuntimeError(text)
    if is_wrapped:
        error = BaseExceptionGroup("all", [error])

    assert classify(error) == classify(error)


@given(st.integers(1, 10**9), st.text(max_size=40), st.timedeltas(timedelta(0), timedelta(days=30)))
def test_retry_delay_stays_within_its_bounds(failures: int, seed: str, requested: timedelta) -> None:
    documented = min(BASE_DELAY * 2 ** min(failures - 1, 30), MAX_DELAY)

    delay, longer = retry_delay(failures, seed), retry_delay(failures, seed, requested)

    assert 0.8 * documented <= delay <= documented
    assert longer == max(delay, min(requested, MAX_REQUESTED_DELAY))


@given(st.lists(st.sampled_from(list(WorkVerb)), max_size=30))
def test_only_a_manual_retry_leaves_an_ended_status(
    verbs: list[WorkVerb],
) -> None:
    status = WORK_ITEMS.initial
    for verb in verbs:
        if status not in WORK_ITEMS.source_statuses(verb):
            continue
        assert status not in WORK_ITEMS.terminal
        assert status is not WorkStatus.FAILED or verb is WorkVerb.RESET
        status = WORK_ITEMS.advance(status, verb)


@given(JSON, st.none() | st.text())
def test_payload_is_stored_unchanged_or_rejected(value: object, note: str | None) -> None:
    payload = {"value": value} if note is None else {"value": value, "note": note}
    if not is_storable(payload):
        with pytest.raises(Invalid, match="Invalid payload for anything"):
            validate_payload(ANYTHING, payload)
        return

    checked = validate_payload(ANYTHING, payload)

    assert json.loads(checked) == payload
    assert validate_payload(ANYTHING, dict(reversed(payload.items()))) == checked
    assert ANYTHING.parse(checked) == Anything.model_validate(payload)


def is_storable(value: object) -> bool:
    """Return whether the value is free of NUL, lone surrogates, non-finite numbers and huge integers."""
    match value:
        case int():
            return -(2**63) <= value < 2**63
        case str():
            return "\x00" not in value and not any("\ud800" <= element <= "\udfff" for element in value)
        case float():
            return value - value == 0
        case dict():
            return all(is_storable(key) and is_storable(element) for key, element in value.items())
        case list():
            return all(map(is_storable, value))
        case _:
            return True


@given(st.lists(st.lists(st.integers(0, 30), max_size=4, unique=True), max_size=12))
def test_follow_ups_depend_only_on_earlier_follow_ups(dependency_lists: list[list[int]]) -> None:
    effects = AttemptEffects()
    for indexes in dependency_lists:
        earlier = effects.follow_ups
        after: list[FollowUp | UUID] = [earlier[n] if n < len(earlier) else UUID(int=n) for n in indexes]
        effects.follow_up(SEND, Letter(to="x"), after, FollowUpOptions())

    for index, follow_up in enumerate(effects.follow_ups):
        assert follow_up.index == index
        assert all(element.index < index for element in follow_up.after if isinstance(element, FollowUp))


@pytest.mark.parametrize("depth", [16, 17, 300, 2_000])
def test_payload_nesting_is_limited_to_sixteen_levels(depth: int) -> None:
    value: object = 1
    for _ in range(depth - 1):  # the payload itself is the first level
        value = [value]

    if depth == 16:
        assert validate_payload(ANYTHING, {"value": value})
        return
    with pytest.raises(Invalid, match="Invalid payload") as raised:
        validate_payload(ANYTHING, {"value": value})
    assert "nested deeper than 16" in raised.value.describe()


def test_every_oversized_integer_is_reported_with_its_path() -> None:
    with pytest.raises(Invalid) as raised:
        validate_payload(ANYTHING, {"value": {"a": [1, 2**63], "b": 10**400}})

    message = "Integers must fit in 64 bits."
    assert raised.value.fields == {"value.a.1": message, "value.b": message}
