"""The rule that tells a lost route from hosts that were switched off."""

from uuid import UUID, uuid4

import pytest

from runlane.inventory.findings.silence import TargetReach, find_silent


def target(name: str, *silent: str, answers: bool = False, network: UUID | None = None) -> TargetReach:
    return TargetReach(uuid4(), name, network, answers, silent)


ONE, TWO = "10.0.0.1", "10.0.0.2"
LIVE = target("live", answers=True)


@pytest.mark.parametrize(
    ("reaches", "silent"),
    [
        ([target("a", ONE, TWO), LIVE], ["a"]),
        ([target("a", ONE, TWO, answers=True)], []),
        ([target("a", ONE)], []),
        ([target("a", ONE, "2001:db8::1")], []),
        ([target("a", ONE), target("b", ONE)], []),
        ([target("a", ONE), target("b", TWO), target("empty")], ["a", "b"]),
        ([target("a", ONE), target("b", TWO), LIVE], []),
        ([target("a", ONE), target("b", TWO), target("c", answers=True, network=UUID(int=1))], ["a", "b"]),
    ],
)
def test_only_several_addresses_without_any_answer_are_silent(
    reaches: list[TargetReach], silent: list[str]
) -> None:
    assert [each.value for each in find_silent(reaches)] == silent
