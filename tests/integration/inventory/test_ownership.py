"""The origins, tags and notes of hosts, and related domains."""

import asyncio
from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.db.connection import Connection
from runlane.inventory.merging.merge import merge
from runlane.inventory.projects.membership import evaluate_next_chunk
from runlane.scanning.tools import Category
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.registry.merge_harness import MergeHarness, at, discard_events
from tests.support.registry.policy_claims import claim_all_hosts
from tests.support.waiting import until

pytestmark = pytest.mark.integration


class Site:
    """The target `lab.test` with the host `app.lab.test`."""

    def __init__(self, caller: Caller, merges: MergeHarness) -> None:
        self.http, self.merges = caller.http, merges

    async def items(self, path: str, **query: Any) -> Any:
        return (await self.http.get(f"/v1/{path}", params=query)).raise_for_status().json()["items"]

    async def post(self, path: str, **body: object) -> Any:
        response = await self.http.post(f"/v1/{path}", json=body)
        assert response.is_success, response.text
        return response.json()

    async def probe(
        self, san: Iterable[str] = (), *, host: str = "app.lab.test", minute: int = 1, **fields: object
    ) -> bool:
        """Merge a response with a certificate for `san`. Return whether related domains were left out."""
        [asset] = await self.items("hosts", host=host)
        record = {"url": f"https://{host}/", "status": 302, "tls": {"san": list(san)}} | fields
        job = self.merges.job(Category.HTTP_PROBE, record, minute=minute, asset_id=UUID(asset["id"]))
        return (await self.merges.merge(Category.HTTP_PROBE, job)).summaries[job.job_id].has_omitted_domains

    async def origins(self, host: str) -> Any:
        [asset] = await self.items("hosts", host=host)
        return await self.items(f"hosts/{asset['id']}/origins")

    async def doubts(self, **query: Any) -> dict[str, str | None]:
        return {row["value"]: row["doubt"] for row in await self.items("related-domains", limit=200, **query)}


@pytest.fixture
async def site(api: ApiHarness, caller: Caller) -> Site:
    merges = MergeHarness(api.pool, caller.workspace_id, uuid4(), uuid4(), uuid4())
    merges.run_id, merges.target_id = await merges.add_run(), await merges.add_target("domain", "lab.test")
    merges.asset_id = await merges.add_asset("app.lab.test", "127.7.0.3")
    return Site(caller, merges)


async def test_origin_keeps_one_row_with_its_first_and_last_sighting(site: Site) -> None:
    for host in ("b.lab.test", "c.lab.test"):
        await site.merges.add_asset(host)
    for host, minute in (("b.lab.test", 5), ("c.lab.test", 9), ("app.lab.test", 2), ("b.lab.test", 6)):
        await site.probe([host, "new.lab.test"], host=host, minute=minute)

    [origin] = await site.origins("new.lab.test")
    assert origin["description"] == "In the certificate of app.lab.test (latest: c.lab.test)"
    assert [origin["first_seen"][:16], origin["last_seen"][:16]] == [at(n).isoformat()[:16] for n in (2, 9)]
    assert await site.origins("b.lab.test") == []  # Its own certificate is not how it was found.


async def test_each_tool_range_and_import_is_an_origin(site: Site) -> None:
    merges, kind = site.merges, Category.SUBDOMAINS
    jobs = [merges.job(kind, {"name": "app.lab.test"}, tool_id=tool) for tool in ("amass", "mine", "mine")]
    await merges.merge(kind, *jobs, merges.job(kind, {"name": "app.lab.test", "method": "known"}))
    await merges.add_target("cidr", "127.8.0.0/30")
    await site.post(
        "runs", definition={"name": "p", "jobs": {"p": {"run": "portprobe"}}}, scope={"hosts": ["127.8.0.1"]}
    )
    imported = await site.http.post(
        "/v1/imports", params={"name": "old.json"}, json={"ip": "127.8.0.1", "port": 80}
    )
    imported.raise_for_status()

    described = {
        host: sorted(row["description"] for row in await site.origins(host))
        for host in ("app.lab.test", "lab.test", "127.8.0.1")
    }
    assert described == {
        "app.lab.test": ["Reported by amass", "Reported by mine"],
        "lab.test": ["Added as a target"],
        "127.8.0.1": ["Imported from old.json", "In the target range 127.8.0.0/30"],
    }


