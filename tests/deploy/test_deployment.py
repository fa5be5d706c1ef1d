"""The life of one Compose installation. Each test continues from the previous one.

Run by `make test-deploy`, and skipped otherwise.
"""

# ruff: noqa: T201

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from runlane.maintenance.migrate import head
from tests.deploy.engine import open_engine, wait_until
from tests.deploy.images import provide_images, third_party_images
from tests.deploy.installation import URL, Installation

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not os.environ.get("TEST_DEPLOY"), reason="Run by `make test-deploy`."),
]

INTRANET = "10.77.0.80"
OPERATOR_URL = "http://127.0.0.1:8233"
DEFINITION = """
name: pictures
jobs:
  ports: {run: portprobe}
  nmap: {run: nmapprobe, needs: [ports]}
  http: {run: webprobe, needs: [ports]}
  pictures: {run: screenshot, needs: [http]}
"""
TASK = """
import inflection
from runlane_sdk import task

@task
def inflect(word: str) -> str:
    return inflection.{function}(word)
"""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    with open_engine() as engine:
        print(provide_images(engine))
        yield Installation(engine, tmp_path_factory.mktemp("deploy") / "runlane").clone()


@pytest.fixture(autouse=True)
def _logs_on_failure(site: Installation, request: pytest.FixtureRequest) -> Iterator[None]:
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        for project in ("runlane", "remote-worker"):
            print(site.engine.attempt("docker", "compose", "-p", project, "logs", "--tail=15").stdout)


def test_one_command_leads_to_the_console(site: Installation, tmp_path: Path) -> None:
    (site.folder / "deploy/tasks/words.py").write_text(TASK.format(function="pluralize"))
    (site.folder / "deploy/tasks/requirements.txt").write_text("inflection==0.5.1\n")
    site.configure(
        COMPOSE_PROFILES="monitoring",
        RUNLANE_WORK_APPS="words",
        RUNLANE_RETENTION_JOBS_DAYS="3650",
        RUNLANE_REDACTION="strict",
        RUNLANE_WORKER_TOOLSETS="probe=3,nmap=1,httpx=1,browser=1",
        # Makes the workers upload their results.
        RUNLANE_MAX_INLINE_RESULT_BYTES="0",
        BILLING_TOKEN="for-the-tasks",
        # The tasks' worker gets the first file in another way, and must not ask for the second.
        RUNLANE_CA_FILE="/etc/runlane/proxy-ca.pem",
        RUNLANE_OUTBOUND_CA_FILE="/etc/runlane/proxy-ca.pem",
    )

    link = site.run(
        "deploy/install.sh", "--url", URL, "--email", "ann@example.test", "--allow", "172.16.0.0/12"
    )

    assert link.startswith(f"{URL}/")
    assert "ann@example.test" in _sign_in(site, link, tmp_path / "cookies")
    assert list(site.online_workers()) == ["local"]


def test_doctor_passes_without_warnings(site: Installation) -> None:
    assert not re.findall(r"^\s*[!✗].*", site.cli("doctor"), re.MULTILINE)


def test_settings_reach_the_processes_that_may_see_them(site: Installation) -> None:
    server = site.compose("exec", "worker-core", "env").splitlines()
    scanner = site.compose("exec", "worker-scan", "sh", "-c", "env; cat /run/secrets/*")
    secrets = {path.name: path.read_text().strip() for path in (site.folder / "deploy/secrets").iterdir()}

    assert {"RUNLANE_RETENTION_JOBS_DAYS=3650", "RUNLANE_REDACTION=strict"} <= set(server)
    assert "RUNLANE_WORKER_TOOLSETS=probe=3," in scanner
    assert "BILLING_TOKEN" not in scanner
    assert [name for name, text in secrets.items() if text and text in scanner] == [
        "runlane_worker_enrollment_key"
    ]


def test_valkey_starts_again_with_damaged_files(site: Installation) -> None:
    site.compose("stop", "valkey")
    assert "Exited (0)" in site.compose("ps", "--all", "valkey")
    site.compose("run", "--rm", "volumes", "truncate --size=0 valkey/appendonlydir/*.manifest")

    site.compose("up", "--wait", "valkey")

    assert "Found an empty AOF manifest" in site.compose("logs", "valkey")


def test_scan_worker_reaches_no_backing_server_or_metrics_port(site: Installation) -> None:
    assert _can_connect(site, "api", 8300)
    assert not _can_connect(site, "api", 9464)
    assert not _can_connect(site, "gateway", 9464)
    assert not _can_connect(site, site.address("runlane-postgres-1"), 5432)


