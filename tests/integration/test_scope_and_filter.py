"""Every feature that selects hosts or events takes every form of scope, with the same effect.

A feature is a function that applies a scope and returns the hosts that it affected, out of `HOSTS`. It is
called many times with the same site, so it must undo or replace what it stored. `Site.send` raises `Refusal`.
"""

import asyncio
import csv
import io
import json
import re
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from datetime import date
from functools import partial
from pathlib import Path
from typing import Any, Final
from uuid import UUID, uuid4

import httpx2
import pytest

from api.streaming.feed_hub import FeedHub
from lanes.sinks.integrations import IntegrationsSink
from runlane.alerts.notifications.feeds import BUS_FEED, FeedFilter, FeedItem
from runlane.bridge.events import BusEvent, Envelope, Severity
from runlane.bridge.events.filters import EventFacts
from runlane.core.errors import Refused
from runlane.db.connection import Pool
from runlane.inventory import event_filters, trigger_queue
from runlane.inventory.projects.membership import evaluate_next_chunk
from runlane.inventory.scopes import resolve_scope
from runlane.registry.automation.triggers import start_triggered_run
from runlane.registry.lifecycle import wakeups
from runlane.registry.releases.registrations import check_scopes
from runlane.registry.scan_jobs.claims import ClaimResult
from runlane.scanning.tools.exclusions import parse_denied, read_denied
from runlane.work.applications import register_kinds
from runlane.work.triggers import validate_trigger
from runlane_sdk import ApiError, Client, EventFilter, Scope, task
from runlane_sdk.models import EventPayload
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.bus.delivery_harness import detected
from tests.support.bus.inboxes import notify, sequence_events
from tests.support.cli import Terminal
from tests.support.console.client import signed_in, text_of
from tests.support.factories import LOCATE_FINDINGS
from tests.support.registry.policy_claims import claim_all_hosts

pytestmark = [pytest.mark.integration, pytest.mark.slow]

SHOP: Final = {"shop.test", "www.shop.test", "pay.shop.test"}
DEV: Final = {"dev.lab.test", "ci.dev.lab.test"}
LAB: Final = {"lab.test", "db.lab.test", *DEV}
RANGE: Final = {"127.0.0.2", "127.0.0.3"}
HOSTS: Final = SHOP | LAB | RANGE
DATA: Final = {"db.lab.test", "pay.shop.test"}
CARD: Final = {"lab.test", "pay.shop.test", "127.0.0.3"}
"""Hosts with a tag of their own. One is also a target, whose other hosts do not have the tag."""
TARGETS: Final = "shop.test,retail\nlab.test\ndev.lab.test,unstable\n127.0.0.2/31"

FORMS: Final[list[tuple[dict[str, list[str]], set[str]]]] = [
    ({"targets": ["Shop.Test."]}, SHOP),
    ({"targets": ["{lab}"]}, LAB),
    ({"targets": ["127.0.0.2/31", "dev.lab.test"]}, RANGE | DEV),
    ({"hosts": ["WWW.shop.test", "127.0.0.3"]}, {"www.shop.test", "127.0.0.3"}),
    ({"hosts": ["lab.test"]}, {"lab.test"}),
    ({"hosts": ["*.dev.lab.test", "127.0.0.0/24"]}, DEV | RANGE),
    ({"tags": ["retail", "unstable"]}, SHOP | DEV),
    ({"tags": ["card"]}, CARD),
    ({"projects": ["data"]}, DATA),
    ({"projects": ["{data}"]}, DATA),
    (
        {"targets": ["dev.lab.test"], "hosts": ["127.0.0.2"], "tags": ["retail"], "projects": ["data"]},
        DEV | {"127.0.0.2"} | SHOP | DATA,
    ),
]
"""Scopes with the hosts that they select. Braces stand for IDs."""

MISTAKES: Final[list[tuple[dict[str, list[str]], str]]] = [
    ({"targets": ["shpo.test"]}, "Did you mean 'shop.test'?"),
    ({"targets": [str(uuid4())]}, "not found"),
    ({"targets": ["theirs.test"]}, "not found"),
    ({"hosts": ["www.shop.tset"]}, "Did you mean 'www.shop.test'?"),
    ({"hosts": ["https://www.shop.test/"]}, "without scheme and port"),
    ({"targets": ["shop.test"], "tags": ["retial"]}, "Did you mean 'retail'?"),
    ({"tags": ["foreign"]}, "not found"),
    ({"projects": ["Date"]}, "Did you mean 'data'?"),
]
"""Scopes that are refused, with a part of the message."""


class Refusal(Exception):
    """An error response, with its body as the message."""


@dataclass(frozen=True)
class Site:
    """A workspace in which each of `HOSTS` has one web service, with one URL and one finding."""

    api: ApiHarness
    caller: Caller
    pool: Pool
    ids: dict[str, str]

    async def send(self, method: str, path: str, body: object = None, **query: Any) -> Any:
        response = await self.caller.http.request(method, f"/v1{path}", json=body, params=query)
        if response.is_client_error:
            raise Refusal(response.text)
        return response.raise_for_status().json()

    def fill(self, form: dict[str, list[str]]) -> Scope:
        return Scope(**{kind: [each.format_map(self.ids) for each in form[kind]] for kind in form})


