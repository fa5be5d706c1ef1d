"""Open work and triaged findings continue after an upgrade from 0.2.0, with the same application code."""

import asyncio
import hashlib
import subprocess
import sys
from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest
from temporalio.client import Client as Temporal

from runlane.cli.errors import CommandError
from runlane.core import names
from runlane.local.embedded.urls import running_environment
from runlane.maintenance.migrate import head
from tests.e2e.versions import Version, install_release, run_up
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, serve_http

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

RELEASE_COMMIT = "a9a2468514244bddd49548d0a710935fceea7ac1"
RELEASE_REVISION = "unanswered_jobs"
APPLICATION = """
import os
from decimal import Decimal
from pathlib import Path

from pydantic import BaseModel, model_validator
from runlane_sdk import PermanentError, Workflow, current_step

FOLDER = Path(os.environ["RESTORE_FOLDER"])

def record(effect: str) -> None:
    with (FOLDER / "effects").open("a") as journal:
        print(effect, file=journal)

# A saga with an approval. Its first step makes the run's own input invalid.
class Order(BaseModel):
    name: str
    price: Decimal

    @model_validator(mode="after")
    def is_new(self):
        assert not (FOLDER / f"{self.name}.order").exists()
        return self

shop = Workflow("shop", Order)

@shop.step(needs=[shop.wait("pause", "1s")])
def place(order: Order) -> list[Decimal]:
    (FOLDER / f"{order.name}.order").touch()
    record(f"place {order.name}")
    return [order.price, Decimal(1)]

@shop.undo(place)
def refund(order: Order) -> None:
    record(f"refund {order.name} {order.price}")

@shop.for_each(place, needs=[shop.approval("review", needs=[place])])
def double(price: Decimal) -> Decimal:
    return price * 2

@shop.step
def ship(name: str, double: list[Decimal]) -> None:
    record(f"ship {name} {sum(double)}")

# A receive step that the run reaches only after an approval.
class Payment(BaseModel):
    amount: Decimal

invoice = Workflow("invoice")
invoice.receive("payment", Payment, needs=[invoice.approval("review")])

@invoice.step
def book(payment: Payment) -> None:
    record(f"book {payment.amount}")

# A saga that always fails, and whose undo fails during an outage.
trip = Workflow("trip")

@trip.step
def reserve() -> str:
    record("reserve 12A")
    return "12A"

@trip.undo(reserve)
def release(result: str) -> None:
    if (FOLDER / "outage").exists():
        raise PermanentError("The airline is unreachable.")
    record(f"release {result}")

@trip.step(needs=[reserve])
def issue_ticket() -> None:
    raise PermanentError("The flight was cancelled.")

# An event waits while a run for the same customer is open.
class Parcel(BaseModel):
    customer: str
    number: int

delivery = Workflow("delivery", Parcel, key="customer", on="emitted:parcel.packed")

@delivery.step(needs=[delivery.approval("review")])
def deliver(number: int) -> None:
    record(f"deliver {number}")

report = Workflow("report", cron="* * * * *")

@report.step
def summarize() -> None:
    record(f"summarize {current_step().scheduled_at.timestamp():.0f}")
"""

MEMBER = "ana@example.com"
PAYMENT = {"amount": "7.25"}
SCRIPTS = ("/index.js", "/admin.js", "/vendor.js")
TRIAGE: dict[str, dict[str, str]] = {
    "/index.js": {"status": "confirmed", "reason": "The token works", "assignee": MEMBER},
    "/admin.js": {"status": "false_positive", "reason": "Revoked"},
    "/vendor.js": {"status": "accepted", "reason": "Read-only"},
    "/.env": {"status": "accepted", "reason": "Test data", "assignee": MEMBER},
}
"""By the path of the finding's URL."""

_REVISION = "SELECT version_num FROM alembic_version"
_URGENT_FINDINGS = """
SELECT id, url, status, triage, assignee_id, first_seen, ended_at, reopened_at FROM vulnerabilities
WHERE severity IN ('high', 'critical') ORDER BY id
"""
_SEEN_SINCE_START = "SELECT last_seen > pg_postmaster_start_time() FROM vulnerabilities WHERE id = $1"
_DOUBLED_FINDINGS = (
    "SELECT check_id, url FROM vulnerabilities GROUP BY 1, 2, discriminator HAVING count(*) > 1"
)
_WAITING_EVENTS = "SELECT count(*) FROM pending_triggers"
_RUN_OF_EVENT = "SELECT run_id::text FROM run_triggers WHERE event_id = $1"
_REPORTED_SINCE_START = """
SELECT 1 FROM job_histories
WHERE schedule_id = $1 AND status = 'completed' AND scheduled_at > pg_postmaster_start_time()
"""
_REPORTS_HAVE_ENDED = "SELECT bool_and(closed_at IS NOT NULL) FROM job_histories WHERE name = 'report'"
_REPORT_TIMES = "SELECT DISTINCT scheduled_at FROM job_histories WHERE name = 'report'"
_RUNS = "SELECT name, status FROM job_histories WHERE kind = 'tasks'"
_EMITTED_EVENTS = "SELECT count(*) FROM outbox WHERE type = 'application.emitted'"
_EVENT_COUNTS = """
SELECT type, coalesce(data ->> 'vulnerability_id', data ->> 'run_id') AS subject, data ->> 'step_id', count(*)
FROM outbox WHERE type ~ '^workflow[.](run|step|approval)[.]' OR type = 'vulnerability.detected'
GROUP BY 1, 2, 3
"""


