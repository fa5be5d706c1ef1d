"""An installation of 0.4.0 is upgraded and rolled back. Each test continues from the previous one.

It has two workspaces, a module in deploy/tasks and an application in an image of its own.
Run by `make test-deploy`, and skipped otherwise.
"""

# ruff: noqa: S608  # The statements contain only IDs.

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from runlane.maintenance.migrate import head
from tests.deploy.engine import open_engine, wait_until
from tests.deploy.images import provide_images, provide_python
from tests.deploy.installation import Installation
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not os.environ.get("TEST_DEPLOY"), reason="Run by `make test-deploy`."),
]

RELEASE_COMMIT = "04618e3d"
WORKSPACES = ("default", "staging")
TASKS = """
import os
from runlane_sdk import task

@task
def token() -> str:
    return os.environ["BILLING_TOKEN"]
"""
APPLICATION = """
import os, time
from runlane_sdk import Workflow, task

launch = Workflow("launch")
sign_off = launch.approval("sign_off", "Open the shop?")

@launch.step(needs=[sign_off])
def open_shop() -> str:
    return os.environ["SHOP_IMAGE"]

@task
def image() -> str:
    return os.environ["SHOP_IMAGE"]

@task(max_attempts=1)
def export() -> str:
    while not os.path.exists("/tmp/finish"):
        time.sleep(0.2)
    return "exported"
"""
RECIPE = """
FROM runlane:{runlane}
COPY shop.py /app/
ENV RUNLANE_WORK_APP_DIR=/app RUNLANE_WORK_APP_NAME=shop APP_RELEASE=v1 SHOP_IMAGE={tag}
CMD ["worker", "queue", "--app", "shop"]
"""
# Gives a test the time to kill the upgrade.
MIGRATION = """
import time
from alembic import op

revision = "9999_next"
down_revision = "{head}"

def upgrade():
    while op.get_bind().exec_driver_sql("SELECT count(*) FROM pg_roles WHERE rolname = 'obstacle'").scalar():
        time.sleep(0.2)
"""
START_SHOP = ("deploy/app.sh", "start", "shop:v1", "--all-workspaces", "--env-file", "shop.env")


def get_tag(site: Installation) -> str:
    return str(re.findall(r"^RUNLANE_TAG=(.*)", (site.folder / ".env").read_text(), re.MULTILINE)[0])


def build_application(site: Installation, tag: str) -> None:
    """Build the release v1 as `shop:TAG`, with the installed version of Runlane."""
    context = site.folder.with_name("shop")
    context.mkdir(exist_ok=True)
    (context / "shop.py").write_text(APPLICATION)
    (context / "Dockerfile").write_text(RECIPE.format(runlane=get_tag(site), tag=tag))
    site.run("docker", "build", f"--tag=shop:{tag}", context)


def remove_source(folder: Path) -> None:
    for package in ("activities", "api", "lanes", "migrations", "runlane", "sdk", "workflows"):
        shutil.rmtree(folder / package, ignore_errors=True)


def get_old_files(folder: Path) -> None:
    remove_source(folder)
    archive = subprocess.check_output(["git", "archive", RELEASE_COMMIT, ":!tests"], cwd=ROOT)
    subprocess.run(["tar", "-x"], cwd=folder, input=archive, check=True)
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", folder / "deploy/files/proxy-ca.pem")


def get_new_files(site: Installation) -> None:
    remove_source(site.folder)
    site.clone()
    (site.folder / "migrations/versions/9999_next.py").write_text(MIGRATION.format(head=head()))


def call_everywhere(site: Installation, task: str) -> set[object]:
    return {site.call_task(task, workspace=workspace) for workspace in WORKSPACES}


def list_starts(site: Installation) -> dict[str, str]:
    """Return when each running container was started, by ID."""
    running = site.run("docker", "ps", "--quiet").split()
    lines = site.run("docker", "inspect", "--format={{.Id}} {{.State.StartedAt}}", *running).splitlines()
    return dict(line.split() for line in lines)


