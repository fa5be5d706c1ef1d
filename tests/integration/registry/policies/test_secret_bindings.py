"""A secret goes only to destinations that someone with `secrets:write` has chosen."""

from runpy import run_path

import pytest
import pytest_asyncio
from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine

from runlane.workspaces.members import BUILT_IN_GROUPS
from tests.support.api_harness import assert_problem
from tests.support.paths import ROOT
from tests.support.registry.schedule_harness import YEARLY, open_schedule_harness

pytestmark = pytest.mark.integration

SECRET = {"secret_ref": "shop"}
LOGIN = {"headers": {"X-Tenant": SECRET}}
ON_SHOP = LOGIN | {"login_sites": ["shop.test"]}


@pytest_asyncio.fixture
async def harness(settings, pool):
    async with open_schedule_harness(settings, pool) as harness:
        await set_secret(harness.caller)
        for host in ("shop.test", "mine.test"):
            await harness.caller.http.post("/v1/targets", json={"value": host})
        yield harness


@pytest.fixture
def admin(harness):
    return harness.caller


@pytest_asyncio.fixture
async def analyst(harness):
    async with harness.api.caller_in(
        harness.caller.workspace_id, BUILT_IN_GROUPS["analysts"], "ana"
    ) as caller:
        yield caller


async def set_secret(caller, value="q7Zw-4tXc9LmP2"):
    (await caller.http.put("/v1/secrets/shop", json={"value": value})).raise_for_status()


async def list_destinations(caller):
    return (await caller.http.get("/v1/secrets")).json()["items"][0]["destinations"]


def define(options, tool="webcheck"):
    jobs = {"ports": {"run": "portprobe"}, "sites": {"run": "webprobe", "needs": ["ports"]}}
    jobs["web"] = {"run": tool, "needs": ["sites"], "config": options}
    return {"name": "mine", "jobs": jobs if tool == "webcheck" else {"a": {"run": tool, "config": options}}}


async def start(caller, host, options=LOGIN, tool="webcheck", path="/v1/runs"):
    return await caller.http.post(
        path, json={"definition": define(options, tool), "scope": {"targets": [host]}}
    )


async def schedule(caller, host, options=LOGIN):
    body = {"name": f"on {host}", "definition": "domain_discovery", "scope": {"targets": [host]}}
    return await caller.http.post("/v1/schedules", json=body | YEARLY | {"config": {"*": options}})


async def save(caller, options):
    return await caller.http.put("/v1/definitions", json={"definition": define(options)})


USES = {
    "run": (lambda who: start(who, "mine.test"), "host mine.test"),
    "login site": (
        lambda who: start(who, "shop.test", LOGIN | {"login_sites": ["MINE.test"]}),
        "host mine.test",
    ),
    "name in Unicode": (
        lambda who: start(who, "shop.test", LOGIN | {"login_sites": ["Straße.test"]}),
        "host xn--strae-oqa.test",
    ),
    "start URL": (
        lambda who: start(who, "shop.test", LOGIN | {"start_urls": ["https://mine.test/"]}),
        "host mine.test",
    ),
    "plain HTTP": (
        lambda who: start(who, "shop.test", LOGIN | {"login_sites": ["http://shop.test"]}),
        "unencrypted shop.test",
    ),
    "resolver": (
        lambda who: start(who, "shop.test", LOGIN | {"resolver": "192.0.2.1:53"}),
        "resolver 192.0.2.1:53",
    ),
    "provider": (
        lambda who: start(who, "shop.test", {"providers": {"shodan": [SECRET]}}, "subfinder"),
        "provider shodan",
    ),
    "schedule": (lambda who: schedule(who, "mine.test"), "host mine.test"),
    "definition": (lambda who: save(who, LOGIN | {"login_sites": ["mine.test"]}), "host mine.test"),
    "URL in a definition": (
        lambda who: save(who, LOGIN | {"start_urls": ["https://mine.test/"]}),
        "host mine.test",
    ),
}


async def bind_as_the_migration_does(harness, settings):
    await harness.api.pool.execute("DELETE FROM secret_bindings")
    (path,) = ROOT.glob("migrations/versions/*_bind_secrets.py")
    engine = create_async_engine(make_url(settings.database_system_url).set(drivername="postgresql+asyncpg"))
    async with engine.begin() as conn:
        await conn.run_sync(run_path(str(path))["bind_existing_uses"])
    await engine.dispose()


@pytest.mark.parametrize("name", USES)
async def test_new_destination_needs_the_permission_once(harness, admin, analyst, settings, name):
    use, destination = USES[name]
    (await start(admin, "shop.test")).raise_for_status()

    refused = await use(analyst)

    assert_problem(refused, 403, "secret.unbound")
    assert f"'shop' to {destination}" in refused.json()["detail"]
    assert await list_destinations(admin) == ["host shop.test"]

    (await use(admin)).raise_for_status()
    await set_secret(admin, "another-value")

    expected = sorted(["host shop.test", destination])
    assert await list_destinations(admin) == expected
    audited = "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'secret.bind'"
    assert await harness.api.pool.fetchval(audited) == 2
    await bind_as_the_migration_does(harness, settings)
    assert await list_destinations(admin) == expected
    assert (await use(analyst)).json().get("code") in (None, "schedule.duplicate")


