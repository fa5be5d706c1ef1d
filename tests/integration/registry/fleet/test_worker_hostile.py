"""A scan host that misuses its own credential."""

import threading
from uuid import uuid4

import pytest

from runlane.core.errors import Invalid
from runlane.core.redaction import scrub
from tests.support.costly_requests import COSTLY_TEXT, failed_outcome, invented_results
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


@pytest.fixture
def redacted(monkeypatch: pytest.MonkeyPatch) -> list[tuple[int, bool]]:
    """The length of each costly text that is redacted, and whether that blocks the event loop."""
    calls, mask = [], scrub._mask_text

    def record(text: str) -> str:
        if text.startswith("password=a "):
            calls.append((len(text), threading.current_thread() is threading.main_thread()))
        return mask(text)

    monkeypatch.setattr(scrub, "_mask_text", record)
    return calls


async def test_text_about_unowned_jobs_is_not_redacted(
    deployment: WorkerHarness, redacted: list[tuple[int, bool]]
) -> None:
    async with joined_host(deployment) as host:
        response = await host.api.stage_results(invented_results(), None)
        await host.api.tail(str(uuid4()), 1, 0, [COSTLY_TEXT[:2000]] * 200)

    assert len(response.stale) == 14
    assert redacted == []


async def test_long_error_is_cut_and_redacted_in_a_thread(
    deployment: WorkerHarness, redacted: list[tuple[int, bool]]
) -> None:
    async with claimed_host(deployment, 1) as (host, dispatch_id, claimed):
        members = [failed_outcome(claimed.jobs[0].job_id)] * 14
        await host.api.stage_results({**package(host, dispatch_id, claimed).fields, "members": members}, None)

    assert redacted == [(8000, False)]
    assert (
        await deployment.pool.fetchval("SELECT staged_error FROM job_attempts")
        == ("password=*** " * 200)[:2000]
    )