_INSERT_INVENTORY: Final = """
WITH a AS (
  INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
  SELECT DISTINCT ON (host) $1::uuid, t.id, host, now(), now() FROM unnest($2::text[]) host
  JOIN targets t ON t.workspace_id = $1 AND runlane_path(NULL, host) ^@ t.path ORDER BY host, t.path DESC
  RETURNING id, value
), s AS (
  INSERT INTO asset_services (workspace_id, asset_id, port, protocol, first_seen, last_seen)
  SELECT $1, id, 80, 'tcp', now(), now() FROM a
), u AS (
  INSERT INTO urls (workspace_id, asset_id, url, url_sha256, first_seen, last_seen)
  SELECT $1, id, 'http://' || value || '/', sha256(value::bytea), now(), now() FROM a
), v AS (
  INSERT INTO vulnerabilities (workspace_id, asset_id, tool_id, check_id, name, severity, fingerprint,
                               first_seen, last_seen)
  SELECT $1, id, 'webcheck', 'weak', 'Weak', 'high', sha256(value::bytea), now(), now() FROM a
)
SELECT count(*) FROM a
"""


@pytest.fixture
async def site(api: ApiHarness, caller: Caller, pool: Pool) -> Site:
    site = Site(api, caller, pool, {})
    async with api.caller("theirs") as other:
        await other.http.post("/v1/targets/import", json={"format": "csv", "text": "theirs.test,foreign"})
    await site.send("POST", "/targets/import", {"format": "csv", "text": TARGETS})
    assert await pool.fetchval(_INSERT_INVENTORY, caller.workspace_id, list(HOSTS)) == len(HOSTS)
    await pool.execute(LOCATE_FINDINGS)
    await site.send("POST", "/hosts/tags", {"scope": {"hosts": list(CARD)}, "add": ["card"]})
    rules = [{"kind": "domain", "value": host} for host in DATA]
    site.ids["data"] = (await site.send("POST", "/projects", {"name": "data", "rules": rules}))["id"]
    site.ids["lab"] = await pool.fetchval("SELECT id::text FROM targets WHERE value = 'lab.test'")
    async with pool.acquire() as conn, conn.transaction():
        await evaluate_next_chunk(conn)
    return site


async def sql_function(site: Site, scope: Scope) -> set[str]:
    statement = "SELECT value FROM assets WHERE runlane_in_scope($1, workspace_id, network_id, value)"
    async with site.pool.acquire() as conn:
        resolved = await resolve_scope(conn, site.caller.workspace_id, scope)
        return {row["value"] for row in await conn.fetch(statement, resolved.as_json())}


async def claim_under(site: Site, method: str, path: str, scope: Scope, **body: object) -> ClaimResult:
    policy = await site.send(method, path, {"scope": scope.as_json(), **body})
    claimed = await claim_all_hosts(site.pool, site.caller.workspace_id)
    await site.send("DELETE", f"{path}/{policy['id']}")
    return claimed


async def blackout(site: Site, scope: Scope) -> set[str]:
    period = {"starts_at": "2020-01-01T00:00Z", "ends_at": "2090-01-01T00:00Z"}
    claimed = await claim_under(site, "POST", "/blackouts", scope, **period)
    return HOSTS - {job.spec["host"] for job in claimed.jobs}


async def pause(site: Site, scope: Scope) -> set[str]:
    return HOSTS - {job.spec["host"] for job in (await claim_under(site, "POST", "/pauses", scope)).jobs}


async def exclusion(site: Site, scope: Scope) -> set[str]:
    claimed = await claim_under(site, "POST", "/exclusions", scope)
    skipped = HOSTS - {job.spec["host"] for job in claimed.jobs}
    at_worker = parse_denied(tuple(read_denied(claimed.options["deny"])))
    assert set(filter(at_worker.covers, HOSTS)) == skipped
    return skipped


async def port_exclusion(site: Site, scope: Scope) -> set[str]:
    claimed = await claim_under(site, "POST", "/exclusions", scope, port=22)
    assert (len(claimed.jobs), claimed.options["deny"]) == (len(HOSTS), [])
    return {str(job.spec["host"]) for job in claimed.jobs if job.spec.get("deny") == [":22"]}


async def rate_limit(site: Site, scope: Scope) -> set[str]:
    claimed = await claim_under(site, "PUT", "/rate-limits", scope, per_second=800)
    return {str(job.spec["host"]) for job in claimed.jobs if "rate_per_s" in job.spec}


STEPS: Final = {"names": {"run": "dnsprobe"}, "ports": {"run": "portprobe"}}
DEFINITION: Final = {"name": "look", "jobs": STEPS}
EVERYTHING: Final = Scope(targets=["shop.test", "lab.test", "127.0.0.2/31"])


async def list_scanned(site: Site, run_id: object) -> set[str]:
    """Return the hosts of a run's jobs, after checking that it searches only whole targets for subdomains."""
    rows = await site.pool.fetch("SELECT step_id, spec FROM jobs WHERE run_id = $1", run_id)
    hosts = {row["spec"]["host"] for row in rows if row["step_id"] == "ports"}
    for spec in (
        row["spec"] for row in rows if row["step_id"] == "names" and row["spec"]["kind"] == "domain"
    ):
        reached = {host for host in HOSTS if host.endswith(spec["host"]) and not spec.get("is_exact")}
        assert {spec["host"], *reached} <= hosts
    return hosts


