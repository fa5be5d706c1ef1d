"""Tasks written the way applications write them: with shared clients, threads, pools and logging."""

import asyncio
import ctypes
import logging
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cache
from pathlib import Path
from typing import Any

from runlane_sdk import Payload, Statement, WorkKind, current_context, task

RETAINED: list[bytes] = []
PROCESSES = ProcessPoolExecutor(1)
SAVE = Statement("INSERT INTO notes VALUES ($1, $2, $3, $4, $5)")
WRITTEN_AT = datetime(2026, 1, 2, tzinfo=UTC)


@cache
def _client() -> Any:
    import httpx2

    return httpx2.AsyncClient(trust_env=False)


@task
async def fetch(url: str) -> int:
    (await _client().get(url)).raise_for_status()
    return await asyncio.to_thread(os.getpid)


@task
def compute(number: int) -> int:
    return PROCESSES.submit(abs, number).result()


@task
def leave_directory() -> str:
    before = os.getcwd()
    with tempfile.TemporaryDirectory() as folder:
        os.chdir(folder)
    return before


@task
def retain(mib: int = 0) -> int:
    RETAINED.append(b"x" * (mib << 20))
    return asyncio.run(asyncio.sleep(0, os.getpid()))


@task
async def abandon(what: str) -> int:
    if what == "task":
        asyncio.create_task(asyncio.sleep(600))  # noqa: RUF006
    elif what == "daemon":
        threading.Thread(target=time.sleep, args=(600,), daemon=True).start()
    else:
        with suppress(TimeoutError if what == "thread" else KeyError):
            await asyncio.wait_for(asyncio.to_thread(time.sleep, 600), 0.01)
    return os.getpid()


@task
async def misbehave(how: str) -> object:
    current_context().use(tokens=812)
    match how:
        case "exit":
            sys.exit("bad config")
        case "die":
            os.kill(os.getpid(), signal.SIGKILL)
        case "fill_disk":
            await asyncio.to_thread(Path("/dev/full").write_text, "x")
        case "unknown_follow_up":
            current_context().follow_up(WorkKind(name="elsewhere", payload=Payload), Payload())
    return {"nul": "\0", "object": object(), "huge": "x" * 300_000, "nan": float("nan")}.get(how)


def _wait(log: str, how: str = "sleep") -> None:
    current_context().use(tokens=812)
    try:
        if how == "gil":
            detached = subprocess.Popen(["/bin/sleep", "600"], env={}, start_new_session=True)
            _log(log, f"begin {detached.pid} {os.getpid()}")
            ctypes.PyDLL(None).sleep(600)
        thread = threading.Thread(target=time.sleep, args=(600,))
        thread.start()
        _log(log, f"begin {os.getpid()}")
        thread.join()
    finally:
        _log(log, "cleanup ran")


wait = task(name="wait")(_wait)
wait_once = task(name="wait_once", max_attempts=1)(_wait)
wait_briefly = task(name="wait_briefly", timeout=timedelta(seconds=2))(_wait)


@task
async def wait_in_thread(log: str) -> None:
    await asyncio.to_thread(_wait, log)


@task
def give_up(log: str) -> None:
    with suppress(asyncio.CancelledError):
        _wait(log)


@task
def fork_and_close_output() -> int:
    print("open")  # noqa: T201
    sys.stdout.close()
    if pid := os.fork():
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    sys.exit(3)


@task
def talk() -> None:
    logging.getLogger("shop").info("two\nlines")
    logging.getLogger("shop").error("trouble")
    subprocess.run(["echo", "subprocess"], check=True)
    print("unterminated", end="")  # noqa: T201


@task
def save_note(text: str, sql: str = "") -> str:
    context = current_context()
    retain.follow_up()
    context.emit("note.saved", {"text": text})
    context.commit(SAVE, [text, context.item.workspace_id, [WRITTEN_AT], b"\xff", {"a": 1}])
    if sql:
        context.commit(Statement(sql), [])
    return text


def _log(path: str, line: str) -> None:
    with Path(path).open("a") as log:
        log.write(f"{line}\n")