def list_backups(site: Installation) -> list[Path]:
    return sorted(path.parent for path in site.folder.glob("backups/*/SHA256SUMS"))


def find_shop(site: Installation) -> str:
    return site.run("docker", "ps", "--all", "--quiet", "--filter=label=runlane.app-of")


def wait_until_healthy(site: Installation) -> None:
    wait_until(lambda: not re.search("starting|unhealthy", site.run("docker", "ps", "--format={{.Status}}")))


def start_export(site: Installation) -> str:
    [item] = json.loads(site.cli("work", "enqueue", "shop.export", "--json"))["items"]
    wait_until(
        lambda: site.run_sql(f"SELECT count(*) FROM work_attempts WHERE item_id = '{item['id']}'") == "1"
    )
    return str(item["id"])


def finish_run(site: Installation) -> object:
    """Approve the run that the old version started, and return the tag of the image that completed it."""
    site.cli("run", "step", "approve", "@last", "sign_off", "--reason=Checked")
    site.cli("run", "watch", "@last", "--timeout=180")
    steps = json.loads(site.cli("api", "GET", "runs/@last"))["steps"]
    return next(step["result"] for step in steps if step["step_id"] == "open_shop")


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("upgrade") / "runlane"
    folder.mkdir()
    get_old_files(folder)
    (folder / "deploy/tasks/billing.py").write_text(TASKS)
    (folder / "shop.env").write_text("RUNLANE_DRAIN_TIMEOUT_S=300\n")
    with open_engine() as engine:
        provide_images(engine)
        provide_python(engine, folder / "Dockerfile")
        site = Installation(engine, folder)
        site.configure(RUNLANE_WORK_APPS="billing", BILLING_TOKEN="for-the-tasks", TASKS_WORKSPACES="*")
        site.run("deploy/install.sh")
        site.cli("admin", "workspace", "create", "staging")
        build_application(site, "v1")
        site.run(*START_SHOP)
        site.cli("run", "start", "launch")
        get_new_files(site)
        yield site


def test_check_lists_the_image_and_its_run_and_stops_nothing(site: Installation) -> None:
    before = list_starts(site)
    run_id = json.loads(site.cli("api", "GET", "runs/@last"))["id"]

    output = site.run("sh", "-c", "deploy/upgrade.sh --check 2>&1")

    assert re.search(rf"shop@v1.*shop:v1.*{run_id}", output, re.DOTALL), output
    assert "deploy/app.sh start NEW_IMAGE --all-workspaces    # replaces shop:v1" in output
    assert list_starts(site) == before


def test_old_version_runs_again_if_the_backup_fails(site: Installation) -> None:
    before = list_starts(site)
    (site.folder / "backups").touch()

    error = site.fail("deploy/upgrade.sh")

    (site.folder / "backups").unlink()
    assert "the database is unchanged" in error
    wait_until_healthy(site)
    assert list_starts(site).keys() == before.keys()


def test_old_version_runs_again_if_the_migration_is_refused(site: Installation) -> None:
    """A worker that the scripts do not know keeps running a task."""
    before, shop = list_starts(site), find_shop(site)
    url = next(site.folder.glob("deploy/secrets/applications/*")).read_text()
    site.run("docker", "stop", shop)
    site.run(
        *("docker", "run", "--detach", "--name=stray", "--network=runlane_applications"),
        *(f"--env=RUNLANE_DATABASE_WORKER_URL={url}", "--env=RUNLANE_TEMPORAL_ADDRESS=temporal:7233"),
        "shop:v1",
    )
    item = start_export(site)
    site.run("docker", "start", shop)

    error = site.fail("deploy/upgrade.sh", "--no-backup")

    assert "the database is unchanged" in error
    wait_until_healthy(site)
    site.run("docker", "exec", "stray", "touch", "/tmp/finish")
    assert json.loads(site.cli("work", "wait", item, "--timeout=60", "--json"))["result"] == "exported"
    site.run("sh", "-c", "docker stop stray && docker rm stray")
    assert list_starts(site).keys() == before.keys()
    assert site.call_task("shop.image") == "v1"
    assert site.call_task("billing.token") == "for-the-tasks"


