"""Workers that are bound to an internal network: they get its jobs and no others.

That they contact nothing else is the option `bound`; what tools make of it is tested with the tools.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from uuid import UUID, uuid4

import pytest
from grpc import StatusCode

from runlane.core import names
from runlane.core.errors import Forbidden
from runlane.lab.server import Lab
from runlane.scanner.worker import run_scan_worker
from runlane.workspaces.api_keys import rotate_key
from tests.support.api_keys import key_of, operator
from tests.support.scanner.gateway_host import raises_status, raw_host
from tests.support.scanner.worker_harness import WorkerHarness, run_core_services
from tests.support.scanner.worker_host import claimed_host, dispatch, joined_host, post
from tests.support.waiting import until

pytestmark = pytest.mark.integration

BASE = f"127.{64 + os.getpid() % 128}.{os.getpid() // 128 % 256}.64/26"
CONNECTED = "SELECT data FROM outbox WHERE type = 'worker.network.connected'"


async def network(deployment: WorkerHarness, name: str = "site", cidr: str = BASE) -> UUID:
    """A network of the workspace."""
    network_id: UUID = await deployment.pool.fetchval(
        """INSERT INTO internal_networks (workspace_id, name, cidrs) VALUES ($1, $2, $3::text[]::cidr[])
           RETURNING id""",
        deployment.workspace_id,
        name,
        [cidr],
    )
    return network_id


@asynccontextmanager
async def bound_worker(deployment: WorkerHarness, key: str, name: str = "bound") -> AsyncIterator[None]:
    """A real worker that was enrolled with this key, on line."""
    stop = asyncio.Event()
    wanted = replace(deployment.scan_settings(name), enrollment_key=key)
    worker = asyncio.create_task(run_scan_worker(wanted, stop))
    try:
        await until(lambda: deployment.is_online(name))
        yield
    finally:
        stop.set()
        await worker


@pytest.mark.slow
async def test_targets_of_a_network_are_scanned_by_its_workers_alone(deployment: WorkerHarness) -> None:
    site = await network(deployment)
    key = await key_of(deployment, site)
    async with (
        Lab.open(BASE, "small") as lab,
        run_core_services(deployment.settings),
        operator(deployment) as http,
    ):
        found = next(each for each in lab.manifest.services)
        address = next(each.address for each in lab.manifest.assets if each.name == found.host)
        inside = (await http.post("/v1/targets", json={"value": address, "network": "site"})).json()["id"]
        look = {"name": "look", "jobs": {"ports": {"run": "portprobe", "config": {"ports": str(found.port)}}}}

        async def begin() -> str:
            body = {"definition": look, "targets": [inside]}
            return str((await http.post("/v1/runs", json=body)).json()["run_id"])

        async def why(run_id: str) -> str:
            job = (await http.get(f"/v1/jobs?run={run_id}")).json()["items"][0]["id"]
            return str((await http.get(f"/v1/jobs/{job}/pending-reasons")).json()["text"])

        async with deployment.scan_worker("open"):
            run_id = await begin()
            await until(lambda: deployment.pool.fetchval("SELECT blocked_reason FROM job_histories"))
            blocked = await why(run_id)
            async with bound_worker(deployment, key):
                assert await deployment.wait_for_run(UUID(run_id)) == "completed"
                busy = await http.delete(f"/v1/networks/{site}")
        workers = (await http.get("/v1/workers")).json()["items"]
        services = (await http.get("/v1/services")).json()["items"]

    assert blocked.startswith("no live worker for the tool set probe in the network site")
    assert {each["name"]: each["network_id"] for each in workers} == {"open": None, "bound": str(site)}
    assert [(each["host"], each["port"]) for each in services] == [(address, found.port)]
    assert await deployment.pool.fetchval(
        "SELECT array_agg(DISTINCT w.name) FROM job_attempts a JOIN workers w ON w.id = a.worker_id"
    ) == ["bound"]
    assert busy.json()["code"] == "network.in_use"


async def test_worker_is_bound_by_its_key_and_says_so_once(deployment: WorkerHarness) -> None:
    site = await network(deployment)
    key = await key_of(deployment, site)

    async with joined_host(deployment, key) as first:
        token = first.joined.token
    async with joined_host(deployment, token) as again:
        queues = [queue.task_queue for queue in again.joined.queues]

    assert queues == [names.scan_queue(deployment.workspace_id, "probe", site)]
    (event,) = [row["data"] for row in await deployment.pool.fetch(CONNECTED)]
    assert (event["network_id"], event["network"]) == (str(site), "site")


async def test_worker_cannot_choose_its_network(deployment: WorkerHarness) -> None:
    site = await network(deployment)
    said: Mapping[str, object] = {
        "name": "host", "toolsets": ["probe"], "slots": {"probe": 1}, "version": "1",
        "protocol": names.WORKER_PROTOCOL, "incarnation": str(uuid4()),
    }  # fmt: skip
    bearer = {"Authorization": f"Bearer {deployment.enrollment_key}"}

    fields = ("network_id", "network")
    chosen = [await post(deployment, "/join", {**said, field: str(site)}, **bearer) for field in fields]
    async with joined_host(deployment) as host:
        queues = [queue.task_queue for queue in host.joined.queues]

    assert [answer.status_code for answer in chosen] == [422, 422]
    assert queues == [names.scan_queue(deployment.workspace_id, "probe")]
    assert await deployment.pool.fetch(CONNECTED) == []


async def test_bound_worker_gets_nothing_of_others_and_others_nothing_of_it(
    deployment: WorkerHarness,
) -> None:
    here, there = await network(deployment, "here"), await network(deployment, "there")
    run_id = await deployment.start_run(1)
    hosts = [await key_of(deployment, here), await key_of(deployment, there), deployment.enrollment_key]

    refusals = 0
    for at in (here, there, None):
        await deployment.pool.execute("UPDATE targets SET network_id = $1", at)
        await deployment.pool.execute("UPDATE jobs SET network_id = $1", at)
        queue = names.scan_queue(deployment.workspace_id, "probe", at)
        for secret, bound_to in zip(hosts, (here, there, None), strict=True):
            if bound_to == at:
                continue
            dispatch_id = await dispatch(deployment, run_id, queue)
            async with joined_host(deployment, secret) as host:
                with pytest.raises(Forbidden, match="not for this worker"):
                    await host.api.claim(dispatch_id, str(uuid4()), 1)
                refusals += 1

    assert refusals == 6
    assert await deployment.statuses(run_id) == {"pending": 1}


async def test_gateway_lets_a_bound_worker_poll_no_other_queue(deployment: WorkerHarness) -> None:
    here, there = await network(deployment, "here"), await network(deployment, "there")
    deployment.enrollment_key = await key_of(deployment, here)

    async with raw_host(deployment) as raw:
        for queue in (
            names.scan_queue(deployment.workspace_id, "probe"),
            names.scan_queue(deployment.workspace_id, "probe", there),
            names.shared_scan_queue("probe"),
        ):
            async with raises_status(StatusCode.PERMISSION_DENIED):
                await raw.poll(queue)

    assert raw.queue == names.scan_queue(deployment.workspace_id, "probe", here)


async def test_bound_worker_is_told_to_contact_its_network_alone(deployment: WorkerHarness) -> None:
    site = await network(deployment, cidr="10.1.0.0/16")
    await deployment.pool.execute("UPDATE workspaces SET allowed_networks = '{127.0.0.0/8}'")

    async with claimed_host(deployment, 1) as (_, _, claimed):
        open_options = claimed.options
    run_id = await deployment.start_run(2)  # about the target that is new
    await deployment.pool.execute("UPDATE jobs SET network_id = $1 WHERE run_id = $2", site, run_id)
    await deployment.pool.execute(
        "UPDATE targets t SET network_id = j.network_id FROM jobs j WHERE j.target_id = t.id"
    )
    async with joined_host(deployment, await key_of(deployment, site)) as host:
        dispatch_id = await dispatch(
            deployment, run_id, names.scan_queue(deployment.workspace_id, "probe", site)
        )
        options = (await host.api.claim(dispatch_id, "key", 1)).options

    assert (open_options["allow"], open_options["bound"]) == (["127.0.0.0/8"], False)
    assert (options["allow"], options["bound"]) == (["10.1.0.0/16"], True)


async def test_key_of_a_network_stays_one_when_it_is_rotated(deployment: WorkerHarness) -> None:
    site = await network(deployment)
    pepper = deployment.settings.key_pepper.get_secret_value().encode()
    await key_of(deployment, site)
    key_id = await deployment.pool.fetchval("SELECT id FROM api_keys WHERE network_id = $1", site)

    async with deployment.pool.acquire() as conn, conn.transaction():
        rotated = await rotate_key(conn, key_id, 0, pepper)
    async with joined_host(deployment, rotated.plaintext) as host:
        queues = [queue.task_queue for queue in host.joined.queues]

    assert queues == [names.scan_queue(deployment.workspace_id, "probe", site)]
