"""Jobs in real containers: isolation, limits, outcomes and cleanup."""

import asyncio
from collections.abc import AsyncIterator

import docker
import orjson
import pytest
import pytest_asyncio

from runlane.core import names
from runlane.core.outcomes import Outcome
from runlane.scanning.worker.containers.engine import ContainerEngine
from tests.integration.scanning.containers.container_jobs import (
    DONE,
    RECORD,
    ContainerHarness,
    make_host,
    run,
    script,
)
from tests.support.waiting import POLL_S, until

pytestmark = [pytest.mark.integration, pytest.mark.slow]


@pytest_asyncio.fixture
async def host(
    engine: ContainerEngine, client: docker.APIClient, busybox: str
) -> AsyncIterator[ContainerHarness]:
    """Provide a host that allows the test image, and verify that it leaves no containers."""
    harness = make_host(engine, client, busybox)
    yield harness
    await until(lambda: not harness.containers_now())


async def test_container_reads_job_and_writes_records(host: ContainerHarness, busybox: str) -> None:
    copy = 'read job; echo "{\\"record\\":{\\"job\\":$job}}"; echo note >&2; echo \'' + DONE + "'"
    results = await run(host.batch(script(busybox, copy, reads_job=True), "j0"))

    result = results["j0"]
    assert (result.outcome, result.complete, result.reachable) == (Outcome.COMPLETED, True, True)
    assert orjson.loads(result.records[0])["job"]["target"]["host"] == "j0.lab.test"
    assert result.argv[:2] == ("/bin/sh", "-c")


async def test_container_is_unprivileged_offline_and_read_only(host: ContainerHarness, busybox: str) -> None:
    checks = """
    say() { echo "{\\"record\\":{\\"name\\":\\"$1\\"}}"; }
    say "$(id -u):$(id -g)"
    say "$(grep -c . /proc/net/route)"
    for right in CapBnd CapEff NoNewPrivs; do
      say "$(grep "^$right:" /proc/self/status | tr -d '\\t ')"
    done
    (echo x > /etc/x) 2>/dev/null || say read-only
    echo x > /tmp/x && say writable
    (dd if=/dev/zero of=/tmp/y bs=1024 count=4096) 2>/dev/null || say bounded
    """
    results = await run(host.batch(script(busybox, f"{checks} echo '{DONE}'")))

    reported = [orjson.loads(record)["name"] for record in results["j0"].records]
    none = "0" * 16
    assert reported == [
        "65534:65534",
        "1",  # Only the routing table's header.
        f"CapBnd:{none}",
        f"CapEff:{none}",
        "NoNewPrivs:1",
        "read-only",
        "writable",
        "bounded",
    ]


async def test_manifest_limits_are_applied(
    host: ContainerHarness, busybox: str, client: docker.APIClient
) -> None:
    batch = host.batch(script(busybox, "sleep 600", memory_mb=24, cpus=0.25, pids=5, tmpfs_mb=2))
    running = asyncio.create_task(batch.run())
    await until(host.running_now)

    found = client.inspect_container(host.running_now()[0])
    batch.stop()
    await running

    config = found["HostConfig"]
    mib = 1024 * 1024
    assert (config["Memory"], config["MemorySwap"], config["NanoCpus"], config["PidsLimit"]) == (
        24 * mib,
        24 * mib,
        250_000_000,
        5,
    )
    assert config["NetworkMode"] == "none"
    assert (config["Privileged"], config["CapDrop"], config["ReadonlyRootfs"]) == (False, ["ALL"], True)
    assert config["Binds"] is None
    assert config["RestartPolicy"]["Name"] == "no"
    labels = found["Config"]["Labels"]
    assert labels[names.CONTAINER_JOB] == "j0"
    assert labels[names.CONTAINER_ATTEMPT] == "1"
    assert labels[names.CONTAINER_RUN] == "run-1"
    assert labels[names.CONTAINER_INCARNATION] == "incarnation-1"


async def test_container_out_of_memory_is_reported_as_such(host: ContainerHarness, busybox: str) -> None:
    hungry = f"echo '{RECORD}'; x=$(yes | head -c 100000000); echo '{DONE}'"
    results = await run(host.batch(script(busybox, hungry)))

    assert results["j0"].outcome is Outcome.TOOL_FAILED
    assert results["j0"].error == "The container ran out of memory (limit: 16 MB)."
    assert len(results["j0"].records) == 1


async def test_timed_out_job_keeps_its_records(host: ContainerHarness, busybox: str) -> None:
    slow = f"echo '{RECORD}'; echo '{RECORD}'; while sleep 0.2; do echo '{{\"tick\":1}}'; done"
    results = await run(host.batch(script(busybox, slow, timeout_s=5)))

    assert (results["j0"].outcome, results["j0"].error) == (Outcome.TIMED_OUT, "The job timed out after 5 s.")
    assert len(results["j0"].records) == 2
    assert not results["j0"].complete


async def test_silent_container_is_killed(host: ContainerHarness, busybox: str) -> None:
    results = await run(host.batch(script(busybox, f"echo '{RECORD}'; sleep 600", silence_s=5)))

    assert (results["j0"].outcome, results["j0"].error) == (
        Outcome.TIMED_OUT,
        "The tool stopped producing output.",
    )
    assert len(results["j0"].records) == 1


