"""The Helm chart, the release workflow and the systemd unit, checked with their own tools."""

import asyncio
import json
import os
import re
import subprocess
import sys
from base64 import b64decode, b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from ipaddress import ip_address, ip_network
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
import pytest_asyncio
import yaml
from pydantic import SecretStr

from runlane.cli import kubernetes_upgrade
from runlane.cli.commands.processes import REQUIRED_SETTINGS
from runlane.cli.kubernetes_upgrade import Process
from runlane.cli.startup import check_values
from runlane.local.embedded import conda
from runlane.settings import Settings, variable
from tests.support.paths import ROOT
from tests.support.servers.daemons import require_program
from tests.support.servers.sources import require_conda_servers

pytestmark = [pytest.mark.integration, pytest.mark.slow]

HELM = conda.PackageSet(("kubernetes-helm=4",), "20 MB download")
LINTERS = conda.PackageSet(("actionlint", "shellcheck"), "10 MB download")
ENV = {"RUNLANE_TEMPORAL_ADDRESS": "temporal:7233", "RUNLANE_S3_ENDPOINT": "https://s3.test"}
MINIMAL: dict[str, object] = {"image": {"registry": "r.test/a/"}, "host": "runlane.test", "env": ENV}
SHOP: dict[str, object] = {"applications": {"shop": {"image": "shop:1"}}}
ACCESS_KINDS = ("ServiceAccount", "Role", "RoleBinding")
FULL = MINIMAL | {
    "env": {**ENV, "RUNLANE_LLM_DAILY_TOKENS": 5_000_000, "RUNLANE_TEMPLATE_UPDATE_HOURS": 0},
    "envFrom": [{"secretRef": {"name": "server"}}],
    "feeds": {"enabled": True, "urls": {"kev": "https://m.test/kev"}},
    "ingress": {"enabled": True},
    "networkPolicy": {"scan": {"s3": "public", "networks": ["10.7.0.0/16"], "except": ["52.1.0.0/16"]}},
    "nodeSelector": {"trusted": "yes"},
    "tolerations": [{"key": "trusted", "operator": "Exists"}],
    "podAnnotations": {"team": "security"},
    "caConfigMap": "authority",
    "s3ServiceAccount": "storage",
    "processes": {
        "scan": {"replicas": 2, "nodeSelector": {"pool": "scan"}, "tolerations": []},
        "core": {"podSecurityContext": {"fsGroup": 2000}},
        "queue": {
            "volumes": [{"name": "x", "emptyDir": {}}],
            "volumeMounts": [{"name": "x", "mountPath": "/x"}],
        },
    },
}


@pytest_asyncio.fixture
async def helm() -> Path:
    await require_conda_servers(HELM)
    return conda.prefix(HELM, os.environ) / "bin/helm"


def render(helm: Path, values: dict[str, object], *options: str) -> str:
    argv = [str(helm), "template", "runlane", "deploy/helm", "--values", "-", *options]
    result = subprocess.run(argv, cwd=ROOT, input=yaml.safe_dump(values), capture_output=True, text=True)
    if result.returncode:
        raise ValueError(result.stderr)
    return result.stdout


@pytest.fixture
def pods(helm: Path) -> dict[str, Any]:
    specs = [each.get("spec", {}) for each in yaml.safe_load_all(render(helm, FULL))]
    found = [spec["template"]["spec"] for spec in specs if "template" in spec]
    return {pod["containers"][0]["name"]: pod for pod in found}


def list_secrets(pod: dict[str, Any]) -> set[str]:
    (secret,) = (volume["secret"] for volume in pod["volumes"] if "secret" in volume)
    return {item["path"].removeprefix("runlane_") for item in secret["items"]}


