"""The release installs as documented, and the demo and the tutorials run from it, outside the checkout."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
from importlib.metadata import Distribution
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.utils import canonicalize_name

from deploy.dist import UV, read_lock
from tests.support.installation import (
    APPROVE,
    build_environment,
    read_steps,
    run_shell,
    run_steps,
    write_files,
)
from tests.support.paths import PACKAGES, ROOT
from tests.support.servers.sources import WHEELS

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

APPLICATION_FILES = ("api/__init__.py", "workflows/__init__.py", "migrations/__init__.py", "json.py")
BROWSERS = ("chromium", "chromium-headless-shell", "chromium-browser", "google-chrome")
PROJECT = {
    "api/__init__.py": "OWNER = 'project'",
    "workflows/__init__.py": """
import importlib.util, api, pytest
from runlane_sdk import task

@task
async def describe() -> tuple[str, str, bool]:
    return api.OWNER, pytest.__file__, importlib.util.find_spec("runlane") is None
""",
    "later.py": """
import sys, time
from runlane_sdk import Client
from workflows import describe

while "workflows.describe" not in [kind["name"] for kind in Client().get("/v1/work-items/kinds")["items"]]:
    time.sleep(0.2)
owner, dependency, lacks_server = describe.enqueue().result(timeout=120)
print(owner, dependency.startswith(sys.prefix), lacks_server)
from runlane_sdk import EventFilter
done = EventFilter(types=["work_item.done"])
print(next(Client().stream_events(done, after=0)).data["kind"])
print(len(list(Client().events(done, limit=1))), "event")
""",
}
# Notifications are written after the scan's own transaction, so the alert is awaited.
SAVE_OUTCOME = """
timeout 120 sh -c 'until runlane notification list | grep "Critical: Exposed .env"; do sleep 1; done'
runlane finding show "$finding" > finding.txt
runlane finding show "$finding" --json > finding.json
"""
LIST_FINDINGS = "runlane finding list    # Prints: exposed-env\n"
ADD_WORKER = """
runlane worker queue --app workflows &
timeout 180 .venv/bin/python later.py || true
kill $! && wait $!
(cd readme && ../.venv/bin/python -m pytest -q test_tasks.py)
runlane sign-in > link.txt
"""
MAX_WORKER_BYTES = 100_000_000
SMALL_APPLICATION = """
from runlane_sdk import Client, Workflow, current_step, task

audit = Workflow("audit")

@task
def double(number: int) -> int:
    return 2 * number

@audit.step
def name() -> str:
    return "shop.example.test"

@audit.step
def found(name: str) -> int:
    client = Client()
    filters = {"search": name, "port": 80, "product": "nginx", "run": current_step().run_id}
    lists = [client.findings(severity="high", check="exposed-env", cve="CVE-2099-1000", exploited=True)]
    for read in (client.hosts, client.services, client.findings):
        lists += [read(**{key: value}) for key, value in filters.items()]
    return sum(len(list(each)) for each in lists)
"""
CALL_SMALL_APPLICATION = """
import time
from runlane_sdk import Client
from shop import audit, double, found

while "audit" not in [each["name"] for each in Client().get("/v1/definitions")["items"]]:
    time.sleep(0.2)
print(double.enqueue(21).result(timeout=120), audit.start().result(found, 120))
"""
RUN_SMALL_WORKER = """
runlane up --detach --no-feeds
OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:9 OTEL_EXPORTER_OTLP_TIMEOUT=1 RUNLANE_METRICS_PORT={port} \\
  small/bin/runlane worker queue --app shop --python small/bin/python &
timeout 180 small/bin/python call.py    # Prints: 42 0
small/bin/runlane admin serve api 2>&1 || true    # Prints: needs Runlane's extra `server`
"""


def build_release_environment(release: Path) -> dict[str, str]:
    return build_environment(release / "runlane-env/bin") | WHEELS


def run_tutorial(steps: list[str], folder: Path, release: Path) -> subprocess.CompletedProcess[str]:
    """Run the steps with the release's command, and with its wheel instead of the SDK's Git URL."""
    shutil.copytree(release / "dist", folder / "dist")
    wheel = next(folder.glob("dist/runlane_sdk-*.whl")).as_uri()
    steps = [step.replace("git+REPOSITORY_URL#subdirectory=sdk", wheel) for step in steps]
    return run_steps(steps, folder, build_release_environment(release))


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the release in `dist`, installed into `runlane-env` with the locked versions."""
    folder = tmp_path_factory.mktemp("release")
    env = {"UV_SYSTEM_CERTS": "true", **os.environ}
    subprocess.run([sys.executable, ROOT / "deploy/dist.py"], cwd=folder, env=env, check=True)
    # uv has the packages in its cache, whereas pip would take a minute or more.
    pip = f'pip() {{ UV_SYSTEM_CERTS=true "{UV}" pip "$@"; }}\n'
    (install,) = read_steps("install.md", "Install the tested versions")
    run_shell(pip + install.replace("[server]", "[embedded]"), folder, build_environment())
    assert (folder / "runlane-env/bin/runlane").exists()
    return folder