async def test_engine_wait_timeout_does_not_end_job(host: ContainerHarness, busybox: str) -> None:
    closes_early = f"echo '{RECORD}'; echo '{DONE}'; exec >&- 2>&-; sleep 3"
    results = await run(host.batch(script(busybox, closes_early)))

    assert results["j0"].outcome is Outcome.COMPLETED


async def test_container_exceeding_output_limit_is_killed(host: ContainerHarness, busybox: str) -> None:
    results = await run(host.batch(script(busybox, f"yes '{RECORD}'", output_mb=1)))

    assert (results["j0"].outcome, results["j0"].error) == (
        Outcome.TOOL_FAILED,
        "The tool exceeded its output limit.",
    )
    assert results["j0"].records


async def test_failure_includes_exit_code_and_stderr(host: ContainerHarness, busybox: str) -> None:
    results = await run(host.batch(script(busybox, "echo no such host >&2; exit 3")))

    assert results["j0"].outcome is Outcome.TOOL_FAILED
    assert results["j0"].error == "The tool exited with code 3: no such host"


async def test_missing_entry_point_fails_job(host: ContainerHarness, busybox: str) -> None:
    absent = script(busybox, "").model_copy(update={"entrypoint": ["/nothing/here"]})
    results = await run(host.batch(absent))

    assert results["j0"].outcome is Outcome.TOOL_FAILED
    assert "/nothing/here" in str(results["j0"].error)


async def test_container_that_does_not_read_its_job_does_not_hang(
    host: ContainerHarness, busybox: str
) -> None:
    results = await run(host.batch(script(busybox, f"echo '{DONE}'", reads_job=True)))

    assert results["j0"].outcome is Outcome.COMPLETED


async def test_cancel_removes_container(host: ContainerHarness, busybox: str) -> None:
    batch = host.batch(script(busybox, f"echo '{RECORD}'; sleep 600"), "j0", "j1")
    running = asyncio.create_task(batch.run())
    await until(lambda: len(host.running_now()) == 2)

    assert batch.cancel("j0", 1)

    await until(lambda: len(host.containers_now()) == 1, 10)
    assert [job.job_id for job in batch.open_jobs()] == ["j1"]
    batch.stop()
    await running
    assert batch.take_finished() == []


async def test_task_cancelled_during_creation_leaves_no_container(
    host: ContainerHarness, busybox: str
) -> None:
    running = asyncio.create_task(host.batch(script(busybox, "sleep 600")).run())
    await until(host.containers_now)

    running.cancel()

    await until(lambda: running.done() and not host.containers_now())


async def test_containers_never_exceed_the_cap(
    engine: ContainerEngine, client: docker.APIClient, busybox: str
) -> None:
    host = make_host(engine, client, busybox, max_concurrent=1)
    peak = 0

    async def watch() -> None:
        nonlocal peak
        while True:
            peak = max(peak, len(await asyncio.to_thread(host.containers_now)))
            await asyncio.sleep(POLL_S)

    watching = asyncio.create_task(watch())
    jobs = [f"j{number}" for number in range(4)]
    two = (host.batch(script(busybox, f"echo '{DONE}'"), *jobs), host.batch(script(busybox, "exit 1"), *jobs))
    first, second = await asyncio.gather(*(run(batch) for batch in two))

    watching.cancel()
    assert peak == 1
    assert {result.outcome for result in first.values()} == {Outcome.COMPLETED}
    assert {result.outcome for result in second.values()} == {Outcome.TOOL_FAILED}
    assert len(first) == len(second) == 4


async def test_job_waiting_for_slot_can_be_stopped(
    engine: ContainerEngine, client: docker.APIClient, busybox: str
) -> None:
    host = make_host(engine, client, busybox, max_concurrent=1)
    holder, waiter = (host.batch(script(busybox, "sleep 600")) for _ in range(2))
    holding, waiting = asyncio.create_task(holder.run()), asyncio.create_task(waiter.run())
    await until(host.running_now)

    waiter.stop()

    await until(waiting.done)
    assert waiter.is_alive
    holder.stop()
    await holding
    await until(lambda: not host.containers_now())


async def test_containers_are_not_reused(host: ContainerHarness, busybox: str) -> None:
    leaves = f"test -e /tmp/mark && exit 9; echo x > /tmp/mark; hostname >&2; echo '{DONE}'"
    jobs = [f"j{number}" for number in range(6)]
    results = await run(host.batch(script(busybox, leaves), *jobs))

    assert {result.outcome for result in results.values()} == {Outcome.COMPLETED}
    assert sorted(results) == jobs


async def test_external_removal_fails_job(
    host: ContainerHarness, busybox: str, client: docker.APIClient
) -> None:
    batch = host.batch(script(busybox, f"echo '{RECORD}'; sleep 600"))
    running = asyncio.create_task(run(batch))
    await until(host.running_now)

    client.remove_container(host.running_now()[0], force=True)

    results = await running
    assert results["j0"].outcome is Outcome.TOOL_FAILED
    assert results["j0"].error == "The container was removed externally."
