"""The life of the chart on a real cluster, behind Traefik. Each test continues from the previous one.

Run by `make test-kubernetes`, and skipped otherwise.
"""

# ruff: noqa: T201

import json
import os
import re
import shutil
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any

import pytest
import yaml

from runlane.maintenance.migrate import head, revisions
from tests.deploy.engine import open_engine, wait_until
from tests.deploy.images import provide_images
from tests.deploy.installation import HOST, URL, Installation
from tests.kubernetes.cluster import NODE, PAUSE_IMAGE, Cluster, open_cluster
from tests.support.knowledge.advisories import kev
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(3600),
    pytest.mark.skipif(not os.environ.get("TEST_DEPLOY"), reason="Run by `make test-kubernetes`."),
]

HERE = Path(__file__).parent
VERSION = version("runlane")
SITES = "10.77.0.0/24"
SCAN_PODS = "--selector=app.kubernetes.io/component=scan"
HELM_UPGRADE = ("helm", "upgrade", "runlane", "deploy/helm", "--wait", "--timeout=5m")
VALUES = f"""
host: {HOST}
image: {{pullPolicy: Never}}
caConfigMap: authority
env:
  RUNLANE_TEMPORAL_ADDRESS: temporal:7233
  RUNLANE_S3_ENDPOINT: http://s3:8333
  RUNLANE_OUTBOUND_ALLOWED_NETWORKS: {NODE}/32
  RUNLANE_MAX_INLINE_RESULT_BYTES: 0
feeds: {{enabled: true, urls: {{kev: "http://mirror.test:8080/kev.json"}}}}
ingress: {{enabled: true}}
resources: {{requests: {{cpu: 50m}}}}
networkPolicy:
  scan:
    networks: [{SITES}]
    s3: {{to: [ipBlock: {{cidr: {NODE}/32}}], ports: [port: 8333]}}
processes:
  gateway: {{serviceAnnotations: {{traefik.ingress.kubernetes.io/service.serversscheme: h2c}}}}
  scan: {{env: {{RUNLANE_TEMPLATE_UPDATE_HOURS: 0}}, nodeSelector: {{kubernetes.io/hostname: node}}}}
"""
APPLICATION = """
FROM runlane:{tag}
COPY shop.py /app/
CMD ["worker", "queue", "--app", "shop", "--app-dir", "/app"]
"""
TASKS = """
import os, time
from runlane_sdk import task

@task
def greet() -> None: ...

@task(max_attempts=1)
def export() -> None:
    while not os.path.exists("/tmp/finish"):
        time.sleep(0.2)
"""
NEXT = "--set=image.tag=next,applications.shop.image=shop:next"
GATEWAY = """
apiVersion: gateway.networking.k8s.io/v1
kind: GatewayClass
metadata: {name: traefik}
spec: {controllerName: traefik.io/gateway-controller}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: public}
spec:
  gatewayClassName: traefik
  listeners: [{name: https, port: 8443, protocol: HTTPS, tls: {certificateRefs: [name: runlane-tls]}}]
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with Runlane's images and secrets. Its backing servers are those of the Compose file."""
    folder = tmp_path_factory.mktemp("cluster")
    with open_engine() as engine:
        print(provide_images(engine))
        source = Installation(engine, folder / "source").clone()
        images = _build_images(source)
        source.run("deploy/make-secrets.sh")
        source.configure(RUNLANE_TAG=VERSION, RUNLANE_PUBLIC_URL=URL)
        shutil.copy(HERE / "servers.yml", source.folder / "docker-compose.override.yml")
        source.compose("up", "--wait", "valkey", "s3", "temporal-ui")
        with open_cluster(engine, folder) as running:
            running.import_images(images)
            _create_secrets(running, source.folder / "deploy/secrets")
            (folder / "kev.json").write_bytes(kev(1))
            engine.run("ip", "route", "add", "local", SITES, "dev", "lo")
            running.start("python3", "-m", "http.server", "8080")
            running.start(sys.executable, HERE / "weak_site.py")
            _start_traefik(running, "kubernetesingress", 443)
            yield running
    shutil.rmtree(folder / "images")


@pytest.fixture(autouse=True)
def _logs_on_failure(cluster: Cluster, request: pytest.FixtureRequest) -> Iterator[None]:
    failures = request.session.testsfailed
    yield
    if request.session.testsfailed > failures:
        for command in ("get pods", "events --types=Warning", "logs --prefix -lapp.kubernetes.io/name"):
            print(cluster.engine.attempt("kubectl", *command.split()).stdout)


