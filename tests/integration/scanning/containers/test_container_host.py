"""Image checks, engine outages and orphan removal on a container host."""

import asyncio
import time
from dataclasses import replace
from pathlib import Path

import docker
import pytest

from api.health.model import CheckLevel
from runlane.core.errors import Invalid, Unavailable
from runlane.core.outcomes import Outcome
from runlane.local.doctor.containers import check_containers
from runlane.scanning.tools.connectors import ConnectorNetwork
from runlane.scanning.worker.config import ContainerSettings
from runlane.scanning.worker.containers import MIB, ContainerSpec
from runlane.scanning.worker.containers import host as container_host
from runlane.scanning.worker.containers.engine import ContainerEngine
from runlane.scanning.worker.containers.host import prepare_engine, short_digest
from runlane.settings import Settings
from tests.integration.scanning.containers.container_jobs import DONE, make_host, run, script
from tests.integration.scanning.containers.engine_proxy import serve_engine_proxy
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ABSENT = f"sha256:{'0' * 64}"


async def test_missing_image_rejects_job(engine: ContainerEngine, client: docker.APIClient) -> None:
    results = await run(make_host(engine, client, ABSENT).batch(script(ABSENT, "exit 0")))

    assert results["j0"].outcome is Outcome.REJECTED
    assert results["j0"].error == f"Image {short_digest(ABSENT)} is not on this host. Pull or build it there."


async def test_image_with_volumes_is_rejected(
    engine: ContainerEngine, client: docker.APIClient, busybox: str
) -> None:
    container_id = client.create_container(busybox, ["true"], entrypoint="/bin/sh")["Id"]
    image = client.commit(container_id, changes="VOLUME /data")["Id"]
    client.remove_container(container_id)

    results = await run(make_host(engine, client, image).batch(script(image, f"echo '{DONE}'")))

    client.remove_image(image)
    assert results["j0"].outcome is Outcome.REJECTED
    assert "declares volumes" in str(results["j0"].error)


async def test_missing_network_rejects_job(
    engine: ContainerEngine, client: docker.APIClient, busybox: str
) -> None:
    host = make_host(engine, client, busybox, network="runlane-nowhere")
    manifest = script(busybox, f"echo '{DONE}'").model_copy(
        update={"network": ConnectorNetwork.TARGETS, "read_only": True}
    )

    results = await run(host.batch(manifest, target={"host": "127.0.0.1"}, allow=["127.0.0.0/8"]))

    assert results["j0"].outcome is Outcome.REJECTED
    assert results["j0"].error == (
        "Container network 'runlane-nowhere' does not exist. "
        "Create it, or set RUNLANE_CONTAINER_NETWORK to an existing network."
    )


async def test_unreachable_engine_rejects_job(
    client: docker.APIClient, engine_url: str, busybox: str, short_folder: Path
) -> None:
    async with serve_engine_proxy(engine_url, short_folder) as (proxy, url):
        engine = await ContainerEngine.open(url, 1)
        proxy.disconnect()

        results = await run(make_host(engine, client, busybox).batch(script(busybox, f"echo '{DONE}'")))

        engine.close()
    assert results["j0"].outcome is Outcome.REJECTED
    assert "The container engine is unreachable" in str(results["j0"].error)


async def test_container_is_removed_after_engine_outage(
    client: docker.APIClient, engine_url: str, busybox: str, short_folder: Path
) -> None:
    async with serve_engine_proxy(engine_url, short_folder) as (proxy, url):
        engine = await ContainerEngine.open(url, 1)
        host = make_host(engine, client, busybox)
        running = asyncio.create_task(run(host.batch(script(busybox, "sleep 600"))))
        await until(host.running_now)

        proxy.disconnect()

        results = await running
        assert results["j0"].outcome is Outcome.REJECTED
        assert host.running_now()
        proxy.reconnect()
        await until(lambda: not host.containers_now())
        await host.containers.close()
        engine.close()