@pytest.mark.parametrize("values", [MINIMAL, FULL])
def test_chart_matches_the_schemas(helm: Path, values: dict[str, object]) -> None:
    from kubernetes_validate import ValidationError, validate  # type: ignore[import-untyped]

    resources = list(yaml.safe_load_all(render(helm, values)))
    for resource in resources:
        validate(resource, "1.35", strict=True)

    kinds = {"Deployment", "Service", "NetworkPolicy", "Job", *(["Ingress"] if "ingress" in values else [])}
    assert {resource["kind"] for resource in resources} == kinds | set(ACCESS_KINDS)
    resources[0]["spec"]["misspelt"] = True
    with pytest.raises(ValidationError):
        validate(resources[0], "1.35", strict=True)


@pytest.mark.parametrize("missing", MINIMAL)
def test_chart_names_a_missing_value(helm: Path, missing: str) -> None:
    with pytest.raises(ValueError, match=f"Set {missing}"):
        render(helm, {name: value for name, value in MINIMAL.items() if name != missing})


@contextmanager
def serve_cluster(*objects: dict[str, Any]) -> Iterator[list[str]]:
    """Serve as much of Kubernetes' API as the chart's `lookup` needs, and yield Helm's options for it."""
    groups = {"v1": "/api/v1", "apps/v1": "/apis/apps/v1", "batch/v1": "/apis/batch/v1"}
    groups["networking.k8s.io/v1"] = "/apis/networking.k8s.io/v1"
    groups["rbac.authorization.k8s.io/v1"] = "/apis/rbac.authorization.k8s.io/v1"
    kinds = {"v1": ["Secret", "Service", "ServiceAccount"], "apps/v1": ["Deployment"], "batch/v1": ["Job"]}
    kinds["rbac.authorization.k8s.io/v1"] = ["Role", "RoleBinding"]
    pages: dict[str, object] = {
        "/version": {"major": "1", "minor": "35", "gitVersion": "v1.35.0"},
        "/api": {"versions": ["v1"]},
        "/apis": {
            "groups": [
                {"name": each.partition("/")[0], "versions": [{"groupVersion": each, "version": "v1"}]}
                for each in groups
                if "/" in each
            ]
        },
    }
    for group, path in groups.items():
        resources = [
            {"name": f"{kind.lower()}s", "kind": kind, "namespaced": True}
            for kind in kinds.get(group, ["Ingress", "NetworkPolicy"])
        ]
        pages[path] = {"groupVersion": group, "resources": resources}
    for each in objects:
        collection = f"{groups[each['apiVersion']]}/namespaces/default/{each['kind'].lower()}s"
        pages[f"{collection}/{each['metadata']['name']}"] = each

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            page = pages.get(self.path.partition("?")[0])
            self.send_response(200 if page else 404)
            self.send_header("Content-Type", "application/json" if page else "text/plain")
            self.end_headers()
            self.wfile.write(json.dumps(page).encode())

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        Thread(target=server.serve_forever, args=[0.01]).start()
        address = f"--kube-apiserver=http://127.0.0.1:{server.server_port}"
        try:
            yield [
                address,
                "--dry-run=server",
                "--disable-openapi-validation",
                "--is-upgrade",
                "--take-ownership",
            ]
        finally:
            server.shutdown()


def build_secret(**values: str) -> dict[str, Any]:
    data = {f"runlane_{name}": b64encode(value.encode()).decode() for name, value in values.items()}
    return {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "runlane"}, "data": data}


SERVER_SECRET = build_secret(
    database_system_url="postgres://runlane_system:hunter2@pooler:6432/runlane?sslmode=require\n",
    database_direct_url="postgres://runlane_system:hunter2@db/runlane",
)


def render_in_cluster(helm: Path, values: dict[str, object], *objects: dict[str, Any]) -> dict[str, Any]:
    """Return the resources by `KIND/NAME`. Later `objects` replace earlier ones and Runlane's Secret."""
    with serve_cluster(SERVER_SECRET, *objects) as options:
        resources = yaml.safe_load_all(render(helm, MINIMAL | values, *options))
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in resources}


def read_urls(secret: dict[str, Any]) -> dict[str, str]:
    return {name: b64decode(value).decode() for name, value in secret["data"].items()}