async def start(site: Site, scope: Scope, **fields: object) -> str:
    body = {"definition": DEFINITION, "scope": scope.as_json(), **fields}
    return str((await site.send("POST", "/runs", body))["run_id"])


async def run(site: Site, scope: Scope) -> set[str]:
    return await list_scanned(site, await start(site, scope))


async def rerun(site: Site, scope: Scope) -> set[str]:
    run_id = await start(site, scope)
    await site.send("POST", f"/runs/{run_id}/cancel")
    return await list_scanned(site, (await site.send("POST", f"/runs/{run_id}/rerun"))["run_id"])


async def schedule(site: Site, scope: Scope) -> set[str]:
    body = {"name": f"s{uuid4()}", "definition": DEFINITION, "scope": scope.as_json(), "cron": "@yearly"}
    created = await site.send("POST", "/schedules", body)
    return await list_scanned(site, (await site.send("POST", f"/schedules/{created['id']}/run"))["run_id"])


async def fire_trigger(
    site: Site, scope: Scope, event: str, queue: Callable[..., Awaitable[None]]
) -> set[str]:
    on = {"types": [event], "scope": scope.as_json()}
    saved = await site.send("PUT", "/definitions", {"definition": DEFINITION | {"on": [on]}})
    async with site.pool.acquire() as conn, conn.transaction():
        await queue(conn)
        await start_triggered_run(conn, {"definition": saved["id"], "hops": 1})
        latest = "SELECT id FROM job_histories WHERE definition_id = $1 ORDER BY created_at DESC"
        run_id = await conn.fetchval(latest, saved["id"])
    return await list_scanned(site, run_id)


async def trigger_on_hosts(site: Site, scope: Scope) -> set[str]:
    event, workspace_id = "asset.port.opened", site.caller.workspace_id
    rows = await site.pool.fetch("SELECT id FROM assets")
    events = [Envelope(uuid4(), event, workspace_id, "asset/x", {"asset_id": row["id"]}) for row in rows]
    discoverer = trigger_queue.Discoverer(workspace_id, uuid4())
    queue = partial(trigger_queue.queue_discovery_triggers, discoverer=discoverer, envelopes=events)
    return await fire_trigger(site, scope, event, queue)


async def trigger_on_runs(site: Site, scope: Scope) -> set[str]:
    event = "workflow.run.completed"
    if "everything" not in site.ids:
        site.ids["everything"] = await start(site, EVERYTHING)
    queue = partial(wakeups.queue_run_triggers, run_id=UUID(site.ids["everything"]), event=event)
    return await fire_trigger(site, scope, event, queue)


async def inventory_lists(site: Site, scope: Scope) -> set[str]:
    hosts = {row["value"] for row in (await site.send("GET", "/hosts", **scope.as_query()))["items"]}
    for path in ("/services", "/urls", "/findings"):
        assert {row["host"] for row in (await site.send("GET", path, **scope.as_query()))["items"]} == hosts
    assert (await site.send("GET", "/findings/counts", **scope.as_query()))["total"] == len(hosts)
    return hosts


async def report(site: Site, scope: Scope) -> set[str]:
    content = await site.send("GET", "/report", **scope.as_query())
    assert {row["host"] for row in content["findings"]} == {row["host"] for row in content["services"]}
    return {row["value"] for row in content["hosts"]}


async def statistics(site: Site, scope: Scope) -> set[str]:
    """Each host was discovered on a day of its own."""
    hosts = {date(2020, 1, day): host for day, host in enumerate(sorted(HOSTS), 1)}
    backdate = "UPDATE assets SET first_seen = $1::date + time '12:00' WHERE value = $2"
    await site.pool.executemany(backdate, hosts.items())
    found = await site.send("GET", "/statistics", metric="hosts", until="2020-01-30", **scope.as_query())
    return {hosts[date.fromisoformat(point["since"])] for point in found["items"]}


async def inbox(site: Site, scope: Scope) -> set[str]:
    hosts = dict(map(tuple, await site.pool.fetch("SELECT id::text, value FROM assets")))
    if not await site.pool.fetchval("SELECT count(*) FROM notifications"):
        events = {key: detected(site.caller.workspace_id) for key in hosts}
        details = {"severity": "critical", "run_id": None}
        for key, event in events.items():
            await notify(site.pool, [event._replace(data={**event.data, **details, "asset_id": key})])
            await site.pool.execute("UPDATE notifications SET digest_key = ''")  # Prevents a digest.
    pages = [await site.send("GET", "/notifications", limit=4, **scope.as_query())]
    while after := pages[-1]["next"]:
        pages.append(await site.send("GET", "/notifications", limit=4, after=after, **scope.as_query()))
    return {hosts[row["data"]["asset_id"]] for page in pages for row in page["items"]}


async def run_and_job_lists(site: Site, scope: Scope) -> set[str]:
    for host in HOSTS - site.ids.keys():
        site.ids[host] = await start(site, Scope(hosts=[host]), name=host)
    hosts = {row["name"] for row in (await site.send("GET", "/runs", **scope.as_query()))["items"]}
    assert {row["host"] for row in (await site.send("GET", "/jobs", **scope.as_query()))["items"]} == hosts
    return hosts


