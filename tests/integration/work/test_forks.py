"""Handler processes are forked after the application's import, unless they would then share something."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from structlog.testing import capture_logs

from runlane.db.connection import Pool
from runlane.work.kinds import ProcessLimits
from runlane.work.runner.programs import load_application
from tests.support.waiting import is_process_alive, until
from tests.support.work.work_runner_harness import RunnerHarness

pytestmark = pytest.mark.integration

Load = Callable[..., Awaitable[RunnerHarness]]

APPLICATION = """
import asyncio, logging, mmap, multiprocessing, os, random, socket, sqlite3, subprocess, threading, time
from runlane_sdk import hook, task

IMPORTED_IN = os.getpid()
STARTED_IN = []
{setup}

hook("start")(lambda: STARTED_IN.append(os.getpid()))

def _probe(do: str, log: str, gate: str) -> dict:
    with open(log, "a") as file:
        file.write(f"begin {{os.getpid()}} {{IMPORTED_IN}}\\n")
    while not os.path.exists(gate):
        time.sleep(0.01)
    assert STARTED_IN == [os.getpid()]
    return {{"is_forked": IMPORTED_IN != os.getpid(), "value": eval(do)}}

probe = task(name="probe")(_probe)
isolated = task(name="isolated", isolated=True)(_probe)

@task(name="use_loop")
async def use_loop(do: str, log: str, gate: str) -> bool:
    return await LOOP.run_in_executor(None, lambda: IMPORTED_IN != os.getpid())
"""

POOL = """
CACHE = {}

def choose(method):
    os.environ["CHOSEN"] = method  # The pool's process imports this module again.
    multiprocessing.set_start_method(method)

def look_up(key):
    return CACHE.get(key)

def ask_pool():
    CACHE["key"] = 1
    with multiprocessing.Pool(1) as pool:
        return pool.apply(look_up, ["key"])

