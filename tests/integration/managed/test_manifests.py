"""The Helm chart, the release workflow and the systemd unit, checked with their own tools."""

import asyncio
import os
import subprocess
import sys
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
import yaml
from pydantic import SecretStr

from runlane.cli.commands.processes import REQUIRED_SETTINGS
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


def render(helm: Path, values: dict[str, object]) -> str:
    argv = [str(helm), "template", "runlane", "deploy/helm", "--values", "-"]
    result = subprocess.run(argv, cwd=ROOT, input=yaml.safe_dump(values), capture_output=True, text=True)
    if result.returncode:
        raise ValueError(result.stderr)
    return result.stdout


@pytest.fixture
def pods(helm: Path) -> dict[str, Any]:
    specs = [each["spec"] for each in yaml.safe_load_all(render(helm, FULL))]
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
    assert {resource["kind"] for resource in resources} == kinds
    resources[0]["spec"]["misspelt"] = True
    with pytest.raises(ValidationError):
        validate(resources[0], "1.35", strict=True)


@pytest.mark.parametrize("missing", MINIMAL)
def test_chart_names_a_missing_value(helm: Path, missing: str) -> None:
    with pytest.raises(ValueError, match=f"Set {missing}"):
        render(helm, {name: value for name, value in MINIMAL.items() if name != missing})


def test_application_gets_its_own_deployment_and_changes_no_other(helm: Path) -> None:
    from kubernetes_validate import validate

    before = list(yaml.safe_load_all(render(helm, MINIMAL)))
    after = list(yaml.safe_load_all(render(helm, MINIMAL | {"applications": {"shop": {"image": "shop:1"}}})))

    added = {each["kind"]: each for each in after if each not in before}
    assert [each for each in before if each not in after] == []
    assert added.keys() == {"Deployment", "NetworkPolicy"}
    validate(added["Deployment"], "1.35", strict=True)
    pod = added["Deployment"]["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    assert (container["image"], container["args"], pod["restartPolicy"]) == ("shop:1", [], "Always")
    assert list_secrets(pod) >= set(REQUIRED_SETTINGS["queue"])
    with pytest.raises(ValueError, match="image"):
        render(helm, MINIMAL | {"applications": {"shop": {"replicas": 1}}})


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
    assert [name for name, pod in pods.items() if "database_url" in list_secrets(pod)] == ["migrate"]


def test_scan_pods_have_their_own_image_nodes_and_environment(pods: dict[str, Any]) -> None:
    for name, pod in pods.items():
        [container], is_scan = pod["containers"], name == "scan"
        assert container["image"] == f"r.test/a/runlane{'-scanner' * is_scan}:0.3.0"
        assert pod["nodeSelector"] == ({"pool": "scan"} if is_scan else {"trusted": "yes"})
        assert ("tolerations" in pod) == ("envFrom" in container) == (not is_scan)
        assert pod["securityContext"]["runAsNonRoot"]


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"host": "https://r.test"}, "https://r.test"),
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
