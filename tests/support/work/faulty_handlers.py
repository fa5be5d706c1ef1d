"""Handlers that do what a worker does not expect. Imported by its children, from a folder of its own."""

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
    "no_word": frame(b'{"say": "extend", "duration_s": 1e300}'),
    "out_of_turn": frame(b'{"say": "ready"}'),
}


class Deed(Payload):
    """What the handler is to do, where it notes things, and the file that it may wait for."""

    do: str
    log: str
    gate: str


DEED = WorkKind(name="deed", payload=Deed, max_attempts=1)


@handler(DEED)
async def do(context: HandlerContext[Deed]) -> None:
    deed = context.item.payload
    note(deed, "begin", context.item.attempt)
    match deed.do:
        case "block":
            wait_for(Path(deed.gate))
        case "print":
            print("a word of the handler")  # noqa: T201
        case "stray" | "stray_and_block" | "stray_without_environment":
            env = {"PATH": os.environ["PATH"]} if deed.do == "stray_without_environment" else None
            script = 'sleep 600 & echo "stray $!" >> "$0"'
            shell = await asyncio.create_subprocess_exec(
                "sh", "-c", script, deed.log, env=env, start_new_session=True
            )
            await shell.wait()
            if deed.do == "stray_and_block":
                wait_for(Path(deed.gate))
        case "terminate":
            forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
            forked.start()
            forked.terminate()
            forked.join()
        case "follow_by_halves":
            context.use(tokens=3)
            context.follow_up(DEED, deed, options=FollowUpOptions(priority=10 / 2))  # type: ignore[arg-type]  # the mischief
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