def test_chart_installs_under_the_restricted_pod_security_standard(cluster: Cluster) -> None:
    cluster.kubectl("label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")

    notes = _upgrade(cluster, "--install")

    sign_in = re.findall(r"kubectl (.* sign-in .*)", notes)[0].replace("YOUR_EMAIL", "ann@example.test")
    assert cluster.kubectl(*sign_in.split()).startswith(f"{URL}/")


def test_feeds_are_loaded(cluster: Cluster) -> None:
    cluster.engine.env["RUNLANE_API_KEY"] = _create_key(cluster, "test")

    wait_until(lambda: [each["records"] for each in _call(cluster, "advisory", "feeds")["items"]] == [1], 90)


def test_doctor_passes_without_warnings(cluster: Cluster) -> None:
    key = {"runlane_worker_enrollment_key": _create_key(cluster, "pods", "--permission", "worker:join")}
    cluster.kubectl("patch", "secret", "runlane", "--patch", json.dumps({"stringData": key}))
    _upgrade(cluster, "--set=processes.scan.replicas=1")

    server, scanner = (_exec(cluster, process, "runlane", "doctor") for process in ("api", "scan"))

    assert not re.findall(r"^[!✗].*", f"{server}\n{scanner}", re.MULTILINE)
    assert re.search(r"✓ postgres +accepts new data", server)
    assert re.search(r"optional nuclei .* templates v", scanner)


def test_network_policy_selects_the_scan_pod(cluster: Cluster) -> None:
    policy = yaml.safe_load(cluster.kubectl("get", "networkpolicy/runlane-scan", "--output=yaml"))
    selector = ",".join(map("=".join, policy["spec"]["podSelector"]["matchLabels"].items()))
    api = cluster.kubectl("get", "pods", "-lapp.kubernetes.io/component=api", "-ojsonpath={..podIP}")
    probe = f"timeout 3 bash -c ': </dev/tcp/{api}/9464' && echo 'NOT enforced' || echo enforced"

    print(f"This cluster has {_exec(cluster, 'scan', 'sh', '-c', probe)} the network policies.")
    assert re.fullmatch(r"pod/runlane-scan-\S+", cluster.kubectl("get", "pods", "-oname", "-l", selector))


@pytest.mark.parametrize(("grace_s", "network"), [(30, "10.77.0.4/30"), (1, "10.77.0.8/30")])
def test_deleting_a_scan_pod_loses_no_result(cluster: Cluster, grace_s: int, network: str) -> None:
    with _scan(cluster, network):
        if grace_s == 1:  # A frozen worker cannot release its jobs.
            _exec(cluster, "scan", "sh", "-c", "kill -STOP -1")
        cluster.kubectl("delete", "pods", SCAN_PODS, f"--grace-period={grace_s}")


def test_application_gets_a_credential_that_can_be_rotated(cluster: Cluster) -> None:
    def read_url() -> str:
        return _exec(cluster, "app-shop", "cat", "/etc/runlane/secrets/runlane_database_worker_url")

    _upgrade(cluster, "--set=applications.shop.image=shop:v1")
    first = read_url()
    cluster.kubectl("delete", "secret", "runlane-worker-shop")
    _upgrade(cluster, "--set=applications.shop.workspaces={default}")

    wait_until(lambda: "Terminating" not in cluster.kubectl("get", "pods"))
    [item] = _call(cluster, "work", "enqueue", "shop.greet")["items"]
    assert _call(cluster, "work", "wait", item["id"])["status"] == "done"
    assert first.startswith("postgresql://runlane_worker_app_shop:")
    assert read_url() != first
    assert _exec(cluster, "app-shop", "ls", "/etc/runlane/secrets") == "runlane_database_worker_url"


def test_changed_application_stops_no_other_pod(cluster: Cluster) -> None:
    before = {name for name in _list_pods(cluster) if "app-shop" not in name}

    _upgrade(cluster, "--set=applications.shop.env.COUPON=SPRING")

    wait_until(lambda: "Terminating" not in cluster.kubectl("get", "pods"))
    assert before < _list_pods(cluster)
    assert "runlane-upgrade" not in cluster.kubectl("get", "serviceaccounts,roles,rolebindings")


def test_unprepared_upgrade_is_refused_before_anything_stops(cluster: Cluster) -> None:
    before = _list_pods(cluster)

    log = _fail_upgrade(cluster, "--set=image.tag=next")

    assert "shop:v1 contains the installed version's worker" in log
    assert "Set upgrade.backup" in log
    assert _list_pods(cluster) == before


