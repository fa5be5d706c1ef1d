"""Python workflows on a real installation: the order example, deploys, and values sent during kills."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from asyncio import to_thread
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from uuid import UUID

import pytest
import pytest_asyncio

from runlane.core.processes import python_argv
from runlane.local.embedded.fork_server import ForkServer
from runlane_sdk import ApiError, Client, RunHandle
from runlane_sdk._values.codec import MAX_VALUE_BYTES, to_json
from tests.e2e.installation import RUN_LIMIT_S, Installation, open_installation, until
from tests.support.paths import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

HEADER = """
from pydantic import BaseModel
from runlane_sdk import Workflow
class Order(BaseModel):
    number: int
"""
# The new version adds `tax`, removes `label` and changes the result of `price`.
OLD = """
flow = Workflow("priced", Order)
class Price(BaseModel):
    euros: int
@flow.step(needs=[flow.receive("go", bool)])
def price(number: int) -> Price: return Price(euros=number)
@flow.step
def label(price: Price) -> str: return "old"
@flow.step
def ship(price: Price, label: str) -> str: return f"{label} {price.euros}"
"""
NEW = """
flow = Workflow("priced", Order)
class Price(BaseModel):
    cents: int
@flow.step(needs=[flow.receive("go", bool)])
def price(number: int) -> Price: return Price(cents=100 * number)
@flow.step
def tax(price: Price) -> int: return price.cents // 10
@flow.step
def ship(price: Price, tax: int) -> str: return f"new {price.cents + tax}"
"""
WIRE = """
flow = Workflow("wire", Order, on="emitted:wire")
@flow.step
def pay_{version}(number: int) -> int: return number
"""
RECEIVER = """
flow = Workflow("receiver", Order, key="number")
needs = []
for name in "abcde":
    needs = [flow.receive(name, str, needs=needs)]
@flow.step
def collect(a: str, b: str, c: str, d: str, e: str) -> list[str]: return [a, b, c, d, e]
"""


@pytest_asyncio.fixture(scope="module")
async def installation(
    tmp_path_factory: pytest.TempPathFactory, fork_server: ForkServer | None
) -> AsyncIterator[Installation]:
    folder = tmp_path_factory.mktemp("workflows")
    async with open_installation(folder, {}, scenario="small", fork_server=fork_server) as opened:
        yield opened


@pytest_asyncio.fixture
async def client(installation: Installation) -> AsyncIterator[Client]:
    profile = installation.platform.profile
    with Client(profile.api_url, profile.api_key) as opened:
        yield opened


@asynccontextmanager
async def deployed(installation: Installation, folder: Path, source: str = "") -> AsyncIterator[None]:
    """Run a worker for the module `shop`. Its application is named after the test's folder."""
    if source:
        await to_thread(folder.mkdir)
        (folder / "shop.py").write_text(HEADER + source)
    async with installation.deployed(folder.parent.name, folder, "shop"):
        yield


async def start(client: Client, name: str, number: int) -> RunHandle:
    return RunHandle((await to_thread(client.start_run, name, input={"number": number})).id, client)


async def test_order_example_passes_its_stories(installation: Installation, tmp_path: Path) -> None:
    folder = shutil.copytree(ROOT / "examples/orders", tmp_path / "orders")
    profile = installation.platform.profile
    env = os.environ | {
        "SHOP_LIVE": "1",
        "RUNLANE_API_URL": profile.api_url,
        "RUNLANE_API_KEY": profile.api_key,
    }
    command = [sys.executable, "-m", "pytest", "--disable-plugin-autoload"]

    async with deployed(installation, folder):
        done = await to_thread(subprocess.run, command, cwd=folder, env=env, capture_output=True, text=True)

    assert " 12 passed" in done.stdout, done.stdout


async def test_each_run_keeps_its_version_through_a_deploy_and_a_rollback(
    installation: Installation, client: Client, tmp_path: Path
) -> None:
    async def finish(runs: list[RunHandle]) -> list[str]:
        for run in runs:
            await run.asend("go", True)
        return [await run.aresult("ship", RUN_LIMIT_S) for run in runs]

    async def wait_until_blocked(run: RunHandle, reason: str) -> None:
        blocked = "SELECT strpos(blocked_reasons::text, $2) > 0 FROM job_histories WHERE id = $1"
        await until(lambda: installation.pool.fetchval(blocked, run.id, reason), RUN_LIMIT_S)

    async with deployed(installation, tmp_path / "old", OLD):
        old = [await start(client, "priced", number) for number in range(40)]
        async with deployed(installation, tmp_path / "new", NEW):
            *new, stranded = [await start(client, "priced", number) for number in range(41)]
            assert await finish(old[:30]) == [f"old {number}" for number in range(30)]
            assert await finish(new) == [f"new {110 * number}" for number in range(40)]
        await installation.command("workflow", "rollback", tmp_path.name)
        old += [await start(client, "priced", number) for number in range(40, 60)]
        assert await finish(old[30:]) == [f"old {number}" for number in range(30, 60)]

        await stranded.asend("go", True)
        await wait_until_blocked(stranded, "the version that its run needs")
        async with deployed(installation, tmp_path / "new"):
            assert await finish([stranded]) == ["new 4400"]


