"""A release, installed on a host that has no images, no source and no network.

Run by `make test-deploy`, and skipped otherwise. Each test continues from the previous one.
"""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.deploy.engine import Engine, open_engine, wait_until
from tests.deploy.images import provide_images
from tests.deploy.installation import URL, Installation
from tests.support.knowledge.advisories import cpe, kev, nvd

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not os.environ.get("TEST_DEPLOY"), reason="Run by `make test-deploy`."),
]

VERSION = version("runlane")
REGISTRY = "127.0.0.1:5000/security"
SERVER = """
from http.server import HTTPServer, SimpleHTTPRequestHandler as Handler
Handler.version_string = lambda _: "nginx/1.2.3"
HTTPServer(("", 80), Handler).serve_forever()
"""


@contextmanager
def run_registry(engine: Engine, folder: Path) -> Iterator[None]:
    address = REGISTRY.partition("/")[0]
    storage = {"filesystem": {"rootdirectory": str(folder / "registry")}}
    config = {"version": "0.1", "http": {"addr": address}, "storage": storage}
    (folder / "registry.yml").write_text(json.dumps(config))
    with engine.serve(folder / "registry.log", "docker-registry", "serve", "registry.yml"):
        wait_until(lambda: engine.attempt("curl", address).returncode == 0)
        yield


@pytest.fixture(scope="module")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The files of a release. The registry's storage is beside them."""
    with open_engine() as engine:
        provide_images(engine)
        engine.install("kubernetes-helm=4", "syft")
        source = Installation(engine, tmp_path_factory.mktemp("release")).clone()
        source.run("sh", "-c", "git init && git add . && deploy/make-secrets.sh")
        source.run("make", "bundles", f"ARGS=v{VERSION}")
        source.run("make", "images")
        arch = source.run("docker", "version", "--format={{.Server.Arch}}")
        with run_registry(engine, source.folder):
            source.run("make", "push", f"ARGS={REGISTRY}")
            source.run("make", "publish", f"ARGS={REGISTRY} {arch}")
            source.run("helm", "show", "chart", "--plain-http", f"oci://{REGISTRY}/charts/runlane")
    yield source.folder / "dist"
    shutil.rmtree(source.folder)


@pytest.fixture(scope="module")
def site(dist: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    folder = tmp_path_factory.mktemp("offline")
    with open_engine(folder) as engine:
        engine.disconnect()
        engine.run("tar", "-xzf", dist / f"runlane-{VERSION}-compose.tar.gz", cwd=folder)
        yield Installation(engine, folder / "runlane")
    shutil.rmtree(folder / "data")


def test_release_has_checksums_and_sboms_but_no_secret(site: Installation, dist: Path) -> None:
    [sbom] = dist.glob("runlane-scanner-*.spdx.json")

    assert site.engine.run("sha256sum", "--check", "SHA256SUMS", cwd=dist).count(": OK") == 5
    assert {"runlane", "temporalio", "nmap"} <= {
        each["name"] for each in json.loads(sbom.read_text())["packages"]
    }
    assert [path.name for path in (site.folder / "deploy/secrets").iterdir()] == [".gitignore"]


def test_missing_or_wrong_images_are_explained(site: Installation, dist: Path) -> None:
    assert "--registry or --archive" in site.fail("deploy/install.sh")
    assert f"Cannot pull {REGISTRY}/" in site.fail("deploy/install.sh", "--registry", REGISTRY)
    assert "Cannot load" in site.fail("deploy/install.sh", "--archive", dist / f"runlane-{VERSION}.tgz")


def test_archive_installs_without_a_network(site: Installation, dist: Path, tmp_path: Path) -> None:
    assert not site.run("docker", "images", "--quiet")
    (tmp_path / "nvd.json").write_bytes(nvd(cpe(fixed="9.0.0")))
    (tmp_path / "kev.json").write_bytes(kev(1))
    site.configure(RUNLANE_TEMPLATE_UPDATE_HOURS="0")
    files = (f"--archive={next(dist.glob('*-images-*'))}", f"--feeds={tmp_path}")

    site.run("deploy/install.sh", *files, "--url", URL, "--allow", "172.16.0.0/12")

    site.cli("doctor")
    wait_until(lambda: site.cli("advisory", "feeds", "--json").count('"loaded"') == 2)


def test_first_scan_uses_the_feeds_and_the_templates(site: Installation) -> None:
    site.run(
        *("docker", "run", "--detach", "--name=shop", "--network=runlane_scan", "--entrypoint=python"),
        *(f"runlane:{VERSION}", "-c", SERVER),
    )

    report = json.loads(site.cli("scan", site.address("shop"), "--ports", "80", "--json"))

    assert "CVE-2099-1000" in json.dumps(report["findings"])
    assert {job["status"] for job in site.items("jobs") if job["tool_id"] == "nuclei"} == {"completed"}


def test_upgrade_pulls_from_a_registry_and_adds_tasks(site: Installation, dist: Path) -> None:
    findings = site.items("findings")
    site.run("docker", "image", "rm", f"runlane:{VERSION}", f"runlane-scanner:{VERSION}")
    (site.folder / "deploy/tasks/ours.py").write_text("# Our task")

    with run_registry(site.engine, dist.parent):
        site.run("deploy/upgrade.sh", "--registry", REGISTRY, "--no-backup")

    assert (
        site.compose("run", "--rm", "--entrypoint=cat", "worker-tasks", "/opt/tasks/ours.py") == "# Our task"
    )
    assert f"IMAGES_FROM={REGISTRY}\n" in (site.folder / ".env").read_text()
    assert [each["id"] for each in site.items("findings")] == [each["id"] for each in findings]