async def job_cancellation(site: Site, scope: Scope) -> set[str]:
    run_id = await start(site, EVERYTHING)
    await site.send("POST", "/jobs/cancel", {"run": run_id, "scope": scope.as_json()})
    cancelled = await site.send("GET", "/jobs", run=run_id, step="ports", status="cancelled")
    return {row["host"] for row in cancelled["items"]}


async def mcp(site: Site, scope: Scope) -> set[str]:
    params = {"name": "list_findings", "arguments": scope.as_query()}
    request = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
    accept = {"Accept": "application/json, text/event-stream"}
    result = (await site.caller.http.post("/mcp/full", json=request, headers=accept)).json()["result"]
    if result.get("isError"):
        raise Refusal(result["content"][0]["text"])
    return {row["host"] for row in result["structuredContent"]["items"]}


Feature = Callable[[Site, Scope], Awaitable[set[str]]]

FEATURES: Final[list[Feature]] = [
    sql_function,
    blackout,
    pause,
    exclusion,
    port_exclusion,
    rate_limit,
    run,
    rerun,
    schedule,
    trigger_on_hosts,
    trigger_on_runs,
    inventory_lists,
    report,
    statistics,
    inbox,
    run_and_job_lists,
    job_cancellation,
    mcp,
]


async def check_feature(site: Site, feature: Feature) -> None:
    for form, expected in FORMS:
        assert await feature(site, site.fill(form)) == expected, form
    for form, message in MISTAKES:
        with pytest.raises((Refusal, Refused, ApiError)) as refused:
            await feature(site, site.fill(form))
        assert message in str(refused.value), form


@pytest.mark.parametrize("feature", FEATURES)
async def test_feature_takes_every_form_of_scope(site: Site, feature: Feature) -> None:
    await check_feature(site, feature)


async def test_cli_console_and_sdk_take_every_form_of_scope(site: Site, tmp_path: Path) -> None:
    async def cli(_site: Site, scope: Scope) -> set[str]:
        options = [f"--{name}={value}" for name, values in scope.as_query().items() for value in values]
        result = await terminal.run("finding", "list", "--json", *options)
        if result.code:
            raise Refusal(result.err + result.out)
        return {row["host"] for row in json.loads(result.out)["items"]}

    async def sdk(_site: Site, scope: Scope) -> set[str]:
        return await asyncio.to_thread(lambda: {each.host for each in client.findings(scope=scope)})

    async def console_list(_site: Site, scope: Scope) -> set[str]:
        response = await console.http.get("/inventory", params={**scope.as_query(), "_csv": "1"})
        if response.is_error:
            raise Refusal(text_of(response))
        return {row["Host"] for row in csv.DictReader(io.StringIO(response.text.lstrip("\ufeff")))}

    async with served(site.api.app) as url, signed_in(site.api, site.caller.workspace_id) as console:
        terminal = Terminal(url, site.caller.key, tmp_path, site.api.settings)
        with Client(url, site.caller.key) as client:
            for feature in (cli, sdk, console_list):
                await check_feature(site, feature)
        await site.send("PUT", "/definitions", {"definition": DEFINITION})
        for form, expected in FORMS:
            fields = {name: ", ".join(values) for name, values in site.fill(form).as_query().items()}
            page = await console.submit("/runs/new", fields | {"definition": "look"})
            assert await list_scanned(site, page.url.path.rpartition("/")[2]) == expected, form


async def test_status_and_schedule_list_take_a_scope(site: Site, tmp_path: Path) -> None:
    for name in ("lab.test", "shop.test"):
        body = {"name": name, "definition": DEFINITION, "cron": "@daily", "scope": {"targets": [name]}}
        await site.send("POST", "/schedules", body)
    await start(site, Scope(targets=["shop.test"]))

    async with served(site.api.app) as url:
        terminal = Terminal(url, site.caller.key, tmp_path, site.api.settings)
        for option, hosts, name, runs in (
            ("--tag=retail", SHOP, "shop.test", 1),
            ("--target=dev.lab.test", DEV, "lab.test", 0),
        ):
            status = json.loads((await terminal.run("status", "--json", option)).out)
            listed = json.loads((await terminal.run("schedule", "list", "--json", option)).out)["items"]

            assert (status["hosts"], sum(status["findings"].values())) == (len(hosts), len(hosts))
            assert (status["runs_open"], [each["name"] for each in listed]) == (runs, [name])


async def test_cli_ends_a_pause_of_some_hosts_only_by_its_id(site: Site, tmp_path: Path) -> None:
    async with served(site.api.app) as url:
        run = partial(Terminal(url, site.caller.key, tmp_path, site.api.settings).run, "policy", "pause")
        created = (await run("create", "--project", "data", "--json")).json
        assert "project data" in (await run("list")).out
        assert "Give the ID" in (await run("delete")).err
        assert (await run("delete", str(created["id"])[-8:])).code == 0
    assert (await site.send("GET", "/pauses"))["items"] == []


