"""The order and the exits of deploy/upgrade.sh, with a stand-in for Docker."""

import os
import shutil
import subprocess
import tarfile
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.support.paths import ROOT

OLD_TAG = f"{version('runlane')}-old"
FILES = (".dockerignore", ".env.example", "Dockerfile", "docker-compose.yml", "pyproject.toml")
INIT_SQL = "runlane/local/embedded/postgres-init.sql"
START_AGAIN = "start api queue scan shop"
START_NEW = "up --wait --remove-orphans"


@dataclass(frozen=True)
class Site:
    folder: Path

    def prepare(self, **files: str) -> None:
        """Write the stand-in's state, which docker.sh describes."""
        for name, text in files.items():
            (self.folder / "engine" / name.replace("_", "-")).write_text(text)

    def configure(self, *lines: str) -> None:
        (self.folder / ".env").write_text(self.settings + "".join(f"{line}\n" for line in lines))

    def run(self, *argv: str | Path, code: int = 0) -> str:
        self.prepare(calls="")
        env = {"PATH": f"{self.folder / 'engine'}{os.pathsep}{os.environ['PATH']}"}
        done = subprocess.run(argv, cwd=self.folder, env=env, input="", capture_output=True, text=True)
        assert done.returncode == code, done.stderr
        return done.stderr

    def find_calls(self, *parts: str) -> list[str]:
        """Return those of `parts` that the last script's commands contain, in the order of the commands."""
        calls = (self.folder / "engine/calls").read_text().splitlines()
        return [part for call in calls for part in parts if part in call]

    @property
    def settings(self) -> str:
        return (self.folder / ".env").read_text()

    @property
    def backups(self) -> list[Path]:
        return [path.parent for path in self.folder.glob("backups/*/SHA256SUMS")]


@pytest.fixture
def site(tmp_path: Path) -> Site:
    folder = tmp_path / "a clone"
    shutil.copytree(
        ROOT / "deploy", folder / "deploy", ignore=shutil.ignore_patterns("secrets", "tasks", "helm")
    )
    for name in (*FILES, INIT_SQL):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    (folder / "engine").mkdir()
    shutil.copy(Path(__file__).with_name("docker.sh"), folder / "engine/docker")
    (folder / ".env").write_text(f"RUNLANE_TAG={OLD_TAG}\nIMAGES_FROM=build\n")
    (folder / "deploy/versions").write_text(f"{OLD_TAG}\n")
    site = Site(folder)
    site.prepare(database="outdated", migration="current", applications="shop:v1 =app_shop \n", variables="")
    return site


def read_saved_settings(backup: Path) -> str:
    with tarfile.open(backup / "config.tar.gz") as archive:
        file = archive.extractfile(".env")
        assert file
        return file.read().decode()


def test_upgrade_lists_stops_backs_up_migrates_and_starts(site: Site) -> None:
    steps = [
        "--check --image=4f2a=shop:v1",
        "stop -t 70 shop queue scan",
        "stop -t 70 api queue scan",
        "pg_dump",
        "grants are copied",
        "runlane-migration admin admin migrate",
        "rm --force shop",
        "grants are copied",
        START_NEW,
    ]

    output = site.run("deploy/upgrade.sh")

    [backup] = site.backups
    assert site.find_calls(*set(steps), START_AGAIN) == steps
    assert OLD_TAG in read_saved_settings(backup)
    assert OLD_TAG not in site.settings
    assert "UPGRADE_BACKUP" not in site.settings + read_saved_settings(backup)
    assert f"deploy/restore.sh {backup} --replace" in output
    assert output.endswith("deploy/app.sh start NEW_IMAGE    # replaces shop:v1\n")


@pytest.mark.parametrize(("drain_s", "limit_s"), [("600.5", 640), ("5", 70), ("", 70)])
def test_workers_get_their_drain_timeout(site: Site, drain_s: str, limit_s: int) -> None:
    site.prepare(variables=f"RUNLANE_DRAIN_TIMEOUT_S={drain_s}\nOTHER=9000\n")

    site.run("deploy/upgrade.sh", "--no-backup")

    assert site.find_calls(f"stop -t {limit_s} shop")
    assert not site.backups


def test_check_names_each_applications_options_and_stops_nothing(site: Site) -> None:
    site.prepare(applications="a:1 =app_a eu,us\na:1 =app_a eu,us\nb:1 =app_b *\nc:1 = \n")

    output = site.run("deploy/upgrade.sh", "--check")

    assert [line.partition("NEW_IMAGE ")[2] for line in output.splitlines()[-3:]] == [
        "--workspace eu --workspace us --workers 2    # replaces a:1",
        "--all-workspaces    # replaces b:1",
        "--all-workspaces    # replaces c:1",
    ]
    assert not site.find_calls("stop", "rm --force", "grants are copied", START_NEW)


