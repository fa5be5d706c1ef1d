"""A scan host that misuses its own credential."""

from uuid import uuid4

import pytest

from runlane.core.errors import Invalid
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.scanner.worker_host import claimed_host, joined_host, next_message, open_stream, package

pytestmark = [pytest.mark.integration, pytest.mark.slow]

NAME = "0123456789abcdef0123456789abcdef.ndjson"
OTHER = "01234567-89ab-7def-8123-456789abcdef"


@pytest.mark.parametrize("key", ["\x00", "a\x00b", "two words", "ü", ""])
async def test_malformed_claim_key_is_rejected(deployment: WorkerHarness, key: str) -> None:
    async with joined_host(deployment) as host:
        with pytest.raises(Invalid) as refused:
            await host.api.claim(str(uuid4()), key, 1)

    assert refused.value.code == "request.invalid"


@pytest.mark.parametrize("name", [f"../{OTHER}/{NAME}", f"./{NAME}", f"/{NAME}", f"{NAME}\n", "\x00", ""])
async def test_forged_object_key_is_rejected(deployment: WorkerHarness, name: str) -> None:
    async with claimed_host(deployment, 1) as (host, dispatch_id, claimed):
        odd = {"key": f"{deployment.workspace_id}/{dispatch_id}/{name}", "size": 1, "sha256": "0" * 64}
        fields = {**package(host, dispatch_id, claimed).fields, "object": odd}
        with pytest.raises(Invalid) as refused:
            await host.api.stage_results(fields, None)

    assert refused.value.code == "result.object"
    assert await deployment.pool.fetchval("SELECT count(*) FROM job_results") == 0


async def test_new_control_stream_closes_the_previous_one(deployment: WorkerHarness) -> None:
    async with (
        joined_host(deployment) as host,
        open_stream(deployment, host) as first,
        open_stream(deployment, host) as second,
    ):
        assert await next_message(first, "ended")
        assert await next_message(second, "ping")
        assert await deployment.is_online("host")