async def test_target_list_has_the_targets_that_contain_the_hosts(site: Site) -> None:
    for query, expected in (
        ({"tag": ["retail", "unstable"]}, {"shop.test", "dev.lab.test"}),
        ({"target": ["lab.test"]}, {"lab.test"}),
        ({"host": ["ci.dev.lab.test", "127.0.0.3"]}, {"lab.test", "dev.lab.test", "127.0.0.2/31"}),
        ({"project": ["data"]}, {"shop.test", "lab.test"}),
    ):
        assert {row["value"] for row in (await site.send("GET", "/targets", **query))["items"]} == expected


async def test_statistics_of_a_scope_count_its_jobs_and_runs(site: Site) -> None:
    await site.send("POST", f"/runs/{await start(site, Scope(targets=['shop.test']))}/cancel")
    jobs = await site.pool.fetchval("SELECT count(*) FROM jobs")

    async def count(**query: str) -> dict[str, int]:
        found = await site.send("GET", "/statistics", **query)
        return {point["metric"]: point["value"] for point in found["items"]}

    inventory = {"hosts.discovered", "services.discovered", "urls.discovered"}
    assert await count(target="dev.lab.test", by="month") == dict.fromkeys(inventory, len(DEV))
    assert await count(tag="retail", metric="runs") == {"runs.cancelled": 1}
    assert await count(tag="retail", metric="jobs") == {"jobs.created": jobs, "jobs.cancelled": jobs}
    assert await count(tag="retail", until="2020-01-01") == {}
    with pytest.raises(Refusal, match="only for the whole workspace"):
        await count(tag="retail", metric="live")


async def test_run_of_whole_targets_is_listed_for_each_of_their_hosts(site: Site) -> None:
    await start(site, Scope(targets=["lab.test"]), name="lab")
    await start(site, Scope(tags=["retail"]), name="shop")

    for query in ({"host": "db.lab.test"}, {"tag": "unstable"}, {"target": "lab.test"}):
        assert [row["name"] for row in (await site.send("GET", "/runs", **query))["items"]] == ["lab"]


async def test_hosts_of_targets_that_were_never_scanned_can_be_selected(site: Site) -> None:
    await site.send("POST", "/targets/import", {"format": "csv", "text": "new.test\n127.0.1.0/28"})
    scope = Scope(hosts=["new.test", "127.0.1.9", "127.0.1.4/31"])

    assert await run(site, scope) == {"new.test", "127.0.1.9", "127.0.1.4", "127.0.1.5"}
    with pytest.raises(Refusal, match=r"host\.not_found"):
        await run(site, Scope(hosts=["undiscovered.new.test"]))


async def test_scope_of_a_deleted_target_or_project_matches_nothing(site: Site) -> None:
    scope = {"targets": ["shop.test"], "projects": ["data"]}
    body = {"name": "nightly", "definition": DEFINITION, "scope": scope, "cron": "@yearly"}
    path = f"/schedules/{(await site.send('POST', '/schedules', body))['id']}"
    stored = await site.pool.fetchval("SELECT run -> 'scope' FROM schedules")
    await site.send("DELETE", f"/targets/{stored['targets'][0]}")
    await site.send("DELETE", f"/projects/{site.ids['data']}")
    await site.send("POST", "/targets", {"value": "shop.test"})

    fired = await site.send("POST", f"{path}/run")

    assert (fired["outcome"], fired["reason"].partition(":")[0]) == ("skipped", "run.no_target")
    shown = Scope(**(await site.send("GET", path))["run"]["scope"])
    assert str(shown) == "target shop.test (deleted), project data (deleted)"
    matches = "SELECT count(*) FROM targets WHERE runlane_in_scope($1, workspace_id, network_id, value)"
    assert await site.pool.fetchval(matches, stored) == 0


SEVERITIES: Final = dict.fromkeys(HOSTS, "low") | dict.fromkeys(SHOP, "high") | {"lab.test": "critical"}
"""The severity of the event `vulnerability.detected` that each host has."""

FILTERS: Final[list[tuple[dict[str, Any], set[str]]]] = [
    ({"types": ["vulnerability.detected"]}, HOSTS),
    ({"types": ["vulnerability.*"]}, HOSTS),
    ({"types": ["vulnerability.reopened", "vulnerability.status.*"]}, set()),
    ({"min_severity": "info"}, HOSTS),
    ({"min_severity": "high"}, SHOP | {"lab.test"}),
    ({"types": ["vulnerability.*"], "min_severity": "critical"}, {"lab.test"}),
    ({"types": ["vulnerability.*"], "min_severity": "medium", "scope": {"projects": ["data"]}}, DATA & SHOP),
]

FILTER_MISTAKES: Final[list[tuple[dict[str, Any], str]]] = [
    ({"types": ["vulnerability"]}, "Did you mean 'vulnerability.*'?"),
    ({"types": ["findings.*"]}, "Did you mean 'vulnerability.*'?"),
    ({"types": ["vulnerability.*", "vulnerability.detcted"]}, "Did you mean 'vulnerability.detected'?"),
    ({"types": ["vulnerability.detected.*"]}, "Did you mean 'vulnerability.detected'?"),
    ({"types": ["*.detected"]}, "Unknown event type"),
    ({"types": ["vulnerability.bulk_updated"], "min_severity": "low"}, "severity info at most"),
    ({"types": ["vulnerability.bulk_updated"], "scope": {"tags": ["retail"]}}, "no particular host"),
]