def respond(request: Request) -> Reply:
    """Serve a site that exposes its settings, and a token in each of its scripts."""
    if request.target == "/":
        return page("<title>Shop</title>" + "".join(f'<script src="{src}"></script>' for src in SCRIPTS))
    if request.target in SCRIPTS:
        token = "ghp_" + hashlib.sha256(request.target.encode()).hexdigest()[:36]
        return Reply(f'connect("{token}");'.encode(), headers={"Content-Type": "text/javascript"})
    if request.target == "/.env":  # The upgrade keeps a file's dismissal only if its ETag is unchanged.
        return Reply(b"APP_ENV=production\nDB_PASSWORD=hunter2\n", headers={"ETag": '"5f3a-27"'})
    return Reply(status=404)


@dataclass
class OpenWork:
    """The IDs of the work that 0.2.0 leaves unfinished."""

    approved_saga: str
    refused_saga: str
    paid_invoice: str
    owing_trip: str
    open_delivery: str
    waiting_event: str
    schedule: str


async def list_ids(version: Version, path: str, **query: str) -> list[str]:
    return await asyncio.to_thread(lambda: [str(each["id"]) for each in version.api.items(path, query)])


async def list_owing_runs(version: Version) -> list[str]:
    return await list_ids(version, "/v1/runs", owes_undo="true")


async def read_urgent_findings(version: Version) -> list[dict[str, Any]]:
    return [dict(row) for row in await version.pool.fetch(_URGENT_FINDINGS)]


async def start_until_approval(version: Version, workflow: str, **run_input: str) -> str:
    run_id = await version.start(workflow, input=run_input)
    await version.wait_for_run(run_id, "awaits approval")
    return run_id


async def approve_and_complete(version: Version, run_id: str) -> None:
    await version.post(f"/runs/{run_id}/steps/review/approve")
    await version.wait_for_run(run_id, "completed")


async def emit_parcel(version: Version, number: int) -> str:
    event = await version.post("/events", name="parcel.packed", data={"customer": "ada", "number": number})
    return str(event["id"])


async def wait_for_delivery(version: Version, event_id: str) -> str:
    """Return the ID of the event's run, once that run waits for its approval."""
    await version.wait_for(_RUN_OF_EVENT, event_id)
    run_id = str(await version.pool.fetchval(_RUN_OF_EVENT, event_id))
    await version.wait_for_run(run_id, "awaits approval")
    return run_id


async def scan_and_triage(old: Version, site: WebServer) -> list[dict[str, Any]]:
    await old.command("sign-in", MEMBER, "--group", "analysts")
    await old.scan(site, "--complete")
    findings = await read_urgent_findings(old)
    for path, changes in TRIAGE.items():
        (finding,) = [each for each in findings if each["url"].endswith(path)]
        await old.post(f"/findings/{finding['id']}/triage", **changes)
    return await read_urgent_findings(old)


async def leave_work(old: Version) -> OpenWork:
    approved = await start_until_approval(old, "shop", name="approved", price="12.50")
    refused = await start_until_approval(old, "shop", name="refused", price="12.50")

    invoice = await start_until_approval(old, "invoice")
    await old.post(f"/runs/{invoice}/steps/payment/send", value=PAYMENT)

    (old.folder / "outage").touch()
    trip = await old.start("trip")
    await old.wait_for_run(trip, "failed")
    (old.folder / "outage").unlink()
    assert await list_owing_runs(old) == [trip]

    delivery = await wait_for_delivery(old, await emit_parcel(old, 1))
    event = await emit_parcel(old, 2)
    await old.wait_for(_WAITING_EVENTS)

    (schedule,) = await list_ids(old, "/v1/schedules")
    await old.wait_for(_REPORTED_SINCE_START, schedule)
    return OpenWork(approved, refused, invoice, trip, delivery, event, schedule)


async def check_triage_survives_rescan(new: Version, site: WebServer, findings: list[dict[str, Any]]) -> None:
    await new.scan(site, "--complete")
    assert await read_urgent_findings(new) == findings
    for finding in findings:
        assert await new.pool.fetchval(_SEEN_SINCE_START, finding["id"]), finding["url"]
    assert await new.pool.fetch(_DOUBLED_FINDINGS) == []


async def check_schedule_fires(new: Version, schedule: str) -> None:
    """Also pause the schedule, so that the later checks can count runs and effects."""
    await new.wait_for(_REPORTED_SINCE_START, schedule)
    await new.post(f"/schedules/{schedule}/pause")
    await new.wait_for(_REPORTS_HAVE_ENDED)

    assert await list_ids(new, "/v1/schedules") == [schedule]
    temporal = await Temporal.connect(running_environment(new.folder)["RUNLANE_TEMPORAL_ADDRESS"])
    in_temporal = [each.id async for each in await temporal.list_schedules()]
    in_workspace = [each for each in in_temporal if each.startswith(names.SCHEDULE_PREFIX)]
    assert in_workspace == [names.schedule_id(UUID(schedule))]