def get_pod(resource: dict[str, Any]) -> dict[str, Any]:
    return dict(resource["spec"]["template"]["spec"])


def test_application_gets_its_own_deployment_and_changes_no_other(helm: Path) -> None:
    from kubernetes_validate import validate

    before = render_in_cluster(helm, {})
    after = render_in_cluster(helm, SHOP)

    del before["Job/runlane-upgrade"], after["Job/runlane-upgrade"]  # It is told about every process.
    assert {name: after[name] for name in before} == before
    assert after.keys() - before.keys() == {
        *("Deployment/runlane-app-shop", "NetworkPolicy/runlane-app-shop"),
        *("Secret/runlane-worker-shop", "Job/runlane-credential-shop"),
    }
    for resource in after.values():
        validate(resource, "1.35", strict=True)
    pod = get_pod(after["Deployment/runlane-app-shop"])
    (container,) = pod["containers"]
    assert (container["image"], container["args"], pod["restartPolicy"]) == ("shop:1", [], "Always")
    with pytest.raises(ValueError, match="image"):
        render(helm, MINIMAL | {"applications": {"shop": {"replicas": 1}}})


def test_application_gets_a_credential_and_no_secret_of_the_server(helm: Path) -> None:
    secrets = ("RUNLANE_LLM_API_KEY", "OTEL_EXPORTER_OTLP_HEADERS", "AWS_SECRET_ACCESS_KEY")
    env = {
        **ENV,
        **dict.fromkeys(secrets, "hunter2"),
        "HTTPS_PROXY": "http://a:hunter2@p",
        "http_proxy": "a:hunter2@p:3128",
        "RUNLANE_WORK_SLOTS": 3,
    }

    resources = render_in_cluster(helm, FULL | SHOP | {"env": env})

    pod = get_pod(resources["Deployment/runlane-app-shop"])
    (container,) = pod["containers"]
    urls = read_urls(resources["Secret/runlane-worker-shop"])
    login = re.findall(r"//(runlane_worker_app_shop:\w{48})@", urls["runlane_database_worker_url"])[0]
    assert urls == {
        "runlane_database_worker_url": f"postgresql://{login}@pooler:6432/runlane?sslmode=require",
        "runlane_database_direct_url": f"postgresql://{login}@db/runlane",
    }
    assert [each["secret"]["secretName"] for each in pod["volumes"] if "secret" in each] == [
        "runlane-worker-shop"
    ]
    assert {"name": "RUNLANE_WORK_SLOTS", "value": "3"} in container["env"]
    assert "hunter2" not in str(pod)
    assert "envFrom" not in container
    assert "serviceAccountName" not in pod


def test_password_is_kept_until_its_secret_is_deleted(helm: Path) -> None:
    names = ("Secret/runlane-worker-shop", "Deployment/runlane-app-shop")
    first = render_in_cluster(helm, SHOP)

    kept = render_in_cluster(helm, SHOP, *(first[name] for name in names))
    rotated = render_in_cluster(helm, SHOP, first[names[1]])

    assert kept == first
    assert {name for name in first if rotated[name] != first[name]} == set(names)


def test_credentials_follow_the_migration_and_name_their_workspaces(helm: Path) -> None:
    production = {"image": "shop:1", "credential": "production", "workspaces": ["eu", "us"]}
    applications = {"v1": production, "v2": production, "a" * 50: {"image": "shop:1", "allWorkspaces": True}}

    resources = render_in_cluster(helm, {"applications": applications})

    jobs = {name: each for name, each in resources.items() if name.startswith("Job/runlane-credential")}
    assert sorted(get_pod(each)["containers"][0]["args"][3:] for each in jobs.values()) == [
        ["--all-workspaces"],
        ["--workspace=eu", "--workspace=us"],
    ]
    assert all(list_secrets(get_pod(job)) == {"database_url", "database_system_url"} for job in jobs.values())
    assert max(len(each["metadata"]["name"]) for each in jobs.values()) == 63
    assert {each["metadata"]["annotations"]["helm.sh/hook-weight"] for each in jobs.values()} == {"2"}
    long_url = read_urls(resources[f"Secret/runlane-worker-{'a' * 50}"])["runlane_database_worker_url"]
    assert re.match(r"postgresql://runlane_worker_\w{40}:", long_url)