def test_invited_worker_scans_its_own_network_through_a_proxy(site: Installation) -> None:
    recipe = f"FROM {third_party_images()['python']}\nRUN apt-get update && apt-get install -y tinyproxy-bin"
    site.engine.run("docker", "build", "--tag=office", "-", stdin=recipe)
    site.cli("target", "network", "create", "office", "10.77.0.0/24")
    site.cli("target", "create", INTRANET, "--network", "office")

    token = site.cli("worker", "invite", "branch", "--network", "office").split()[-1]
    site.run(
        *("env", f"RUNLANE_WORKER_INVITATION={token}", "HTTPS_PROXY=http://proxy:3128"),
        *(f"SCANNER_IMAGE=runlane-scanner:{_version(site).replace('+', '-')}", "docker", "compose"),
        *("-f", "deploy/remote-worker/docker-compose.yml", "-f", Path(__file__).with_name("office.yml")),
        *("up", "--detach"),
    )
    wait_until(lambda: "branch" in site.online_workers())
    _scan_intranet(site)

    assert f"{INTRANET}/.git/" in site.request("findings")
    assert not _can_connect(site, INTRANET, 80)


@pytest.mark.parametrize("project", ["runlane", "remote-worker"])
def test_doctor_passes_on_a_scan_worker_and_finds_the_templates(site: Installation, project: str) -> None:
    output = site.run("docker", "exec", f"{project}-worker-scan-1", "runlane", "doctor")

    assert re.search(r"✓ api .* is ready", output)
    assert re.search(r"✓ optional nuclei .* templates v", output)


def test_repeated_installation_scales_the_workers_and_keeps_the_keys(site: Installation) -> None:
    secrets = {path: path.read_bytes() for path in (site.folder / "deploy/secrets").iterdir()}
    del secrets[site.folder / "deploy/secrets/tasks.env"]  # It follows .env.
    site.configure(SCAN_WORKERS="2")

    site.run("deploy/install.sh")

    wait_until(lambda: site.online_workers().keys() == {"branch", "local", "local-2"})
    assert {path: path.read_bytes() for path in secrets} == secrets


def test_local_workers_scan_with_nmap_and_a_sandboxed_browser(site: Installation) -> None:
    site.run(
        *("docker", "run", "--detach", "--name=shop", "--network=runlane_scan"),
        *("office", "python", "-m", "http.server", "80"),
    )
    address = site.address("shop")
    (site.folder / "pictures.yaml").write_text(DEFINITION)

    site.cli("scan", address, "--ports", "80", "--definition", "@pictures.yaml", "--report", "report.html")

    site.run("docker", "rm", "--force", "shop")
    assert {job["status"] for job in site.items("jobs")} == {"completed"}
    assert address in (site.folder / "report.html").read_text()
    assert address in site.request("screenshots")


def test_users_task_runs_with_its_dependency(site: Installation) -> None:
    assert _run_task(site) == "mice"


def test_users_tasks_hold_only_their_credential_and_reach_only_two_servers(site: Installation) -> None:
    container = "runlane-worker-tasks-1"

    assert site.find_secrets(container) == {"runlane_database_worker_url"}
    assert site.find_open_ports(container) == {"postgres:5432", "api:8300"}
    assert site.compose("exec", "worker-tasks", "printenv", "BILLING_TOKEN") == "for-the-tasks"


def test_users_task_runs_after_its_password_is_rotated(site: Installation) -> None:
    file = site.folder / "deploy/secrets/runlane_database_worker_url"
    before = file.read_text()

    site.run("deploy/rotate.sh", "tasks")

    assert file.read_text() != before
    assert _run_task(site) == "mice"


def test_operator_sees_workflows_and_metrics(site: Installation) -> None:
    workflows = f"{OPERATOR_URL}/api/v1/namespaces/default/workflows?query=JobRetries%3E%3D0"
    scraped = f"{OPERATOR_URL}/prometheus/api/v1/query?query=up%3D%3D1"

    assert json.loads(site.curl(workflows))["executions"]
    assert "403" in site.fail("curl", "-fsS", "--header", "Host: evil.test", workflows)
    wait_until(lambda: len(json.loads(site.curl(scraped))["data"]["result"]) == 7)


def test_invalid_value_is_reported_before_a_process_is_replaced(site: Installation) -> None:
    containers = site.compose("ps", "--quiet")
    site.configure(RUNLANE_RETENTION_JOBS_DAYS="forever")

    error = site.fail("deploy/install.sh")

    site.configure(RUNLANE_RETENTION_JOBS_DAYS="3650")
    assert "RUNLANE_RETENTION_JOBS_DAYS is invalid ('forever')" in error
    assert site.compose("ps", "--quiet") == containers


def test_second_clone_does_not_take_over_the_containers(site: Installation, tmp_path: Path) -> None:
    other = Installation(site.engine, tmp_path / site.folder.name).clone()

    assert "has data, but its secrets are not in" in other.fail("deploy/install.sh")


