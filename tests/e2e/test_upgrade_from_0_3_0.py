"""Open runs of every kind finish once after an upgrade from 0.3.0, and after a rollback to it.

0.3.0 runs on Python 3.11 with its own dependencies, so the upgrade also changes those.
"""

import asyncio
import json
import os
import signal
import sys
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from uuid import UUID

import pytest
from runlane.maintenance.upgrade_check import PREVIOUS_REVISION, PREVIOUS_VERSION
from temporalio.workflow import NondeterminismError

from runlane.cli.errors import CommandError
from runlane.db.commands import nudge_runs
from runlane.db.connection import Record, open_connection
from runlane.local.embedded.urls import running_environment
from runlane.maintenance.migrate import get_revision, head
from tests.e2e.commands import find_processes
from tests.e2e.installation_client import LIMIT_S
from tests.e2e.versions import (
    Version,
    fetch_history,
    find_oldest_python,
    install_release,
    read_commands,
    run_up,
    start_paused_scan,
)
from tests.support.histories import replay
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, serve_http
from tests.support.waiting import until

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

RELEASE_COMMIT = "6c101777a53089af22f5bc8655bcc7d748ee268d"
APPLICATION = """
import os
import time
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel
from runlane_sdk import PermanentError, Workflow, task

FOLDER = Path(os.environ["RESTORE_FOLDER"])

class Order(BaseModel):
    name: str
    page: int = 1

def record(name: str, effect: str) -> None:
    with (FOLDER / "effects").open("a") as journal:
        print(name, effect, file=journal)

def is_released(name: str) -> bool:
    return (FOLDER / f"{name}.released").exists()

def block(name: str, step: str) -> None:
    (FOLDER / f"{name}.{step}").touch()
    while not is_released(name):
        time.sleep(0.05)

export = Workflow("export", Order)

@export.step
def write(name: str) -> None:
    block(name, "write")
    record(name, "write")

reminder = Workflow("reminder", Order)

@reminder.step(needs=[reminder.wait("pause", "1d")])
def remind(name: str) -> None:
    record(name, "remind")

invoice = Workflow("invoice", Order)
invoice.receive("payment", Decimal)

@invoice.step
def book(name: str, payment: Decimal) -> None:
    record(name, f"book {payment}")

# Two elements of this fan-out have completed, and one is running.
basket = Workflow("basket", Order)

@basket.step
def prices() -> list[Decimal]:
    return [Decimal("1.50"), Decimal("2.50"), Decimal("3.50")]

@basket.for_each(prices)
def double(price: Decimal, name: str) -> Decimal:
    if price > 3:
        block(name, "double")
    record(name, f"double {price}")
    return price * 2

@basket.step
def total(name: str, double: list[Decimal]) -> None:
    record(name, f"total {sum(double)}")

# This saga is cancelled while its pivot runs.
sale = Workflow("sale", Order)

@sale.step
def charge(name: str) -> None:
    record(name, "charge")

@sale.undo(charge)
def refund(name: str) -> None:
    record(name, "refund")

@sale.step(needs=[charge], pivot=True)
def ship(name: str) -> None:
    block(name, "ship")
    record(name, "ship")

# This saga fails, and so does its undo at first.
trip = Workflow("trip", Order)

@trip.step
def reserve(name: str) -> str:
    record(name, "reserve")
    return "12A"

@trip.undo(reserve)
def release(name: str, result: str) -> None:
    if not is_released(name):
        raise PermanentError("The airline is unreachable.")
    record(name, f"release {result}")

@trip.step(needs=[reserve])
def issue_ticket() -> None:
    raise PermanentError("The flight was cancelled.")

# This saga waits for an approval, alone or as a child.
loan = Workflow("loan", Order)

@loan.step
def hold(name: str) -> None:
    record(name, "hold")

@loan.undo(hold)
def unhold(name: str) -> None:
    record(name, "unhold")

@loan.step(needs=[loan.approval("review", needs=[hold])])
def pay(name: str) -> Decimal:
    record(name, "pay")
    return Decimal("9.90")

purchase = Workflow("purchase", Order)
purchase.child("financed", loan, result=pay)

@purchase.step
def deliver(name: str, financed: Decimal) -> None:
    record(name, f"deliver {financed}")

catalog = Workflow("catalog", Order)

@catalog.step(needs=[catalog.approval("review")])
def load(order: Order) -> Order:
    record(order.name, f"load {order.page}")
    return Order(name=order.name, page=order.page + 1)

@catalog.repeat
def more(load: Order) -> Order | None:
    return load if load.page <= 3 else None

# The first iteration of this loop is busy, and two more values are queued.
cart = Workflow("cart", Order)
cart.receive("item", str)

@cart.step
def add(name: str, item: str) -> None:
    block(name, "add")
    record(name, f"add {item}")

@cart.repeat
def shop(order: Order, item: str, add: None) -> Order | None:
    return None if item == "milk" else order

report = Workflow("report", Order)

@report.step
def summarize(name: str) -> None:
    record(name, "summarize")

@task
def bill(name: str, customer: str) -> None:
    record(name, f"bill {customer}")
"""