def test_wheels_are_complete_and_share_no_file(release: Path) -> None:
    contents = []
    parts = {f"runlane/_parts/{name}": ROOT / name for name in (*PACKAGES, "sdk/runlane_sdk")}
    layouts = {
        "runlane-*.whl": {"runlane": ROOT / "runlane", **parts},
        "runlane_sdk-*.whl": {"runlane_sdk": ROOT / "sdk/runlane_sdk"},
    }
    for pattern, folders in layouts.items():
        with ZipFile(next((release / "dist").glob(pattern))) as wheel:
            names = set(wheel.namelist())
        for target, source in folders.items():
            paths = [path for path in source.rglob("*") if path.is_file() and "__pycache__" not in path.parts]
            assert {f"{target}/{path.relative_to(source)}" for path in paths} <= names
        assert any(name.endswith(".dist-info/licenses/LICENSE") for name in names)
        contents.append(names)

    assert not set.intersection(*contents)
    documents = {path.stem for path in release.glob("dist/*.md")}
    assert documents == {"CHANGELOG", "DEPENDENCY-LICENSES", "SECURITY"}


def test_installation_has_the_locked_versions(release: Path) -> None:
    folders = release.glob("runlane-env/lib/*/site-packages/*.dist-info")
    installed = {(canonicalize_name(each.name), each.version) for each in map(Distribution.at, folders)}
    locked = {(pin.name, str(pin.specifier).removeprefix("==")) for pin in read_lock("requirements.lock")}

    assert {name for name, _ in installed - locked} - {"pip", "setuptools"} == {"runlane"}


def test_worker_without_the_server_is_small_and_runs_an_application(release: Path, tmp_path: Path) -> None:
    write_files(tmp_path, {"shop.py": SMALL_APPLICATION, "call.py": CALL_SMALL_APPLICATION})
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    install = f"""
python -m venv --without-pip small
UV_SYSTEM_CERTS=true "{UV}" pip install --python small -c dist/constraints.txt dist/*.whl
du --summarize --bytes small >size.txt
"""
    stop = "kill $! && wait $!\nrunlane down\n"

    run_tutorial([install, RUN_SMALL_WORKER.format(port=port), stop], tmp_path, release)

    assert int((tmp_path / "size.txt").read_text().split()[0]) <= MAX_WORKER_BYTES


def test_demo_runs_in_another_application_without_a_browser(release: Path, tmp_path: Path) -> None:
    write_files(tmp_path, dict.fromkeys(APPLICATION_FILES, "raise SystemExit(f'Imported {__file__}.')"))
    for name in BROWSERS:
        write_files(tmp_path, {f"bin/{name}": '#!/bin/sh\n[ "$1" = --version ] && echo Chromium 1.0\n'})
        (tmp_path / "bin" / name).chmod(0o755)
    env = 'env -i HOME="$PWD" PATH="$PWD/bin:$PATH" RUNLANE_SERVER_DISTRIBUTOR=wheels'
    command = f"{env} runlane demo --json --base 127.29.0.0/24"

    demo = run_shell(command, tmp_path, build_release_environment(release))

    result = json.loads(demo.stdout)["scan"]
    assert (result["status"], result["missing"], result["unexpected"]) == ("completed", [], [])
    assert result["screenshots"] == 0
    assert "No usable browser" in demo.stderr


def test_scan_tutorial_ends_with_a_resolved_finding(release: Path, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    *steps, stop = (step.replace("8099", port) for step in read_steps("tutorials/first-scan.md"))

    run_tutorial([*steps, SAVE_OUTCOME, stop], tmp_path, release)

    finding = (tmp_path / "finding.txt").read_text()
    assert json.loads((tmp_path / "finding.json").read_text())["status"] == "resolved"
    assert "Removing the file" in finding
    assert "127.0.0.1" in (tmp_path / "report.html").read_text()


def test_readme_leads_to_a_finding_and_a_finished_workflow(release: Path, tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = str(free.getsockname()[1])
    _install, *workflow, scan = [step.replace("8099", port) for step in read_steps("../README.md")]

    run_tutorial(
        [*workflow, APPROVE, scan, LIST_FINDINGS, "runlane down\nkill $! || true\nwait\n"], tmp_path, release
    )


def test_task_and_workflow_tutorials_need_only_the_sdk(release: Path, tmp_path: Path) -> None:
    readme = (ROOT / "sdk/README.md").read_text()
    files = dict(re.findall(r"^```python\n# (\S+)\n(.*?)^```$", readme, re.DOTALL | re.MULTILINE))
    write_files(tmp_path / "readme", files)
    write_files(tmp_path, PROJECT)
    *steps, stop = read_steps("tutorials/first-task.md")
    module, up, *workflow, _ = read_steps("tutorials/first-workflow.md")
    steps = [step.replace("runlane up --detach", up.strip()) for step in steps]  # One start for both.

    result = run_tutorial([module, *steps, *workflow, ADD_WORKER, stop], tmp_path, release)

    assert "\nproject True True\ntasks.count_words\n1 event\n" in result.stdout, result.stderr
    assert "FileNotFoundError" in result.stdout
    assert result.stdout.count("1 passed") == 2
    link = (tmp_path / "link.txt").read_text()
    assert f"Console       {link.partition('?')[0]}?token=" in result.stderr
    assert re.search(r"\nStopped .*\bservices\b.*\nNothing was running\.\n$", result.stderr), result.stderr
    assert len(files["tasks.py"].splitlines()) <= 6
