"""One cause gives one message, and only a lasting failure is confirmed."""

from dataclasses import replace
from itertools import combinations, product

from api.health.checks import HEALTH_CHECKS
from api.health.model import (
    CheckLevel,
    CheckResult,
    HealthCheck,
    Unhealthy,
    confirm,
    evaluate,
    list_failures,
)

NEEDS = {check.name: check.needs for check in HEALTH_CHECKS}


def list_causes(name: str) -> set[str]:
    return {name}.union(*map(list_causes, NEEDS[name]))


def simulate(name: str) -> HealthCheck[set[str]]:
    async def run(broken: set[str]) -> str:
        if list_causes(name) & broken:
            raise Unhealthy("Broken.")
        return "fine"

    return HealthCheck(name, run, NEEDS[name])


async def test_only_causes_fail_and_their_consequences_are_not_shown_as_healthy() -> None:
    for broken in (set(chosen) for size in range(3) for chosen in combinations(NEEDS, size)):
        results = await evaluate([simulate(name) for name in NEEDS], broken)

        assert list_failures(results).keys() == {
            name for name in broken if list_causes(name) & broken == {name}
        }
        for result in results:
            assert (result.level is CheckLevel.OK) == (not list_causes(result.name) & broken)


async def test_unexpected_error_fails_its_check_with_the_remedy() -> None:
    async def refuse(_: None) -> str:
        raise ConnectionRefusedError("Refused")

    results = await evaluate([HealthCheck("server", refuse, remedy="Start it.")], None)

    assert list_failures(results) == {"server": "Refused. Start it."}


def test_failure_is_confirmed_when_seen_twice_in_a_row_and_ends_at_once() -> None:
    result = CheckResult("server", CheckLevel.OK, "")
    for levels in product((CheckLevel.OK, CheckLevel.FAIL, CheckLevel.UNKNOWN), repeat=4):
        shown: list[CheckResult] = []
        for index, level in enumerate(levels):
            shown = confirm(shown, [replace(result, level=level)])

            assert bool(list_failures(shown)) == (levels[: index + 1][-2:] == (CheckLevel.FAIL,) * 2)
            assert (shown[0].level is CheckLevel.OK) == (level is CheckLevel.OK)