@pytest.mark.timeout(900)
async def test_each_event_runs_its_release_through_restarts_crashes_and_rollbacks(
    installation: Installation, tmp_path: Path
) -> None:
    pool = installation.pool
    profile = installation.platform.profile
    workers: dict[str, asyncio.subprocess.Process] = {}
    expected: dict[int, set[str]] = {}
    random = Random(0)

    async def start_worker(version: str) -> None:
        (folder := tmp_path / version).mkdir(exist_ok=True)
        (folder / "wires.py").write_text(HEADER + WIRE.format(version=version))
        before = await pool.fetchval("SELECT count(answered_at) FROM release_workers")
        workers[version] = await asyncio.create_subprocess_exec(
            *python_argv("runlane.cli", "worker", "queue", "--app", "wires", "--release", version),
            cwd=folder,
            env=os.environ
            | {
                "RUNLANE_DATABASE_SYSTEM_URL": installation.platform.settings.database_system_url,
                "RUNLANE_STATE_DIR": str(tmp_path / "state"),
                "RUNLANE_WORK_APP_NAME": "bank",
            },
        )
        await until(
            lambda: pool.fetchval("SELECT count(answered_at) > $1 FROM release_workers", before), RUN_LIMIT_S
        )

    async def stop_worker(version: str, number: signal.Signals) -> None:
        process = workers.pop(version)
        process.send_signal(number)
        await process.wait()

    async def emit(*versions: str) -> None:
        with Client(profile.api_url, profile.api_key) as client:
            for number in range(len(expected), len(expected) + 10):
                await to_thread(client.post, "/v1/events", {"name": "wire", "data": {"number": number}})
                expected[number] = {f"bank@{each}" for each in versions}
        await until(lambda: pool.fetchval("SELECT count(*) = 0 FROM pending_triggers"), RUN_LIMIT_S)

    try:
        await start_worker("old")
        await emit("old")
        await asyncio.gather(start_worker("new"), emit("old", "new"))
        current = "new"
        for action in random.sample(["old", "new", "roll back"] * 3, 9):
            if action == "roll back":
                current = "old" if current == "new" else "new"
                rollback = installation.command("workflow", "rollback", "bank", "--to", current)
                await asyncio.gather(rollback, emit("old", "new"))
            else:
                await stop_worker(action, random.choice([signal.SIGTERM, signal.SIGKILL]))
                await emit(current)
                await start_worker(action)
            await emit(current)
        has_ended = "SELECT every(closed_at IS NOT NULL) FROM job_histories WHERE name = 'wire'"
        await until(lambda: pool.fetchval(has_ended), RUN_LIMIT_S)
    finally:
        for version in list(workers):
            await stop_worker(version, signal.SIGTERM)

    runs = await pool.fetch("SELECT * FROM job_histories WHERE name = 'wire'")
    assert sorted(run["input"]["number"] for run in runs) == list(range(200))
    for run in runs:
        assert run["status"] == "completed"
        assert run["release"] in expected[run["input"]["number"]]
        assert list(run["definition"]["jobs"]) == [run["release"].replace("bank@", "pay_")]


async def test_each_accepted_value_is_received_once_through_kills(
    installation: Installation, client: Client, tmp_path: Path
) -> None:
    async def send(number: int, step_id: str) -> None:
        while True:
            try:
                return await runs[number].asend(step_id, f"{step_id}{number}")
            except ApiError as error:
                if not error.retryable:
                    raise

    # A value for a later step comes early, unless those for the earlier ones came first.
    values = [(number, step_id) for number in range(100) for step_id in "abcde"]
    sends = values + values[::3]
    Random(0).shuffle(sends)
    kills = {200: ("api", "core"), 400: ("postgres",)}
    async with deployed(installation, tmp_path / "shop", RECEIVER):
        runs = [await start(client, "receiver", number) for number in range(100)]
        for first in range(0, len(sends), 4):
            async with asyncio.TaskGroup() as group:
                for each in sends[first : first + 4]:
                    group.create_task(send(*each))
                await installation.kill(*kills.get(first, ()))
        results: list[list[str]] = [await run.aresult("collect", RUN_LIMIT_S) for run in runs]

    assert results == [[f"{step_id}{number}" for step_id in "abcde"] for number in range(100)]
    jobs = "SELECT count(*) FROM jobs WHERE run_id = ANY ($1) AND tool_id = 'receive'"
    assert await installation.pool.fetchval(jobs, [run.id for run in runs]) == len(values)
    assert "already had" in await installation.command(
        "run", "step", "send", "--by-key", "receiver/7", "a", '"a7"'
    )


HEAVY = """
class Upload(BaseModel):
    rows: list[dict[str, int]]
    text: str
flow = Workflow("heavy", Upload)
@flow.step
def echo(text: str) -> str: return text[::-1]
@flow.step
def measure(rows: list[dict[str, int]], echo: str) -> int: return len(rows) + len(echo)
"""


async def test_fifty_requests_of_the_largest_size_take_no_process_down(
    installation: Installation, client: Client, tmp_path: Path
) -> None:
    rows = [{"id": number} for number in range(10_000)]
    size = MAX_VALUE_BYTES - len(to_json({"rows": rows, "text": ""}, "input"))
    processes = {each.name: each.pid for each in installation.platform.stack.status()}

    def play(number: int) -> object:
        values = {"rows": rows, "text": f"{number:02}".ljust(size, "x")}
        started = client.post("/v1/runs", {"definition": "heavy", "input": values}, idempotent=True)
        return RunHandle(UUID(str(started["run_id"])), client).result("measure", RUN_LIMIT_S)

    async with deployed(installation, tmp_path / "shop", HEAVY):
        with ThreadPoolExecutor(50) as threads:
            results = await to_thread(lambda: list(threads.map(play, range(50))))

    assert results == [len(rows) + size] * 50
    assert {each.name: each.pid for each in installation.platform.stack.status()} == processes
    attempts = "SELECT max(attempt) FROM work_items WHERE kind ^@ 'heavy.'"
    assert await installation.pool.fetchval(attempts) == 1
