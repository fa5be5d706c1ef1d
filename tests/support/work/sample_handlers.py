"""Handlers for worker tests. Installed as a standalone package, so this module cannot import test code."""

import asyncio
import os
import signal
import time
from datetime import timedelta
from pathlib import Path
from typing import Literal
from uuid import UUID

from runlane.work import (
    ClaimLane,
    FollowUpOptions,
    HandlerContext,
    KindRegistry,
    Payload,
    PermanentError,
    TransientError,
    WorkKind,
    handler,
)


class Deed(Payload):
    """The action to perform. The handler logs its start and end to the file `log`."""

    do: Literal[
        "succeed", "block", "hang", "linger", "die", "fail_transiently", "fail_permanently", "follow", "invalid_follow_up", "start", "extend"
    ]
    log: str
    gate: str = ""
    """A file to wait for while blocking the event loop."""


DEED = WorkKind(name="script", payload=Deed, max_attempts=2)
READ = WorkKind(name="read", payload=Deed, lane=ClaimLane.EXTRACTION)
SHORT = WorkKind(name="short_script", payload=Deed, timeout=timedelta(seconds=1))


async def do(context: HandlerContext[Deed]) -> None:
    deed = context.item.payload
    note(deed, "begin", context.item.attempt)
    match deed.do:
        case "block":
            wait_for(Path(deed.gate))
        case "linger":
            await context.progress("under way")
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
            following = Deed(do="succeed", log=deed.log)
            first = context.follow_up(DEED, following)
            context.follow_up(DEED, following, after=[first], options=FollowUpOptions(key="second"))
            context.use(tokens=5)
        case "invalid_follow_up":
            context.follow_up(DEED, Deed(do="succeed", log=deed.log), after=[UUID(int=1)])
        case "start":
            child = await asyncio.create_subprocess_exec("sleep", "3600")
            note(deed, "child", child.pid)
            await asyncio.sleep(3600)
        case "extend":
            await context.progress("half of it", 1, 2)
            held = await context.extend_lease(timedelta(minutes=30))
            note(deed, "held", held)
            await asyncio.sleep(3600)
    note(deed, "end", context.item.attempt)


def wait_for(gate: Path) -> None:
    while not gate.exists():
        time.sleep(0.01)


def note(deed: Deed, what: str, value: object) -> None:
    with Path(deed.log).open("a") as log:
        log.write(f"{what} {value} {os.getpid()}\n")


def register(registry: KindRegistry) -> None:
    for kind in (DEED, READ, SHORT):
        registry.declare(kind)
        registry.add(handler(kind)(do))
