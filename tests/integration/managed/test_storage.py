"""Configurable buckets, key prefixes and role credentials."""

import json
import os
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import parse_qs, urlsplit
from uuid import uuid4

import httpx2
import pytest
from pydantic import SecretStr

from runlane.clients.storage import Storage
from runlane.core import names
from runlane.core.errors import Unavailable
from runlane.settings import Settings
from tests.support.ports import free_port
from tests.support.servers.nginx import run_nginx, write_files

pytestmark = pytest.mark.integration


async def upload(storage: Storage, key: str) -> str:
    url = await storage.upload_url(key, 1)
    async with httpx2.AsyncClient(trust_env=False) as http:
        (await http.put(url, content=b"x")).raise_for_status()
    return url


async def test_installations_share_one_bucket_under_different_prefixes(settings: Settings) -> None:
    bucket = f"shared-{uuid4().hex}"
    first, second = (
        Storage(settings.model_copy(update={"s3_bucket": f"{bucket}/{prefix}"}).storage)
        for prefix in ("eu/a/", "eu/ab")
    )
    plain, whole = Storage(replace(settings.storage, shared_bucket=bucket)), Storage(settings.storage, bucket)
    assert not await first.exists()
    await first.ensure_bucket()

    await upload(first, "1")
    await first.put("2", b"x")
    await first.put("3", b"x")
    await first.screenshot_bucket().put("1", b"x")
    await second.put("1", b"other")
    await plain.put("1", b"x")
    await first.discard(["3"])

    assert [item.key for item in await first.list_page("1", 10)] == ["2"]
    assert (await first.get_size("1"), await second.keys()) == (1, ["1"])
    assert await whole.keys() == [
        "eu/a/job-results/1",
        "eu/a/job-results/2",
        "eu/a/screenshots/1",
        "eu/ab/job-results/1",
        "job-results/1",
    ]


async def test_role_credentials_sign_requests_and_are_renewed(
    settings: Settings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """nginx stands in for the ECS credentials endpoint. S3 checks signatures, but not session tokens."""

    def issue(token: str, valid_for: timedelta) -> None:
        document = {
            "AccessKeyId": settings.storage.access_key,
            "SecretAccessKey": settings.storage.secret_key,
            "Token": token,
            "Expiration": f"{datetime.now(UTC) + valid_for:%Y-%m-%dT%H:%M:%SZ}",
        }
        write_files(tmp_path, {"role": json.dumps(document)})

    async def signed_token() -> list[str]:
        return parse_qs(urlsplit(await upload(storage, key)).query)["X-Amz-Security-Token"]

    port, key = free_port(), f"role/{uuid4()}"
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_CONTAINER_CREDENTIALS_FULL_URI", f"http://127.0.0.1:{port}/role")
    keyless = settings.model_copy(update={"s3_access_key": SecretStr(""), "s3_secret_key": SecretStr("")})
    storage = Storage(keyless.storage, names.RESULTS_BUCKET)
    with pytest.raises(Unavailable, match="Give the process an AWS role"):
        await storage.get_size(key)

    with run_nginx(tmp_path, f"server {{ listen 127.0.0.1:{port}; root {tmp_path}; }}"):
        issue("first", timedelta(seconds=5))
        assert await signed_token() == ["first"]
        issue("second/+=", timedelta(hours=1))
        assert await signed_token() == ["second/+="]
        issue("third", timedelta(hours=1))
        assert await signed_token() == ["second/+="]

    assert await storage.get_size(key) == 1
    await storage.discard([key])
