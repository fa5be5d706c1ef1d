"""An installation of 0.3.0 follows the upgrade guide. Each test continues from the previous one.

It has two workspaces, a module in deploy/tasks and an application in an image of its own.
Run by `make test-deploy`, and skipped otherwise.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator

import pytest

from tests.deploy.engine import open_engine
from tests.deploy.images import provide_images, provide_python
from tests.deploy.installation import Installation
from tests.e2e.test_upgrade_from_0_3_0 import RELEASE_COMMIT
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not os.environ.get("TEST_DEPLOY"), reason="Run by `make test-deploy`."),
]

GUIDE = (ROOT / "docs/operations/upgrading.md").read_text()
WORKSPACES = ("default", "staging")
TASKS = """
import os
from runlane_sdk import task

@task
def token() -> str:
    return os.environ["BILLING_TOKEN"]
"""
APPLICATION = """
import os
from runlane_sdk import task

@task
def release() -> str:
    return os.environ["SHOP_RELEASE"]
"""
RECIPE = """
FROM runlane:{tag}
COPY shop.py /app/
ENV RUNLANE_WORK_APP_DIR=/app RUNLANE_WORK_APP_NAME=shop APP_RELEASE={release} SHOP_RELEASE={release}
CMD ["worker", "queue", "--app", "shop"]
"""


def build_application(site: Installation, release: str) -> None:
    """Build `shop:RELEASE` with the installed version of Runlane."""
    context = site.folder.with_name("shop")
    context.mkdir(exist_ok=True)
    tag = re.findall(r"^RUNLANE_TAG=(.*)", (site.folder / ".env").read_text(), re.MULTILINE)[0]
    (context / "shop.py").write_text(APPLICATION)
    (context / "Dockerfile").write_text(RECIPE.format(tag=tag, release=release))
    site.run("docker", "build", f"--tag=shop:{release}", context)


def read_commands(heading: str) -> str:
    return str(re.findall(r"```sh\n(.*?)```", GUIDE.partition(f"# {heading}\n")[2], re.DOTALL)[0])


def call_everywhere(site: Installation, task: str) -> set[object]:
    return {site.call_task(task, workspace=workspace) for workspace in WORKSPACES}


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("previous") / "runlane"
    folder.mkdir()
    archive = subprocess.check_output(["git", "archive", RELEASE_COMMIT], cwd=ROOT)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", folder / "deploy/files/proxy-ca.pem")
    (folder / "deploy/tasks/billing.py").write_text(TASKS)
    with open_engine() as engine:
        provide_images(engine)
        provide_python(engine, folder / "Dockerfile")
        site = Installation(engine, folder)
        site.configure(RUNLANE_WORK_APPS="billing", BILLING_TOKEN="for-the-tasks", NUCLEI_TEMPLATES="none")
        site.run("deploy/install.sh")
        site.cli("admin", "workspace", "create", "staging")
        build_application(site, "v1")
        site.run("deploy/app.sh", "start", "shop:v1")
        site.run_sql("CREATE TABLE orders (id int); GRANT INSERT ON orders TO runlane_system")
        for package in ("activities", "api", "lanes", "migrations", "runlane", "sdk", "workflows"):
            shutil.rmtree(folder / package)
        yield site.clone()


def test_new_files_do_not_start_the_old_images(site: Installation) -> None:
    assert "do not work with this docker-compose.yml" in site.fail("deploy/install.sh")


def test_upgrade_keeps_everything_served(site: Installation) -> None:
    workers = site.run("docker", "ps", "--quiet", "--filter=label=runlane.app-of")

    site.run("deploy/upgrade.sh")

    assert call_everywhere(site, "billing.token") == {"for-the-tasks"}
    assert call_everywhere(site, "shop.release") == {"v1"}
    assert site.run("docker", "ps", "--quiet", "--filter=label=runlane.app-of") == workers
    assert site.run_sql("SELECT has_table_privilege('runlane_worker_tasks', 'orders', 'INSERT')") == "t"


def test_workers_with_the_system_role_are_named_and_hold_up_its_rotation(site: Installation) -> None:
    doctor = site.engine.attempt("deploy/runlane", "doctor", cwd=site.folder).stdout

    assert re.search(r"^! worker credentials .*\(shop\)", doctor, re.MULTILINE), doctor
    assert "shop:v1 still use runlane_system" in site.fail("deploy/rotate.sh", "--system")


def test_old_image_gets_no_credential_and_its_workers_stay(site: Installation) -> None:
    assert "Rebuild it" in site.fail("deploy/app.sh", "start", "shop:v1", "--all-workspaces")

    assert site.call_task("shop.release") == "v1"


def test_guide_moves_the_workers_and_locks_the_old_password_out(site: Installation) -> None:
    old_url = (site.folder / "deploy/secrets/runlane_database_system_url").read_text()
    connect = ("docker", "compose", "exec", "-T", "postgres", "psql", old_url, "--command")
    build_application(site, "v2")

    with site.engine.serve(site.folder / "session.log", *connect, "SELECT pg_sleep(3600)"):
        site.run("bash", "-ec", read_commands("Move your workers to credentials"))
        site.run("bash", "-ec", read_commands("Rotate the secrets that the old workers held"))

    assert "terminating connection" in (site.folder / "session.log").read_text()
    assert "password authentication failed" in site.fail(*connect, "SELECT")
    assert call_everywhere(site, "shop.release") == {"v2"}
    assert call_everywhere(site, "billing.token") == {"for-the-tasks"}
    assert "! worker credentials" not in site.cli("doctor")