def test_backup_restores_in_a_new_clone_without_the_volumes(site: Installation, tmp_path: Path) -> None:
    data = _read_data(site)
    site.run_sql(
        "CREATE TABLE orders (id int); GRANT SELECT ON orders TO runlane_worker;"
        "GRANT INSERT ON orders TO runlane_worker_tasks"
    )
    backup = site.run("deploy/backup.sh", tmp_path / "backup")
    assert "--replace" in site.fail("deploy/restore.sh", backup)
    site.compose("down", "--volumes")
    assert "runlane_" not in site.run("docker", "volume", "ls")
    shutil.rmtree(site.folder)

    site.clone().run("deploy/restore.sh", backup)

    assert "The database was restored" in site.run("deploy/runlane", "policy", "pause", "list")
    doctor = site.engine.attempt("deploy/runlane", "doctor", cwd=site.folder)
    assert doctor.returncode == 10
    assert re.search(r"✗ work queue .* restored --release", doctor.stdout)
    site.run("deploy/runlane", "admin", "restored", "--release")
    assert _read_data(site) == data
    for privilege in ("SELECT", "INSERT"):
        assert (
            site.run_sql(f"SELECT has_table_privilege('runlane_worker_tasks', 'orders', '{privilege}')")
            == "t"
        )
    assert _run_task(site) == "mice"
    _scan_intranet(site)


def test_changed_task_is_deployed_without_a_stop(site: Installation) -> None:
    (site.folder / "deploy/tasks/words.py").write_text(TASK.format(function="titleize"))

    output = site.run("sh", "-c", "deploy/upgrade.sh --no-backup 2>&1")

    assert "needs no migration" in output
    assert _run_task(site) == "Mouse"


def test_upgrade_keeps_the_data_and_a_restore_rolls_it_back(site: Installation) -> None:
    data, old = _read_data(site), _version(site)
    migration = site.folder / "migrations/versions/9999_next.py"
    migration.write_text(f'revision = "9999_next"\ndown_revision = "{head()}"\n\ndef upgrade(): pass\n')

    backup = site.run("deploy/upgrade.sh")

    assert _version(site) != old
    wait_until(lambda: "branch" in site.online_workers())  # Its older image has the same scanner code.
    assert site.run_sql("SELECT version_num FROM schema_revision") == "9999_next"
    site.cli("doctor", "--invariants")
    assert _read_data(site) == data
    assert _run_task(site) == "Mouse"

    migration.unlink()
    site.run("deploy/restore.sh", backup, "--replace")
    site.cli("admin", "restored", "--release")

    assert _version(site) == old
    assert _read_data(site) == data
    assert _run_task(site) == "Mouse"


def test_rotation_locks_the_old_system_password_out(site: Installation) -> None:
    old_url = (site.folder / "deploy/secrets/runlane_database_system_url").read_text()
    connect = ("docker", "compose", "exec", "-T", "postgres", "psql", old_url, "--command")

    with site.engine.serve(site.folder / "session.log", *connect, "SELECT pg_sleep(3600)"):
        site.run("deploy/rotate.sh", "--system")
        wait_until(lambda: "terminating connection" in (site.folder / "session.log").read_text(), 30)

    assert "password authentication failed" in site.fail(*connect, "SELECT")
    assert _run_task(site) == "Mouse"


def test_failed_start_names_the_service_and_the_reason(site: Installation) -> None:
    site.configure(RUNLANE_WORK_APPS="wrods")

    assert re.search(r"== worker-tasks: .*wrods", site.fail("deploy/install.sh"), re.DOTALL)


def _sign_in(site: Installation, link: str, cookies: Path) -> str:
    """Submit the form behind a sign-in link, and return the next page."""
    browser = ["--location", "--cookie", str(cookies), "--cookie-jar", str(cookies), "-H", f"Origin: {URL}"]
    page = site.curl(*browser, link)
    fields = re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page)
    form = [word for name, value in fields for word in ("--data-urlencode", f"{name}={value}")]
    return site.curl(*browser, *form, URL + re.findall(r'<form[^>]* action="([^"]+)"', page)[0])


def _version(site: Installation) -> str:
    """Return the version of the scan worker's image, which includes its revision."""
    assert "local" in site.online_workers()
    return site.run("docker", "exec", "runlane-worker-scan-1", "runlane", "--version")


def _can_connect(site: Installation, host: str, port: int) -> bool:
    probe = ["timeout", "3", "bash", "-c", f": </dev/tcp/{host}/{port}"]
    return site.engine.attempt("docker", "exec", "runlane-worker-scan-1", *probe).returncode == 0


def _scan_intranet(site: Installation) -> None:
    site.cli("run", "start", "--target", INTRANET, "--set", "ports.ports=80", "--watch")


def _run_task(site: Installation) -> object:
    site.cli("work", "enqueue", "words.inflect", "--payload", '{"word": "mouse"}')
    path = f"work-items/{max(str(row['id']) for row in site.items('work-items?kind=words.inflect'))}"
    wait_until(lambda: json.loads(site.request(path))["status"] == "done")
    return json.loads(site.request(path))["result"]


def _read_data(site: Installation) -> dict[str, object]:
    """Return rows from PostgreSQL, an image from the object store and the workers' identities."""
    image = site.folder / "screenshot"
    site.request(f"screenshots/{site.items('screenshots')[0]['id']}/image", "--output", image)
    return {name: site.items(name) for name in ("findings", "services", "runs")} | {
        "image": image.read_bytes(),
        "workers": {row["id"] for row in site.items("workers")},
    }
