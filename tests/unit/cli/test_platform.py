"""The environment of a local installation's processes."""

from runlane.cli.platform import SERVER_ONLY_VARIABLES


def test_local_scan_worker_inherits_no_server_credentials() -> None:
    credentials = "DATABASE_URL DATABASE_DIRECT_URL REDIS_URL TEMPORAL_API_KEY TEMPORAL_TLS_KEY_FILE"
    secrets = "S3_SECRET_KEY KEY_PEPPER SECRET_KEYS OIDC_CLIENT_SECRET LLM_API_KEY"

    assert {f"RUNLANE_{name}" for name in f"{credentials} {secrets}".split()} <= set(SERVER_ONLY_VARIABLES)
