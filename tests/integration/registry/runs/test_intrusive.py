"""The permission for intrusive scans, on every path that can start one."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from runlane.settings import Settings
from runlane.workspaces.api_keys import Permission
from runlane.workspaces.members import BUILT_IN_GROUPS
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.triggers import end_runs, relay
from tests.support.scanner.manifests import MANIFEST

pytestmark = pytest.mark.integration

TEMPLATE = "id: own\ninfo: {name: a, author: a, severity: low}\nhttp: [{path: ['{{BaseURL}}']}]"
CHECK = {"id": "own", "name": "Own", "severity": "low", "description": "", "remediation": "", "ports": [1]}
FLUSH = {"checks": [CHECK | {"tcp": [{"send": r"FLUSHALL\r\n", "expect": "OK"}]}]}
INTRUSIVE = {"intrusive": True}


def web_check(**rule: object) -> dict[str, object]:
    return {"checks": [CHECK | {"http": {"paths": ["/status"], "match": ["a"], **rule}}]}


def definition(tool: str = "portprobe", config: object = None, **step: object) -> dict[str, object]:
    return {"name": "scan", "jobs": {"only": {"run": tool, "config": config or {}, **step}}}


@pytest.fixture
async def admin(api: ApiHarness) -> AsyncIterator[Caller]:
    async with api.caller("ours") as caller:
        yield caller


@pytest.fixture
async def analyst(api: ApiHarness, admin: Caller) -> AsyncIterator[Caller]:
    async with api.caller_in(admin.workspace_id, BUILT_IN_GROUPS["analysts"]) as caller:
        yield caller


@pytest.fixture
async def run(api: ApiHarness, admin: Caller) -> dict[str, Any]:
    return {"scope": {"targets": [await api.add_target(admin)]}, "definition": definition(config=INTRUSIVE)}


async def test_option_that_may_change_a_target_needs_the_flag_and_the_permission(
    admin: Caller, analyst: Caller, run: dict[str, Any]
) -> None:
    await admin.http.post("/v1/connectors", json={"manifest": MANIFEST | {"read_only": False}})
    for tool, config in (
        ("netcheck", FLUSH),
        (
            "netcheck",
            {"checks": [CHECK | {"tcp": [{"expect": "a"}], "control": {"send": "x", "expect": "a"}}]},
        ),
        ("udpcheck", {"checks": [CHECK | {"udp": {"send": "x", "expect": "OK"}}]}),
        ("webcheck", web_check(method="POST")),
        ("webcheck", web_check(body="x")),
        ("webcheck", web_check(headers={"X-Run": "1"})),
        ("webcheck", web_check(paths=["/status", "/jobs/1/retry"])),
        ("webcheck", web_check(paths=["/users/5/act.js"])),
        ("webcrawl", {"unsafe_links": True}),
        ("webcrawl", {"start_urls": ["http://lab.test/?action=clearlog"]}),
        ("webcrawl", {"headers": {"X-HTTP-Method-Override": "DELETE"}}),
        ("nuclei", {"templates": [TEMPLATE]}),
        ("nmap", {"services": True}),
        ("nmapprobe", {"intensity": 9}),
        (str(MANIFEST["slug"]), {}),
    ):
        plain = run | {"definition": definition(tool, config)}
        flagged = plain | {"config": {"*": INTRUSIVE}}

        assert_problem(await analyst.http.post("/v1/runs", json=plain), 403, "run.intrusive")
        assert_problem(await analyst.http.post("/v1/runs", json=flagged), 403, "run.intrusive")
        assert_problem(await admin.http.post("/v1/runs", json=plain), 422, "run.not_intrusive")
        assert (await admin.http.post("/v1/runs", json=flagged)).status_code == 202


async def test_analyst_may_add_checks_that_only_read(analyst: Caller, run: dict[str, Any]) -> None:
    for config in (web_check(), {"checks": [CHECK | {"tcp": [{"expect": "^READY"}]}]}, {"intrusive": False}):
        body = run | {"definition": "domain_discovery", "config": {"*": config}}

        assert (await analyst.http.post("/v1/runs", json=body)).status_code == 202


async def test_unknown_header_needs_the_permission_but_not_the_flag(
    admin: Caller, analyst: Caller, run: dict[str, Any]
) -> None:
    for headers, status in (
        ({"SOAPAction": "Reboot"}, 403),
        ({"X-Envoy-Original-Path": "/drain"}, 403),
        ({"User-Agent": "() { :;}; /sbin/reboot"}, 403),
        ({"User-Agent": "Audit/1.0 (security@lab.test)", "Accept-Language": "de, en;q=0.5"}, 202),
    ):
        body = run | {"definition": definition("webcrawl", {"headers": headers})}

        assert (await analyst.http.post("/v1/runs", json=body)).status_code == status
        assert (await admin.http.post("/v1/runs", json=body)).status_code == 202


async def test_unknown_start_url_needs_the_permission_but_not_the_flag(
    admin: Caller, analyst: Caller, run: dict[str, Any]
) -> None:
    for path, status in (("jobs/1/retry", 403), ("run.php", 403), ("billing-v2/", 202), ("en/shop/", 202)):
        body = run | {"definition": definition("webcrawl", {"start_urls": [f"http://lab.test/{path}"]})}

        assert (await analyst.http.post("/v1/runs", json=body)).status_code == status
        assert (await admin.http.post("/v1/runs", json=body)).status_code == 202


async def test_analyst_cannot_replace_the_definition_of_an_intrusive_schedule(
    admin: Caller, analyst: Caller, run: dict[str, Any]
) -> None:
    await admin.http.put("/v1/definitions", json={"definition": definition()})
    body = run | {"definition": "scan", "config": {"*": INTRUSIVE}, "name": "nightly", "cron": "0 3 * * *"}
    schedule = (await admin.http.post("/v1/schedules", json=body)).headers["Location"]
    exploits = {"definition": definition("nuclei", {"tags": ["rce"]})}

    assert_problem(await analyst.http.put("/v1/definitions", json=exploits), 403, "run.intrusive")
    await admin.http.delete(schedule)
    assert (await analyst.http.put("/v1/definitions", json=exploits)).status_code == 200


@pytest.mark.parametrize("options", [INTRUSIVE, FLUSH, {"default_logins": True}])
async def test_analyst_cannot_start_or_store_intrusive_options(
    analyst: Caller, run: dict[str, Any], options: dict[str, object]
) -> None:
    body = run | {"definition": "builtin_only", "config": {"service_checks": options}}
    for method, path, json in (
        ("POST", "/v1/runs", body),
        ("POST", "/v1/runs?plan=true", body),
        ("POST", "/v1/schedules", body | {"name": "nightly", "cron": "0 3 * * *"}),
        ("PUT", "/v1/definitions", {"definition": definition("netcheck", options)}),
    ):
        assert_problem(await analyst.http.request(method, path, json=json), 403, "run.intrusive")


async def test_analyst_cannot_use_what_an_administrator_saved(
    admin: Caller, analyst: Caller, run: dict[str, Any]
) -> None:
    await admin.http.put("/v1/definitions", json={"definition": run["definition"]})
    created = await admin.http.post("/v1/schedules", json=run | {"name": "nightly", "cron": "0 3 * * *"})
    schedule = created.headers["Location"]
    paused = (await analyst.http.post(f"{schedule}/pause")).json()

    for response in (
        await analyst.http.post("/v1/runs", json=run | {"definition": "scan"}),
        await analyst.http.post(f"{schedule}/run"),
        await analyst.http.post(f"{schedule}/resume"),
        await analyst.http.patch(
            schedule, json={"scope": {"hosts": ["lab.test"]}}, headers={"If-Match": f'"{paused["version"]}"'}
        ),
    ):
        assert_problem(response, 403, "run.intrusive")
    assert (await admin.http.post(f"{schedule}/run")).json()["outcome"] == "ran"


async def test_analyst_cannot_repeat_or_resume_an_intrusive_run(
    api: ApiHarness, admin: Caller, analyst: Caller, run: dict[str, Any]
) -> None:
    path = (await admin.http.post("/v1/runs", json=run)).headers["Location"]
    job = f"/v1/jobs/{(await admin.http.get('/v1/jobs')).json()['items'][0]['id']}"
    await analyst.http.post(f"{job}/cancel")

    assert_problem(await analyst.http.post(f"{path}/resume"), 403, "run.intrusive")
    assert_problem(await analyst.http.post(f"{job}/rerun"), 403, "run.intrusive")
    await end_runs(api)
    assert_problem(await analyst.http.post(f"{path}/rerun"), 403, "run.intrusive")
    assert (await admin.http.post(f"{path}/rerun")).status_code == 202


async def test_analysts_schedule_stops_when_its_definition_becomes_intrusive(
    api: ApiHarness, admin: Caller, analyst: Caller, run: dict[str, Any], settings: Settings
) -> None:
    assert (await analyst.http.put("/v1/definitions", json={"definition": definition()})).status_code == 200
    body = run | {"definition": "scan", "name": "nightly", "cron": "0 3 * * *"}
    schedule = (await analyst.http.post("/v1/schedules", json=body)).headers["Location"]
    await admin.http.put("/v1/definitions", json={"definition": run["definition"]})
    approved = run["definition"] | {"name": "approved", "on": "target.created"}
    await admin.http.put("/v1/definitions", json={"definition": approved})

    firing = (await analyst.http.post(f"{schedule}/run")).json()
    await api.add_target(analyst, "new.lab.test")
    await relay(api, settings)

    assert (firing["outcome"], firing["reason"].split(":")[0]) == ("skipped", "run.intrusive")
    assert await api.pool.fetchval("SELECT array_agg(name) FROM job_histories") == ["approved"]


async def test_declaring_a_connector_read_only_needs_the_permission(api: ApiHarness, admin: Caller) -> None:
    async with api.caller_in(admin.workspace_id, [Permission.POLICIES_WRITE]) as caller:
        assert_problem(
            await caller.http.post("/v1/connectors", json={"manifest": MANIFEST}), 403, "key.permission"
        )
