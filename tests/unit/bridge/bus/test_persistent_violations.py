"""The end-of-test check waits out temporary violations and reports persistent ones."""

from tests.e2e.installation import remaining_problems


async def test_temporary_violation_is_not_reported() -> None:
    results = iter([["1 unpublished events"], ["1 unpublished events"], []])

    async def check() -> list[str]:
        return next(results)

    assert await remaining_problems(check, 60) == []


async def test_persistent_violation_is_reported() -> None:
    async def check() -> list[str]:
        return ["1 staged results"]

    assert await remaining_problems(check, 0) == ["1 staged results"]