Events = list[Envelope]
Receiver = Callable[[Site, Events, EventFilter], Awaitable[set[str]]]
"""Applies a filter to events that are already in the outbox, and returns the subjects that it received."""


async def take_subjects(site: Site, table: str) -> set[str]:
    return {row[0] for row in await site.pool.fetch(f"DELETE FROM {table} RETURNING subject")}  # noqa: S608


async def run_integrations_lane(site: Site, events: Events) -> None:
    async with site.pool.acquire() as conn, conn.transaction():
        sink, now = IntegrationsSink(), await conn.fetchval("SELECT clock_timestamp()")
        await sink.handle(conn, await sink.select_relevant(conn, [BusEvent(each, 1, now) for each in events]))


async def notification_rule(site: Site, events: Events, wanted: EventFilter) -> set[str]:
    await site.send("PUT", "/notifications/rules", {"name": "default", **wanted.as_json()})
    await notify(site.pool, events)
    return await take_subjects(site, "notifications")


async def mute(site: Site, events: Events, wanted: EventFilter) -> set[str]:
    created = await site.send("POST", "/notifications/mutes", {"for_s": 3_600, **wanted.as_json()})
    notified = await notification_rule(site, events, EventFilter())
    await site.send("DELETE", f"/notifications/mutes/{created['id']}")
    return {each.subject for each in events} - notified


INTEGRATIONS: Final[dict[str, dict[str, Any]]] = {
    "webhook": {"config": {"url": "https://hooks.example.com/in"}},
    "slack": {"secrets": {"url": "https://hooks.example.com/in"}},
    "email": {"config": {"host": "example.com", "sender": "a@example.com", "recipients": "b@example.com"}},
    "github": {"config": {"repository": "acme/shop"}, "secrets": {"token": "x"}},
}


async def integration(
    site: Site,
    events: Events,
    wanted: EventFilter,
    kind: str = "webhook",
    backfill: EventFilter | None = None,
) -> set[str]:
    body = {"kind": kind, "name": str(uuid4()), **INTEGRATIONS[kind], **wanted.as_json()}
    path = f"/integrations/{(await site.send('POST', '/integrations', body))['id']}"
    try:
        if backfill is None:
            await run_integrations_lane(site, events)
        else:
            await site.send("POST", f"{path}/backfill", {"since": "2020-01-01T00:00Z", **backfill.as_json()})
    finally:
        await site.send("DELETE", path)
    return await take_subjects(site, "deliveries")


async def backfill_request(site: Site, events: Events, wanted: EventFilter) -> set[str]:
    return await integration(site, events, EventFilter(), backfill=wanted)


async def event_list(site: Site, _events: Events, wanted: EventFilter) -> set[str]:
    pages = [await site.send("GET", "/events", limit=4, **wanted.as_query())]
    while after := pages[-1]["next"]:
        pages.append(await site.send("GET", "/events", limit=4, after=after, **wanted.as_query()))
    return {row["subject"] for page in pages for row in page["items"]}


async def stream(site: Site, events: Events, wanted: EventFilter, path: str = "events") -> set[str]:
    if path == "notifications" and not await site.pool.fetchval("SELECT count(*) FROM notifications"):
        await site.send("PUT", "/notifications/rules", {"name": "default"})
        await notify(site.pool, events)
    query = wanted.as_query() | {"last_event_id": 0}
    async with (
        httpx2.AsyncClient(headers=site.caller.http.headers, trust_env=False, timeout=60) as client,
        client.stream("GET", f"{site.ids['server']}/v1/{path}/stream", params=query) as response,
    ):
        if response.is_error:
            raise Refusal((await response.aread()).decode())
        text = ""
        async for part in response.aiter_text():
            if re.search(r"\n\nid: \d+\n\n", text := text + part):  # An ID alone ends the replay.
                break
    return {json.loads(data)["subject"] for data in re.findall(r"^data: (.+)$", text, re.MULTILINE)}


async def task_subscription(site: Site, events: Events, wanted: EventFilter) -> set[str]:
    @task(name=f"t{uuid4().hex}", on=wanted)
    def react(event: EventPayload) -> None: ...

    validate_trigger(react.kind)
    async with site.pool.acquire() as conn, conn.transaction():
        await check_scopes(conn, react.kind)
        await register_kinds(conn, [react.kind])
    await run_integrations_lane(site, events)
    rows = await site.pool.fetch("SELECT label FROM work_items WHERE kind = $1", react.kind.name)
    return {each.subject for each in events if f"event/{each.id}" in {row[0] for row in rows}}


RECEIVERS: Final[dict[str, Receiver]] = {
    "notification rule": notification_rule,
    "mute": mute,
    **{kind: partial(integration, kind=kind) for kind in INTEGRATIONS},
    "backfill": partial(integration, backfill=EventFilter()),
    "backfill request": backfill_request,
    "event list": event_list,
    "event stream": stream,
    "notification stream": partial(stream, path="notifications"),
    "task": task_subscription,
}


@pytest.fixture
async def server(site: Site) -> AsyncIterator[None]:
    async with served(site.api.app) as site.ids["server"]:
        yield


