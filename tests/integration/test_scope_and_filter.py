"""Every feature that selects hosts or events takes every form of scope, with the same effect.

A feature is a function that applies a scope and returns the hosts that it affected, out of `HOSTS`. It is
called many times with the same site, so it must undo or replace what it stored. `Site.send` raises `Refusal`.
"""

import json
import re
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final
from uuid import uuid4

import httpx2
import pytest

from lanes.sinks.integrations import IntegrationsSink
from runlane.bridge.events import BusEvent, Envelope
from runlane.core.errors import Refused
from runlane.db.connection import Pool
from runlane.inventory.projects.membership import evaluate_next_chunk
from runlane.inventory.scopes import resolve_scope
from runlane.processes.queue_worker import check_scopes
from runlane.registry.jobs.claims import ClaimResult
from runlane.scanning.tools.exclusions import parse_denied, read_denied
from runlane.work.applications import register_kinds
from runlane.work.triggers import validate_trigger
from runlane_sdk import EventFilter, Scope, task
from runlane_sdk.models import EventPayload
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.bus.delivery_harness import detected
from tests.support.bus.inboxes import notify, sequence_events
from tests.support.registry.policy_claims import claim_all_hosts

pytestmark = pytest.mark.integration

SHOP: Final = {"shop.test", "www.shop.test", "pay.shop.test"}
DEV: Final = {"dev.lab.test", "ci.dev.lab.test"}
LAB: Final = {"lab.test", "db.lab.test", *DEV}
RANGE: Final = {"127.0.0.2", "127.0.0.3"}
HOSTS: Final = SHOP | LAB | RANGE
DATA: Final = {"db.lab.test", "pay.shop.test"}
TARGETS: Final = "shop.test,retail\nlab.test\ndev.lab.test,unstable\n127.0.0.2/31"

FORMS: Final[list[tuple[dict[str, list[str]], set[str]]]] = [
    ({"targets": ["Shop.Test."]}, SHOP),
    ({"targets": ["{lab}"]}, LAB),
    ({"targets": ["127.0.0.2/31", "dev.lab.test"]}, RANGE | DEV),
    ({"hosts": ["WWW.shop.test", "127.0.0.3"]}, {"www.shop.test", "127.0.0.3"}),
    ({"hosts": ["lab.test"]}, {"lab.test"}),
    ({"hosts": ["*.dev.lab.test", "127.0.0.0/24"]}, DEV | RANGE),
    ({"tags": ["retail", "unstable"]}, SHOP | DEV),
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


Feature = Callable[[Site, Scope], Awaitable[set[str]]]

FEATURES: Final[list[Feature]] = [
    sql_function,
    blackout,
    exclusion,
    port_exclusion,
    rate_limit,
]


@pytest.mark.parametrize("feature", FEATURES)
async def test_feature_takes_every_form_of_scope(site: Site, feature: Feature) -> None:
    for form, expected in FORMS:
        assert await feature(site, site.fill(form)) == expected, form
    for form, message in MISTAKES:
        with pytest.raises((Refusal, Refused)) as refused:
            await feature(site, site.fill(form))
        assert message in str(refused.value), form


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
        served(site.api.app) as url,
        httpx2.AsyncClient(headers=site.caller.http.headers, trust_env=False, timeout=60) as client,
        client.stream("GET", f"{url}/v1/{path}/stream", params=query) as response,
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
    rows = await site.pool.fetch("SELECT source FROM work_items WHERE kind = $1", react.kind.name)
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


@pytest.mark.slow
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