class LateEngine(ContainerEngine):
    """An engine whose create call times out but takes effect after the first removal attempt.

    Later removals wait for `may_remove`, because creating a container can take longer than their delay.
    """

    create_task: asyncio.Task[None] | None = None

    async def create(self, name: str, spec: ContainerSpec) -> None:
        self.removal_attempted, self.may_remove = asyncio.Event(), asyncio.Event()
        self.timed_out_at = time.monotonic()
        self.removal_delays: list[float] = []
        self.create_task = asyncio.create_task(self._make(name, spec))
        raise Unavailable("The container engine is unreachable: Read timed out")

    async def _make(self, name: str, spec: ContainerSpec) -> None:
        await self.removal_attempted.wait()
        await super().create(name, spec)

    async def remove(self, name: str) -> None:
        self.removal_delays.append(time.monotonic() - self.timed_out_at)
        if len(self.removal_delays) > 1:
            await self.may_remove.wait()
        await super().remove(name)
        self.removal_attempted.set()


async def test_container_created_after_timeout_is_removed(
    engine_url: str, client: docker.APIClient, busybox: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(container_host, "LATE_REMOVAL_DELAY_S", 1.0)
    engine = await LateEngine.open(engine_url, 1)
    host = make_host(engine, client, busybox)

    result = (await run(host.batch(script(busybox, "exit 0"))))["j0"]
    assert engine.create_task is not None
    await engine.create_task
    was_created = bool(host.containers_now())
    engine.may_remove.set()
    await until(lambda: not host.containers_now())

    assert (result.outcome, was_created) == (Outcome.REJECTED, True)
    assert engine.removal_delays[-1] >= container_host.LATE_REMOVAL_DELAY_S
    engine.close()


async def test_missing_socket_raises_unavailable() -> None:
    with pytest.raises(Unavailable):
        await ContainerEngine.open("unix:///nowhere/engine.sock", 1)


async def test_startup_removes_only_own_orphans(
    engine: ContainerEngine, client: docker.APIClient, busybox: str
) -> None:
    mine, other = (make_host(engine, client, busybox) for _ in range(2))
    spec = ContainerSpec(
        busybox, ("/bin/sh", "-c", "sleep 600"), False, 16 * MIB, 0.5, 8, 0, labels=mine.containers.labels
    )
    for name, container_spec in (
        ("a", spec),
        ("b", spec),
        ("c", replace(spec, labels=other.containers.labels)),
    ):
        await engine.create(f"{mine.home}-{name}", container_spec)
        await engine.start(f"{mine.home}-{name}")

    await prepare_engine(engine, mine.containers.settings, mine.home)

    assert mine.containers_now() == []
    assert len(other.running_now()) == 1
    await prepare_engine(engine, other.containers.settings, other.home)


async def test_host_network_is_rejected_at_startup(engine: ContainerEngine) -> None:
    with pytest.raises(Invalid, match="uses the host driver"):
        await prepare_engine(engine, ContainerSettings(frozenset(), network="host"), "nobody")


async def test_doctor_reports_missing_engine_and_images(
    engine_url: str, busybox: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DOCKER_HOST", engine_url)
    listed = tmp_path / "images"
    listed.write_text(f"{busybox}  # the test connector\n")
    settings = Settings.load().model_copy(
        update={
            "container_network": "none",
            "container_allowed_images": f"@{listed}",
        }
    )

    good = await check_containers(settings)
    absent = await check_containers(settings.model_copy(update={"container_allowed_images": ABSENT}))
    monkeypatch.setenv("DOCKER_HOST", "unix:///nowhere")
    unreachable = await check_containers(settings)

    assert [check.level for check in good] == [CheckLevel.OK, CheckLevel.OK]
    assert engine_url in good[0].detail
    assert [check.level for check in absent] == [CheckLevel.OK, CheckLevel.WARN]
    assert [check.level for check in unreachable] == [CheckLevel.WARN]