@pytest.mark.usefixtures("server")
@pytest.mark.parametrize("name", RECEIVERS)
async def test_feature_takes_every_form_of_event_filter(site: Site, name: str) -> None:
    events, hosts = [], {}
    for asset_id, host in await site.pool.fetch("SELECT id::text, value FROM assets"):
        event = detected(site.caller.workspace_id)
        events.append(event._replace(data={**event.data, "asset_id": asset_id, "severity": SEVERITIES[host]}))
        hosts[event.subject] = host
    await sequence_events(site.pool, events)

    for form, expected in [*FILTERS, *(({"scope": site.fill(form)}, found) for form, found in FORMS)]:
        received = await RECEIVERS[name](site, events, EventFilter(**form))
        assert {hosts[subject] for subject in received & hosts.keys()} == expected, form
    for form, message in [*FILTER_MISTAKES, *(({"scope": form}, text) for form, text in MISTAKES)]:
        if name == "task" and re.search("theirs|foreign", str(form)):
            continue  # A task serves the other workspace too.
        with pytest.raises((Refusal, Refused)) as refused:
            await RECEIVERS[name](site, events, EventFilter(**form))
        assert message in str(refused.value), form


SCOPES: Final = {
    "lab": Scope(targets=["lab.test"]),
    "dev": Scope(tags=["unstable"]),
    "www": Scope(hosts=["www.shop.test"]),
    "data": Scope(projects=["data"]),
    "range": Scope(hosts=["127.0.0.0/24"]),
}


async def find_scopes(site: Site, **data: object) -> set[str]:
    """Return the names of the `SCOPES` that contain an event."""
    key, found = site.caller.workspace_id, set()
    async with site.pool.acquire() as conn:
        for name, scope in SCOPES.items():
            wanted = await event_filters.resolve_filter(conn, key, EventFilter(scope=scope))
            event = EventFacts(key, "job.failed", Severity.HIGH, data=data)
            found |= {name for _ in await event_filters.select_events(conn, key, wanted, [event])}
    return found


async def get_id(site: Site, table: str, value: str) -> UUID:
    return UUID(await site.pool.fetchval(f"SELECT id::text FROM {table} WHERE value = $1", value))  # noqa: S608


async def test_event_about_several_hosts_is_in_every_scope_that_has_one(site: Site) -> None:
    for selected, expected in (
        (Scope(targets=["lab.test"]), {"lab", "dev", "data"}),
        (Scope(tags=["unstable"]), {"lab", "dev"}),
        (Scope(targets=["shop.test", "127.0.0.2/31"]), {"www", "data", "range"}),
        (Scope(hosts=["www.shop.test"]), {"www"}),
        (Scope(hosts=["pay.shop.test"]), {"data"}),
        (Scope(projects=["data"]), {"lab", "data"}),
    ):
        body = {
            "name": str(selected),
            "definition": DEFINITION,
            "cron": "@daily",
            "scope": selected.as_json(),
        }
        schedule = await site.send("POST", "/schedules", body)
        assert await find_scopes(site, run_id=await start(site, selected)) == expected, selected
        assert await find_scopes(site, schedule_id=schedule["id"]) == expected, selected


async def test_event_concerns_its_most_specific_reference(site: Site) -> None:
    run_id = await start(site, Scope(targets=["lab.test", "shop.test"]))
    host, shop = await get_id(site, "assets", "db.lab.test"), await get_id(site, "targets", "shop.test")
    service = await site.pool.fetchval("SELECT id FROM asset_services WHERE asset_id = $1", host)
    job = await site.pool.fetchval("SELECT id FROM jobs WHERE spec ->> 'host' = 'www.shop.test' LIMIT 1")

    assert await find_scopes(site, asset_id=host, run_id=run_id) == {"lab", "data"}
    assert await find_scopes(site, service_id=service, run_id=run_id) == {"lab", "data"}
    assert await find_scopes(site, job_id=job, run_id=run_id) == {"www"}
    assert await find_scopes(site, target_id=shop, run_id=run_id) == {"www", "data"}
    assert await find_scopes(site, project_id=site.ids["data"]) == {"data"}
    assert await find_scopes(site, asset_id=uuid4(), run_id=run_id) == set()
    assert await find_scopes(site, target_id=await get_id(site, "targets", "theirs.test")) == set()
    assert await find_scopes(site) == set()


@pytest.mark.breaks_invariants  # The host goes without its services.
@pytest.mark.parametrize("change", ["missed = 0", "gone_at = now()", "deleted_at = now()"])
async def test_project_has_the_events_of_a_host_that_it_does_not_list(site: Site, change: str) -> None:
    host = await get_id(site, "assets", "pay.shop.test")
    await site.pool.execute("DELETE FROM project_assets")
    await site.pool.execute(f"UPDATE assets SET {change} WHERE id = $1", host)  # noqa: S608

    assert await find_scopes(site, asset_id=host) == {"data"}


async def finding_on(site: Site, host: str) -> Envelope:
    event = detected(site.caller.workspace_id)
    return event._replace(data={**event.data, "asset_id": str(await get_id(site, "assets", host))})


