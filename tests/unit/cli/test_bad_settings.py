"""A bad setting stops a command with its name and a remedy, and without revealing a secret."""

from pathlib import Path

import pytest

from runlane.cli.errors import ExitCode
from tests.support.cli import run_cli

SECRET = "hunter2"
COMPLETE = {
    "RUNLANE_DATABASE_API_URL": "postgres://127.0.0.1:1/runlane",
    "RUNLANE_DATABASE_SYSTEM_URL": "postgres://127.0.0.1:1/runlane",
    "RUNLANE_TEMPORAL_ADDRESS": "127.0.0.1:1",
    "RUNLANE_S3_ENDPOINT": "http://127.0.0.1:1",
    "RUNLANE_KEY_PEPPER": "p" * 32,
}


def refusal(command: str, env: dict[str, str], folder: Path) -> str:
    result = run_cli(*command.split(), cwd=folder, env=env)
    assert result.code == ExitCode.REFUSED, result.err
    assert SECRET not in result.err
    return result.err


@pytest.mark.parametrize(
    ("name", "value", "remedy"),
    [
        ("API_PORT", "http", "('http'). Use a whole number"),
        ("API_TRUSTED_PROXIES", "proxy.test", "Use IP addresses"),
        ("API_URL", "api.test:8300", "Use a URL such as"),
        ("CA_FILE", "/missing.pem", "('/missing.pem'). Use the path of a readable file"),
        ("CA_FILE", __file__, "PEM certificates"),
        ("DATABASE_POOL_SIZE", "0", "Use at least 3"),
        ("DATABASE_API_URL", "", "is not set"),
        ("DATABASE_DIRECT_URL", f"postgres://a:{SECRET}@db/x?sslmode=yes", "Use one of: disable"),
        ("DATABASE_SYSTEM_URL", f"mysql://a:{SECRET}@db/x", "Use the form postgresql://"),
        ("DATABASE_URL", f"host=db password={SECRET}", "Use the form postgresql://"),
        ("DRAIN_TIMEOUT_S", "-1", "Seconds that a stopping worker waits"),
        ("GATEWAY_PUBLIC_ADDRESS", "gateway.test", "Use host:port"),
        ("KEY_PEPPER", SECRET, "at least 32 characters"),
        ("LLM_URL", f"https://a:{SECRET}@llm.test", "OpenAI-compatible"),
        ("LOG_LEVEL", "loud", "debug, info, warning or error"),
        ("OUTBOUND_ALLOWED_NETWORKS", "intranet", "list of CIDRs"),
        ("OUTBOUND_CA_FILE", "/missing.pem", "PEM certificates"),
        ("REDIS_URL", f"redis://:{SECRET}@redis.test:port", "Use the form redis://"),
        ("REDIS_URL", f"redis://:{SECRET}@redis.test/events", "Use the form redis://"),
        ("S3_ACCESS_KEY", SECRET, "Set both"),
        ("S3_BUCKET", "My_Bucket", "lowercase letters"),
        ("S3_BUCKET", "10.0.0.1/a", "lowercase letters"),
        ("S3_BUCKET", "runlane/../other", "a short path"),
        ("S3_ENDPOINT", f"https://a:{SECRET}@s3.test", "Use a URL"),
        ("S3_ENDPOINT", "https://s3.test/bucket", "without a path"),
        ("S3_REGION", "eu west", "us-east-1"),
        ("SECRETS_DIR", __file__, "Use a directory"),
        ("SECRET_KEYS", SECRET, "at least 32 characters"),
        ("TEMPORAL_ADDRESS", "grpc://temporal.test:7233", "Use host:port"),
        ("TEMPORAL_ADDRESS", "temporal.test:99999", "Use host:port"),
        ("TEMPORAL_API_KEY", f"{SECRET}\nmore", "one line"),
        ("TEMPORAL_TLS_CERT_FILE", "/missing.pem", "unencrypted key"),
        ("TEMPORAL_TLS_KEY_FILE", SECRET, "unencrypted key"),
        ("WORKER_TOOLSETS", "probe=many", "probe=8,nmap=2"),
    ],
)
def test_bad_value_is_named_with_a_remedy(name: str, value: str, remedy: str, tmp_path: Path) -> None:
    message = refusal("admin serve api", COMPLETE | {f"RUNLANE_{name}": value}, tmp_path)

    assert f"RUNLANE_{name}" in message
    assert remedy in message


@pytest.mark.parametrize(
    ("command", "name"),
    [
        ("admin serve gateway", "KEY_PEPPER"),
        ("admin serve lanes", "REDIS_URL"),
        ("admin serve core", "TEMPORAL_ADDRESS"),
        ("admin serve results", "S3_ENDPOINT"),
        ("worker queue", "DATABASE_SYSTEM_URL"),
        ("worker scan", "API_URL"),
        ("admin migrate", "DATABASE_URL"),
    ],
)
def test_missing_setting_is_named(command: str, name: str, tmp_path: Path) -> None:
    assert f"RUNLANE_{name} is not set" in refusal(command, {}, tmp_path)


@pytest.mark.parametrize(
    "command", ["up", "doctor", "admin migrate", "admin sweep list", "admin workspace list"]
)
def test_all_bad_values_are_reported_together(command: str, tmp_path: Path) -> None:
    message = refusal(command, {"RUNLANE_API_PORT": "0", "RUNLANE_WORK_SLOTS": "all"}, tmp_path)

    assert "RUNLANE_API_PORT" in message
    assert "RUNLANE_WORK_SLOTS" in message


def test_unusable_state_directory_is_named(tmp_path: Path) -> None:
    env = {"RUNLANE_API_URL": "http://127.0.0.1:1", "RUNLANE_STATE_DIR": f"{__file__}/state"}

    assert "RUNLANE_STATE_DIR" in refusal("worker scan", env, tmp_path)


def test_migrate_names_an_unreachable_database(tmp_path: Path) -> None:
    result = run_cli(
        "admin", "migrate", cwd=tmp_path, env={"RUNLANE_DATABASE_URL": f"postgres://a:{SECRET}@127.0.0.1:1/x"}
    )

    assert result.code == ExitCode.UNREACHABLE
    assert "Cannot reach the server in RUNLANE_DATABASE_URL" in result.err
    assert SECRET not in result.err