def test_own_secret_needs_no_cluster(helm: Path) -> None:
    values = MINIMAL | {"applications": {"shop": {"image": "shop:1", "secretName": "ours"}}}

    job = list_specs(helm, values, "Job")["runlane-credential-shop"]["template"]["spec"]

    assert job["containers"][0]["env"][-1]["valueFrom"]["secretKeyRef"]["name"] == "ours"
    assert "kind: Secret" not in render(helm, values)
    with pytest.raises(ValueError, match=r"Set applications\.shop\.secretName"):
        render(helm, MINIMAL | SHOP)


def test_no_url_is_derived_from_one_with_a_password_among_its_parameters(helm: Path) -> None:
    secret = build_secret(database_system_url="postgres://db/runlane?user=runlane_system&password=hunter2")

    with pytest.raises(ValueError, match="credentials among its parameters"):
        render_in_cluster(helm, SHOP, secret)


def test_upgrade_hook_comes_first_and_is_told_the_new_values(helm: Path) -> None:
    applications = {
        "shop": {"image": "shop:2", "workspaces": ["eu"]},
        "old": {"image": "shop:1", "replicas": 0, "allWorkspaces": True},
    }

    resources = render_in_cluster(helm, {"applications": applications, "upgrade": {"backup": "stop"}})

    (container,) = get_pod(resources["Job/runlane-upgrade"])["containers"]
    plan = kubernetes_upgrade.Plan.model_validate_json(*container["args"])
    assert container["command"][-1] == kubernetes_upgrade.__name__
    assert (plan.release, plan.backup, plan.processes["api"].replicas) == ("runlane", "stop", 1)
    assert plan.processes["app-shop"] == Process(image="shop:2", replicas=1, workspaces=("eu",))
    assert plan.processes["app-old"] == Process(image="shop:1", replicas=0, all_workspaces=True)
    assert {"name": "RUNLANE_S3_ENDPOINT", "value": ""} in container["env"]
    order = (
        "RoleBinding/runlane-upgrade",
        "Job/runlane-upgrade",
        "Job/runlane-migrate",
        "Job/runlane-credential-shop",
    )
    weights = [
        int(resources[name]["metadata"]["annotations"].get("helm.sh/hook-weight", 0)) for name in order
    ]
    assert weights == sorted(set(weights))


def test_only_the_upgrade_hook_reaches_kubernetes_and_only_to_scale(helm: Path, pods: dict[str, Any]) -> None:
    resources = render_in_cluster(helm, {})

    rules = resources["Role/runlane-upgrade"]["rules"]

    assert [name for name, pod in pods.items() if pod["automountServiceAccountToken"]] == ["upgrade"]
    assert pods["upgrade"]["serviceAccountName"] == "runlane-upgrade"
    assert {(*rule["verbs"], *rule["resources"]) for rule in rules} == {
        ("list", "pods"),
        ("list", "deployments"),
        ("patch", "deployments/scale"),
    }
    for kind in ACCESS_KINDS:
        policy = resources[f"{kind}/runlane-upgrade"]["metadata"]["annotations"]["helm.sh/hook-delete-policy"]
        assert {"hook-succeeded", "hook-failed"} < set(policy.split(","))


@pytest.mark.parametrize(
    ("application", "message"),
    [
        ({"workspaces": ["a"], "allWorkspaces": True}, "either workspaces or allWorkspaces"),
        ({"workspaces": ["a"], "credential": "other"}, "need the same workspaces"),
        ({"secrets": ["secret_keys"]}, "Remove applications.shop.secrets"),
        ({"secretName": "runlane"}, "a Secret of its own"),
    ],
)
def test_chart_refuses_an_unclear_credential(
    helm: Path, application: dict[str, object], message: str
) -> None:
    applications = {"other": {"image": "other:1"}, "shop": {"image": "shop:1", **application}}

    with pytest.raises(ValueError, match=message):
        render_in_cluster(helm, {"applications": applications})