async def check_open_runs_are_listed_under_old_release(new: Version) -> None:
    releases: Any = await asyncio.to_thread(new.api.get, "/v1/releases")
    current, previous = releases["items"]
    assert current["open_runs"] == 0
    assert previous["open_runs"] == 4  # Two sagas, the invoice and the first delivery.


async def check_sagas_continue(new: Version, work: OpenWork) -> None:
    await approve_and_complete(new, work.approved_saga)
    await new.post(f"/runs/{work.refused_saga}/steps/review/refuse")
    await new.wait_for_run(work.refused_saga, "failed")
    await approve_and_complete(new, await start_until_approval(new, "shop", name="new", price="1"))


async def check_early_value_is_received(new: Version, invoice: str) -> None:
    await approve_and_complete(new, invoice)
    repeated = await new.post(f"/runs/{invoice}/steps/payment/send", value=PAYMENT)
    assert not repeated["changed"]


async def check_owed_undo_runs_once(new: Version, trip: str) -> None:
    assert await list_owing_runs(new) == [trip]
    assert new.effects["release 12A"] == 0

    rerun = await new.post(f"/runs/{trip}/rerun", from_step="release")
    await new.wait_for_run(rerun["run_id"], "failed")  # Retrying the undo does not retry the trip.
    assert new.effects["release 12A"] == 1
    assert await list_owing_runs(new) == []
    with pytest.raises(CommandError, match="already been rerun"):
        await new.post(f"/runs/{trip}/rerun", from_step="release")


async def check_waiting_event_starts_run(new: Version, work: OpenWork) -> None:
    assert await new.pool.fetchval(_WAITING_EVENTS) == 1
    await approve_and_complete(new, work.open_delivery)
    await approve_and_complete(new, await wait_for_delivery(new, work.waiting_event))
    assert await new.pool.fetchval(_WAITING_EVENTS) == 0


async def check_nothing_is_doubled(new: Version) -> None:
    reports = [
        f"summarize {row['scheduled_at'].timestamp():.0f}" for row in await new.pool.fetch(_REPORT_TIMES)
    ]
    assert new.effects == Counter(
        [
            *("place approved", "ship approved 27.00"),
            *("place refused", "refund refused 12.50"),
            *("place new", "ship new 4"),
            "book 7.25",
            *("reserve 12A", "release 12A"),
            *("deliver 1", "deliver 2"),
            *reports,
        ]
    )
    assert Counter((row["name"], row["status"]) for row in await new.pool.fetch(_RUNS)) == {
        ("shop", "completed"): 2,
        ("shop", "failed"): 1,
        ("invoice", "completed"): 1,
        ("trip", "failed"): 2,
        ("delivery", "completed"): 2,
        ("report", "completed"): len(reports),
    }

    assert await new.pool.fetchval(_EMITTED_EVENTS) == 2
    events = await new.pool.fetch(_EVENT_COUNTS)
    types = {row["type"] for row in events}
    assert types >= {"workflow.run.completed", "workflow.approval.requested", "vulnerability.detected"}
    assert [dict(row) for row in events if row["count"] > 1] == []
    assert "invariants hold" in await new.command("doctor", "--invariants")


@pytest.mark.timeout(1200)
async def test_open_work_and_triage_continue_and_nothing_is_doubled(tmp_path: Path) -> None:
    folder = tmp_path / "state"
    install_release(tmp_path / "release", "0.2.0", RELEASE_COMMIT)
    (tmp_path / "shop.py").write_text(APPLICATION)
    settings = {"RUNLANE_WORK_APP_DIR": str(tmp_path), "RUNLANE_WORK_APPS": "shop"}
    async with serve_http(respond) as site:
        async with run_up(folder, str(tmp_path / "release/bin/python"), **settings) as old:
            assert await old.pool.fetchval(_REVISION) == RELEASE_REVISION
            findings = await scan_and_triage(old, site)
            work = await leave_work(old)

        # The steps of docs/operations/upgrading.md: down, back up, change the code, up and doctor.
        backup = ["tar", "-czpf", "backup.tar.gz", folder.name]
        await asyncio.to_thread(subprocess.check_call, backup, cwd=tmp_path)
        async with run_up(folder, sys.executable, **settings) as new:
            await new.command("doctor")
            assert await new.pool.fetchval(_REVISION) == head()

            await check_triage_survives_rescan(new, site, findings)
            await check_schedule_fires(new, work.schedule)
            await check_open_runs_are_listed_under_old_release(new)
            await check_sagas_continue(new, work)
            await check_early_value_is_received(new, work.paid_invoice)
            await check_owed_undo_runs_once(new, work.owing_trip)
            await check_waiting_event_starts_run(new, work)
            await check_nothing_is_doubled(new)