EFFECTS_BEFORE = ("double 1.50", "double 2.50", "charge", "reserve", "hold", "hold", "hold", "load 1")
EFFECTS_AFTER = (
    *("write", "remind", "book 7.25", "double 3.50", "total 15.00", "ship", "release 12A"),
    *("pay", "unhold", "pay", "deliver 9.90", "load 2", "load 3"),
    *("add tea", "add rice", "add milk", "summarize", "bill default", "bill second"),
)
OUTCOMES = {
    ("export", "completed"): 1,
    ("reminder", "completed"): 1,
    ("invoice", "completed"): 1,
    ("basket", "completed"): 1,
    ("sale", "completed"): 1,
    ("trip", "failed"): 2,
    ("loan", "completed"): 2,
    ("loan", "failed"): 1,
    ("purchase", "completed"): 1,
    ("catalog", "completed"): 3,
    ("cart", "completed"): 3,
    ("report", "completed"): 1,
}

_AT_APPROVAL = """
SELECT id::text FROM job_histories
WHERE (parent_id = $1 OR chain_id = $1) AND iteration = $2 AND blocked_reason ~ 'awaits approval'
"""
_IS_RUNNING = "SELECT status = 'running' FROM run_steps WHERE run_id = $1 AND step_id = $2"
_DOUBLED = "SELECT count(*) = 2 FROM jobs WHERE run_id = $1 AND step_id = 'double' AND status = 'completed'"
_SKIP_A_DAY = "UPDATE jobs SET due_at = due_at - interval '1 day' WHERE run_id = $1"
_CANCELLATION = "SELECT cancellation FROM job_histories WHERE id = $1"
_ALL_HAVE_ENDED = "SELECT bool_and(closed_at IS NOT NULL) FROM job_histories"
_OWING_RUNS = "SELECT id::text FROM job_histories WHERE owed_undos <> '{}'"
_RUNS = (
    "SELECT id::text, definition ->> 'name' AS name, status FROM job_histories WHERE input ->> 'name' = $1"
)
_FINDINGS = "SELECT count(*) FROM vulnerabilities WHERE url = $1"
_TRIAGE = "SELECT id::text, status, severity_override FROM vulnerabilities WHERE url ^@ $1 ORDER BY url, id"
_BILL_TOMORROW = "SELECT runlane_enqueue($1, 'shop.bill', $2::text::jsonb, delay => '1 day')"
_BILL_NOW = "UPDATE work_items SET run_after = now() WHERE kind = 'shop.bill' AND run_after > now()"
_REPEATED_EVENTS = """
SELECT type, data ->> 'run_id', data ->> 'step_id' FROM outbox
WHERE type ~ '^workflow[.](run|step|approval)[.]' GROUP BY 1, 2, 3 HAVING count(*) > 1
"""


def leak_settings(request: Request) -> Reply:
    if request.target == "/.env":
        return Reply(b"APP_ENV=production\nDB_PASSWORD=example\n")
    if request.target == "/.git/config":
        return Reply(b"[core]\n\trepositoryformatversion = 0\n\tbare = false\n")
    if request.target == "/.git/HEAD":
        return Reply(b"ref: refs/heads/main\n")
    return page("<title>Shop</title>") if request.target == "/" else Reply(status=404)


@dataclass
class OpenWork:
    """The runs that one version leaves to the other. Their input and their effects carry `name`."""

    name: str
    site: WebServer
    runs: dict[str, str]
    """The IDs by workflow."""
    refused_loan: str
    scan: str
    pause: str
    schedule: str
    triaged_site: WebServer
    triage: list[Record]


def count_effects(version: Version, name: str) -> Counter[str]:
    lines = (line.split(" ", 1) for line in version.effects.elements())
    return Counter(effect for owner, effect in lines if owner == name)


async def find_at_approval(version: Version, linked_id: str, iteration: int = 1) -> str:
    """Return the child of a run, or a run of its chain, once it waits for its approval."""
    await version.wait_for(_AT_APPROVAL, linked_id, iteration)
    return str(await version.pool.fetchval(_AT_APPROVAL, linked_id, iteration))