def test_upgrade_waits_for_a_running_task_and_is_killed_in_the_migration(site: Installation) -> None:
    item, shop = start_export(site), find_shop(site)
    # A role is not part of the backup.
    site.run_sql("CREATE ROLE obstacle")
    is_migrating = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'runlane' AND query ~ 'obstacle'"

    with site.engine.serve(site.folder / "upgrade.log", "deploy/upgrade.sh"):
        wait_until(lambda: "Waiting up to 300 s" in site.run("sh", "-c", f"docker logs {shop} 2>&1"))
        assert "healthy" in site.compose("ps", "api")
        site.run("docker", "exec", shop, "touch", "/tmp/finish")
        wait_until(lambda: site.run_sql(is_migrating) == "1")

    assert site.run_sql(f"SELECT status FROM work_items WHERE id = '{item}'") == "done"
    assert len(list_backups(site)) == 1
    for script in ("deploy/install.sh", "deploy/backup.sh"):
        assert "An upgrade is unfinished" in site.fail(script)


def test_repeated_upgrade_completes_and_keeps_the_first_backup(site: Installation) -> None:
    [backup] = list_backups(site)
    # The killed script's migration would otherwise complete by itself.
    site.run("docker", "pause", "runlane-migration")
    site.run_sql("DROP ROLE obstacle")

    output = site.run("sh", "-c", "deploy/upgrade.sh 2>&1")

    assert list_backups(site) == [backup]
    assert f"deploy/restore.sh {backup} --replace" in output
    assert output.endswith("# replaces shop:v1")
    assert not find_shop(site)
    assert call_everywhere(site, "billing.token") == {"for-the-tasks"}


def test_old_image_is_refused_with_the_reason(site: Installation) -> None:
    site.configure(START_TIMEOUT_S="30")

    error = site.fail(*START_SHOP)

    site.configure(START_TIMEOUT_S="900")
    assert "belongs to another version of Runlane" in error
    assert not find_shop(site)


def test_rebuilt_image_continues_the_open_run(site: Installation) -> None:
    build_application(site, "rebuilt")

    site.run("deploy/app.sh", "start", "shop:rebuilt", "--all-workspaces")

    assert finish_run(site) == "rebuilt"
    assert call_everywhere(site, "shop.image") == {"rebuilt"}
    site.cli("doctor", "--invariants")


def test_rollback_restores_the_backup_with_the_old_files(site: Installation) -> None:
    [backup] = list_backups(site)
    new_tag = get_tag(site)
    get_old_files(site.folder)

    site.run("deploy/restore.sh", backup, "--replace")
    site.keys.clear()  # They are newer than the backup.
    site.run(*START_SHOP)
    site.cli("admin", "restored", "--release")

    assert get_tag(site) != new_tag
    assert "UPGRADE_BACKUP" not in (site.folder / ".env").read_text()
    assert finish_run(site) == "v1"
    assert site.call_task("billing.token") == "for-the-tasks"


def test_old_backup_is_upgraded_where_its_images_are_missing(site: Installation) -> None:
    [backup] = list_backups(site)
    site.run("docker", "image", "rm", "--force", f"runlane-tasks:{get_tag(site)}")
    get_new_files(site)

    site.run("deploy/restore.sh", backup, "--replace")
    site.keys.clear()  # They are newer than the backup.
    site.run("deploy/app.sh", "start", "shop:rebuilt", "--all-workspaces")
    site.cli("admin", "restored", "--release")

    assert finish_run(site) == "rebuilt"
    assert site.call_task("billing.token") == "for-the-tasks"