def test_old_version_runs_again_if_the_migration_is_refused(cluster: Cluster) -> None:
    """A worker that is not part of the release keeps running a task."""
    spec = json.loads(
        cluster.kubectl("get", "deployment/runlane-app-shop", "-ojsonpath={.spec.template.spec}")
    )
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "stray"}, "spec": spec}
    cluster.kubectl("create", "--filename=-", stdin=json.dumps(pod))
    _upgrade(cluster, "--set=applications.shop.replicas=0")
    wait_until(lambda: "app-shop" not in cluster.kubectl("get", "pods"))
    item = _start_export(cluster)

    log = _fail_upgrade(cluster, f"{NEXT},upgrade.backup=point-in-time")

    assert "The installed version is starting again" in log
    cluster.kubectl("rollout", "status", "deployments", "--timeout=3m")
    cluster.kubectl("exec", "stray", "--", "touch", "/tmp/finish")
    assert _call(cluster, "work", "wait", item)["status"] == "done"
    cluster.kubectl("delete", "pod", "stray")
    _upgrade(cluster, "--set=applications.shop.replicas=1")


def test_upgrade_drains_waits_for_the_backup_and_keeps_the_findings(cluster: Cluster) -> None:
    findings = _call(cluster, "finding", "list")
    item = _start_export(cluster)
    [shop] = (name for name in _list_pods(cluster) if "app-shop" in name)

    with ThreadPoolExecutor() as pool:
        stopping = pool.submit(_fail_upgrade, cluster, f"{NEXT},upgrade.backup=stop")
        wait_until(lambda: stopping.done() or "Terminating" in cluster.kubectl("get", "pod", shop))
        assert "Running" in cluster.kubectl("get", "pods", "-lapp.kubernetes.io/component=api")
        cluster.kubectl("exec", shop, "--", "touch", "/tmp/finish")
        assert "Make your backup now" in stopping.result()
    assert not _list_pods(cluster)
    _upgrade(cluster, f"{NEXT},upgrade.backup=done")

    doctor = _exec(cluster, "api", "sh", "-c", "runlane doctor --invariants; true")
    assert f"schema of {VERSION}/{len(revisions()) + 1}" in doctor
    assert "✓ invariants" in doctor
    # After some minutes, the scan pod that an earlier test killed is reported as silent.
    assert not re.findall(r"^✗ (?!scan workers .* fell silent).*", doctor, re.MULTILINE)
    assert _call(cluster, "work", "wait", item)["status"] == "done"
    [greeting] = _call(cluster, "work", "enqueue", "shop.greet")["items"]
    assert _call(cluster, "work", "wait", greeting["id"])["status"] == "done"
    assert _call(cluster, "finding", "list") == findings
    assert _call(cluster, "scan", "10.77.0.20", "--ports=80")["findings"]


@pytest.mark.parametrize("grpc_host", [HOST, f"grpc.{HOST}"])
def test_gateway_api_routes_carry_both_protocols(cluster: Cluster, grpc_host: str) -> None:
    if not (definitions := os.environ.get("GATEWAY_API_CRDS")):
        pytest.skip("Set GATEWAY_API_CRDS to standard-install.yaml of the Gateway API, 1.5 or later.")
    if "gateway" not in cluster.kubectl("get", "crds"):
        cluster.kubectl("create", "--filename", definitions)
        cluster.kubectl("wait", "crds", "--all", "--for=condition=Established")
        cluster.kubectl("create", "--filename=-", stdin=GATEWAY)
        _start_traefik(cluster, "kubernetesgateway", 8443)
    routes = f"routes.parentRefs[0].name=public,routes.grpcHost={grpc_host}:8443"

    _upgrade(cluster, f"--set=ingress.enabled=false,host={HOST}:8443,{routes}")

    wait_until(lambda: "Terminating" not in cluster.kubectl("get", "pods"))
    public = (f"RUNLANE_API_URL={URL}:8443", f"RUNLANE_GATEWAY_PUBLIC_ADDRESS=https://{grpc_host}:8443")
    output = _exec(cluster, "scan", "env", *public, "runlane", "doctor")
    assert f"{URL}:8443 is ready" in output
    assert f"https://{grpc_host}:8443 requires authentication" in output