def test_runlanes_own_worker_takes_no_application(helm: Path) -> None:
    with pytest.raises(ValueError, match="an entry under applications"):
        render(helm, MINIMAL | {"processes": {"queue": {"env": {"RUNLANE_WORK_APPS": "shop"}}}})


def test_application_reaches_no_private_server_but_postgresql_and_the_api(helm: Path) -> None:
    own = {"ports": [{"port": 8080}]}
    resources = render_in_cluster(
        helm, FULL | {"applications": {"shop": {"image": "shop:1", "egress": [own]}}}
    )

    rules = resources["NetworkPolicy/runlane-app-shop"]["spec"]["egress"]

    [[public]] = [rule["to"] for rule in rules if "ports" not in rule]
    assert {each["port"] for rule in rules for each in rule.get("ports", ())} == {53, 5432, 6432, 8080, 8300}
    assert {"10.0.0.0/8", "169.254.0.0/16"} <= set(public["ipBlock"]["except"])


def test_each_process_gets_usable_settings(pods: dict[str, Any], tmp_path: Path) -> None:
    fields = {variable(name): name for name in Settings.model_fields}
    samples = {"database": "postgresql://user@db/runlane", "redis": "redis://redis"}
    for process, required in REQUIRED_SETTINGS.items():
        env = {each["name"]: each["value"] for each in pods[process]["containers"][0]["env"]}
        del env["RUNLANE_SECRETS_DIR"], env["RUNLANE_CA_FILE"]
        values = {fields[name]: value for name, value in env.items()}
        values |= {name: samples.get(name.split("_")[0], "s" * 32) for name in list_secrets(pods[process])}
        settings = Settings.model_validate(values | {"state_dir": tmp_path})

        check_values(settings, required)
        assert (
            (settings.llm_daily_tokens == 5_000_000)
            == (settings.template_update_hours == 0)
            == (process != "scan")
        )


def test_every_secret_is_mounted_but_scan_workers_get_only_their_own(pods: dict[str, Any]) -> None:
    secrets = {name for name, field in Settings.model_fields.items() if field.annotation is SecretStr}

    assert secrets.difference(*map(list_secrets, pods.values())) == {"worker_invitation"}
    assert list_secrets(pods["scan"]) == {"worker_enrollment_key"}
    assert "serviceAccountName" not in pods["scan"]
    assert [name for name, pod in pods.items() if "database_url" in list_secrets(pod)] == [
        "migrate",
        "upgrade",
    ]


def test_scan_pods_have_their_own_image_nodes_and_environment(pods: dict[str, Any]) -> None:
    for name, pod in pods.items():
        [container], is_scan = pod["containers"], name == "scan"
        assert container["image"] == f"r.test/a/runlane{'-scanner' * is_scan}:0.5.0"
        assert pod["nodeSelector"] == ({"pool": "scan"} if is_scan else {"trusted": "yes"})
        assert ("tolerations" in pod) == ("envFrom" in container) == (not is_scan)
        assert pod["securityContext"]["runAsNonRoot"]


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"host": "https://r.test"}, "https://r.test"),
        ({"upgrade": {"backup": "yes"}}, "point-in-time"),
        ({"feeds": {"enable": True}}, "'enable'"),
        ({"networkPolicy": {"scan": {"network": []}}}, "'network'"),
        ({"processes": {"scanner": {"replicas": 1}}}, "'scanner'"),
    ],
)
def test_chart_names_a_misspelt_value(helm: Path, values: dict[str, object], named: str) -> None:
    with pytest.raises(ValueError, match=named):
        render(helm, MINIMAL | values)


