"""Image checks, engine outages and orphan removal on a container host."""

import asyncio
from dataclasses import replace
from pathlib import Path

import docker
import pytest

from runlane.core.errors import Invalid, Unavailable
from runlane.doctor.containers import check_containers
from runlane.doctor.results import Level
from runlane.registry.lifecycle.states import Outcome
from runlane.scanner.config import ContainerSettings
from runlane.scanner.containers import MIB, ContainerSpec
from runlane.scanner.containers import host as container_host
from runlane.scanner.containers.engine import Engine
from runlane.scanner.containers.host import clear, short
from runlane.settings import Settings
from runlane.tools.connectors import Network
from tests.integration.containers.container_jobs import BUSYBOX, DONE, host_on, run, script
from tests.integration.containers.engine_proxy import door_to
from tests.integration.containers.registry import registry
from tests.support.waiting import until

pytestmark = [pytest.mark.integration, pytest.mark.slow]

ABSENT = f"sha256:{'0' * 64}"


async def test_missing_image_rejects_job(engine: Engine, client: docker.APIClient) -> None:
    members = await run(host_on(engine, client, ABSENT).batch(script(ABSENT, "exit 0")))

    assert members["j0"].outcome is Outcome.REJECTED
    assert members["j0"].error == f"Image {short(ABSENT)} is not on this host."


async def test_image_is_pulled_in_background(engine: Engine, client: docker.APIClient, busybox: str) -> None:
    with registry(BUSYBOX, is_answering=True) as remote:
        host = host_on(engine, client, remote.digest, may_pull=True)
        manifest = script(remote.digest, f"echo '{DONE}'").model_copy(update={"image": remote.image})
        first = await run(host.batch(manifest))
        reference = f"{remote.image}@{remote.digest}"
        await until(lambda: engine.image(reference))
        second = await run(host.batch(manifest))

    await until(lambda: not host.containers_now())
    client.remove_image(reference)
    assert first["j0"].outcome is Outcome.REJECTED
    assert first["j0"].error == f"Image {short(remote.digest)} is not on this host. It is being pulled."
    assert second["j0"].outcome is Outcome.COMPLETED


async def test_hanging_pull_does_not_block_other_jobs(
    engine: Engine, client: docker.APIClient, busybox: str
) -> None:
    with registry(BUSYBOX, is_answering=False) as remote:
        host = host_on(engine, client, remote.digest, busybox, may_pull=True)
        await run(host.batch(script(remote.digest, "").model_copy(update={"image": remote.image})))
        await asyncio.to_thread(remote.asked.wait)

        other = host.batch(script(busybox, "sleep 600"), "j0", "j1")
        running = asyncio.create_task(other.run())
        await until(lambda: len(host.running_now()) == 2)
        assert other.cancel("j0", 1)
        await until(lambda: len(host.containers_now()) == 1, 10)
        other.stop()
        await running
        again = await run(host.batch(script(remote.digest, "").model_copy(update={"image": remote.image})))

    assert "It is being pulled" in str(again["j0"].error)
    await host.containers.close()


async def test_image_with_volumes_is_rejected(engine: Engine, client: docker.APIClient, busybox: str) -> None:
    made = client.create_container(busybox, ["true"], entrypoint="/bin/sh")["Id"]
    image = client.commit(made, changes="VOLUME /data")["Id"]
    client.remove_container(made)

    members = await run(host_on(engine, client, image).batch(script(image, f"echo '{DONE}'")))

    client.remove_image(image)
    assert members["j0"].outcome is Outcome.REJECTED
    assert "declares volumes" in str(members["j0"].error)


async def test_missing_network_rejects_job(engine: Engine, client: docker.APIClient, busybox: str) -> None:
    host = host_on(engine, client, busybox, network="runlane-nowhere")
    manifest = script(busybox, f"echo '{DONE}'").model_copy(update={"network": Network.TARGETS})

    members = await run(host.batch(manifest, target={"host": "127.0.0.1"}, allow=["127.0.0.0/8"]))

    assert members["j0"].outcome is Outcome.REJECTED
    assert members["j0"].error == "Container network 'runlane-nowhere' does not exist."


