"""Each outbound connection checks its destination, even if an earlier check should have."""

from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import httpcore2
import pytest

from runlane.clients.egress_policy import DeliveryRejected, EgressPolicy
from runlane.clients.ssrf_guard import GuardedBackend, open_client
from runlane.core.outcomes import Outcome
from runlane.db.connection import Pool
from runlane.registry.scan_jobs.claims import ClaimRequest, claim_jobs
from runlane.scanning.catalog import TOOLS
from runlane.scanning.probes.egress import Egress, Scope
from runlane.scanning.probes.job import EgressDenied, ProbeOptions
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.adapters.adapter import Adapter
from runlane.scanning.tools.adapters.options import ToolOptions
from runlane.scanning.worker.address_pinning import EarlyOutcome, pin_address
from tests.support.bus.receivers import Reply, receiver
from tests.support.factories import insert_network
from tests.support.guards import (
    supposing,
)
from tests.support.registry.single_batch import SingleBatch
from tests.support.scanner.probe_servers import serve_dns

pytestmark = pytest.mark.integration

ALLOW = ("127.0.0.0/24",)
DENY = ("excluded.site.test", "127.0.0.9/32", ":2222")
OPTIONS = ProbeOptions(60.0, allow=ALLOW, deny=DENY)


@pytest.mark.parametrize(("address", "port"), [("127.0.1.1", 80), ("127.0.0.9", 80), ("127.0.0.1", 2222)])
def test_socket_is_opened_only_to_an_allowed_address_and_port(address: str, port: int) -> None:
    with pytest.raises(EgressDenied):
        Egress(OPTIONS).start_connection(address, port).close()


def test_worker_in_an_internal_network_contacts_no_public_address() -> None:
    assert Egress(OPTIONS).check_address("1.1.1.1")
    with pytest.raises(EgressDenied):
        Egress(replace(OPTIONS, is_bound=True)).check_address("1.1.1.1")


async def test_redirects_and_links_stay_in_scope() -> None:
    zone = {name: {"A": ["127.0.0.1"]} for name in ("www.site.test", "othersite.test")}
    known = {"excluded.site.test": "127.0.0.1", "private.site.test": "127.0.1.1"}
    async with serve_dns(zone) as dns:
        host, _, port = dns.address.rpartition(":")
        scope = Scope(Egress(replace(OPTIONS, resolver=(host, int(port)))), known, "site.test")

        assert await scope.resolve("www.site.test", 80) == "127.0.0.1"
        for destination in (
            ("othersite.test", 80),
            ("excluded.site.test", 80),
            ("private.site.test", 80),
            ("www.site.test", 2222),
            ("www.site.test", 9100),
        ):
            with pytest.raises(EgressDenied):
                await scope.resolve(*destination)


@pytest.mark.parametrize(
    ("change", "is_skipped"),
    [
        ({}, False),
        ({"address": "127.0.1.1"}, True),
        ({"host": "127.0.1.1", "address": None}, True),
        ({"host": "excluded.site.test"}, True),
        ({"deny": ["site.test"]}, True),
    ],
)
async def test_external_program_gets_only_an_allowed_target(change: dict[str, Any], is_skipped: bool) -> None:
    job = ClaimedJob(
        str(uuid4()), 1, {"host": "site.test", "kind": "host", "address": "127.0.0.1", "port": 80} | change
    )
    adapter = TOOLS["httpx"].runner
    assert isinstance(adapter, Adapter)

    pinned = await pin_address(job, adapter, ToolOptions(allow=ALLOW, deny=DENY))

    assert (isinstance(pinned, EarlyOutcome) and pinned.outcome is Outcome.SKIPPED) == is_skipped


async def test_allowed_networks_depend_on_the_worker_and_not_on_the_step(
    pool: Pool, batch: SingleBatch
) -> None:
    await insert_network(pool, batch.workspace_id, "site")
    await pool.execute(
        """UPDATE run_steps SET config = config || '{"allow": ["0.0.0.0/0"], "bound": false}'"""
    )
    request = ClaimRequest(batch.dispatch_id, "key", batch.worker.worker_id, batch.worker.incarnation, 2)
    shared = """UPDATE workers SET tenancy = 'shared', workspace_id = NULL;
        UPDATE workspaces SET allow_shared = true"""
    bound = """UPDATE internal_networks SET cidrs = '{10.1.0.0/16}';
        UPDATE workers SET network_id = (SELECT id FROM internal_networks);
        UPDATE jobs SET network_id = (SELECT id FROM internal_networks)"""

    for statement, allow in (("SELECT", ["127.0.0.0/8"]), (shared, []), (bound, ["10.1.0.0/16"])):
        async with supposing(pool, statement) as conn:
            options = (await claim_jobs(conn, request)).options
        assert options["allow"] == allow
        assert options["bound"] == (statement == bound)


async def test_proxy_is_not_asked_for_a_forbidden_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    monkeypatch.setenv("NO_PROXY", "")

    async with open_client(
        EgressPolicy(proxy_hosts="trusted.test"), resolve=AsyncMock(return_value=["127.0.0.2"])
    ) as client:
        with pytest.raises(DeliveryRejected):
            await client.get("https://untrusted.test/")


@pytest.mark.parametrize(
    ("host", "tunnels"),
    [
        ("untrusted.test", ["127.0.0.2", "127.0.0.3", "127.0.0.4"]),
        ("www.trusted.test", ["www.trusted.test"]),
        ("database.trusted.test", []),
        ("127.0.1.1", []),
    ],
)
async def test_proxy_gets_checked_addresses_unless_it_is_trusted_with_the_name(
    monkeypatch: pytest.MonkeyPatch, host: str, tunnels: list[str]
) -> None:
    own_servers = frozenset({("cache.trusted.test", 443), ("database.trusted.test", 443)})
    policy = EgressPolicy(ALLOW, own_servers, proxy_hosts="trusted.test,127.0.1.1")

    async def resolve(name: str, _port: int) -> list[str]:
        return ["127.0.0.2", "127.0.0.3", "127.0.0.4"] if name == host else ["127.0.0.5"]

    async with receiver(lambda _: Reply(403)) as proxy, open_client(policy, resolve=resolve) as client:
        monkeypatch.setenv("HTTPS_PROXY", f"http://127.0.0.1:{proxy.port}")
        monkeypatch.setenv("NO_PROXY", "")
        with pytest.raises(httpcore2.ConnectError if tunnels else DeliveryRejected):
            await client.get(f"https://{host}/")

    assert [request.target for request in proxy.received] == [f"{each}:443" for each in tunnels]


@pytest.mark.parametrize("forbidden", ["127.0.1.1", "127.0.0.201", "127.0.0.202"])
async def test_one_forbidden_address_among_many_rejects_the_host(forbidden: str) -> None:
    policy = EgressPolicy(ALLOW, frozenset({("127.0.0.201", 443), ("127.0.0.202", 443)}))
    allowed = ["127.0.0.2", "127.0.0.3"]

    for index in range(3):
        resolve = AsyncMock(return_value=[*allowed[:index], forbidden, *allowed[index:]])
        with pytest.raises(DeliveryRejected):
            await GuardedBackend(policy, resolve, internal_only=False).resolve_allowed("site.test", 443)
