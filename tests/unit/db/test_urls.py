"""Translation of libpq URLs."""

from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from runlane.db.urls import parse_url

BASE = "postgres://user:hunter2@db.test:5432/runlane"


def parameters(query: str) -> dict[str, str]:
    parsed = parse_qs(urlsplit(parse_url(f"{BASE}?{query}").dsn).query)
    return {name: value for name, (value,) in parsed.items()}


@pytest.mark.parametrize(
    "url",
    [
        BASE,
        "postgresql://u:p%40ss@[::1]:5432,standby.test/db?target_session_attrs=primary",
        "postgresql:///runlane?host=%2Frun%2Fpostgresql",
        "postgresql://%2Frun%2Fpostgresql/runlane",
    ],
)
def test_supported_urls_are_unchanged(url: str) -> None:
    assert parse_url(url).dsn == url


def test_client_parameters_are_not_sent_to_the_server() -> None:
    query = "connect_timeout=7&keepalives=1&channel_binding=prefer&password=a+b"

    assert parameters(query) == {"password": "a+b"}
    assert parse_url(f"{BASE}?{query}").connect_timeout_s == 7


def test_root_certificates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    private, system, own = (tmp_path / name for name in ("private", "system", "own"))
    for path in (private, system, own):
        path.touch()
    monkeypatch.setenv("RUNLANE_CA_FILE", str(private))
    monkeypatch.setenv("SSL_CERT_FILE", str(system))

    assert parameters("sslmode=require") == {"sslmode": "require"}
    assert parameters("sslmode=verify-full")["sslrootcert"] == str(private)
    assert parameters(f"sslmode=verify-ca&sslrootcert={own}")["sslrootcert"] == str(own)
    assert parameters("sslrootcert=system") == {"sslmode": "verify-full", "sslrootcert": str(system)}


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("", "not a PostgreSQL URL"),
        ("host=db password=hunter2", "not a PostgreSQL URL"),
        ("postgresql+asyncpg://user:hunter2@db/x", "not a PostgreSQL URL"),
        ("postgres://user:hunter2@db:port/x", "percent-encode"),
        ("postgres://user:hunter2@db:70000/x", "percent-encode"),
        ("postgres://user:hunter2/x@db/x", "percent-encode"),
        ("postgres://user:x@hunter2@db/x", "percent-encode"),
        ("postgres://user:hunter2#@db/x", "percent-encode"),
        ("postgres://user:12?hunter2@db/x", "is not supported"),
        (f"{BASE}?sslmode=on", "sslmode=on is not supported. Use one of: disable"),
        (f"{BASE}?ssl_mode=require", "'ssl_mode' is not supported"),
        (f"{BASE}?ssl", "'ssl' is not supported"),
        (f"{BASE}?channel_binding=require", "channel_binding=require is not supported"),
        (f"{BASE}?connect_timeout=soon", "whole number"),
        (f"{BASE}?sslrootcert=/missing.pem", "sslrootcert=/missing.pem is not a readable file"),
        (f"{BASE}?sslmode=require&sslrootcert=system", "too weak"),
        (f"{BASE}?sslmode=verify-full", "Set RUNLANE_CA_FILE"),
    ],
)
def test_invalid_url_is_explained_without_its_password(
    url: str, message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))

    with pytest.raises(ValueError, match=message) as raised:
        parse_url(url)

    assert "hunter2" not in str(raised.value)
