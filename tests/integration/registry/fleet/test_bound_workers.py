"""Workers bound to an internal network receive only that network's jobs.

The tool tests cover the `bound` option, which stops them from contacting other addresses.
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
from runlane.local.lab.server import Lab
from runlane.scanning.worker.worker import run_scan_worker
from runlane.workspaces.api_keys import rotate_key
from tests.support.api_keys import create_test_key, operator
from tests.support.registry.blocked_runs import SELECT_REASON
from tests.support.scanner.gateway_host import raises_status, raw_host
from tests.support.scanner.worker_harness import WorkerHarness, run_core_services
from tests.support.scanner.worker_host import claimed_host, dispatch, joined_host, post
from tests.support.waiting import until

pytestmark = pytest.mark.integration

BASE = f"127.{64 + os.getpid() % 128}.{os.getpid() // 128 % 256}.64/26"
CONNECTED = "SELECT data FROM outbox WHERE type = 'worker.network.connected'"


async def create_network(deployment: WorkerHarness, name: str = "site", cidr: str = BASE) -> UUID:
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
    """Run a real worker enrolled with this key, and wait until it is online."""
    stop = asyncio.Event()
    request = replace(deployment.scan_settings(name), enrollment_key=key)
    worker = asyncio.create_task(run_scan_worker(request, stop))
    try:
        await until(lambda: deployment.is_online(name))
        yield
    finally:
        stop.set()
        await worker


@pytest.mark.slow
async def test_network_targets_are_scanned_only_by_bound_workers(deployment: WorkerHarness) -> None:
    site = await create_network(deployment)
    key = await create_test_key(deployment, site)
    async with (
        Lab.open(BASE, "small") as lab,
        run_core_services(deployment.settings),
        operator(deployment) as http,
    ):
        service = next(item for item in lab.manifest.services)
        address = next(item.address for item in lab.manifest.hosts if item.name == service.host)
        inside = (await http.post("/v1/targets", json={"value": address, "network": "site"})).json()["id"]
        definition = {
            "name": "look",
            "jobs": {"ports": {"run": "portprobe", "config": {"ports": str(service.port)}}},
        }

        async def begin() -> str:
            body = {"definition": definition, "scope": {"targets": [inside]}}
            return str((await http.post("/v1/runs", json=body)).json()["run_id"])

        async def why(run_id: str) -> str:
            job = (await http.get(f"/v1/jobs?run={run_id}")).json()["items"][0]["id"]
            return str((await http.get(f"/v1/jobs/{job}/pending-reasons")).json()["text"])

        async with deployment.scan_worker("open"):
            run_id = await begin()
            await until(lambda: deployment.pool.fetchval(SELECT_REASON))
            blocked = await why(run_id)
            async with bound_worker(deployment, key):
                assert await deployment.wait_for_run(UUID(run_id)) == "completed"
                busy = await http.delete(f"/v1/networks/{site}")
        workers = (await http.get("/v1/workers")).json()["items"]
        services = (await http.get("/v1/services")).json()["items"]

    assert blocked.startswith("no live worker for the toolset probe in the network site")
    assert {item["name"]: item["network_id"] for item in workers} == {"open": None, "bound": str(site)}
    assert [(item["host"], item["port"]) for item in services] == [(address, service.port)]
    assert await deployment.pool.fetchval(
        "SELECT array_agg(DISTINCT w.name) FROM job_attempts a JOIN workers w ON w.id = a.worker_id"
    ) == ["bound"]
    assert busy.json()["code"] == "network.in_use"


async def test_enrollment_key_binds_worker_and_publishes_one_event(deployment: WorkerHarness) -> None:
    site = await create_network(deployment)
    key = await create_test_key(deployment, site)

    async with joined_host(deployment, key) as first:
        token = first.joined.token
    async with joined_host(deployment, token) as again:
        queues = [queue.task_queue for queue in again.joined.queues]

    assert queues == [names.scan_queue(deployment.workspace_id, "probe", site)]
    (event,) = [row["data"] for row in await deployment.pool.fetch(CONNECTED)]
    assert (event["network_id"], event["network"]) == (str(site), "site")


async def test_bound_worker_that_leaves_disconnects_from_its_network(deployment: WorkerHarness) -> None:
    site = await create_network(deployment)
    for key in (await create_test_key(deployment, site), deployment.enrollment_key):
        async with joined_host(deployment, key) as host:
            await host.api.leave()

    (event,) = await deployment.pool.fetch(CONNECTED.replace("connected", "disconnected"))
    assert event["data"]["network_id"] == str(site)


async def test_worker_cannot_choose_its_network(deployment: WorkerHarness) -> None:
    site = await create_network(deployment)
    body: Mapping[str, object] = {
        "name": "host", "toolsets": ["probe"], "slots": {"probe": 1}, "version": "1",
        "incarnation": str(uuid4()),
    }  # fmt: skip
    bearer = {"Authorization": f"Bearer {deployment.enrollment_key}"}

    fields = ("network_id", "network")
    chosen = [await post(deployment, "/join", {**body, field: str(site)}, **bearer) for field in fields]
    async with joined_host(deployment) as host:
        queues = [queue.task_queue for queue in host.joined.queues]

    assert [response.status_code for response in chosen] == [200, 200]
    assert await deployment.pool.fetchval("SELECT count(network_id) FROM workers") == 0
    assert queues == [names.scan_queue(deployment.workspace_id, "probe")]
    assert await deployment.pool.fetch(CONNECTED) == []


@pytest.mark.core
async def test_claims_across_networks_are_forbidden(
    deployment: WorkerHarness,
) -> None:
    here, there = await create_network(deployment, "here"), await create_network(deployment, "there")
    run_id = await deployment.start_run(1)
    hosts = [
        await create_test_key(deployment, here),
        await create_test_key(deployment, there),
        deployment.enrollment_key,
    ]

    refusals = 0
    for network_id in (here, there, None):
        await deployment.pool.execute("UPDATE targets SET network_id = $1", network_id)
        await deployment.pool.execute("UPDATE jobs SET network_id = $1", network_id)
        queue = names.scan_queue(deployment.workspace_id, "probe", network_id)
        for secret, bound_to in zip(hosts, (here, there, None), strict=True):
            if bound_to == network_id:
                continue
            dispatch_id = await dispatch(deployment, run_id, queue)
            async with joined_host(deployment, secret) as host:
                with pytest.raises(Forbidden, match="task queue that is not assigned to the worker"):
                    await host.api.claim(dispatch_id, str(uuid4()), 1)
                refusals += 1

    assert refusals == 6
    assert await deployment.statuses(run_id) == {"pending": 1}


async def test_gateway_rejects_bound_worker_polling_other_queues(deployment: WorkerHarness) -> None:
    here, there = await create_network(deployment, "here"), await create_network(deployment, "there")
    deployment.enrollment_key = await create_test_key(deployment, here)

    async with raw_host(deployment) as raw:
        for queue in (
            names.scan_queue(deployment.workspace_id, "probe"),
            names.scan_queue(deployment.workspace_id, "probe", there),
            names.shared_scan_queue("probe"),
        ):
            async with raises_status(StatusCode.PERMISSION_DENIED):
                await raw.poll(queue)

    assert raw.queue == names.scan_queue(deployment.workspace_id, "probe", here)


async def test_claim_options_restrict_bound_worker_to_its_network(deployment: WorkerHarness) -> None:
    site = await create_network(deployment, cidr="10.1.0.0/16")
    await deployment.pool.execute("UPDATE workspaces SET allowed_networks = '{127.0.0.0/8}'")

    async with claimed_host(deployment, 1) as (_, _, claimed):
        open_options = claimed.options
    run_id = await deployment.start_run(2)  # Scans only the new target.
    await deployment.pool.execute("UPDATE jobs SET network_id = $1 WHERE run_id = $2", site, run_id)
    await deployment.pool.execute(
        "UPDATE targets t SET network_id = j.network_id FROM jobs j WHERE j.target_id = t.id"
    )
    async with joined_host(deployment, await create_test_key(deployment, site)) as host:
        dispatch_id = await dispatch(
            deployment, run_id, names.scan_queue(deployment.workspace_id, "probe", site)
        )
        options = (await host.api.claim(dispatch_id, "key", 1)).options

    assert (open_options["allow"], open_options["bound"]) == (["127.0.0.0/8"], False)
    assert (options["allow"], options["bound"]) == (["10.1.0.0/16"], True)


async def test_rotated_enrollment_key_keeps_its_network(deployment: WorkerHarness) -> None:
    site = await create_network(deployment)
    pepper = deployment.settings.key_pepper.get_secret_value().encode()
    await create_test_key(deployment, site)
    key_id = await deployment.pool.fetchval("SELECT id FROM api_keys WHERE network_id = $1", site)

    async with deployment.pool.acquire() as conn, conn.transaction():
        rotated = await rotate_key(conn, key_id, 0, pepper)
    async with joined_host(deployment, rotated.plaintext) as host:
        queues = [queue.task_queue for queue in host.joined.queues]

    assert queues == [names.scan_queue(deployment.workspace_id, "probe", site)]
