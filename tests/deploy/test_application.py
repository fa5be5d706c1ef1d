"""A uv project follows the commands of the guide to production. Each test continues from the previous one.

The project has a dependency that conflicts with the server's, and on the laptop an older Python than Runlane.
Run by `make test-deploy`, and skipped otherwise.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.deploy.engine import open_engine
from tests.deploy.images import provide_images, provide_python
from tests.deploy.installation import Installation
from tests.support.guides import read_blocks

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not os.environ.get("TEST_DEPLOY"), reason="Run by `make test-deploy`."),
]

PYPROJECT = """
[project]
name = "shop"
version = "1"
requires-python = ">=3.11"
dependencies = ["sqlalchemy<2"]
"""
PROBE = """
import os, sys, sqlalchemy

@welcome.step
def versions() -> str:
    return f"{sys.version:.4} {sqlalchemy.__version__:.3}"
"""
NEW_STEP = """
@welcome.step
def coupon(send: str) -> str:
    return os.environ.get("COUPON", "none")
"""
CALLER = "from shop.workflows import *; print(welcome.start(Signup(name='Bo')).result(versions, 300))"


@dataclass(frozen=True)
class Project:
    site: Installation
    folder: Path

    def run(self, *blocks: str) -> str:
        assert blocks
        script = "".join(blocks).replace("~/runlane", str(self.site.folder))
        return self.site.engine.run("timeout", "3000", "bash", "-ec", script, cwd=self.folder)

    def run_on_laptop(self, *blocks: str) -> str:
        """Run commands outside the engine's network, with this machine's settings for package indexes."""
        script = "".join(["exec 2>&1\n", *blocks]).replace("~/runlane", str(self.site.folder))
        env = {
            name: value for name, value in os.environ.items() if not name.startswith(("PYTEST", "VIRTUAL"))
        }
        env |= {"PATH": self.site.engine.env["PATH"], "PYTHON": os.path.realpath(sys.executable)}
        done = subprocess.run(
            ["bash", "-ec", script], cwd=self.folder, env=env, capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout[-8000:]
        return done.stdout

    def start_run(self, workspace: str = "default") -> tuple[str, dict[str, Any]]:
        """Return the release and the results of a new run in production."""
        self.site.cli_in(workspace, "run", "start", "welcome", "--input", "name=Ada", "--watch")
        run = json.loads(self.site.cli_in(workspace, "api", "GET", "runs/@last"))
        return run["release"], {step["step_id"]: step["result"] for step in run["steps"]}

    def list_server_starts(self) -> str:
        containers = sorted(self.site.compose("ps", "--quiet").split())
        return self.site.run("docker", "inspect", "--format", "{{.Id}} {{.State.StartedAt}}", *containers)


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Project]:
    home = tmp_path_factory.mktemp("application")
    folder = home / "shop"
    (folder / "shop").mkdir(parents=True)
    (folder / "pyproject.toml").write_text(PYPROJECT)
    (folder / "shop/workflows.py").write_text(read_blocks("Write a workflow", "python")[0] + PROBE)
    (folder / "test_welcome.py").write_text(read_blocks("Test and debug", "python")[0])
    (folder / "Dockerfile").write_text(read_blocks("Build the worker's image", "dockerfile")[0])
    with open_engine() as engine:
        provide_images(engine)
        provide_python(engine, folder / "Dockerfile")
        engine.install("python=3.11", "uv")
        yield Project(Installation(engine, home / "runlane").clone(), folder)


def test_first_run_takes_three_commands(project: Project) -> None:
    commands = "".join([*read_blocks("Install"), *read_blocks("Develop")])
    stop = "trap '~/runlane/.venv/bin/runlane down' EXIT\n"

    output = project.run_on_laptop(
        stop,
        commands.replace(" up ", " up --detach "),
        f'uv run python -c "{CALLER}"\n',
        *read_blocks("Test and debug"),
    )

    assert len(commands.splitlines()) == 3
    assert f"Python        {project.folder}/.venv/bin/python" in output
    assert "3.11 1.4" in output
    assert "1 passed" in output


def test_project_is_replaced_by_a_fresh_clone(project: Project) -> None:
    """The following tests then build their images from only what was committed."""
    project.run_on_laptop(
        "printf '%s\\n' '*.whl' __pycache__ >.gitignore && git init --quiet && git add -A\n",
        "git -c user.name=Ada -c user.email=ada@example.test commit --quiet --message Workflow\n",
        "cd .. && mv shop original && git clone --quiet original shop\n",
        "cd shop && uv sync --frozen\n",
    )

    assert not (project.folder / ".runlane").exists()


def test_own_image_runs_through_a_deploy_and_a_rollback(project: Project) -> None:
    install, deploy = read_blocks("Deploy")
    first = {"greeting": "Hello, Ada", "send": "Sent: Hello, Ada", "versions": "3.14 1.4"}
    project.run(*read_blocks("Build the worker's image"), install)
    servers = project.list_server_starts()

    project.run(deploy)
    assert project.start_run() == ("shop@v1", first)

    with (project.folder / "shop/workflows.py").open("a") as file:
        file.write(NEW_STEP)
    project.run(*read_blocks("Deploy a new version"))
    assert "release_not_current" in project.run("~/runlane/deploy/app.sh start shop:v1 2>&1")
    project.run(
        "echo COUPON=SPRING >production.env; docker network create shop_default\n",
        "~/runlane/deploy/app.sh start shop:v2 --env-file production.env --network shop_default",
    )
    assert project.start_run() == ("shop@v2", first | {"coupon": "SPRING"})

    project.run(*read_blocks("Roll back"))
    assert project.start_run() == ("shop@v1", first)
    assert re.findall(r"shop:v\d", project.site.run("deploy/app.sh", "list")) == ["shop:v1"]
    assert project.list_server_starts() == servers


def test_workers_layer_is_small_and_survives_a_change_to_the_application(project: Project) -> None:
    def list_layers(image: str) -> list[str]:
        return project.site.run("docker", "history", "--no-trunc", "--human=false", image).splitlines()

    [layer] = [line for line in list_layers("shop:v1") if "--no-compile" in line]

    assert layer.split()[0] in [line.split()[0] for line in list_layers("shop:v2")]
    assert 50_000_000 < int(layer.split()[-1]) <= 100_000_000


def test_web_server_starts_a_run_with_its_key_and_the_authority(project: Project) -> None:
    key = re.findall(r"rl_\S+", project.run(*read_blocks("Connect your web server")))[-1]

    output = project.run(
        f"RUNLANE_API_URL=https://localhost:8443 RUNLANE_API_KEY={key} ",
        f'RUNLANE_CA_FILE=~/runlane/deploy/secrets/ca.pem .venv/bin/python -c "{CALLER}"',
    )

    assert output == "3.14 1.4"


def test_image_that_does_not_load_is_removed_and_changes_nothing(project: Project) -> None:
    recipe = "FROM shop:v2\nENV APP_RELEASE=v3\nRUN echo 'import misspelt' >>shop/workflows.py"
    project.site.engine.run("docker", "build", "--tag=shop:v3", "-", stdin=recipe)

    assert "misspelt" in project.site.fail("deploy/app.sh", "start", "shop:v3")

    assert "shop:v3" not in project.site.run("deploy/app.sh", "list")
    assert project.start_run()[0] == "shop@v1"


def test_worker_holds_only_its_credential_and_reaches_only_two_servers(project: Project) -> None:
    site = project.site
    site.configure(
        OTHER_TEAMS_TOKEN="hunter2", OTEL_EXPORTER_OTLP_HEADERS="key=hunter2", RUNLANE_WORK_SLOTS="3"
    )

    output = project.run("~/runlane/deploy/app.sh start shop:v1 2>&1")

    container = site.run("docker", "ps", "--quiet", "--filter=label=runlane.credential=app_shop")
    variables = site.run("docker", "exec", container, "env")
    assert "do not get OTEL_EXPORTER_OTLP_HEADERS OTHER_TEAMS_TOKEN from .env" in output
    assert "hunter2" not in variables
    assert "RUNLANE_WORK_SLOTS=3" in variables
    assert site.find_secrets(container) == {"app_shop"}
    assert site.find_open_ports(container) == {"postgres:5432", "api:8300"}


def test_staging_and_production_run_their_own_releases_and_environments(project: Project) -> None:
    project.run("echo COUPON=TEST >staging.env\n", *read_blocks("Run staging beside production"))

    assert project.start_run()[0] == "shop@v1"
    release, results = project.start_run("staging")
    assert (release, results["coupon"]) == ("shop@v2", "TEST")


def test_new_application_must_choose_among_several_workspaces(project: Project) -> None:
    project.site.run("docker", "tag", "shop:v1", "other:v1")

    assert "--all-workspaces" in project.site.fail("deploy/app.sh", "start", "other:v1")


def test_same_image_runs_for_two_workspaces_and_stops_for_one(project: Project) -> None:
    site = project.site
    site.run("deploy/app.sh", "start", "shop:v1", "--workspace", "staging")
    assert site.run("deploy/app.sh", "list").count("shop:v1") == 2

    site.run("deploy/app.sh", "stop", "shop:v1", "--workspace", "staging")

    assert re.findall(r"shop:v1 +(\S+)", site.run("deploy/app.sh", "list")) == ["app_shop"]


def test_workers_follow_a_rotated_password(project: Project) -> None:
    project.site.run("deploy/rotate.sh", "app_shop")

    assert project.start_run()[0] == "shop@v1"
    project.site.run("deploy/app.sh", "start", "shop:v1")
