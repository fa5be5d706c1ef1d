"""Misbehaving handlers. Installed as a standalone package, so this module cannot import test code."""

import asyncio
import gc
import multiprocessing
import os
import time
from pathlib import Path

from runlane.work import FollowUpOptions, HandlerContext, KindRegistry, Payload, WorkKind, handler
from runlane.work.runner.ipc import frame

GARBAGE = {
    "no_frame": b"this is no frame",
    "no_json": frame(b"\xff{"),
    "invalid_message": frame(b'{"type": "extend", "duration_s": 1e300}'),
    "unexpected_message": frame(b'{"type": "ready"}'),
}


class Deed(Payload):
    """The action to perform, the log file to write to, and a gate file to wait for."""

    do: str
    log: str
    gate: str


DEED = WorkKind(name="script", payload=Deed, max_attempts=1)


@handler(DEED)
async def do(context: HandlerContext[Deed]) -> None:
    deed = context.item.payload
    note(deed, "begin", context.item.attempt)
    match deed.do:
        case "block":
            wait_for(Path(deed.gate))
        case "print":
            print("handler output")  # noqa: T201
        case "orphan" | "orphan_and_block" | "orphan_without_environment":
            env = {"PATH": os.environ["PATH"]} if deed.do == "orphan_without_environment" else None
            script = 'sleep 600 & echo "orphan $!" >> "$0"'
            shell = await asyncio.create_subprocess_exec(
                "sh", "-c", script, deed.log, env=env, start_new_session=True
            )
            await shell.wait()
            if deed.do == "orphan_and_block":
                wait_for(Path(deed.gate))
        case "terminate":
            forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
            forked.start()
            forked.terminate()
            forked.join()
        case "mistyped_follow_up":
            context.use(tokens=3)
            # deliberate
            context.follow_up(DEED, deed, options=FollowUpOptions(priority=10 / 2))  # type: ignore[arg-type]
        case name if name in GARBAGE:
            (channel,) = (each for each in gc.get_objects() if type(each).__name__ == "Channel")
            os.write(channel._writer.fileno(), GARBAGE[name])
            await asyncio.sleep(600)


def wait_for(gate: Path) -> None:
    while not gate.exists():
        time.sleep(0.01)


def note(deed: Deed, what: str, value: object) -> None:
    with Path(deed.log).open("a") as log:
        log.write(f"{what} {value} {os.getpid()}\n")


def register(registry: KindRegistry) -> None:
    registry.declare(DEED)
    registry.add(do)