async def test_unreachable_engine_rejects_job(
    client: docker.APIClient, engine_url: str, busybox: str, short_folder: Path
) -> None:
    async with door_to(engine_url, short_folder) as (door, url):
        engine = await Engine.open(url, 1)
        door.shut()

        members = await run(host_on(engine, client, busybox).batch(script(busybox, f"echo '{DONE}'")))

        engine.close()
    assert members["j0"].outcome is Outcome.REJECTED
    assert "The container engine is unreachable" in str(members["j0"].error)


async def test_container_is_removed_after_engine_outage(
    client: docker.APIClient, engine_url: str, busybox: str, short_folder: Path
) -> None:
    async with door_to(engine_url, short_folder) as (door, url):
        engine = await Engine.open(url, 1)
        host = host_on(engine, client, busybox)
        running = asyncio.create_task(run(host.batch(script(busybox, "sleep 600"))))
        await until(host.running_now)

        door.shut()

        members = await running
        assert members["j0"].outcome is Outcome.REJECTED
        assert host.running_now()
        door.open()
        await until(lambda: not host.containers_now())
        await host.containers.close()
        engine.close()


class LateEngine(Engine):
    """An engine whose create call times out but takes effect after the first removal attempt."""

    made: asyncio.Task[None] | None = None

    async def create(self, name: str, spec: ContainerSpec) -> None:
        self.looked = asyncio.Event()
        self.made = asyncio.create_task(self._make(name, spec))
        raise Unavailable("The container engine is unreachable: Read timed out")

    async def _make(self, name: str, spec: ContainerSpec) -> None:
        await self.looked.wait()
        await super().create(name, spec)

    async def remove(self, name: str) -> None:
        await super().remove(name)
        self.looked.set()


async def test_container_created_after_timeout_is_removed(
    engine_url: str, client: docker.APIClient, busybox: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(container_host, "LATE_S", 1.0)
    engine = await LateEngine.open(engine_url, 1)
    host = host_on(engine, client, busybox)

    member = (await run(host.batch(script(busybox, "exit 0"))))["j0"]
    assert engine.made is not None
    await engine.made
    is_made = bool(host.containers_now())
    await until(lambda: not host.containers_now())

    assert (member.outcome, is_made) == (Outcome.REJECTED, True)
    engine.close()


async def test_missing_socket_raises_unavailable() -> None:
    with pytest.raises(Unavailable):
        await Engine.open("unix:///nowhere/engine.sock", 1)


async def test_startup_removes_only_own_orphans(
    engine: Engine, client: docker.APIClient, busybox: str
) -> None:
    mine, other = (host_on(engine, client, busybox) for _ in range(2))
    spec = ContainerSpec(
        busybox, ("/bin/sh", "-c", "sleep 600"), False, 16 * MIB, 0.5, 8, 0, labels=mine.containers.labels
    )
    for name, each in (("a", spec), ("b", spec), ("c", replace(spec, labels=other.containers.labels))):
        await engine.create(f"{mine.home}-{name}", each)
        await engine.start(f"{mine.home}-{name}")

    await clear(engine, mine.containers.settings, mine.home)

    assert mine.containers_now() == []
    assert len(other.running_now()) == 1
    await clear(engine, other.containers.settings, other.home)


async def test_host_network_is_rejected_at_startup(engine: Engine) -> None:
    with pytest.raises(Invalid, match="uses the host driver"):
        await clear(engine, ContainerSettings(frozenset(), network="host"), "nobody")


async def test_doctor_reports_missing_engine_and_images(
    engine_url: str, busybox: str, tmp_path: Path
) -> None:
    listed = tmp_path / "images"
    listed.write_text(f"{busybox}  # the test connector\n")
    settings = Settings.load().model_copy(
        update={
            "container_engine_url": engine_url,
            "container_network": "none",
            "container_allowed_images": f"@{listed}",
        }
    )

    good, absent, away = [
        await check_containers(settings.model_copy(update=changes))
        for changes in ({}, {"container_allowed_images": ABSENT}, {"container_engine_url": "unix:///nowhere"})
    ]

    assert [check.level for check in good] == [Level.OK, Level.OK]
    assert engine_url in good[0].detail
    assert [check.level for check in absent] == [Level.OK, Level.WARN]
    assert [check.level for check in away] == [Level.WARN]
