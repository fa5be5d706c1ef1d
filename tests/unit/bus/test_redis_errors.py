"""Faults at rest: what other processes are still mending is waited for, what stays wrong is told."""

from tests.e2e.installation import lasting


async def test_event_that_comes_at_rest_is_no_fault_once_it_is_published() -> None:
    looks = iter([["1 unpublished events"], ["1 unpublished events"], []])

    async def look() -> list[str]:
        return next(looks)

    assert await lasting(look, 60) == []


async def test_fault_that_stays_is_told() -> None:
    async def look() -> list[str]:
        return ["1 staged results"]

    assert await lasting(look, 0) == ["1 staged results"]
