"""Each hint is followed, and must lead to the remedy."""

import json
import os
import re
import shlex
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

import httpx2
import pytest

from runlane.core.processes import python_argv
from tests.support.ports import free_port

pytestmark = [pytest.mark.e2e, pytest.mark.slow]


def run(folder: Path, command: str, **env: str) -> subprocess.CompletedProcess[str]:
    argv = python_argv("runlane.cli", *shlex.split(command.removeprefix("runlane ")))
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("RUNLANE_")}
    return subprocess.run(argv, cwd=folder, env=inherited | env, capture_output=True, text=True, check=False)


def succeed(folder: Path, command: str, **env: str) -> str:
    result = run(folder, command, **env)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def read_hint(pattern: str, result: subprocess.CompletedProcess[str]) -> tuple[str, ...]:
    found = re.search(pattern, result.stdout + result.stderr)
    assert result.returncode != 0
    assert found, result
    return found.groups()


@pytest.fixture
def project(tmp_path: Path) -> Iterator[Path]:
    yield tmp_path
    run(tmp_path, "down")


@pytest.mark.timeout(900)
def test_hints_lead_from_an_empty_folder_through_a_stop_and_a_taken_port(project: Path) -> None:
    (start,) = read_hint(r"Runlane is stopped\. Run `(.+)`", run(project, "doctor"))
    succeed(project, f"{start} --detach")

    subfolder = project / "deploy"
    subfolder.mkdir()
    release = subfolder / "release.yaml"
    release.write_text("name: release\nsteps: {review: {rnu: approval}}")
    (field,) = read_hint(r"rnu.*did you mean `(\w+)`", run(subfolder, "run start release.yaml"))
    release.write_text(release.read_text().replace("rnu", field))
    run_id = succeed(subfolder, "run start release.yaml")
    succeed(subfolder, "run start --definition release.yaml")

    succeed(subfolder, "event lanes")
    refused = run(subfolder, "api GET platform/lanes")
    url, create_key, again = read_hint(r"RUNLANE_API_URL=(\S+) RUNLANE_API_KEY=\$\((.+)\) (.+)", refused)
    succeed(subfolder, again, RUNLANE_API_URL=url, RUNLANE_API_KEY=succeed(subfolder, create_key))

    with httpx2.Client(base_url=url, trust_env=False) as http:
        scheme, create_key = re.findall("`(.+?)`", http.get("/v1/runs").json()["detail"])
        headers = {"Authorization": f"{scheme} {succeed(subfolder, create_key)}"}
        assert http.get("/v1/runs", headers=headers).is_success

    succeed(subfolder, "down")
    (start,) = read_hint(r"(?s)Runlane is stopped\..*(runlane up)", run(subfolder, "run list"))
    with socket.create_server(("127.0.0.1", urlsplit(url).port or 0)):
        (variable,) = read_hint(r"set (\w+) to a free port", run(subfolder, f"{start} --detach"))
        succeed(subfolder, f"{start} --detach", **{variable: str(free_port())})

        assert json.loads(succeed(subfolder, f"run show {run_id} --json"))["name"] == "release"
    assert not (subfolder / ".runlane").exists()