def test_numeric_tag_is_kept(helm: Path) -> None:
    assert 'runlane:20261231"' in render(helm, MINIMAL | {"image": {"registry": "r.test", "tag": 20261231}})


def list_specs(helm: Path, values: dict[str, object], kind: str) -> dict[str, Any]:
    resources = yaml.safe_load_all(render(helm, values))
    return {each["metadata"]["name"]: each["spec"] for each in resources if each["kind"] == kind}


def test_only_authenticated_ports_accept_connections(helm: Path) -> None:
    policies = list_specs(helm, FULL, "NetworkPolicy")

    for name, deployment in list_specs(helm, FULL, "Deployment").items():
        port = {"runlane-api": 8300, "runlane-gateway": 7243}.get(name)
        assert policies[name]["podSelector"] == deployment["selector"]
        assert policies[name]["ingress"] == ([{"ports": [{"port": port}]}] if port else [])


def test_scan_pods_reach_only_public_and_named_networks(helm: Path) -> None:
    policy = list_specs(helm, FULL, "NetworkPolicy")["runlane-scan"]
    blocks = [peer["ipBlock"] for rule in policy["egress"] if "ports" not in rule for peer in rule["to"]]

    def is_allowed(text: str) -> bool:
        address = ip_address(text)
        return any(
            address in ip_network(block["cidr"])
            and not any(address in ip_network(each) for each in block.get("except", ()))
            for block in blocks
        )

    allowed = ["52.2.0.1", "10.7.0.1"]
    denied = ["10.96.0.1", "172.31.0.1", "100.64.0.1", "169.254.169.254", "52.1.0.1", "2600::1", "fd00::1"]
    assert "Egress" in policy["policyTypes"]
    assert list(filter(is_allowed, allowed + denied)) == allowed
    assert {each["port"] for rule in policy["egress"] for each in rule.get("ports", ())} == {53, 7243, 8300}


@pytest.mark.parametrize("s3", [None, {}, {"ports": [{"port": 9000}]}, "10.0.0.1"])
def test_scan_pods_need_a_way_to_the_object_store(helm: Path, s3: object) -> None:
    with pytest.raises(ValueError, match=r"Set networkPolicy\.scan\.s3"):
        render(helm, FULL | {"networkPolicy": {"scan": {"s3": s3}}})


@pytest.mark.parametrize(("grpc_host", "kind"), [("", "HTTPRoute"), ("grpc.test", "GRPCRoute")])
def test_gateway_is_routed_at_the_address_that_workers_get(helm: Path, grpc_host: str, kind: str) -> None:
    values = MINIMAL | {"routes": {"parentRefs": [{"name": "public"}], "grpcHost": grpc_host}}

    route = list_specs(helm, values, kind)["runlane"]

    assert route["rules"][-1]["backendRefs"] == [{"name": "runlane-gateway", "port": 7243}]
    assert f'GATEWAY_PUBLIC_ADDRESS, value: "https://{route["hostnames"][0]}"' in render(helm, values)


async def test_actionlint_accepts_the_release_workflow() -> None:
    """And the other hosted workflows."""
    await require_conda_servers(LINTERS)
    folder = conda.prefix(LINTERS, os.environ) / "bin"
    workflows = [".github/workflows/release.yml", ".github/workflows/test.yml"]
    argv = [f"{folder}/actionlint", f"-shellcheck={folder}/shellcheck", *workflows]

    assert await (await asyncio.create_subprocess_exec(*argv, cwd=ROOT)).wait() == 0


def test_systemd_accepts_the_worker_unit(tmp_path: Path) -> None:
    unit = tmp_path / "runlane-worker.service"
    unit.write_text(
        (ROOT / "deploy/remote-worker" / unit.name).read_text().replace("/opt/runlane", sys.prefix)
    )
    argv = [require_program("systemd-analyze"), "verify", str(unit)]

    result = subprocess.run(argv, capture_output=True, text=True)

    assert (result.returncode, unit.name in result.stderr) == (0, False), result.stderr