def test_nothing_is_stopped_without_a_migration(site: Site) -> None:
    site.prepare(database="current")

    site.run("deploy/upgrade.sh")

    assert site.find_calls("stop -t", "rm --force shop", "pg_dump", START_NEW) == ["pg_dump", START_NEW]


def test_refused_check_stops_nothing(site: Site) -> None:
    site.prepare(database="refused")

    assert "from a newer version" in site.run("deploy/upgrade.sh", code=1)
    assert not site.find_calls("stop", START_NEW)


@pytest.mark.parametrize("failure", [{"full_disk": ""}, {"migration": "outdated"}])
def test_old_version_runs_again_if_the_database_is_unchanged(site: Site, failure: dict[str, str]) -> None:
    site.prepare(**failure)
    before = site.settings

    assert "the database is unchanged" in site.run("deploy/upgrade.sh", code=1)
    assert site.find_calls(START_AGAIN, START_NEW, "rm --force shop") == [START_AGAIN]
    assert site.settings == before


def test_old_version_stays_stopped_once_the_migration_has_begun(site: Site) -> None:
    site.prepare(migration="interrupted")

    output = site.run("deploy/upgrade.sh", code=1)

    assert f"deploy/restore.sh {site.backups[0]} --replace" in output
    assert not site.find_calls(START_AGAIN, START_NEW)
    for script in (["deploy/backup.sh"], ["deploy/rotate.sh", "--system"], ["deploy/app.sh", "start", "a:1"]):
        assert "An upgrade is unfinished" in site.run(*script, code=1)


@pytest.mark.parametrize("database", ["interrupted", "current"])
def test_repeated_upgrade_keeps_the_backup_from_before_the_migration(site: Site, database: str) -> None:
    site.prepare(database=database)
    site.configure("UPGRADE_BACKUP='/backups/first'")

    output = site.run("deploy/upgrade.sh")

    steps = ["rm --force runlane-migration", "--check --json", "rm --force shop", START_NEW]
    assert site.find_calls(*steps, "pg_dump") == steps
    assert "deploy/restore.sh /backups/first --replace" in output
    assert "UPGRADE_BACKUP" not in site.settings


def test_repeated_upgrade_makes_a_new_backup_if_the_old_version_could_run(site: Site) -> None:
    site.configure("UPGRADE_BACKUP='/backups/first'")

    output = site.run("deploy/upgrade.sh")

    assert f"deploy/restore.sh {site.backups[0]} --replace" in output


@pytest.mark.parametrize(
    ("state", "setting", "option"),
    [
        ({"without_credentials": ""}, "", ["--all-workspaces"]),
        ({"without_credentials": ""}, "TASKS_WORKSPACES=eu", ["--workspace=eu"]),
        ({}, "", []),
    ],
)
def test_tasks_keep_their_workspaces(
    site: Site, state: dict[str, str], setting: str, option: list[str]
) -> None:
    site.prepare(**state)
    site.configure("RUNLANE_WORK_APPS=billing", setting)

    site.run("deploy/upgrade.sh")

    assert site.find_calls("credential apply", "--all-workspaces", "--workspace=eu") == [
        "credential apply",
        *option,
    ]


@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")
@pytest.mark.parametrize(("tag", "state"), [("0.0.1-old", {}), (OLD_TAG, {"pruned": ""})])
def test_installation_script_never_changes_the_version(site: Site, tag: str, state: dict[str, str]) -> None:
    site.run("deploy/make-secrets.sh")
    assert f"Keeping version {OLD_TAG}" in site.run("deploy/install.sh")
    site.configure(f"RUNLANE_TAG={tag}")
    site.prepare(**state)

    assert "Run deploy/upgrade.sh" in site.run("deploy/install.sh", code=1)
    assert not site.find_calls("admin init")


@pytest.mark.parametrize(("tag", "is_kept"), [(OLD_TAG, True), ("0.0.1-old", False)])
def test_restore_keeps_only_images_of_this_version(site: Site, tag: str, is_kept: bool) -> None:
    site.configure(f"RUNLANE_TAG={tag}")
    site.run("deploy/backup.sh")
    site.configure("UPGRADE_BACKUP='/backups/first'")

    site.run("deploy/restore.sh", *site.backups, "--replace")

    assert (tag in site.settings) == is_kept
    assert "UPGRADE_BACKUP" not in site.settings
