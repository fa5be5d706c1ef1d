"""Async tasks that share a process, and the ways in which one can disturb the others.

They keep their log and their gates in `folder`. An attempt goes on once its gate, a file, exists.
"""

import asyncio
import contextlib
import ctypes
import decimal
import hashlib
import io
import logging
import multiprocessing.pool
import operator
import os
import random
import re
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextvars import ContextVar
from datetime import timedelta
from functools import cache
from pathlib import Path

import anyio.to_thread

from runlane_sdk import PermanentError, Workflow, current_context, hook, task
from runlane_sdk.runner import ownership

TENANT = ContextVar("tenant", default="nobody")
THREADS = ThreadPoolExecutor(2)
RETAINED: list[bytes] = []
BACKGROUND: set[asyncio.Future[None]] = set()
PRINTER = logging.getLogger("printer")
PRINTER.addHandler(logging.StreamHandler(sys.stdout))
PRINTER.propagate = False
decimal.getcontext().prec = 20


def note(folder: Path, label: str) -> None:
    with (folder / "log").open("a") as log:
        log.write(f"{label} {os.getpid()}\n")


def block_until(gate: Path) -> None:
    while not gate.exists():
        time.sleep(0.01)


async def wait_until(gate: Path) -> None:
    while not gate.exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.01)


@hook("before")
def set_tenant() -> None:
    TENANT.set(asyncio.run(asyncio.sleep(0, str(current_context().item.id))))


async def _wait(folder: Path, gate: str = "gate") -> int:
    note(folder, "wait")
    await wait_until(folder / gate)
    note(folder, "waited")
    return os.getpid()


wait = task(name="wait")(_wait)
wait_once = task(name="wait_once", max_attempts=1)(_wait)
wait_isolated = task(name="wait_isolated", isolated=True)(_wait)
wait_briefly = task(name="wait_briefly", timeout="2s")(_wait)
wait_twice = task(name="wait_twice", timeout="1s", max_attempts=2, backoff=timedelta(0))(_wait)
wait_picky = task(name="wait_picky", timeout="1s", max_attempts=2, retry_on=KeyError)(_wait)
ship = task(name="ship")(_wait)
SHIPPING = Workflow("shipping")
SHIPPING.step(pivot=True, config={"folder": "."})(ship)


@task
def wait_sync(folder: Path) -> int:
    note(folder, "wait_sync")
    block_until(folder / "gate")
    return os.getpid()


@task
async def wait_in_thread(folder: Path) -> None:
    def run() -> None:
        note(folder, "wait")
        block_until(folder / "gate")

    await asyncio.to_thread(run)


@task(timeout="3s")
async def charge(folder: Path) -> None:
    """Be on the event loop, and without the interpreter lock, when a neighbour's thread takes it."""
    if current_context().item.attempt == 1:
        note(folder, "wait")
        await wait_until(folder / "thread")
        (folder / "stall").touch()
        block_until(folder / "stalling")
        await asyncio.sleep(600)


def _match_slowly(length: int = 60) -> None:
    re.match(r"(a+)+b", "a" * length)


def _use_thread(folder: Path, how: str) -> None:
    """Keep a thread busy, once the gate `stall` is open."""
    (folder / "thread").touch()
    block_until(folder / "stall")
    (folder / "stalling").touch()
    while not (folder / "unblock").exists():
        match how:
            case "regex":
                _match_slowly()
            case "short_regexes":
                _match_slowly(23)
            case "c_call":
                ctypes.PyDLL(None).sleep(600)
            case "hashing":  # It releases the lock.
                hashlib.pbkdf2_hmac("sha256", b"", b"", 1_000_000)
            case "python":
                # Each look at the gate restarts the switch interval, so frequent ones starve the others.
                end = time.monotonic() + 10 * sys.getswitchinterval()
                while time.monotonic() < end:
                    pass
            case "idle":
                time.sleep(0.5)


