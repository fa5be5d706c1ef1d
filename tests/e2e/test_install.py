"""One requirement installs Runlane, which then runs the README's workflow on conda-forge's servers."""

import shutil
import subprocess
from email import message_from_bytes
from pathlib import Path
from zipfile import ZipFile

import pytest
from packaging.requirements import Requirement

from deploy.dist import read_lock
from tests.support.installation import (
    APPROVE,
    build_environment,
    read_steps,
    run_shell,
    run_steps,
    write_files,
)
from tests.support.paths import PACKAGES, ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

STOP = "runlane down\n"
MAX_SERVER_BYTES = 295_000_000
"""Without bytecode."""
PROJECT = {
    "pyproject.toml": """
[project]
name = "shop"
version = "1"
requires-python = ">=3.14"

[build-system]
requires = ["hatchling"]
build-backend = "hatchling.build"

[tool.hatch.build.targets.wheel]
packages = ["src/api", "src/activities", "src/lanes", "src/migrations"]
""",
    **{f"src/{name}/__init__.py": "OWNER = 'shop'" for name in PACKAGES if name != "workflows"},
    "src/api/app.py": "raise SystemExit('The server imported a module of the project.')",
    "workflows.py": """
import activities, api, lanes, migrations, runlane_sdk
from runlane_sdk import Workflow

owners = Workflow("owners")

@owners.step
def describe() -> str:
    sdk = "server" if "_parts" in runlane_sdk.__file__ else "project"
    return "-".join([activities.OWNER, api.OWNER, lanes.OWNER, migrations.OWNER, sdk])
""",
    "tests/test_owners.py": """
from workflows import describe, owners

def test_owners(runlane_queue):
    assert owners.start().result(describe) == "shop-shop-shop-shop-project"
""",
}
RUN_PROJECT = """
runlane run start owners --watch
runlane run show    # Prints: "shop-shop-shop-shop-{sdk}"
"""
TEST_PROJECT = "PYTHONPATH=. {pytest} -q tests    # Prints: 1 passed\n"
SPOIL_SDK = """
echo 'raise SystemExit("The server imported the SDK of the project.")' \\
  > "$(echo runlane-env/lib/*/site-packages/runlane_sdk/__init__.py)"
"""
SCAN = """
mkdir site && echo 'DB_PASSWORD=example' > site/.env
timeout 200 python -u -m http.server 0 --bind 127.0.0.1 --directory site > site.log 2>&1 &
until port=$(grep -Po 'port \\K\\d+' site.log); do sleep 1; done
runlane scan 127.0.0.1 --ports "$port" --allow 127.0.0.1/32    # Prints: Exposed .env file
kill $! && wait $! || true
"""


def build_tool_environment(folder: Path) -> dict[str, str]:
    """Return an environment in which `uv tool` installs into `folder`."""
    variables = {"UV_TOOL_DIR": str(folder / "tools"), "UV_TOOL_BIN_DIR": str(folder / "bin")}
    return build_environment(folder / "bin") | variables


@pytest.mark.ci
def test_wheel_alone_runs_the_readmes_workflow(tmp_path: Path) -> None:
    env = build_tool_environment(tmp_path) | {"UV_CONSTRAINT": str(tmp_path / "constraints.txt")}
    (tmp_path / "constraints.txt").write_text("".join(f"{pin}\n" for pin in read_lock("requirements.lock")))
    run_shell(f"uv build --wheel --out-dir '{tmp_path}'", ROOT, env)
    (wheel,) = tmp_path.glob("*.whl")
    install, save, start, *_ = read_steps("../README.md")
    install = install.replace("git+REPOSITORY_URL", wheel.as_uri())
    measure = "du --summarize --bytes tools > size.txt\n"
    project = tmp_path / "project"
    write_files(project, {f"{name}/__init__.py": "raise SystemExit('Imported.')" for name in PACKAGES})

    run_shell(install + measure, tmp_path, env)
    result = run_steps([save, start, APPROVE, STOP], project, env)

    assert len((install + start).splitlines()) == 3
    assert "warning" not in result.stderr.lower()
    assert "only for trying" not in result.stderr
    logs = {log.name: log.read_text() for log in (project / ".runlane/logs").glob("*.log")}
    assert "fork-server.log" in logs
    assert [name for name, text in logs.items() if "ModuleNotFoundError" in text] == []
    assert "Temporal CLI  temporal workflow list --address 127.0.0.1:" in result.stderr
    assert int((tmp_path / "size.txt").read_text().split()[0]) <= MAX_SERVER_BYTES
    with ZipFile(wheel) as archive:
        top_level = {name.partition("/")[0] for name in archive.namelist()}
        (metadata,) = (name for name in top_level if name.endswith(".dist-info"))
        requirements = message_from_bytes(archive.read(f"{metadata}/METADATA")).get_all("Requires-Dist", [])
    assert top_level == {"runlane", "runlane.pth", metadata}
    assert not [each for each in requirements if Requirement(each).name.startswith("runlane")]


@pytest.fixture(scope="module")
def repository_url(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A Git repository with the checkout's files, including uncommitted changes."""
    folder = tmp_path_factory.mktemp("repository")
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        if (ROOT / name).is_file():
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, folder / name)
    commit = "git -c user.name=Ada -c user.email=ada@example.test commit --quiet --message Runlane"
    run_shell(f"git init --quiet && git add --all && {commit}", folder, build_environment())
    return folder.as_uri()


def test_uv_installs_from_git_beside_a_project(tmp_path: Path, repository_url: str) -> None:
    write_files(tmp_path / "shop", PROJECT)
    install, save, start, test, _ = read_steps("../README.md")
    (add,) = read_steps("install.md", "Add the SDK to a project")
    start = start.replace("--app release", "--app release --app workflows")
    test = test.replace("uv init --bare && ", "")
    steps = [install, add, save, start, APPROVE, RUN_PROJECT.format(sdk="project"), test]
    steps += [TEST_PROJECT.format(pytest="uv run pytest"), STOP]

    run_steps(
        [step.replace("REPOSITORY_URL", repository_url) for step in steps],
        tmp_path / "shop",
        build_tool_environment(tmp_path),
    )


def test_pip_installs_from_git_into_a_projects_environment(tmp_path: Path, repository_url: str) -> None:
    write_files(tmp_path, PROJECT)
    (install,) = read_steps("install.md", "Install with pip")
    _, save, start_readme, *_ = read_steps("../README.md")
    start = start_readme.replace("--app release", "--app release --app workflows")
    restart = "runlane down\nrunlane up --detach --app workflows\n"
    add_sdk = "pip install 'runlane-sdk[testing] @ git+REPOSITORY_URL#subdirectory=sdk'\n"
    test = TEST_PROJECT.format(pytest="pytest")
    steps = [install, "pip install .\n", save, start, APPROVE, RUN_PROJECT.format(sdk="server")]
    steps += [add_sdk, restart, RUN_PROJECT.format(sdk="project"), test, STOP]
    steps += [SPOIL_SDK, SCAN]
    steps += ["pip uninstall --yes runlane-sdk shop\n", start_readme, APPROVE, STOP]
    steps += [add_sdk, "pip install .\npip uninstall --yes runlane\n", test]
    steps += ["[ ! -e runlane-env/bin/runlane ] || runlane down\n"]

    run_steps(
        [step.replace("REPOSITORY_URL", repository_url) for step in steps], tmp_path, build_environment()
    )
