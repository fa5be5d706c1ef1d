"""To `prevent_self_approval`, an API key is the member who issued it."""

import re

import pytest
import pytest_asyncio

from runlane.workspaces import api_keys
from tests.support.api_harness import assert_problem
from tests.support.cli import Terminal
from tests.support.console.client import signed_in, text_of
from tests.support.registry.task_steps import echo
from tests.support.registry.triggers import save

pytestmark = pytest.mark.integration

ANA, BEN = "ana@acme.test", "ben@acme.test"
GATE = {"run": "approval", "config": {"prevent_self_approval": True}}
JOBS = {"gate": GATE, "amount": {"run": "receive"}, "pay": echo("gate", "amount")}


class Admin:
    def __init__(self, api, browser):
        self.api, self.browser = api, browser

    async def submit_for_key(self, path, values=None):
        return re.findall(r"rl_[\w-]{43,}", (await self.browser.submit(path, values)).text)[0]

    async def issue(self, name):
        return await self.submit_for_key("/keys/new", {"name": name, "permissions": "*"})

    async def approve(self, run_id):
        """Return the refusal, or an empty text."""
        page = await self.browser.submit(f"/runs/{run_id}/steps/gate/approve")
        return text_of(page) if page.is_error else ""


@pytest_asyncio.fixture
async def ana(runs):
    await save(runs.caller, "pay", jobs=JOBS)
    await runs.caller.http.put("/v1/permission-groups", json={"name": "owners", "permissions": ["*"]})
    async with signed_in(runs.api, runs.caller.workspace_id, "owners", ANA) as browser:
        yield Admin(runs.api, browser)


@pytest_asyncio.fixture
async def ben(runs, ana):
    async with signed_in(runs.api, runs.caller.workspace_id, "owners", BEN) as browser:
        yield Admin(runs.api, browser)


async def post(runs, key, path, **body):
    async with runs.api.client(key) as http:
        return await http.post(f"/v1/runs{path}", json=body)


async def start(runs, key):
    return (await post(runs, key, "", definition="pay")).json()["run_id"]


async def find_id(runs, key):
    return await runs.api.pool.fetchval("SELECT id FROM api_keys WHERE prefix = $1", key.split("_")[1])


async def rotate_as_operator(runs, key):
    key_id = await find_id(runs, key)
    async with runs.api.pool.acquire() as conn, conn.transaction():
        return (await api_keys.rotate_key(conn, key_id, 0, runs.api.app.state.resources.pepper)).plaintext


async def test_member_and_their_keys_are_one_person(runs, ana, ben):
    laptop, phone = await ana.issue("laptop"), await ana.issue("phone")
    run_id = await start(runs, laptop)

    assert "count as one person" in await ana.approve(run_id)
    assert_problem(await post(runs, phone, f"/{run_id}/steps/gate/approve"), 403, "step.own_run")
    assert (await post(runs, await ben.issue("desk"), f"/{run_id}/steps/gate/approve")).is_success


async def test_approver_cannot_send_the_value_with_their_key(runs, ana, ben):
    run_id = await start(runs, runs.caller.key)
    assert not await ana.approve(run_id)
    path = f"/{run_id}/steps/amount/send"

    assert_problem(await post(runs, await ana.issue("laptop"), path, value=1), 403, "step.own_run")
    assert (await post(runs, await ben.issue("desk"), path, value=1)).is_success


@pytest.mark.parametrize("rotator", ["operator", "ben"])
async def test_rotation_keeps_the_holder_and_adds_a_member_who_rotates(runs, ana, ben, rotator):
    key = await ana.issue("laptop")
    if rotator == "ben":
        key = await ben.submit_for_key(f"/keys/{await find_id(runs, key)}/rotate")
    else:
        key = await rotate_as_operator(runs, key)
    run_id = await start(runs, await rotate_as_operator(runs, key))

    assert await ana.approve(run_id)
    assert bool(await ben.approve(run_id)) == (rotator == "ben")


@pytest.mark.parametrize("marker", ["operator", "ben"])
async def test_only_someone_else_marks_a_key_as_a_services_which_frees_its_runs(
    runs, ana, ben, marker, tmp_path
):
    async with (
        runs.api.caller("theirs") as other,
        runs.api.caller_in(other.workspace_id, name="shop") as namesake,
    ):
        namesake_id = await find_id(runs, namesake.key)
    await runs.api.pool.execute("UPDATE api_keys SET holder = $2 WHERE id = $1", namesake_id, ANA)
    key = await rotate_as_operator(runs, await ana.issue("shop"))
    key_id, run_id = await find_id(runs, key), await start(runs, key)
    path = f"/keys/{key_id}/mark-service"
    assert (await ana.browser.submit(path)).status_code == 403
    assert await ana.approve(run_id)

    if marker == "ben":
        assert "Key marked" in text_of(await ben.browser.submit(path))
    else:
        server = Terminal("", "", tmp_path, runs.api.settings)
        command = ("admin", "workspace", "update", str(runs.caller.workspace_id), "--service-key")
        assert "runlane admin key list" in (await server.run(*command, "shpo")).err
        assert (await server.run(*command, "shop")).code == 0

    assert not await ana.approve(run_id)
    audited = "SELECT count(*) FROM outbox WHERE data ->> 'action' = 'key.mark_service'"
    assert await runs.api.pool.fetchval(audited) == 1
    assert await runs.api.pool.fetchval("SELECT holder FROM api_keys WHERE id = $1", namesake_id) == ANA


async def test_key_of_the_same_name_in_another_workspace_counts_for_nothing(runs, ana):
    async with (
        runs.api.caller("theirs") as other,
        signed_in(runs.api, other.workspace_id, "admins", ANA) as there,
    ):
        await Admin(runs.api, there).submit_for_key("/keys/new", {"name": "shop", "permissions": "runs:read"})
    async with runs.api.caller_in(runs.caller.workspace_id, name="shop") as shop:
        assert not await ana.approve(await start(runs, shop.key))