@task(name="use_thread")
async def use_thread(folder: Path, how: str) -> None:
    note(folder, "thread")
    if current_context().item.attempt == 1:
        await asyncio.to_thread(_use_thread, folder, how)


@task
async def read_files(folder: Path) -> None:
    """Give up the interpreter lock often. That is quick, unless a thread is waiting to take it."""
    await wait_until(folder / "stalling")
    for _ in range(10):
        for _ in range(50):
            folder.stat()  # noqa: ASYNC240
        await asyncio.sleep(0)


@task
async def wait_using(folder: Path, how: str) -> int:
    """Wait while holding something that a neighbour could be blamed for, or could change."""
    loop = asyncio.get_running_loop()
    match how:
        case "anyio":  # The pool keeps the idle thread for the next call.
            await anyio.to_thread.run_sync(int)
            await _wait(folder)
        case "fork" | "spawn":
            with ProcessPoolExecutor(1, multiprocessing.get_context(how)) as pool:
                await loop.run_in_executor(pool, int)
                await _wait(folder)
        case "command":
            script = f"echo wait $PPID >> {folder}/log; until [ -e {folder}/gate ]; do sleep 0.01; done"
            await asyncio.to_thread(os.system, script)
        case "timeout":
            async with asyncio.timeout(1):
                note(folder, "wait")
                await wait_until(folder / "disturb")
                await asyncio.sleep(0.1)
        case "decimal":
            decimal.getcontext().prec += 1
            await _wait(folder)
    return decimal.getcontext().prec


@task
async def give_up(folder: Path, is_deliberate: bool = False) -> None:
    note(folder, "wait")
    await wait_until(folder / "give_up")
    if current_context().item.attempt == 1:
        raise PermanentError("Declined.") if is_deliberate else ValueError("The other side took too long.")


@task
async def talk(folder: Path, name: str) -> list[str]:
    """Write to the log in every way, and return whose context each way has seen."""
    seen = []

    def speak(way: str) -> None:
        print(name, way)  # noqa: T201
        seen.append(str(current_context().item.id))

    await _wait(folder)
    speak("print")
    logging.getLogger("shop").warning("%s logging", name)
    PRINTER.warning("%s handler", name)
    await asyncio.to_thread(speak, "to_thread")
    await asyncio.get_running_loop().run_in_executor(THREADS, speak, "pool")
    thread = threading.Thread(target=speak, args=("thread",))
    thread.start()
    await asyncio.to_thread(thread.join)
    await (await asyncio.create_subprocess_exec("echo", name, "subprocess")).wait()
    subprocess.run(["echo", name, "run"], check=True, stdout=sys.stderr)  # noqa: ASYNC221
    return [*seen, TENANT.get()]


def _write_late(folder: Path) -> None:
    block_until(folder / "late")
    note(folder, "effect")


async def _write_later(folder: Path) -> None:
    await wait_until(folder / "late")
    note(folder, "effect")


async def _write_soon(folder: Path) -> None:
    await asyncio.sleep(0.6)
    note(folder, "effect")


def _change_process(folder: Path, how: str) -> None:
    match how:
        case "chdir":
            os.chdir(folder)
        case "environ":
            os.environ["TENANT"] = "mine"
        case "seed":
            random.seed(1)
        case "alarm":
            signal.alarm(600)
        case "redirect":
            with contextlib.redirect_stdout(io.StringIO()):
                pass


@task
async def change_process(folder: Path) -> int:
    note(folder, "effect")
    await asyncio.to_thread(_change_process, folder, "chdir")
    return os.getpid()


async def _decline() -> None:
    raise PermanentError("Declined.")


