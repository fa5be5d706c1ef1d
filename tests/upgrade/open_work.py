"""Work of every kind that a release leaves finished or open, and its completion after the upgrade.

Each kind has a function that leaves it, and one that finishes it. What they share is JSON, for the dumps.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any
from uuid import UUID

import pytest

from runlane.cli.errors import CommandError
from runlane.db.commands import nudge_runs
from tests.e2e.installation_client import LIMIT_S
from tests.e2e.versions import Version, read_commands, start_paused_scan
from tests.support.scanner.probe_servers import Reply, Request, WebServer, page, serve_http
from tests.support.waiting import until
from tests.upgrade.releases import make_keyed_calls

type Work = dict[str, Any]

EFFECTS = {
    "shop_tasks": (
        "bill Decimal('1.50') [1, 8, 10] {datetime.date(2040, 1, 1): 2}",
        "bill Decimal('2.50') [7] None",
        "bill 3 [3, 16] None",
        "remit Decimal('4.50')",
        *("fee Decimal('0.10')", "fee Decimal('0.20')"),
        *(
            "build approved",
            "deploy approved",
            "build refused",
            "discard refused",
            "build done",
            "deploy done",
        ),
        *("build nightly", "deploy nightly") * 2,
    ),
    "shop_sagas": (
        *("write", "remind", "book 7.25", "reserve", "release 12A", "summarize", "deliver 1", "deliver 2"),
        *(f"double Decimal('{price}')" for price in ("1.50", "2.50", "3.50")),
        "total Decimal('15.00')",
        *("hold ada", "pay ada 9.90", "hold ben", "unhold ben", "hold cy", "unhold cy"),
    ),
    "shop_loops": (
        *("charge", "ship", "hold eve", "pay eve 9.90", "hand over 9.90"),
        *("load 1", "load 2", "load 3", "add tea", "add rice", "add milk"),
    ),
}
"""By module, all that happens before and after the upgrade."""

SITE_PORT = 18_080
_FEES = {
    "fees": {"run": "task:shop_tasks.list_fees"},
    "review": {"run": "approval", "needs": ["fees"]},
    "pay": {"run": "task:shop_tasks.pay_fee", "needs": ["fees", "review"], "for_each": "fees"},
}
_AT_APPROVAL = "SELECT run_id::text FROM jobs WHERE step_id = 'review' AND completed_at IS NULL AND run_id IN"
_LINKED = "(SELECT id FROM job_histories WHERE (parent_id = $1 OR chain_id = $1) AND iteration = $2)"
_SCHEDULED = "(SELECT id FROM job_histories WHERE schedule_id = $1 AND id::text <> $2)"
_TRIGGERED = "(SELECT run_id FROM run_triggers WHERE event_id = $1)"
_DOUBLED = "SELECT count(*) = 2 FROM jobs WHERE run_id = $1 AND step_id = 'double' AND status = 'completed'"
_DUE_AT = "SELECT due_at FROM jobs WHERE run_id = $1 AND step_id = 'pause'"
_FINDINGS = "SELECT id::text, status, severity_override FROM vulnerabilities WHERE url ^@ $1 ORDER BY url, id"
_REPEATED_EVENTS = """
SELECT type, data ->> 'run_id', data ->> 'step_id' FROM outbox
WHERE type ~ '^workflow[.](run|step|approval)[.]' GROUP BY 1, 2, 3 HAVING count(*) > 1
"""


def _leak_settings(request: Request) -> Reply:
    if request.target == "/.git/config":
        return Reply(b"[core]\n\trepositoryformatversion = 0\n\tbare = false\n")
    if request.target == "/.git/HEAD":
        return Reply(b"ref: refs/heads/main\n")
    return page("<title>Shop</title>") if request.target == "/" else Reply(status=404)


@asynccontextmanager
async def serve_sites() -> AsyncIterator[tuple[WebServer, WebServer]]:
    """Serve a site that gets triaged and one whose scan stays open, at the addresses that dumps have."""
    async with (
        serve_http(_leak_settings, host="127.0.0.5", port=SITE_PORT) as triaged,
        serve_http(_leak_settings, host="127.0.0.6", port=SITE_PORT) as paused,
    ):
        yield triaged, paused


def _build_saga(name: str) -> dict[str, object]:
    def note(verb: str, **step: object) -> dict[str, object]:
        return {"run": "task:shop_tasks.note", "config": {"text": f"{verb} {name}"}, **step}

    jobs = {
        "build": note("build"),
        "review": {"run": "approval", "needs": ["build"]},
        "deploy": note("deploy", needs=["review"]),
        "discard": note("discard", undoes="build"),
    }
    return {"name": name, "jobs": jobs}


async def _find_at_approval(version: Version, runs_sql: str, *arguments: object) -> str:
    await version.wait_for(f"{_AT_APPROVAL} {runs_sql}", *arguments)
    return await version.pool.fetchval(f"{_AT_APPROVAL} {runs_sql}", *arguments)


async def _start_until_approval(version: Version, definition: object, **body: object) -> str:
    return await _find_at_approval(version, "($1)", await version.start(definition, **body))


async def _approve(version: Version, run_id: str) -> None:
    await version.post(f"/runs/{run_id}/steps/review/approve")


async def _list_findings(version: Version, site: WebServer) -> list[list[object]]:
    return [list(row) for row in await version.pool.fetch(_FINDINGS, f"http://{site.host}:{site.port}/")]


async def _wait_for_attempts(version: Version, *steps: str) -> None:
    await until(lambda: all((version.folder / f"in-{step}").exists() for step in steps), LIMIT_S)


async def _leave_scans(old: Version, triaged: WebServer, paused: WebServer) -> Work:
    await old.scan(triaged, "--complete")
    (first, *_), (second, *_), *_ = await _list_findings(old, triaged)
    await old.post(f"/findings/{first}/triage", status="accepted", reason="Internal only")
    await old.post(f"/findings/{second}/triage", status="false_positive", reason="A sample")
    scan, pause = await start_paused_scan(old, paused)
    return {"scan": scan, "pause": pause, "findings": await _list_findings(old, triaged)}


async def _finish_scans(new: Version, work: Work, triaged: WebServer, paused: WebServer) -> None:
    await asyncio.to_thread(new.api.delete, f"/v1/pauses/{work['pause']}")
    await new.wait_for_run(work["scan"], "completed")
    assert paused.targets.count("/.git/config") <= 1
    assert await new.pool.fetch(_FINDINGS, f"http://{paused.host}:{paused.port}/.git/")
    await new.scan(triaged, "--complete")
    assert [each for each in await _list_findings(new, triaged) if each in work["findings"]] == work[
        "findings"
    ]


async def _leave_tasks(old: Version) -> Work:
    calls = await make_keyed_calls(old, old.python)
    runs = {
        name: await _start_until_approval(old, _build_saga(name)) for name in ("approved", "refused", "done")
    }
    await _approve(old, runs["done"])
    await old.wait_for_run(runs["done"], "completed")
    runs["fees"] = await _start_until_approval(old, {"name": "fees", "jobs": _FEES})

    yearly = {"name": "nightly", "cron": "0 3 29 2 *", "overlap": "buffer_one"}
    schedule = (await old.post("/schedules", definition=_build_saga("nightly"), **yearly))["id"]
    await old.post(f"/schedules/{schedule}/run")
    runs["nightly"] = await _find_at_approval(old, _SCHEDULED, schedule, "")
    await asyncio.sleep(1)  # Two firings cannot have the same second.
    await old.post(f"/schedules/{schedule}/run")
    await old.wait_for("SELECT count(*) FROM schedule_firings WHERE outcome = 'buffered'")
    await old.wait_for("SELECT count(ended_at) = 3 FROM work_items WHERE kind ~ 'bill|remit'")
    return {"calls": calls, "schedule": schedule, **runs}


async def _finish_tasks(new: Version, work: Work) -> None:
    assert await make_keyed_calls(new, sys.executable) == work["calls"]
    await new.pool.execute("UPDATE work_items SET run_after = now() WHERE key = 'waiting'")
    await new.post("/work-items/retry", ids=[work["calls"]["failed"]], reason="The bank is open")
    for name in ("approved", "fees", "nightly"):
        await _approve(new, work[name])
    await new.post(f"/runs/{work['refused']}/steps/review/refuse", reason="Not today")
    await _approve(new, await _find_at_approval(new, _SCHEDULED, work["schedule"], work["nightly"]))


async def _leave_sagas(old: Version) -> Work:
    work = {
        each: await old.start(each, input={"name": "ada"})
        for each in ("export", "reminder", "basket", "trip")
    }
    work["invoice"] = await _start_until_approval(old, "invoice", input={"name": "ada"})
    await old.post(f"/runs/{work['invoice']}/steps/payment/send", value="7.25")
    for name in ("ada", "ben", "cy"):
        work[name] = await _start_until_approval(old, "loan", input={"name": name})
    await old.post(f"/runs/{work['cy']}/cancel", reason="Changed plans")
    await old.wait_for_run(work["cy"], "cancelled")
    for number in (1, 2):
        event = await old.post("/events", name="parcel.packed", data={"customer": "ada", "number": number})
        work[f"parcel {number}"] = event["id"]
        await _find_at_approval(old, _TRIGGERED, work["parcel 1"])
    await old.wait_for("SELECT count(*) FROM pending_triggers")
    await _wait_for_attempts(old, "write", "double")
    await old.wait_for(_DOUBLED, work["basket"])
    await old.wait_for_run(work["trip"], "failed")
    await old.wait_for(_DUE_AT, work["reminder"])
    return work | {"due_at": (await old.pool.fetchval(_DUE_AT, work["reminder"])).isoformat()}


async def _finish_sagas(new: Version, work: Work) -> None:
    assert (await new.pool.fetchval(_DUE_AT, work["reminder"])).isoformat() == work["due_at"]
    async with new.pool.acquire() as conn, conn.transaction():
        await conn.execute("UPDATE jobs SET due_at = now() WHERE run_id = $1", work["reminder"])
        await nudge_runs(conn, [UUID(work["reminder"])])

    with pytest.raises(CommandError, match=f"{work['invoice']}' has the key"):
        await new.start("invoice", input={"name": "ada"})
    assert not (await new.post(f"/runs/{work['invoice']}/steps/payment/send", value="7.25"))["changed"]
    await _approve(new, work["invoice"])
    await _approve(new, work["ada"])
    await new.post(f"/runs/{work['ben']}/steps/review/refuse")

    await new.post(f"/runs/{work['trip']}/rerun", from_step="release")
    with pytest.raises(CommandError, match="already been rerun"):
        await new.post(f"/runs/{work['trip']}/rerun", from_step="release")
    for number in (1, 2):
        await _approve(new, await _find_at_approval(new, _TRIGGERED, work[f"parcel {number}"]))
    (schedule,) = await new.pool.fetch(
        "SELECT id FROM schedules WHERE name = 'report' AND deleted_at IS NULL"
    )
    await new.post(f"/schedules/{schedule['id']}/run")


async def _leave_loops(old: Version) -> Work:
    work = {each: await old.start(each, input={"name": "eve"}) for each in ("sale", "purchase", "cart")}
    work["catalog"] = await _start_until_approval(old, "catalog")
    await _approve(old, work["catalog"])
    await _find_at_approval(old, _LINKED, work["catalog"], 2)
    await _find_at_approval(old, _LINKED, work["purchase"], 1)
    for item in ("tea", "rice", "milk"):
        await old.post(f"/runs/{work['cart']}/steps/item/send", value=item, key=item)
    await _wait_for_attempts(old, "ship", "add")
    await old.post(f"/runs/{work['sale']}/cancel")
    return work


async def _finish_loops(new: Version, work: Work) -> None:
    await new.post(f"/runs/{work['cart']}/steps/item/send", value="rice", key="rice")
    await _approve(new, await _find_at_approval(new, _LINKED, work["purchase"], 1))
    for iteration in (2, 3):
        await _approve(new, await _find_at_approval(new, _LINKED, work["catalog"], iteration))
    await new.wait_for_run(work["sale"], "completed")


_KINDS = {
    "shop_tasks": (_leave_tasks, _finish_tasks),
    "shop_sagas": (_leave_sagas, _finish_sagas),
    "shop_loops": (_leave_loops, _finish_loops),
}


async def leave_work(old: Version, modules: tuple[str, ...], sites: tuple[WebServer, WebServer]) -> Work:
    work = {"scans": await _leave_scans(old, *sites)}
    for module in modules:
        work[module] = await _KINDS[module][0](old)
    return work


async def finish_work(new: Version, work: Work, sites: tuple[WebServer, WebServer]) -> None:
    """Finish all work, and check that nothing was lost or done twice."""
    modules = [module for module in _KINDS if module in work]
    (new.folder / "upgraded").touch()
    for module in modules:
        await _KINDS[module][1](new, work[module])
    await _finish_scans(new, work["scans"], *sites)

    expected = Counter(effect for module in modules for effect in EFFECTS[module])
    with suppress(TimeoutError):
        await until(lambda: new.effects >= expected, LIMIT_S)
    assert expected - new.effects == {}
    await new.wait_for("SELECT bool_and(closed_at IS NOT NULL AND owed_undos = '{}') FROM job_histories")
    assert new.effects == expected
    assert await new.pool.fetch(_REPEATED_EVENTS) == []
    assert await new.pool.fetch("SELECT loop, error FROM parked_units") == []
    await read_commands(new.folder, work["scans"]["scan"])
    assert "invariants hold" in await new.command("doctor", "--invariants")
