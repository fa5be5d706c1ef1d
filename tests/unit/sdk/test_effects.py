"""Validation and buffering of a handler's usage and follow-ups."""

from datetime import timedelta
from uuid import UUID

import pytest

from runlane_sdk import FollowUp, FollowUpOptions, InvalidInput, Payload, WorkKind
from runlane_sdk.effects import MAX_AMOUNT, MAX_DEPENDENCIES, MAX_FOLLOW_UPS, AttemptEffects

OTHER = UUID(int=1)
PLAIN = FollowUpOptions()


class Letter(Payload):
    to: str


SEND = WorkKind(name="send_letter", payload=Letter)


@pytest.fixture
def effects() -> AttemptEffects:
    return AttemptEffects()


def add_follow_up(
    effects: AttemptEffects, *after: FollowUp | UUID, options: FollowUpOptions = PLAIN, to: str = "x"
) -> FollowUp:
    return effects.follow_up(SEND, Letter(to=to), after, options)


def follow_up_error(
    effects: AttemptEffects, *after: FollowUp | UUID, options: FollowUpOptions = PLAIN, to: str = "x"
) -> InvalidInput:
    before = effects.follow_ups
    with pytest.raises(InvalidInput) as raised:
        add_follow_up(effects, *after, options=options, to=to)
    assert effects.follow_ups == before
    return raised.value


def test_amounts_add_up_by_name(effects: AttemptEffects) -> None:
    effects.use(tokens=800, seconds=0.5)
    effects.use(tokens=12)

    assert effects.usage == {"tokens": 812, "seconds": 0.5}


@pytest.mark.parametrize(
    "amounts",
    [
        *({"tokens": -1}, {"tokens": float("nan")}, {"tokens": float("inf")}, {"tokens": 10**400}),
        *(
            {"tokens": True},
            {"tokens": "many"},
            {"Tokens": 1},
            {"x" * 65: 1},
            {f"n{n}": 1 for n in range(60)},
        ),
    ],
    ids=["negative", "nan", "infinite", "huge", "bool", "text", "capital", "long_name", "many_names"],
)
def test_invalid_amount_rejects_the_whole_call(effects: AttemptEffects, amounts: dict[str, float]) -> None:
    effects.use(tokens=5)

    with pytest.raises(InvalidInput) as raised:
        effects.use(calls=1, **amounts)

    assert raised.value.code == "work.usage"
    assert effects.usage == {"tokens": 5}


def test_usage_total_cannot_exceed_the_maximum(effects: AttemptEffects) -> None:
    effects.use(tokens=MAX_AMOUNT)

    with pytest.raises(InvalidInput):
        effects.use(tokens=1)

    assert effects.usage == {"tokens": MAX_AMOUNT}


def test_follow_ups_keep_their_order_and_dependencies(effects: AttemptEffects) -> None:
    first = add_follow_up(effects)
    second = add_follow_up(effects, first, OTHER)

    assert effects.follow_ups == (first, second)
    assert (first.index, second.index) == (0, 1)
    assert second.after == (first, OTHER)


def test_follow_up_cannot_depend_on_another_attempts_follow_up(effects: AttemptEffects) -> None:
    other = add_follow_up(AttemptEffects())
    add_follow_up(effects)

    error = follow_up_error(effects, other)

    assert (error.code, set(error.fields)) == ("work.follow_up", {"after"})


@pytest.mark.parametrize(
    ("options", "field"),
    [
        (FollowUpOptions(key=""), "key"),
        (FollowUpOptions(key="x" * 256), "key"),
        (FollowUpOptions(key="a\x00"), "key"),
        (FollowUpOptions(label=""), "label"),
        (FollowUpOptions(label="scan\n"), "label"),
        (FollowUpOptions(priority=1_001), "priority"),
        (FollowUpOptions(delay=timedelta(seconds=-1)), "delay"),
        (FollowUpOptions(delay=timedelta(days=400)), "delay"),
    ],
)
def test_invalid_follow_up_option_is_rejected(
    effects: AttemptEffects, options: FollowUpOptions, field: str
) -> None:
    assert set(follow_up_error(effects, options=options).fields) == {field}


@pytest.mark.ci
def test_follow_up_count_size_and_dependencies_are_limited(effects: AttemptEffects) -> None:
    assert set(follow_up_error(effects, *(UUID(int=n) for n in range(MAX_DEPENDENCIES + 1))).fields) == {
        "after"
    }

    large = AttemptEffects()
    for _ in range(32):
        add_follow_up(large, to="x" * (256 * 1024 - 100))
    assert set(follow_up_error(large, to="x" * 256 * 100).fields) == {"payload"}

    for _ in range(MAX_FOLLOW_UPS):
        add_follow_up(effects)
    assert set(follow_up_error(effects).fields) == {""}