async def test_only_registrable_domains_outside_all_targets_are_suggested(site: Site) -> None:
    await site.merges.add_target("domain", "shop.other.test")
    wanted = ["*.Brand.CO.UK", "a.b.brand.co.uk", "team.github.io", "bücher.de", "evil-lab.test"]
    unwanted = [
        "*.lab.test",
        "x.shop.other.test",
        "*.co.uk",
        "*.herokuapp.com",
        "10.0.0.1",
        "Acme CA",
        "web",
        "a\0.de",
    ]

    await site.probe([*wanted, *unwanted], names=["linked.test"])

    assert await site.doubts() == dict.fromkeys(
        ["brand.co.uk", "team.github.io", "xn--bcher-kva.de", "evil-lab.test"]
    )
    assert [row["value"] for row in await site.items("hosts")] == ["app.lab.test"]


async def test_domains_of_strangers_come_last_with_a_warning(site: Site) -> None:
    crowd = [f"customer{number}.com" for number in range(10)]
    await site.probe(["app.lab.test", "brand.test", "pc.corp.local"], next_url="https://acme.okta.com/")
    await site.probe(["app.lab.test", *crowd], next_url="https://sso.idp.test/auth?a=1&client_id=7")
    await site.probe(["app.lab.test", "sni.cloudflaressl.com", "neighbor.test"])
    await site.probe(["default.hoster.test"], headers={"location": "//www.moved.test/"})

    assert await site.doubts() == {
        **dict.fromkeys(["brand.test", "moved.test"]),
        **dict.fromkeys(["okta.com", "cloudflaressl.com"], "provider"),
        **dict.fromkeys([*crowd, "neighbor.test", "hoster.test"], "shared_certificate"),
        "idp.test": "sign_in",
        "corp.local": "placeholder",
    }
    first = (await site.http.get("/v1/related-domains", params={"limit": 2})).json()
    assert {row["value"] for row in first["items"]} == {"brand.test", "moved.test"}
    assert len(await site.items("related-domains", after=first["next"])) == 16


async def test_stronger_evidence_replaces_a_doubt_and_stays(site: Site) -> None:
    await site.probe(["brand.test"], minute=1)
    await site.probe(next_url="https://www.brand.test/", minute=2)
    await site.probe(["brand.test"], minute=3)

    [row] = await site.items("related-domains")
    assert (row["evidence"], row["warning"]) == ("app.lab.test redirects to www.brand.test.", None)
    assert row["last_seen"][:16] == at(3).isoformat()[:16]


async def test_hostile_host_fills_only_its_own_share_and_says_so(site: Site) -> None:
    await site.merges.add_asset("honest.lab.test")
    for scan in range(2):
        assert await site.probe(f"junk{scan}-{number}.com" for number in range(1_000))
    assert not await site.probe(["honest.lab.test", "brand.test"], host="honest.lab.test")

    honest, *junk = await site.items("related-domains", limit=200)
    assert (honest["value"], len(junk)) == ("brand.test", 100)
    assert "among 1,000 domains. At most 100 of them" in junk[0]["evidence"]
    await site.post("related-domains/reject", domains=[row["id"] for row in junk])
    await site.probe(f"junk0-{number}.com" for number in range(1_000))
    assert (await site.doubts()).keys().isdisjoint(row["value"] for row in junk)
    assert len(await site.doubts()) == 101


async def test_merges_that_suggest_domains_in_opposite_orders_do_not_deadlock(site: Site) -> None:
    pool = site.merges.pool
    other = replace(site.merges, target_id=await site.merges.add_target("domain", "other.test"))
    other.asset_id = await other.add_asset("app.other.test")
    harnesses = {"app.lab.test": site.merges, "app.other.test": other}
    is_waiting = """SELECT count(*) FROM pg_stat_activity
        WHERE datname = current_database() AND cardinality(pg_blocking_pids(pid)) > 0"""

    async def suggest(conn: Connection, host: str, domain: str) -> None:
        record = {"url": f"https://{host}/", "status": 200, "tls": {"san": [host, domain]}}
        await merge(
            conn, Category.HTTP_PROBE, [harnesses[host].job(Category.HTTP_PROBE, record)], discard_events
        )

    async def suggest_in_reverse() -> None:
        async with pool.acquire() as conn, conn.transaction():
            for domain in ("b.test", "a.test"):
                await suggest(conn, "app.other.test", domain)

    async with asyncio.TaskGroup() as group, pool.acquire() as conn, conn.transaction():
        await suggest(conn, "app.lab.test", "a.test")
        group.create_task(suggest_in_reverse())
        await until(lambda: pool.fetchval(is_waiting))
        await suggest(conn, "app.lab.test", "b.test")

    assert await site.doubts() == {"a.test": None, "b.test": None}


