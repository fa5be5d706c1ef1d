"""The leftover check finds the containers of a killed installation."""

from pathlib import Path
from uuid import uuid4

import docker
import pytest

from runlane.core import names
from tests.e2e.leftovers import containers

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_leftover_container_is_attributed_to_its_state_folder(
    client: docker.APIClient, busybox: str, engine_url: str, tmp_path: Path
) -> None:
    homes = {}
    for name in ("one", "other"):
        homes[name] = str(uuid4())
        (tmp_path / name / "worker").mkdir(parents=True)
        (tmp_path / name / "worker" / "home").write_text(homes[name])
    labels = {names.CONTAINER_HOME: homes["one"]}
    container_id = client.create_container(busybox, ["-c", "true"], entrypoint="/bin/sh", labels=labels)["Id"]

    try:
        assert await containers(tmp_path / "one", engine_url) == [container_id]
        assert await containers(tmp_path, engine_url) == [container_id]
        assert await containers(tmp_path / "other", engine_url) == []
    finally:
        client.remove_container(container_id, force=True)