async def test_tracker_closes_only_its_own_tickets_whatever_its_filter(site: Site) -> None:
    body = {"kind": "github", "name": "ours", **INTEGRATIONS["github"], "types": ["vulnerability.detected"]}
    created = await site.send("POST", "/integrations", body | {"scope": {"projects": ["data"]}})
    findings = [await finding_on(site, host) for host in ("db.lab.test", "lab.test")]
    await run_integrations_lane(site, findings)
    assert await take_subjects(site, "deliveries") == {findings[0].subject}

    changes = {"scope": {"tags": ["retail"]}, "min_severity": "critical"}
    changed = await site.caller.http.patch(
        f"/v1/integrations/{created['id']}", json=changes, headers={"If-Match": '"1"'}
    )
    assert changed.json().items() >= {"types": body["types"], "min_severity": "critical"}.items()
    await run_integrations_lane(
        site, [each._replace(id=uuid4(), type="vulnerability.resolved") for each in findings]
    )

    assert await take_subjects(site, "deliveries") == {findings[0].subject}


async def test_preset_keeps_the_types_that_a_scope_allows(site: Site) -> None:
    body = {"kind": "slack", "name": "ours", **INTEGRATIONS["slack"], "preset": "failures"}

    created = await site.send("POST", "/integrations", body | {"scope": {"projects": [site.ids["data"]]}})

    assert created["types"] == [
        "workflow.run.failed",
        "workflow.run.held",
        "workflow.trigger.stopped",
        "scan.schedule.missed",
        "scan.unanswered",
        "work_item.failed",
    ]
    assert created["scope"]["projects"] == ["data"]


async def test_list_of_rare_events_continues_after_an_empty_page(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_filters, "MAX_SEARCH_CHUNKS", 1)
    events = [await finding_on(site, host) for host in ("db.lab.test", "lab.test", "lab.test")]
    await sequence_events(site.pool, events)
    query: dict[str, Any] = {"project": "data", "type": "vulnerability.*", "limit": 2}

    first = await site.send("GET", "/events", **query)
    last = await site.send("GET", "/events", after=first["next"], **query)

    assert (first["items"], [row["subject"] for row in last["items"]]) == ([], [events[0].subject])


async def test_live_stream_applies_its_scope(site: Site) -> None:
    events = [await finding_on(site, host) for host in ("lab.test", "db.lab.test")]
    wanted = FeedFilter(site.caller.workspace_id, None, EventFilter(scope=Scope(projects=[site.ids["data"]])))
    await sequence_events(site.pool)

    async with FeedHub(site.pool, BUS_FEED).subscribe(wanted) as subscriber:
        await sequence_events(site.pool, events)
        first = await subscriber.items.get()

    assert isinstance(first, FeedItem)
    assert first.facts.subject == events[1].subject


async def test_trigger_refuses_types_like_the_other_features(site: Site) -> None:
    for form, message in FILTER_MISTAKES:
        with pytest.raises(Refusal, match=f"{re.escape(message)}|A trigger cannot receive"):
            await site.send("PUT", "/definitions", {"definition": DEFINITION | {"on": [form]}})


async def test_suggestions_reveal_only_names_that_the_caller_may_list(site: Site) -> None:
    typos = {"target": "shpo.test", "tag": "retial", "project": "date", "host": "www.shop.tset"}
    expected = {
        "events:read": set(),
        "targets:read": {"shop.test", "retail", "data"},
        "inventory:read": {"www.shop.test"},
    }
    for permission, names in expected.items():
        async with site.api.caller_in(
            site.caller.workspace_id, sorted({"events:read", permission})
        ) as caller:
            answers = [await caller.http.get("/v1/events", params=[typo]) for typo in typos.items()]
        assert {answer.status_code for answer in answers} == {404}
        assert {name for each in answers for name in re.findall("mean '(.*?)'", each.text)} == names


async def test_console_names_events_with_the_nouns_of_its_pages(site: Site) -> None:
    created = await site.send(
        "POST", "/integrations", {"kind": "slack", "name": "a", **INTEGRATIONS["slack"]}
    )
    async with signed_in(site.api, site.caller.workspace_id) as console:
        for path in (f"/integrations/{created['id']}/events", "/notifications/preferences"):
            text = text_of(await console.open(path))
            assert "Finding" in text
            assert not re.findall("(?i)asset|vulnerability|workflow|scan schedule", text)


async def test_cli_resets_a_filter_and_sdk_applies_one(site: Site, tmp_path: Path) -> None:
    body = {"kind": "slack", "name": "ours", **INTEGRATIONS["slack"], "min_severity": "high"}
    created = await site.send("POST", "/integrations", body | {"scope": {"projects": ["data"]}})
    events = [await finding_on(site, host) for host in ("lab.test", "db.lab.test")]
    await sequence_events(site.pool, events)
    wanted = EventFilter(types=("vulnerability.*",), scope=Scope(projects=["data"]))

    async with served(site.api.app) as url:
        terminal = Terminal(url, site.caller.key, tmp_path, site.api.settings)
        await terminal.run("integration", "update", "ours", "--reset-filter", "--type", "job.failed")
        with Client(url, site.caller.key) as client:
            listed = await asyncio.to_thread(lambda: list(client.events(wanted)))
            streamed = await asyncio.to_thread(lambda: next(client.stream_events(wanted, after=0)))

    changed = await site.send("GET", f"/integrations/{created['id']}")
    assert (changed["types"], changed["min_severity"]) == (["job.failed"], None)
    assert not Scope(**changed["scope"])
    assert [each.subject for each in (*listed, streamed)] == [events[1].subject] * 2
