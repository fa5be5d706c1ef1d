"""Waiting for a work item: until it has ended, or only a person can bring it on."""

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from runlane.cli.answers import Json, objects_in
from runlane.cli.errors import ExitCode
from runlane.work.states import WorkStatus

LOOK_S: Final = 0.5

_EXIT_CODES: Final[Mapping[object, ExitCode]] = {
    WorkStatus.DONE: ExitCode.OK,
    WorkStatus.FAILED: ExitCode.RUN_FAILED,
    WorkStatus.CANCELLED: ExitCode.RUN_CANCELLED,
}


@dataclass(frozen=True, slots=True)
class Waited:
    """The item as it was last seen, and what is to be said of it."""

    item: Json
    sentence: str
    exit_code: ExitCode


def wait_for_item(read: Callable[[], Json], timeout_s: float | None) -> Waited:
    """Reads an item again and again. One behind a barrier has the exit code of that barrier."""
    deadline = time.monotonic() + (math.inf if timeout_s is None else timeout_s)
    while (waited := _judge(read())).exit_code is ExitCode.TIMED_OUT and time.monotonic() < deadline:
        time.sleep(LOOK_S)
    return waited


def _judge(item: Json) -> Waited:
    status = item["status"]
    barriers = [each for each in objects_in(item, "blocked_by") if _EXIT_CODES.get(each["status"])]
    if status == WorkStatus.PENDING and barriers:
        first = barriers[0]
        sentence = f"item {item['id']} is held up by {first['kind']} {first['id']}: {first['status']}"
        return Waited(item, sentence, _EXIT_CODES[first["status"]])
    return Waited(item, f"item {item['id']}: {status}", _EXIT_CODES.get(status, ExitCode.TIMED_OUT))