@contextmanager
def _scan(cluster: Cluster, network: str) -> Iterator[None]:
    """Run the block while four sites' checks are in progress. Each site must then have its finding once."""
    _exec(cluster, "api", "runlane", "admin", "workspace", "update", "default", "--allow", SITES)
    (cluster.folder / "holding").unlink(missing_ok=True)
    (cluster.folder / "hold").touch()
    with ThreadPoolExecutor() as pool:
        scan = pool.submit(_call, cluster, "scan", network, "--ports=80")
        wait_until(lambda: scan.done() or (cluster.folder / "holding").exists())
        assert not scan.done(), scan.result()
        yield
        (cluster.folder / "hold").unlink()
        report = scan.result()
    jobs = _call(cluster, "job", "list", "--run", report["run"]["id"])["items"]
    assert [each["check_id"] for each in report["findings"]].count("exposed-git") == 4
    assert {job["status"] for job in jobs} == {"completed"}
    assert max(job["attempt"] for job in jobs) > 1


def _build_images(source: Installation) -> list[str]:
    """Build this version, and a next one that has another migration."""
    names = []
    for tag in (VERSION, "next"):
        for target, image in (("runtime", "runlane"), ("scanner", "runlane-scanner")):
            names.append(f"{image}:{tag}")
            source.run(
                "docker",
                "build",
                f"--target={target}",
                f"--tag={names[-1]}",
                "--build-arg=PIP_INDEX_URL",
                ".",
            )
        (source.folder / "migrations/versions/9999_next.py").write_text(
            f'revision = "9999_next"\ndown_revision = "{head()}"\n\ndef upgrade(): pass\n'
        )
    pause = f'FROM {names[0]}\nUSER 65535\nWORKDIR /\nENTRYPOINT ["sh", "-c", "sleep infinity & wait"]'
    source.engine.run("docker", "build", f"--tag={PAUSE_IMAGE}", "-", stdin=pause)
    context = source.folder.with_name("shop")
    context.mkdir()
    (context / "shop.py").write_text(TASKS)
    for image, tag in (("shop:v1", VERSION), ("shop:next", "next")):
        (context / "Dockerfile").write_text(APPLICATION.format(tag=tag))
        source.run("docker", "build", f"--tag={image}", context)
    return [*names, PAUSE_IMAGE, "shop:v1", "shop:next"]


def _create_secrets(cluster: Cluster, secrets: Path) -> None:
    for command in (
        "openssl req -x509 -nodes -newkey rsa:2048 -subj /CN=test -keyout tls.key -out ca.pem "
        f"-addext subjectAltName=DNS:{HOST},DNS:*.{HOST}",
        "kubectl create secret generic runlane --from-file=.",
        "kubectl create secret tls runlane-tls --cert=ca.pem --key=tls.key",
        "kubectl create configmap authority --from-file=ca.pem",
    ):
        cluster.engine.run(*command.split(), cwd=secrets)


def _start_traefik(cluster: Cluster, provider: str, port: int) -> None:
    entry = (f"--entrypoints.https.address=:{port}", "--entrypoints.https.http.tls=true")
    cluster.start("traefik", f"--providers.{provider}=true", *entry, "--global.checknewversion=false")


def _upgrade(cluster: Cluster, option: str) -> str:
    values = "--values=-" if option == "--install" else "--reuse-values"
    return cluster.engine.run(*HELM_UPGRADE, values, option, cwd=ROOT, stdin=VALUES)


def _fail_upgrade(cluster: Cluster, option: str) -> str:
    """Return what Helm prints for an upgrade that must fail."""
    result = cluster.engine.attempt(*HELM_UPGRADE, "--reuse-values", option, cwd=ROOT)
    assert result.returncode, result.stdout
    return result.stdout + result.stderr


def _list_pods(cluster: Cluster) -> set[str]:
    """Return the names of the Deployments' pods."""
    return set(
        cluster.kubectl("get", "pods", "-lpod-template-hash", "-ojsonpath={.items[*].metadata.name}").split()
    )


def _start_export(cluster: Cluster) -> str:
    [item] = _call(cluster, "work", "enqueue", "shop.export")["items"]
    wait_until(lambda: _call(cluster, "work", "show", item["id"])["attempt_history"])
    return str(item["id"])


def _exec(cluster: Cluster, process: str, *argv: str) -> str:
    return cluster.kubectl("exec", f"deployment/runlane-{process}", "--", *argv)


def _create_key(cluster: Cluster, *argv: str) -> str:
    return _exec(cluster, "api", "runlane", "admin", "key", "create", "--workspace=default", *argv)


def _call(cluster: Cluster, *argv: str) -> Any:
    """Run a command as a client of the public address, and return its JSON."""
    client = (f"RUNLANE_API_URL={URL}", f"RUNLANE_API_KEY={cluster.engine.env['RUNLANE_API_KEY']}")
    return json.loads(_exec(cluster, "api", "env", *client, "timeout", "300", "runlane", *argv, "--json"))