async def _disturb(folder: Path, how: str, fails: bool = False) -> int:
    note(folder, "disturb")
    await wait_until(folder / "disturb")
    match how:
        case "segfault":
            ctypes.string_at(0)
        case "segfault_in_thread":
            await asyncio.to_thread(ctypes.string_at, 0)
        case "crash_later":
            asyncio.get_running_loop().call_later(0.01, os._exit, 1)
            await asyncio.sleep(600)
        case "exit":
            sys.exit(3)
        case "exit_in_task":
            await asyncio.create_task(_exit())
        case "block":
            block_until(folder / "unblock")
        case "regex":
            _match_slowly()
        case "block_once":
            time.sleep(1.5)  # noqa: ASYNC251
        case "suspend":
            os.kill(os.getpid(), signal.SIGSTOP)
        case "block_in_timer":
            asyncio.get_running_loop().call_later(0.01, time.sleep, 1.5)
            await asyncio.sleep(0.1)
        case "block_briefly":
            for _ in range(8):
                time.sleep(0.15)  # noqa: ASYNC251
                await asyncio.sleep(0)
        case "ignore_stop":
            while True:
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(600)
        case "thread":
            await asyncio.to_thread(_write_late, folder)
        case "anyio":
            await anyio.to_thread.run_sync(_write_late, folder)
        case "gather":
            await asyncio.gather(_decline(), _write_later(folder))
        case "subprocess":
            child = await asyncio.create_subprocess_exec("sleep", "600", stdout=-3, stderr=-3)
            (folder / "pid").write_text(str(child.pid))
            await child.wait()
        case "leave_task":
            BACKGROUND.add(asyncio.create_task(asyncio.sleep(600)))
        case "leave_timer":
            asyncio.get_running_loop().call_later(600, note, folder, "effect")
        case "leave_subprocess":
            subprocess.Popen(["sleep", "600"])  # noqa: ASYNC220
        case "leave_pool_call":
            _create_thread_pool().apply_async(_write_late, (folder,))
        case "leave_thread":
            threading.Thread(target=_write_late, args=(folder,), daemon=True).start()
        case "leave_call":
            THREADS.submit(_write_late, folder)
        case "leave_orphan":
            os.system("sleep 600 &")  # noqa: ASYNC221, S605
        case "leave_process":
            multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,)).start()
        case "chdir" | "environ" | "seed" | "alarm" | "redirect":
            globals()["_change_process"](folder, how)  # The source does not show this call.
        case "forget":
            BACKGROUND.add(asyncio.create_task(_write_soon(folder)))
        case "allocate":
            if current_context().item.attempt == 1:
                RETAINED.append(bytes(2**40))
        case "leak":
            RETAINED.append(b"x" * 2**26)
    if fails:
        await _decline()
    return os.getpid()


@cache
def _create_thread_pool() -> multiprocessing.pool.ThreadPool:
    with ownership.disown():  # As if a start hook had created it.
        return multiprocessing.pool.ThreadPool(1)


async def _exit() -> None:
    sys.exit(3)


disturb = task(name="disturb", backoff=timedelta(0))(_disturb)
disturb_briefly = task(name="disturb_briefly", timeout="1s")(_disturb)
disturb_alone = task(name="disturb_alone", isolated=True, timeout="4s")(_disturb)
disturb_in_order = task(name="disturb_in_order", concurrency=1)(_disturb)


@task
async def behave(how: str) -> int:
    """Do something that only resembles a disturbance."""
    match how:
        case "import":
            import slow_module  # type: ignore[import-not-found]  # noqa: F401
        case "same_environ":
            operator.setitem(os.environ, "PATH", os.environ["PATH"])
        case "finishing_task":
            BACKGROUND.add(asyncio.create_task(asyncio.sleep(0.01)))
        case "timer":
            asyncio.get_running_loop().call_later(0.01, int)
            asyncio.get_running_loop().call_later(600, int).cancel()
        case "thread":
            await asyncio.to_thread(time.sleep, 1.2)
        case "command":
            assert await asyncio.to_thread(os.system, "exit 3") == 3 << 8
        case "subprocess":
            await (await asyncio.create_subprocess_exec("true")).wait()
    return os.getpid()


@task
async def compute(folder: Path) -> int:
    note(folder, "compute")
    while not (folder / "gate").exists():
        sum(range(100_000))
        await asyncio.sleep(0)
    return os.getpid()
