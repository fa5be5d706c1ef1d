"""The Helm chart and the systemd unit, checked with their own tools."""

import os
import subprocess
import sys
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
ENV = {"RUNLANE_TEMPORAL_ADDRESS": "temporal:7233", "RUNLANE_S3_ENDPOINT": "https://s3.test"}
MINIMAL: dict[str, object] = {"image": "runlane:1", "host": "runlane.test", "env": ENV}
FULL = MINIMAL | {
    "env": {**ENV, "RUNLANE_LLM_DAILY_TOKENS": 5_000_000, "RUNLANE_TEMPORAL_TLS": False},
    "scannerImage": "runlane-scanner:1",
    "caConfigMap": "authority",
    "s3ServiceAccount": "storage",
    "processes": {
        "scan": {"replicas": 2},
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

    assert {resource["kind"] for resource in resources} == {"Deployment", "Service", "Ingress", "Job"}
    resources[0]["spec"]["misspelt"] = True
    with pytest.raises(ValidationError):
        validate(resources[0], "1.35", strict=True)


@pytest.mark.parametrize("missing", MINIMAL)
def test_chart_names_a_missing_value(helm: Path, missing: str) -> None:
    with pytest.raises(ValueError, match=f"Set {missing}"):
        render(helm, {name: value for name, value in MINIMAL.items() if name != missing})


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
            == (settings.temporal_tls is False)
            == (process != "scan")
        )


def test_every_secret_is_mounted_but_scan_workers_get_only_their_own(pods: dict[str, Any]) -> None:
    secrets = {name for name, field in Settings.model_fields.items() if field.annotation is SecretStr}

    assert secrets.difference(*map(list_secrets, pods.values())) == {"worker_invitation"}
    assert list_secrets(pods["scan"]) == {"worker_enrollment_key"}
    assert "serviceAccountName" not in pods["scan"]
    assert [name for name, pod in pods.items() if "database_url" in list_secrets(pod)] == ["migrate"]


def test_systemd_accepts_the_worker_unit(tmp_path: Path) -> None:
    unit = tmp_path / "runlane-worker.service"
    unit.write_text(
        (ROOT / "deploy/remote-worker" / unit.name).read_text().replace("/opt/runlane", sys.prefix)
    )
    argv = [require_program("systemd-analyze"), "verify", str(unit)]

    result = subprocess.run(argv, capture_output=True, text=True)

    assert (result.returncode, unit.name in result.stderr) == (0, False), result.stderr