async def test_analyst_repeats_and_schedules_the_scan_of_a_bound_site(harness, admin, analyst):
    run_id = (await start(admin, "shop.test")).json()["run_id"]
    await analyst.http.post(f"/v1/runs/{run_id}/cancel")
    await harness.api.pool.execute("UPDATE job_histories SET status = 'cancelled', closed_at = now()")

    assert (await analyst.http.post(f"/v1/runs/{run_id}/rerun")).is_success
    assert (await start(analyst, "mine.test", ON_SHOP)).is_success
    assert (await harness.fire((await schedule(analyst, "shop.test")).json()["id"])).run_id


async def test_schedule_cannot_be_pointed_elsewhere(admin, analyst):
    path = f"/v1/schedules/{(await schedule(admin, 'shop.test')).json()['id']}"

    async def edit(**changes):
        return await analyst.http.patch(path, json=changes, headers={"If-Match": '"1"'})

    assert_problem(await edit(scope={"targets": ["mine.test"]}), 403, "secret.unbound")
    assert (await edit(name="renamed")).is_success


async def test_secret_that_is_added_to_a_scheduled_definition_skips_the_firing(harness, admin, analyst):
    async with harness.api.caller("theirs") as other:
        (await save(other, LOGIN | {"login_sites": ["mine.test"]})).raise_for_status()
    await save(analyst, {})
    created = await harness.create(definition="mine", scope={"targets": ["mine.test"]})

    assert (await save(analyst, LOGIN)).is_success

    firing = await harness.fire(created)
    assert (firing.run_id, firing.error_code) == (None, "secret.unbound")


async def test_source_is_a_destination_of_its_own(harness, admin, analyst, settings):
    source = {"name": "dns", "kind": "cloudflare", "secret": "shop"}
    assert (await analyst.http.put("/v1/sources", json=source)).status_code == 403

    (await admin.http.put("/v1/sources", json=source)).raise_for_status()

    assert await list_destinations(admin) == ["source dns"]
    assert_problem(await start(analyst, "mine.test"), 403, "secret.unbound")
    await bind_as_the_migration_does(harness, settings)
    assert await list_destinations(admin) == ["source dns"]


async def test_resolver_of_another_step_counts(admin, analyst):
    await start(admin, "shop.test")
    definition = define(LOGIN)
    definition["jobs"]["ports"]["config"] = {"resolver": "192.0.2.1:53"}

    body = {"definition": definition, "scope": {"targets": ["shop.test"]}}
    assert_problem(await analyst.http.post("/v1/runs", json=body), 403, "secret.unbound")


@pytest.mark.parametrize(("host", "target"), [("10.1.0.5", "10.1.0.0/29"), ("wiki.corp.test", "corp.test")])
async def test_host_in_another_network_is_another_destination(
    harness, admin, analyst, settings, host, target
):
    async def add(network, value):
        await admin.http.post("/v1/networks", json={"name": network, "cidrs": ["10.1.0.0/16"]})
        return (await analyst.http.post("/v1/targets", json={"value": value, "network": network})).json()[
            "id"
        ]

    login = LOGIN | {"login_sites": [host]}
    office = await add("office", target)
    (await start(admin, office, login)).raise_for_status()
    expected = [f"host {host}", f"host {host} in office"]
    assert await list_destinations(admin) == expected
    await bind_as_the_migration_does(harness, settings)
    assert await list_destinations(admin) == expected

    lab, unrelated = await add("lab", target), await add("lab", "other.test")

    for use in (start, schedule):
        assert_problem(await use(analyst, lab, login), 403, "secret.unbound")
    assert (await start(analyst, office, login)).is_success
    assert (await start(analyst, unrelated, login)).is_success


async def test_preview_binds_nothing(admin):
    assert (await start(admin, "shop.test", path="/v1/runs?plan=true")).is_success

    assert await list_destinations(admin) == []


async def test_binding_ends_with_its_secret_and_stays_in_its_workspace(harness, admin, analyst):
    async with harness.api.caller("theirs") as other:
        await save(other, ON_SHOP)
    assert_problem(await save(analyst, ON_SHOP), 403, "secret.unbound")
    await save(admin, ON_SHOP)

    await admin.http.delete("/v1/secrets/shop")
    await set_secret(admin)

    assert_problem(await start(analyst, "shop.test"), 403, "secret.unbound")


async def test_each_secret_has_its_own_destinations(admin, analyst):
    mail = {"headers": {"X-Mail": {"secret_ref": "mail"}}}
    both = {"headers": LOGIN["headers"] | mail["headers"]}
    (await admin.http.put("/v1/secrets/mail", json={"value": "h3Vd-8pYs2KxQ7"})).raise_for_status()
    (await start(admin, "shop.test", mail)).raise_for_status()
    assert_problem(await start(analyst, "shop.test", both), 403, "secret.unbound")

    (await start(admin, "mine.test", both)).raise_for_status()

    listed = (await admin.http.get("/v1/secrets")).json()["items"]
    assert {each["name"]: each["destinations"] for each in listed} == {
        "mail": ["host mine.test", "host shop.test"],
        "shop": ["host mine.test"],
    }
    await admin.http.delete("/v1/secrets/mail")
    assert await list_destinations(admin) == ["host mine.test"]
