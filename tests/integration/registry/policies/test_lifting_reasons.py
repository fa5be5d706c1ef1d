"""Each way in which a policy can cover a host protects it. `test_lifting.py` tries each way in."""

import pytest

from tests.integration.registry.policies.test_lifting import (
    EDITOR,
    LIFTS,
    POLICIES,
    Estate,
    assert_lifts_nothing,
    assert_refused,
)
from tests.support.api_harness import ApiHarness, Caller

pytestmark = pytest.mark.integration

ADD_TECHNOLOGY = """
INSERT INTO technologies (workspace_id, service_id, name, first_seen, last_seen)
SELECT workspace_id, id, 'WordPress', now(), now() FROM asset_services WHERE asset_id = $1
"""


async def test_rules_by_target_and_technology_protect_as_the_others_do(
    api: ApiHarness, caller: Caller
) -> None:
    async with api.caller_in(caller.workspace_id, EDITOR, "editor") as editor:
        estate = Estate(api, caller, editor)
        targets = await estate.add_targets("a.test", "dev.a.test")
        blog = await estate.add_host("a.test", "blog.a.test", port=443)
        await api.pool.execute(ADD_TECHNOLOGY, blog)
        by_target, by_technology = f"target={targets['dev.a.test']}", "technology=WordPress"
        project = await estate.add_project(by_target, by_technology)
        await estate.restrict(projects=["plant"])

        assert_refused(await editor.http.delete(f"/v1/targets/{targets['dev.a.test']}"), "*.dev.a.test")
        assert_refused(await estate.set_rules(project, by_technology), "*.dev.a.test")
        assert_refused(await editor.http.delete(f"/v1/hosts/{blog}"), "blog.a.test")
        assert_refused(await estate.set_rules(project, by_target), "blog.a.test")
        assert_lifts_nothing(await estate.set_rules(project, "domain=dev.a.test", by_technology))


async def test_policy_without_a_network_protects_the_hosts_inside_one(
    api: ApiHarness, caller: Caller
) -> None:
    async with api.caller_in(caller.workspace_id, EDITOR, "editor") as editor:
        estate = Estate(api, caller, editor)
        await estate.send("POST", "networks", {"name": "site", "cidrs": ["10.1.0.0/16"]})
        targets = await estate.add_targets("a.test,fragile", "b.test", "10.1.0.0/30,fragile", network="site")
        await estate.add_targets("c.test")
        await estate.add_host("c.test", "db.c.test", "10.1.0.1")
        project = await estate.add_project("domain=b.test")
        await estate.restrict(tags=["fragile"], projects=["plant"])

        assert_refused(await estate.untag("targets", "fragile", targets=[targets["a.test"]]), "*.a.test")
        assert_refused(await estate.set_rules(project, "port=1"), "*.b.test")
        # The name with an address of this range is on another machine, outside the network.
        assert_lifts_nothing(await editor.http.delete(f"/v1/targets/{targets['10.1.0.0/30']}"))
        assert_refused(await estate.create("10.1.0.1", "site"), "10.1.0.1")


async def test_each_of_many_lifted_policies_is_audited(api: ApiHarness, caller: Caller) -> None:
    estate = Estate(api, caller, caller)
    await estate.add_targets("a.test,fragile")
    ids = {kind: await estate.restrict(kind, tags=["fragile"]) for kind in POLICIES}

    assert (await estate.untag("targets", "fragile", targets=["a.test"])).is_success

    expected = [f"*.a.test from the {kind} {each}" for kind, each in ids.items()]
    assert sorted(await api.pool.fetchval(LIFTS)) == sorted(expected)
