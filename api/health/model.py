"""The rules by which checks become messages. This module does no I/O."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final
from uuid import UUID

CHECK_TIMEOUT_S: Final = 10.0
MAX_CHECK_S: Final = 30.0
"""The limit of a whole check. Compose's S3 server delays uploads for about 20 s after it starts."""


class CheckLevel(StrEnum):
    OK = "ok"
    WARN = "warn"
    """Functional, but with reduced speed, fairness or safety."""
    FAIL = "fail"
    UNKNOWN = "unknown"
    """Not checked, because something that the check needs has failed or is too busy."""


@dataclass(frozen=True, slots=True)
class WorkspaceProblem:
    """Work of one workspace that does not get done, although the installation works."""

    workspace_id: UUID
    workspace: str
    subject: str
    """Where to look, as the subject of an event, such as `schedule/ID`."""
    summary: str
    """What does not get done. It quotes no error, and stays the same while the problem lasts."""
    detail: str
    """The last error, the last success and a remedy."""
    permission: str
    """What a member needs to see it on the overview."""

    @property
    def key(self) -> tuple[UUID, str]:
        return self.workspace_id, self.summary

    def describe(self) -> str:
        return f"{self.summary}: {self.detail}"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of one diagnostic check, which `runlane doctor` prints as one line."""

    name: str
    level: CheckLevel
    detail: str
    problems: tuple[WorkspaceProblem, ...] = ()


class Unhealthy(Exception):
    """A check has found a problem. The message gives its cause and a remedy."""


class Inconclusive(Exception):
    """A check cannot tell, because a server is busy or a process that it needs has stopped."""


class WorkspacesUnhealthy(Exception):
    """Some workspaces have problems of their own. For the installation, that is only a warning."""

    def __init__(self, problems: Sequence[WorkspaceProblem]) -> None:
        super().__init__("\n".join(f"Workspace {each.workspace}: {each.describe()}" for each in problems))
        self.problems = tuple(problems)


@dataclass(frozen=True, slots=True)
class HealthCheck[ContextT]:
    name: str
    run: Callable[[ContextT], Awaitable[str]]
    """Describes the healthy state, or raises."""
    needs: tuple[str, ...] = ()
    """Earlier checks whose failure would make this one fail too."""
    remedy: str = "Run `runlane doctor` and read the API's log."
    """For an error other than `Unhealthy`, such as a refused connection."""


async def evaluate[ContextT](checks: Sequence[HealthCheck[ContextT]], context: ContextT) -> list[CheckResult]:
    """Run checks concurrently, each after those that it needs, so that one cause fails only one check."""

    async def run(check: HealthCheck[ContextT]) -> CheckResult:
        for needed in [await tasks[name] for name in check.needs]:
            if needed.level is CheckLevel.UNKNOWN:
                return replace(needed, name=check.name)
            if needed.level is CheckLevel.FAIL:
                return CheckResult(check.name, CheckLevel.UNKNOWN, f"Not checked until {needed.name} works.")
        try:
            async with asyncio.timeout(MAX_CHECK_S):
                return CheckResult(check.name, CheckLevel.OK, await check.run(context))
        except Unhealthy as problem:
            return CheckResult(check.name, CheckLevel.FAIL, str(problem))
        except WorkspacesUnhealthy as found:
            return CheckResult(check.name, CheckLevel.WARN, str(found), found.problems)
        except Inconclusive as reason:
            return CheckResult(check.name, CheckLevel.UNKNOWN, str(reason))
        except Exception as error:  # noqa: BLE001  # Each client library has its own errors.
            return CheckResult(check.name, CheckLevel.FAIL, f"{describe_error(error)} {check.remedy}")

    tasks = {check.name: asyncio.create_task(run(check)) for check in checks}
    return await asyncio.gather(*tasks.values())


def confirm(previous: Sequence[CheckResult], current: Sequence[CheckResult]) -> list[CheckResult]:
    """Reduce a failure to a warning until it is seen twice in a row, so that a restart alerts nobody."""
    seen = {
        each.name
        for each in previous
        if each.level in (CheckLevel.WARN, CheckLevel.FAIL) and not each.problems
    }
    return [
        replace(each, level=CheckLevel.WARN)
        if each.level is CheckLevel.FAIL and each.name not in seen
        else each
        for each in current
    ]


def describe_error(error: Exception) -> str:
    """Describe an error in one sentence, even if it has no message of its own, as with timeouts."""
    fallback = (
        "The server did not respond in time" if isinstance(error, TimeoutError) else type(error).__name__
    )
    return f"{str(error).strip().rstrip('.') or fallback}."


def list_failures(results: Sequence[CheckResult]) -> dict[str, str]:
    """Return the message of each failed check, by name."""
    return {each.name: each.detail for each in results if each.level is CheckLevel.FAIL}
