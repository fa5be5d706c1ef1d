"""What the deployment scripts do before they need Docker. tests/deploy covers the rest."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not installed")

FILES = (".dockerignore", ".env.example", "Dockerfile", "docker-compose.yml", "pyproject.toml")
NO_DOCKER = "Install Docker"


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    folder = tmp_path / "a clone"
    (folder / "deploy").mkdir(parents=True)
    for path in (*ROOT.glob("deploy/*.sh"), *(ROOT / name for name in FILES)):
        shutil.copy(path, folder / path.relative_to(ROOT))
    (folder / "docker").symlink_to(str(shutil.which("false")))
    return folder


def run(clone: Path, *argv: str) -> str:
    env = {"PATH": f"{clone}{os.pathsep}{os.environ['PATH']}"}
    result = subprocess.run(argv, cwd=clone, env=env, capture_output=True, text=True)
    return result.stdout + result.stderr


def stand_in(clone: Path, program: str, script: str) -> None:
    (clone / program).unlink(missing_ok=True)
    (clone / program).write_text(f"#!/bin/sh\n{script}\n")
    (clone / program).chmod(0o755)


@pytest.mark.parametrize(
    ("program", "output", "message"),
    [
        ("uname", "Darwin arm64", "found Darwin arm64"),
        ("uname", "Linux armv7l", "found Linux armv7l"),
        ("timeout", "BusyBox v1.36", "needs GNU's timeout"),
        ("sed", "This is not GNU sed", "needs GNU's sed"),
    ],
)
def test_unsupported_system_is_named_first(clone: Path, program: str, output: str, message: str) -> None:
    stand_in(clone, program, f"echo {output}")

    assert message in run(clone, "deploy/install.sh")
    assert not (clone / ".env").exists()


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--registry acme", "registry 'acme' is invalid"),
        ("--registry=https://r.test", "registry 'https://r.test' is invalid"),
        ("--registry", "registry '' is invalid"),
        ("--archive gone.tar", "'gone.tar' is not a file"),
        ("--build --registry r.test", "only one of"),
        ("--feeds yes", "--feeds 'yes' is invalid"),
        ("--registry=r.test:5000/a/b/ --feeds deploy", NO_DOCKER),
    ],
)
def test_options_are_checked(clone: Path, options: str, message: str) -> None:
    assert message in run(clone, "deploy/install.sh", *options.split())


def test_build_gets_the_network_settings_but_not_in_its_arguments(clone: Path) -> None:
    build = 'echo "$*" >argv; for each; do env | grep -e "^$each="; done; false'
    stand_in(clone, "docker", f"case $1 in compose | ps) ;; build) {build} ;; *) false ;; esac")
    (clone / ".env").write_text(
        'export https_proxy="http://a:hunter2@p:1" # Ours\nM=m\nDEBIAN_MIRROR=http://${M}\n'
    )

    output = run(clone, "env", "PIP_INDEX_URL=http://i", "deploy/install.sh").splitlines()

    proxies = (f"{name}=http://a:hunter2@p:1" for name in ("HTTPS_PROXY", "https_proxy", "http_proxy"))
    assert {*proxies, "DEBIAN_MIRROR=http://m", "PIP_INDEX_URL=http://i"} <= set(output)
    assert "hunter2" not in (clone / "argv").read_text()


@pytest.mark.parametrize(("age_days", "kept"), [(9, "image.yaml"), (1, "own.yaml")])
def test_scanner_keeps_the_newer_templates(clone: Path, age_days: int, kept: str) -> None:
    folder, archive = clone / "nuclei-templates/http", "deploy/templates/nuclei.tar.gz"
    stand_in(clone, "runlane", 'echo "$@"')
    run(clone, "mkdir", "-p", str(folder), "deploy/templates", "nuclei-templates/ours")
    (folder / "image.yaml").touch()
    run(clone, "tar", "-czf", archive, "--remove-files", "nuclei-templates/http/image.yaml")
    run(clone, "touch", "--date=5 days ago", archive)
    run(clone, "touch", f"--date={age_days} days ago", f"{folder}/own.yaml")

    output = run(clone, "env", f"HOME={clone}", f"{clone}/deploy/scanner-entrypoint.sh", "worker", "scan")

    assert output == "worker scan\n"
    assert [path.name for path in folder.glob("*.yaml")] == [kept]
    assert folder.with_name("ours").exists()


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("RUNLANE_RETENTION_JOB_DAYS=3650", "RUNLANE_RETENTION_JOB_DAYS is not a setting"),
        (" export runlane_redaction=strict", "runlane_redaction is not a setting"),
        ("RUNLANE_LLM_API_KEY=hunter2", "belongs in the file deploy/secrets/runlane_llm_api_key"),
        ("RUNLANE_API_PORT=80", "RUNLANE_API_PORT is fixed"),
        ("RUNLANE_RETENTION_JOBS_DAYS=3650\nRUNLANE_REDACTION=strict\nRUNLANE_WORKER_NAME=hq", NO_DOCKER),
    ],
)
def test_settings_without_effect_are_rejected(clone: Path, line: str, message: str) -> None:
    (clone / ".env").write_text(line)

    output = run(clone, "deploy/install.sh")

    assert message in output
    assert "hunter2" not in output


def test_tasks_get_their_own_variables_but_no_setting_of_the_server(clone: Path) -> None:
    kept = "BILLING_TOKEN=a\nRUNLANE_WORK_APPS=billing\nexport RUNLANE_WORK_SLOTS=2\nOTEL_SERVICE_NAME=b\n"
    kept += "RUNLANE_WORK_ASYNC_SLOTS=500\n"
    withheld = (
        "RUNLANE_DATABASE_DIRECT_URL=c\n export runlane_temporal_api_key = d\nOTEL_EXPORTER_OTLP_HEADERS=e\n"
    )
    (clone / ".env").write_text(f"{withheld}{kept}PIP_INDEX_URL=f\n")

    run(clone, "bash", "-c", ". deploy/common.sh && deploy/make-secrets.sh && write_worker_files")

    assert (clone / "deploy/secrets/tasks.env").read_text() == kept


def name_credential(clone: Path, *arguments: str) -> str:
    stand_in(
        clone, "docker", 'case "$*" in *"ps --all --quiet") echo 1 ;; *logs) echo "$APP_CREDENTIAL" ;; esac'
    )
    (clone / ".env").write_text("RUNLANE_TAG=1")
    return run(clone, "deploy/app.sh", "logs", *arguments).strip()


def test_releases_share_a_credential_but_other_images_and_workspaces_do_not(clone: Path) -> None:
    choices = [
        *("shop:v1", "shop-a:v1", "shop_a:v1", "shop.a:v1", "shop-all:v1", f"{'s' * 40}a", f"{'s' * 40}b"),
        *("shop:v1 --workspace a", "shop:v1 --workspace all", "shop:v1 --all-workspaces"),
        *("shop:v1 --workspace a-b", "shop:v1 --workspace a --workspace b"),
    ]

    names = [name_credential(clone, *choice.split()) for choice in choices]

    assert len(set(names)) == len(choices)
    assert [name for name in names if not re.fullmatch(r"[a-z][a-z0-9_]{0,39}", name)] == []
    assert name_credential(clone, "r.test:5000/team/shop:v2") == names[0] == "app_shop"
    assert name_credential(clone, "shop:v2", "--workspace", "b", "--workspace", "a") == names[-1]


@pytest.mark.parametrize(
    ("url", "check", "listen"),
    [
        ("https://runlane.test/", "-verify_hostname=runlane.test", "443"),
        ("https://192.0.2.7:9443", "-verify_ip=192.0.2.7", "9443"),
        ("https://localhost:8443", "-verify_hostname=localhost", "127.0.0.1:8443"),
    ],
)
def test_certificate_follows_the_url(clone: Path, url: str, check: str, listen: str) -> None:
    run(clone, "deploy/install.sh")
    shutil.copy(clone / "deploy/secrets/ca.pem", clone)

    run(clone, "deploy/install.sh", "--url", url)

    assert "OK" in run(
        clone, "openssl", "verify", "-x509_strict", "-CAfile=ca.pem", check, "deploy/secrets/tls.crt"
    )
    assert f"HTTPS_LISTEN={listen}\n" in (clone / ".env").read_text()


def test_own_certificate_is_checked_and_kept(clone: Path) -> None:
    create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=own -keyout own.key -out own.crt -addext"
    run(clone, *create.split(), "subjectAltName=DNS:own.test")
    install = ["deploy/install.sh", "--cert=own.crt", "--key=own.key"]

    assert "not valid for localhost" in run(clone, *install)
    assert "would not trust" in run(clone, *install, "--url=https://own.test")
    assert NO_DOCKER in run(clone, *install, "--url=https://own.test", "--ca=own.crt")
    assert NO_DOCKER in run(clone, "deploy/install.sh")
    assert (clone / "deploy/secrets/tls.crt").read_text() == (clone / "own.crt").read_text()


def test_damaged_backup_is_not_restored(clone: Path) -> None:
    (clone / "runlane.dump").write_text("whole")
    (clone / "SHA256SUMS").write_text(run(clone, "sha256sum", "runlane.dump"))
    assert NO_DOCKER in run(clone, "deploy/restore.sh", ".")

    (clone / "runlane.dump").write_text("who")

    assert "not a complete, intact backup" in run(clone, "deploy/restore.sh", ".", "--replace")


def prepare_restore(clone: Path, pg_restore: str, container: str = 'shift 8; sh "$@"') -> Path:
    """Back up a task, change it and return its path. The arguments are the scripts of two stand-ins."""
    stand_in(clone, "docker", f"case $1 in compose | ps) ;; run) {container} ;; *) false ;; esac")
    stand_in(clone, "pg_restore", pg_restore)
    (clone / "runlane.dump").touch()
    task = clone / "deploy/tasks/billing.py"
    task.parent.mkdir()
    task.write_text("old")
    (clone / ".env").touch()
    run(clone, "tar", "-czf", "config.tar.gz", ".env", "deploy/tasks")
    (clone / "SHA256SUMS").write_text(run(clone, "sha256sum", "config.tar.gz"))
    task.write_text("new")
    return task


@pytest.mark.parametrize("scripts", [["exit 1"], ["echo initial", "exit 125"]])
def test_unreadable_backup_changes_nothing(clone: Path, scripts: list[str]) -> None:
    task = prepare_restore(clone, *scripts)

    assert "Cannot read" in run(clone, "deploy/restore.sh", ".", "--replace")
    assert task.read_text() == "new"


@pytest.mark.parametrize(("tag", "is_refused"), [("99.0.0-g1.2", True), ("0.1.0-g1.2", False)])
def test_backup_of_a_later_version_changes_nothing(clone: Path, tag: str, is_refused: bool) -> None:
    task = prepare_restore(clone, "echo initial")
    task.write_text("old")
    (clone / ".env").write_text(f"RUNLANE_TAG={tag}\n")
    run(clone, "tar", "-czf", "config.tar.gz", ".env", "deploy/tasks")
    (clone / "SHA256SUMS").write_text(run(clone, "sha256sum", "config.tar.gz"))
    task.write_text("new")

    output = run(clone, "deploy/restore.sh", ".", "--replace")

    assert ("is of Runlane 99.0.0" in output, task.read_text() == "new") == (is_refused, is_refused)


def test_restore_saves_the_files_that_it_overwrites(clone: Path) -> None:
    task = prepare_restore(clone, "echo initial")

    run(clone, "deploy/restore.sh", ".", "--replace")

    [saved] = (clone / "backups").iterdir()
    assert task.read_text() == "old"
    assert run(clone, "tar", "-xzOf", str(saved), "deploy/tasks/billing.py") == "new"
    assert saved.stat().st_mode & 0o077 == 0