"""


@pytest.fixture
def load(pool: Pool, workspace_id: UUID, tmp_path: Path) -> Load:
    async def load(setup: str = "") -> RunnerHarness:
        (tmp_path / "application.py").write_text(APPLICATION.format(setup=setup))
        program = await load_application(["application"], tmp_path, sys.executable, ProcessLimits())
        return RunnerHarness(pool, workspace_id, program, tmp_path)

    return load


async def probe_twice(runner: RunnerHarness, expression: str, kind: str = "probe") -> list[Any]:
    """Evaluate an expression in two processes."""
    items = [await runner.enqueue(expression, kind) for _ in range(2)]
    async with runner.claiming(2):
        await runner.wait_for_log("begin", 2)
        runner.gate.touch()
        for item in items:
            await until(lambda item=item: _has_ended(runner, item))  # type: ignore[misc]
    details = [await runner.details(item) for item in items]
    assert [each["last_error"] for each in details] == [None, None]
    return [each["result"] for each in details]


async def _has_ended(runner: RunnerHarness, item: UUID) -> bool:
    return any(await runner.queue.outcomes(item))


async def test_forks_repeat_only_the_random_numbers_that_the_application_has_seeded(load: Load) -> None:
    runner = await load("OWN = random.Random()\nSEEDED = random.Random(7)\nlogging.FileHandler('app.log')")

    first, second = await probe_twice(runner, "[each.random() for each in (random, OWN, SEEDED)]")

    assert first["is_forked"]
    assert [a == b for a, b in zip(first["value"], second["value"], strict=True)] == [False, False, True]


async def test_fork_keeps_the_seed_of_the_global_generator(load: Load) -> None:
    first, second = await probe_twice(await load("random.seed(7)"), "random.random()")

    assert first == second == {"is_forked": True, "value": 0.32383276483316237}


@pytest.mark.parametrize("kind", ["probe", "isolated"])
@pytest.mark.parametrize(
    ("setup", "expected"), [("", 1), ("if 'CHOSEN' not in os.environ: choose('spawn')", None)]
)
async def test_pool_sees_the_tasks_globals_unless_the_application_chooses_another_start_method(
    load: Load, kind: str, setup: str, expected: int | None
) -> None:
    runner = await load(POOL + setup)

    first, _ = await probe_twice(runner, "ask_pool()", kind)

    assert first["value"] == expected


async def test_isolated_task_imports_the_application_itself(load: Load) -> None:
    assert await probe_twice(await load(), "1", "isolated") == [{"is_forked": False, "value": 1}] * 2


async def test_event_loop_that_a_module_has_kept_works_in_a_fork(load: Load) -> None:
    runner = await load("LOOP = asyncio.get_event_loop()")
    item = await runner.enqueue("", "use_loop")
    async with runner.claiming(1):
        await runner.wait_for_status(item, "done")
    assert (await runner.details(item))["result"] is True


@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        ("SERVER = socket.create_server(('127.0.0.1', 0))", "opened a socket"),
        ("DATABASE = sqlite3.connect('shop.db')", "shop.db"),
        ("FILE = open(__file__)", "application.py"),
        ("QUEUE = multiprocessing.SimpleQueue()", "opened a pipe"),
        ("MEMORY = mmap.mmap(-1, 1)", "shared memory"),
        ("threading.Thread(target=time.sleep, args=(600,), name='mail', daemon=True).start()", "'mail'"),
        ("import _thread; _thread.start_new_thread(time.sleep, (600,))", "native thread"),
        ("CHILD = subprocess.Popen(['sleep', '600'])", "started a subprocess"),
        ("TASK = asyncio.get_event_loop().create_task(asyncio.sleep(600))", "used the event loop"),
    ],
)
async def test_import_that_opens_or_starts_something_is_not_forked(
    load: Load, setup: str, reason: str
) -> None:
    traits = (await load(setup)).program.traits

    assert traits
    assert reason in traits.fork_obstacle


async def test_connection_of_the_import_is_never_shared(load: Load) -> None:
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        runner = await load(f"CONNECTION = socket.create_connection(('127.0.0.1', {port}))")
        first, second = await probe_twice(runner, "os.fstat(CONNECTION.fileno()).st_ino")

    assert first["value"] != second["value"]


async def test_fork_server_checks_its_own_import_and_says_why_it_refuses(load: Load) -> None:
    runner = await load("FILE = os.path.exists('later') and open('later')")
    (runner.folder / "later").touch()

    with capture_logs() as logs:
        results = await probe_twice(runner, "1")

    assert [each["is_forked"] for each in results] == [False, False]
    (reason,) = (each["reason"] for each in logs if each["event"] == "work_processes_not_forked")
    assert reason.endswith("later.")


async def test_forks_outlive_their_server_but_not_their_worker(load: Load) -> None:
    runner = await load()
    async with runner.claiming(2):
        await runner.enqueue("1", "probe")
        first, server = map(int, (await runner.wait_for_log("begin"))[0].split())
        os.kill(server, signal.SIGKILL)
        await until(lambda: not is_process_alive(server))
        await runner.enqueue("1", "probe")
        second, new_server = map(int, (await runner.wait_for_log("begin", 2))[1].split())
        assert is_process_alive(first)
    assert not any(map(is_process_alive, (first, second, new_server)))


async def test_crash_of_a_fork_is_reported_with_its_signal(load: Load) -> None:
    runner = await load()
    runner.gate.touch()
    item = await runner.enqueue("os.abort()", "probe")
    async with runner.claiming(1):
        await until(lambda: _has_ended(runner, item))
    assert "signal 6" in (await runner.details(item))["last_error"]


@pytest.mark.slow
async def test_numpy_and_pandas_work_in_forks(
    load: Load, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def install() -> None:
        subprocess.run([sys.executable, "-m", "venv", tmp_path / ".pip"], check=True)
        command = [f"{tmp_path}/.pip/bin/pip", "install", "-q", "--target", f"{tmp_path}/.libraries"]
        subprocess.run([*command, "numpy", "pandas", "pyarrow"], check=True)

    await asyncio.to_thread(install)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / ".libraries"))
    runner = await load(
        "import numpy, pandas\n"
        "MATRIX = numpy.ones((500, 500)) @ numpy.ones((500, 500))\n"
        "RNG, LEGACY = numpy.random.default_rng(), numpy.random.RandomState()\n"
        "LEGACY.normal()\n"
        "SEEDED = numpy.random.default_rng(7)"
    )
    random_values = "[each.normal() for each in (numpy.random, RNG, RNG.spawn(1)[0], LEGACY)]"
    others = "[SEEDED.normal(), float(pandas.DataFrame(MATRIX @ MATRIX).sum().sum())]"

    first, second = await probe_twice(runner, f"{random_values} + {others}")

    assert first["is_forked"]
    is_same = [a == b for a, b in zip(first["value"], second["value"], strict=True)]
    assert is_same == [False] * 4 + [True] * 2
