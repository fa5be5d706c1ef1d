"""Misbehaving handlers."""

import asyncio
import gc
import multiprocessing
import os
import time
from pathlib import Path

from runlane_sdk import FollowUpOptions, HandlerContext, Payload, WorkKind, handler
from runlane_sdk._transport.protocol import frame

GARBAGE = {
    "no_frame": b"this is no frame",
    "no_json": frame(b"\xff{"),
    "invalid_message": frame(b'{"type": "extend", "id": 1, "duration_s": 1e300}'),
    "unexpected_message": frame(b'{"type": "ready"}'),
}


class Script(Payload):
    """The action to perform, the log file to write to, and a gate file to wait for."""

    do: str
    log: str
    gate: str


SCRIPT = WorkKind(name="script", payload=Script, max_attempts=1)


@handler(SCRIPT)
async def run_script(context: HandlerContext[Script]) -> None:
    script = context.item.payload
    write_log(script, "begin", context.item.attempt)
    match script.do:
        case "block":
            wait_for(Path(script.gate))
        case "orphan" | "orphan_and_block" | "orphan_without_environment":
            env = {"PATH": os.environ["PATH"]} if script.do == "orphan_without_environment" else None
            command = 'sleep 600 & echo "orphan $!" >> "$0"'
            shell = await asyncio.create_subprocess_exec(
                "sh", "-c", command, script.log, env=env, start_new_session=True
            )
            await shell.wait()
            if script.do == "orphan_and_block":
                wait_for(Path(script.gate))
        case "terminate":
            forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,))
            forked.start()
            forked.terminate()
            forked.join()
        case "mistyped_follow_up":
            context.use(tokens=3)
            # deliberate
            context.follow_up(SCRIPT, script, options=FollowUpOptions(priority=10 / 2))  # type: ignore[arg-type]
        case name if name in GARBAGE:
            (channel,) = (obj for obj in gc.get_objects() if type(obj).__name__ == "Channel")
            os.write(channel._writer.fileno(), GARBAGE[name])
            await asyncio.sleep(600)


def wait_for(gate: Path) -> None:
    while not gate.exists():
        time.sleep(0.01)


def write_log(script: Script, label: str, value: object) -> None:
    with Path(script.log).open("a") as log:
        log.write(f"{label} {value} {os.getpid()}\n")
