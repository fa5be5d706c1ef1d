"""`Snooze`, with which a task asks to be called again later."""

from datetime import timedelta
from typing import Self

from runlane_sdk._values.durations import format_duration, parse_duration
from runlane_sdk.errors import InvalidInput, PermanentError, TransientError


class Snooze(TransientError):
    """Raise this in a task to be called again later, for example to poll. Waiting does not occupy a worker.

    A snooze does not count toward `max_attempts`. It declares that the current call had no side effects, and
    the call's follow-ups, writes and events are discarded.

    Args:
        delay: The time until the next call, such as `30s`. A `timedelta` is rounded up to at least a second.
        limit: How long the task may go on snoozing, counted from its first snooze. The task is called a last
            time at this deadline, and fails with `work.snooze_limit` if it snoozes again.
    """

    default_code = "work.snoozed"

    def __init__(self, delay: timedelta | str, limit: timedelta | str = "1d") -> None:
        super().__init__("The task asked to be called again later.", delay=_parse_snooze_time(delay))
        self.limit = _parse_snooze_time(limit)

    def __reduce__(self) -> tuple[type[Self], tuple[timedelta, timedelta]]:
        return type(self), (self.delay, self.limit)


class SnoozeLimitReached(PermanentError):
    """The failure of a task that raised `Snooze` although its `limit` had passed."""

    default_code = "work.snooze_limit"

    @classmethod
    def after(cls, limit: timedelta) -> Self:
        return cls(f"The task was still snoozing when its limit of {limit} had passed.")


def _parse_snooze_time(value: timedelta | str) -> timedelta:
    if isinstance(value, timedelta):
        value = max(value, timedelta(seconds=1))
    try:
        return parse_duration(format_duration(value))
    except InvalidInput as error:
        raise InvalidInput(f"Invalid Snooze: {error}", code="work.snooze") from None


def find_snooze(error: BaseException) -> Snooze | None:
    """Return an exception if it is a `Snooze`, or the shortest one of a group that has nothing else."""
    if isinstance(error, BaseExceptionGroup):
        snoozes = list(filter(None, map(find_snooze, error.exceptions)))
        return min(snoozes, key=lambda each: each.delay) if len(snoozes) == len(error.exceptions) else None
    return error if isinstance(error, Snooze) else None