async def test_decisions_last_and_only_acceptance_makes_a_target(site: Site) -> None:
    names = ["app.lab.test", "yes.test", "no.test", "typed.test"]
    await site.probe(names)
    unknown = await site.http.post("/v1/related-domains/accept", json={"domains": ["no.test", "what.test"]})
    assert_problem(unknown, 404, "related_domain.not_found")
    for _ in range(2):
        await site.post("related-domains/accept", domains=["YES.test."])
        await site.post("related-domains/reject", domains=["no.test"])
    await site.post("targets", value="typed.test")
    await site.probe([*names, "www.no.test"], minute=2)

    assert await site.doubts() == {}
    assert (await site.doubts(status="rejected")).keys() == {"no.test"}
    assert {row["value"] for row in await site.items("targets")} == {"lab.test", "yes.test", "typed.test"}
    refused = await site.http.post("/v1/related-domains/reject", json={"domains": ["yes.test"]})
    assert_problem(refused, 409, "related_domain.is_target")
    [undone] = (await site.post("related-domains/accept", domains=["no.test"]))["items"]
    assert undone["status"] == "accepted"


async def test_tags_and_note_change_separately_and_survive_a_scan(site: Site) -> None:
    path = f"hosts/{site.merges.asset_id}/annotations"
    await site.post(path, tags=["b", "a"], note="Ask Bo\nor Ana")
    change: dict[str, Any] = {"scope": {"tags": ["a"]}, "add": ["c"], "remove": ["b"]}
    assert [(await site.post("hosts/tags", **change))["changed"] for _ in range(2)] == [1, 0]
    await site.merges.merge(
        Category.SUBDOMAINS, site.merges.job(Category.SUBDOMAINS, {"name": "app.lab.test"})
    )

    [host] = await site.items("hosts", tag="c")
    assert (host["tags"], host["note"]) == (["a", "c"], "Ask Bo\nor Ana")
    assert (await site.post(path, note=""))["tags"] == ["a", "c"]
    many = {"scope": {"tags": ["a"]}, "add": [f"t{number}" for number in range(19)]}
    assert_problem(await site.http.post("/v1/hosts/tags", json=many), 422, "hosts.tags")


async def test_host_that_is_not_in_the_inventory_cannot_be_tagged(site: Site) -> None:
    body = {"scope": {"hosts": ["app.lab.test", "lab.test"]}, "add": ["fragile"]}

    assert_problem(await site.http.post("/v1/hosts/tags", json=body), 404, "host.not_found")


async def test_project_follows_a_host_tag_and_its_exclusion_does_not_wait(site: Site) -> None:
    pool = site.merges.pool
    await site.merges.add_asset("other.lab.test")
    await site.post("projects", name="pci", rules=[{"kind": "tag", "value": "card"}])
    await site.post("exclusions", scope={"projects": ["pci"]})
    async with pool.acquire() as conn:
        await evaluate_next_chunk(conn)
        await site.post("hosts/tags", scope={"hosts": ["app.lab.test"]}, add=["card"])
        claimed = await claim_all_hosts(pool, site.merges.workspace_id)
        await evaluate_next_chunk(conn)

    assert {job.spec["host"] for job in claimed.jobs} - {"lab.test"} == {"other.lab.test"}
    assert claimed.options["deny"] == ["app.lab.test"]
    assert [row["value"] for row in await site.items("hosts", project="pci")] == ["app.lab.test"]


async def test_host_cannot_be_deleted_while_its_tag_protects_it(site: Site, api: ApiHarness) -> None:
    await site.post("hosts/tags", scope={"hosts": ["app.lab.test"]}, add=["medical"])
    await site.post("exclusions", scope={"tags": ["medical"]})

    async with api.caller_in(site.merges.workspace_id, ["inventory:write"], "editor") as editor:
        assert_problem(await editor.http.delete(f"/v1/hosts/{site.merges.asset_id}"), 403, "policy.lifted")
