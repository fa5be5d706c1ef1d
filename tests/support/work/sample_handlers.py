"""Handlers for worker tests."""

import asyncio
import os
import signal
import time
from datetime import timedelta
from pathlib import Path
from typing import Literal
from uuid import UUID

from runlane_sdk import (
    ClaimLane,
    FollowUpOptions,
    HandlerContext,
    Payload,
    PermanentError,
    TransientError,
    WorkKind,
    handler,
)


class Script(Payload):
    """The action to perform. The handler logs its start and end to the file `log`."""

    do: Literal[
        "succeed",
        "block",
        "hang",
        "linger",
        "die",
        "fail_transiently",
        "fail_permanently",
        "follow",
        "invalid_follow_up",
        "start",
        "extend",
        "print",
    ]
    log: str
    gate: str = ""
    """A file to wait for while blocking the event loop."""


SCRIPT = WorkKind(name="script", payload=Script, max_attempts=2)
READ = WorkKind(name="read", payload=Script, queue=ClaimLane.EXTRACTION)
SHORT = WorkKind(name="short_script", payload=Script, timeout=timedelta(seconds=1))


async def run_script(context: HandlerContext[Script]) -> None:
    script = context.item.payload
    write_log(script, "begin", context.item.attempt)
    match script.do:
        case "block":
            wait_for(Path(script.gate))
        case "linger":
            context.progress("under way")
            await asyncio.sleep(3600)
        case "hang":
            await asyncio.sleep(3600)
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "fail_transiently":
            raise TransientError("the other side is busy")
        case "fail_permanently":
            context.use(tokens=7)
            raise PermanentError("there is no such thing", code="script.unknown")
        case "follow":
            following = Script(do="succeed", log=script.log)
            first = context.follow_up(SCRIPT, following)
            context.follow_up(SCRIPT, following, after=[first], options=FollowUpOptions(key="second"))
            context.use(tokens=5)
        case "invalid_follow_up":
            context.follow_up(SCRIPT, Script(do="succeed", log=script.log), after=[UUID(int=1)])
        case "print":
            print(context.item.id, end="")  # noqa: T201
        case "start":
            child = await asyncio.create_subprocess_exec("sleep", "3600")
            write_log(script, "child", child.pid)
            await asyncio.sleep(3600)
        case "extend":
            context.progress("half of it", 1, 2)
            held = await context.extend_lease(timedelta(minutes=30))
            write_log(script, "held", held)
            await asyncio.sleep(3600)
    write_log(script, "end", context.item.attempt)


def wait_for(gate: Path) -> None:
    while not gate.exists():
        time.sleep(0.01)


def write_log(script: Script, label: str, value: object) -> None:
    with Path(script.log).open("a") as log:
        log.write(f"{label} {value} {os.getpid()}\n")


HANDLERS = [handler(kind)(run_script) for kind in (SCRIPT, READ, SHORT)]