async def approve(version: Version, run_id: str) -> None:
    await version.post(f"/runs/{run_id}/steps/review/approve")


async def read_triage(version: Version, site: WebServer) -> list[Record]:
    return await version.pool.fetch(_TRIAGE, f"http://{site.host}:{site.port}/")


async def triage_findings(version: Version, site: WebServer) -> list[Record]:
    """Scan a site, accept one finding at a lower severity and dismiss another."""
    await version.scan(site, "--complete")
    first, second, *_ = await read_triage(version, site)
    accepted = {"status": "accepted", "severity_override": "low", "reason": "Internal only"}
    await version.post(f"/findings/{first['id']}/triage", **accepted)
    await version.post(f"/findings/{second['id']}/triage", status="false_positive", reason="A sample")
    return await read_triage(version, site)


async def leave_work(version: Version, name: str, site: WebServer, triaged_site: WebServer) -> OpenWork:
    triage = await triage_findings(version, triaged_site)
    yearly = {"name": name, "definition": "report", "cron": "0 3 29 2 *", "input": {"name": name}}
    schedule = await version.post("/schedules", **yearly)
    async with open_connection(running_environment(version.folder)["RUNLANE_DATABASE_URL"]) as owner:
        for workspace in ("default", "second"):
            await owner.execute(_BILL_TOMORROW, workspace, json.dumps({"name": name, "customer": workspace}))
    workflows = dict.fromkeys(workflow for workflow, _ in OUTCOMES if workflow != "report")
    runs = {each: await version.start(each, input={"name": name}) for each in workflows}
    refused_loan = await version.start("loan", input={"name": name})
    scan, pause = await start_paused_scan(version, site)

    for item in ("tea", "rice", "milk"):
        await version.post(f"/runs/{runs['cart']}/steps/item/send", value=item, key=item)
    for step in ("write", "double", "ship", "add"):
        await until((version.folder / f"{name}.{step}").exists, LIMIT_S)
    await version.wait_for(_DOUBLED, runs["basket"])
    await version.wait_for(_IS_RUNNING, runs["reminder"], "pause")
    await version.wait_for(_IS_RUNNING, runs["invoice"], "payment")
    await version.wait_for_run(runs["loan"], "awaits approval")
    await version.wait_for_run(refused_loan, "awaits approval")
    await version.wait_for_run(runs["trip"], "failed")
    await find_at_approval(version, runs["purchase"])
    await approve(version, await find_at_approval(version, runs["catalog"]))
    await find_at_approval(version, runs["catalog"], iteration=2)
    await version.post(f"/runs/{runs['sale']}/cancel")
    return OpenWork(name, site, runs, refused_loan, scan, pause, schedule["id"], triaged_site, triage)


async def finish_work(version: Version, work: OpenWork) -> None:
    runs = work.runs
    assert count_effects(version, work.name) == Counter(EFFECTS_BEFORE)
    assert await version.pool.fetchval(_CANCELLATION, runs["sale"]) == "pending"
    assert await version.pool.fetchval(_OWING_RUNS) == runs["trip"]

    (version.folder / f"{work.name}.released").touch()
    await asyncio.to_thread(version.api.delete, f"/v1/pauses/{work.pause}")
    async with version.pool.acquire() as conn, conn.transaction():
        await conn.execute(_SKIP_A_DAY, runs["reminder"])
        await nudge_runs(conn, [UUID(runs["reminder"])])
    await version.post(f"/runs/{runs['invoice']}/steps/payment/send", value="7.25")
    await version.post(f"/runs/{runs['trip']}/rerun", from_step="release")
    with pytest.raises(CommandError, match="already been rerun"):
        await version.post(f"/runs/{runs['trip']}/rerun", from_step="release")
    await approve(version, runs["loan"])
    await version.post(f"/runs/{work.refused_loan}/steps/review/refuse")
    await approve(version, await find_at_approval(version, runs["purchase"]))
    for iteration in (2, 3):
        await approve(version, await find_at_approval(version, runs["catalog"], iteration))
    await version.pool.execute(_BILL_NOW)
    await version.post(f"/schedules/{work.schedule}/run")
    last_effects = {"bill default", "bill second", "summarize"}
    await until(lambda: last_effects <= count_effects(version, work.name).keys(), LIMIT_S)
    await version.wait_for(_ALL_HAVE_ENDED)


