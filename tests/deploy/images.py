"""The third-party images of the deployment, or stand-ins where no image registry can be reached.

A stand-in runs the same program under the upstream image's name, paths and entry point. All stand-ins share
one Debian root file system.
"""

import hashlib
import re
import shutil
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.deploy.engine import FOLDER, Engine, conda_install
from tests.support.paths import ROOT
from tests.support.servers.go_builds import build_httpx, build_temporal, build_temporal_ui
from tests.support.servers.sources import temporal_cli

DEBIAN_PACKAGES = "busybox,ca-certificates,libnginx-mod-stream,netbase,nginx,prometheus,tzdata"
CONDA_PACKAGES = {"python": "python=3.14 pip", "servers": "postgresql=18 valkey-server=9.1 seaweedfs=4.18"}
STAND_INS = Path(__file__).with_name("stand-ins")


def third_party_images() -> dict[str, str]:
    """Return the tagged name of each image that the deployment pulls, by repository."""
    text = (ROOT / "Dockerfile").read_text() + (ROOT / "docker-compose.yml").read_text()
    names = re.findall(r"(?:FROM |--from=|image: )([\w/-]+:[\w.-]+)", text)
    return {name.partition(":")[0]: name for name in names}


def provide_images(engine: Engine) -> str:
    """Pull the images or build stand-ins, and return a sentence that says which."""
    images = third_party_images()
    if all(engine.attempt("docker", "pull", name).returncode == 0 for name in images.values()):
        return "Using the upstream images."
    build_root(engine)
    scanners = {name: tagged for name, tagged in images.items() if name.startswith("projectdiscovery/")}
    # The stages are built separately, because the classic builder would send the context for each.
    stages = {
        match[1]: match[0]
        for match in re.finditer(
            r"^FROM \S+ AS (\S+)\n(?:.+\n)*", (STAND_INS / "Dockerfile").read_text(), re.M
        )
    }
    contexts = {
        "server": build_temporal(),
        "admin-tools": build_temporal(),
        "nuclei": ROOT / "tests/support/scanner",
        "ui": build_temporal_ui(),
        "httpx": build_httpx(scanners["projectdiscovery/httpx"].partition(":")[2]),
    }
    for repository, tagged in images.items():
        stage = Path(repository).name
        if repository in scanners and stage not in contexts:
            stage = "missing-scanner"
        context = contexts.get(stage, STAND_INS)
        engine.run("docker", "build", "--tag", tagged, "--file=-", context, stdin=stages[stage])
    return "The upstream images cannot be pulled. Using the stand-ins in tests/deploy/stand-ins."


def provide_python(engine: Engine, dockerfile: Path) -> None:
    """Provide the Python image on which a Dockerfile is based.

    Its stand-in uses this machine's package index and authorities.
    """
    [(name, version)] = re.findall(r"^FROM (python:([\d.]+)\S*)", dockerfile.read_text(), re.MULTILINE)
    if engine.has_image(name) or engine.attempt("docker", "pull", name).returncode == 0:
        return
    recipe = """FROM stand-in
COPY . /opt/own
ENV PATH=/opt/own/bin:$PATH LANG=C.UTF-8 PIP_CERT=/opt/own/ca.pem SSL_CERT_FILE=/opt/own/ca.pem
"""
    if index := engine.env["PIP_INDEX_URL"]:
        recipe += f"ENV PIP_INDEX_URL={index}"
    with TemporaryDirectory(dir=FOLDER) as folder:
        prefix = Path(folder, "own")
        conda_install(prefix, "--relocate-prefix=/opt/own", f"python={version}", "pip")
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", prefix / "ca.pem")
        engine.run("docker", "build", "--tag", name, "--file=-", prefix, stdin=recipe)


def build_root(engine: Engine) -> None:
    """Provide the image `stand-in`."""
    inputs = repr((DEBIAN_PACKAGES, CONDA_PACKAGES))
    name = f"stand-in:{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    if not engine.has_image(name):
        with TemporaryDirectory(dir=FOLDER) as folder:
            root = Path(folder, "root")
            _fill_root(root)
            engine.run("tar", "-C", root, "-cf", f"{root}.tar", ".")
            engine.run("docker", "import", f"{root}.tar", name)
    engine.run("docker", "tag", name, "stand-in")


def _fill_root(root: Path) -> None:
    listing = ["apt-get", "indextargets", "--no-release-info", "--format", "deb $(REPO_URI) $(RELEASE) main"]
    lines = set(subprocess.check_output([*listing, "Component: main"], text=True).splitlines())
    sources = sorted(line for line in lines if re.search(r"/debian[\w-]*/ bookworm[\w-]* main", line))
    assert sources, "The stand-ins need Debian 12's repositories in this machine's apt sources."
    options = ["--variant=apt", f"--include={DEBIAN_PACKAGES}", "--dpkgopt=force-unsafe-io"]
    subprocess.run(["unshare", "--mount", "mmdebstrap", *options, "bookworm", root, *sources], check=True)
    for name, packages in CONDA_PACKAGES.items():
        conda_install(root / "opt" / name, f"--relocate-prefix=/opt/{name}", *packages.split())
    shutil.copy(temporal_cli(), root / "opt/servers/bin")