async def check_work_was_done_once(version: Version, work: OpenWork) -> None:
    pool = version.pool
    assert count_effects(version, work.name) == Counter(EFFECTS_BEFORE + EFFECTS_AFTER)
    runs = await pool.fetch(_RUNS, work.name)
    assert Counter((run["name"], run["status"]) for run in runs) == OUTCOMES
    assert await pool.fetchval(_CANCELLATION, work.runs["sale"]) == "too_late"
    assert await pool.fetch(_OWING_RUNS) == []

    await version.wait_for_run(work.scan, "completed")
    assert await pool.fetchval(_FINDINGS, f"http://{work.site.host}:{work.site.port}/.env") == 1
    await version.scan(work.triaged_site, "--complete")
    assert await read_triage(version, work.triaged_site) == work.triage

    for run_id in (work.scan, *(run["id"] for run in runs)):
        await read_commands(version.folder, run_id)  # It fails if the workflow could not be replayed.
    assert await pool.fetch(_REPEATED_EVENTS) == []
    assert "invariants hold" in await version.command("doctor", "--invariants")


async def read_revision(version: Version) -> str | None:
    async with version.pool.acquire() as conn:
        return await get_revision(conn)


@pytest.mark.timeout(1200)
async def test_open_runs_finish_once_after_the_upgrade_and_after_a_rollback(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    install_release(tmp_path / "release", PREVIOUS_VERSION, RELEASE_COMMIT, find_oldest_python())
    old_python = str(tmp_path / "release/bin/python")
    (tmp_path / "shop.py").write_text(APPLICATION)
    settings = {"RUNLANE_WORK_APP_DIR": str(tmp_path), "RUNLANE_WORK_APPS": "shop"}
    async with (
        serve_http(leak_settings) as first,
        serve_http(leak_settings, host="127.0.0.2") as second,
        serve_http(leak_settings, host="127.0.0.3") as third,
        serve_http(leak_settings, host="127.0.0.4") as fourth,
    ):
        async with run_up(folder, old_python, **settings) as old:
            assert await read_revision(old) == PREVIOUS_REVISION
            await old.command("admin", "workspace", "create", "second")
            work = await leave_work(old, "upgraded", first, third)

        async with run_up(folder, sys.executable, **settings) as new:
            assert await read_revision(new) == head()
            await finish_work(new, work)
            await check_work_was_done_once(new, work)
            work = await leave_work(new, "returned", second, fourth)

        async with run_up(folder, old_python, **settings) as old:
            await finish_work(old, work)
            await check_work_was_done_once(old, work)


MAX_SCANS = 40
_JOBS = "SELECT id, status, attempt FROM jobs WHERE run_id = $1 AND step_id = ANY($2) ORDER BY id"


async def wait_with_a_slow_core_worker(version: Version, run_id: str, state: str) -> None:
    """Freeze the core worker again and again, so that several events arrive in each workflow task."""
    [core] = [int(line.split()[0]) for line in find_processes(version.folder) if "serve core" in line]
    waiting = asyncio.create_task(version.wait_for_run(run_id, state))
    while not waiting.done():
        os.kill(core, signal.SIGSTOP)
        try:
            await asyncio.sleep(0.4)
        finally:
            os.kill(core, signal.SIGCONT)
        await asyncio.sleep(0.05)
    await waiting


async def start_scan_that_cannot_replay(old: Version, sites: list[WebServer]) -> str:
    """Return a scan that waits for an approval, and whose history has the order of commands of Python 3.11.

    The order differs only if a merge ends while hosts flow and other batches wait to be merged. That can
    take a few tries.
    """
    ports = ",".join(str(site.port) for site in sites)
    jobs = {
        # A tolerance lets each host go on to the next step without waiting for the others.
        "ports": {"run": "portprobe", "config": {"ports": ports}, "tolerance": "50%"},
        "http": {"run": "webprobe", "needs": ["ports"], "tolerance": "50%"},
        "gate": {"run": "approval", "needs": ["http"]},
        "checks": {"run": "webcheck", "needs": ["http", "gate"]},
    }
    targets = [(await old.post("/targets", value=site.host))["id"] for site in sites]
    for _ in range(MAX_SCANS):
        run_id = await old.start({"name": "scan", "jobs": jobs}, scope={"targets": targets}, priority="high")
        await wait_with_a_slow_core_worker(old, run_id, "awaits approval")
        try:
            await replay((await fetch_history(old.folder, run_id)).to_json())
        except NondeterminismError:
            return run_id
        await old.post(f"/runs/{run_id}/cancel")
        await old.wait_for_run(run_id, "cancelled")
    pytest.fail(f"All {MAX_SCANS} scans can be replayed. Freeze the core worker for longer.")


@pytest.mark.timeout(1200)
async def test_scan_that_cannot_replay_gets_a_new_workflow_and_keeps_its_results(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    install_release(tmp_path / "release", PREVIOUS_VERSION, RELEASE_COMMIT, find_oldest_python())
    settings = {"RUNLANE_WORK_APP_DIR": str(tmp_path), "RUNLANE_WORK_APPS": ""}
    async with AsyncExitStack() as stack:
        hosts = [f"127.0.0.{number}" for number in range(1, 7)]
        sites = [await stack.enter_async_context(serve_http(leak_settings, host=host)) for host in hosts]
        async with run_up(folder, str(tmp_path / "release/bin/python"), **settings) as old:
            run_id = await start_scan_that_cannot_replay(old, sites)
            finished_jobs = await old.pool.fetch(_JOBS, run_id, ["ports", "http"])

        async with run_up(folder, sys.executable, **settings) as new:
            await new.post(f"/runs/{run_id}/steps/gate/approve")
            await until(lambda: new.pool.fetchval(_ALL_HAVE_ENDED), 2 * LIMIT_S, poll_s=1)

            await new.wait_for_run(run_id, "completed")
            assert await new.pool.fetch(_JOBS, run_id, ["ports", "http"]) == finished_jobs
            for site in sites:
                assert await new.pool.fetchval(_FINDINGS, f"http://{site.host}:{site.port}/.env") == 1
            assert await new.pool.fetch(_REPEATED_EVENTS) == []
            assert "invariants hold" in await new.command("doctor", "--invariants")


TENANT_APPLICATION = """
from runlane_sdk import Statement, Workflow, current_context, task

ADD = Statement("INSERT INTO shop.invoices (workspace_id) VALUES ($1)")
COUNT = Statement("UPDATE public.totals SET invoices = invoices + 1")

@task
def bill() -> None:
    context = current_context()
    context.commit(ADD, [context.item.workspace_id])
    context.commit(COUNT, [])

nightly = Workflow("nightly", cron="0 3 * * *", workspace="*")
nightly.step(bill)
"""
_OWN_TABLES = """
CREATE SCHEMA shop;
CREATE TABLE shop.invoices (number serial, workspace_id uuid);
CREATE TABLE public.totals AS SELECT 0 AS invoices, 'private' AS note;
GRANT USAGE ON SCHEMA shop TO runlane_system;
GRANT INSERT, SELECT ON shop.invoices TO runlane_system;
GRANT USAGE ON SEQUENCE shop.invoices_number_seq TO runlane_system;
GRANT SELECT (invoices), UPDATE (invoices) ON public.totals TO runlane_system;
"""
_SCHEDULES = "SELECT id, workspace_id, version FROM schedules WHERE deleted_at IS NULL ORDER BY id"
_WORKER_CAN_READ = "SELECT has_column_privilege('runlane_worker', $1::text, $2::text, 'SELECT')"


@pytest.mark.timeout(600)
async def test_all_workspaces_are_still_served_and_commit_keeps_its_grants(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    install_release(tmp_path / "release", PREVIOUS_VERSION, RELEASE_COMMIT, find_oldest_python())
    (tmp_path / "shop.py").write_text(TENANT_APPLICATION)
    settings = {"RUNLANE_WORK_APP_DIR": str(tmp_path), "RUNLANE_WORK_APPS": "shop"}
    async with run_up(folder, str(tmp_path / "release/bin/python"), **settings) as old:
        await old.command("admin", "workspace", "create", "second")
        async with open_connection(running_environment(folder)["RUNLANE_DATABASE_URL"]) as owner:
            await owner.execute(_OWN_TABLES)
            for workspace in ("default", "second"):
                await owner.execute("SELECT runlane_enqueue($1, 'shop.bill', delay => '1 day')", workspace)
        await old.wait_for("SELECT count(*) = 2 FROM schedules")
        schedules = await old.pool.fetch(_SCHEDULES)

    async with run_up(folder, sys.executable, **settings) as new:
        await new.pool.execute("UPDATE work_items SET run_after = now()")
        await new.post(f"/schedules/{schedules[0]['id']}/run")

        await new.wait_for("SELECT invoices = 3 FROM totals")
        assert await new.pool.fetchval("SELECT count(DISTINCT workspace_id) FROM shop.invoices") == 2
        assert await new.pool.fetch(_SCHEDULES) == schedules
        served = (
            "SELECT count(*) FROM worker_releases JOIN release_workers USING (worker) WHERE code IS NOT NULL"
        )
        assert await new.pool.fetchval(served) == 2
        for table, column in (("totals", "note"), ("api_keys", "name"), ("audit_events", "type")):
            assert not await new.pool.fetchval(_WORKER_CAN_READ, table, column)
        assert "system role" not in await new.command("doctor")
