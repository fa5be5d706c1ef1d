"""A real Gitea on loopback, as installed by `.ci/install-check-servers`."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from uuid import uuid4

import httpx2
import pytest

from benchmarks.scan.hosts import CACHE
from tests.support.bus.receivers import Received, Reply
from tests.support.ports import free_port
from tests.support.servers.daemons import run_daemon
from tests.support.waiting import WAIT_S, until

_CONFIG = """
WORK_PATH = {folder}
I_AM_BEING_UNSAFE_RUNNING_AS_ROOT = true
[server]
HTTP_ADDR = 127.0.0.1
HTTP_PORT = {port}
ROOT_URL = {url}
DISABLE_SSH = true
OFFLINE_MODE = true
[api]
MAX_RESPONSE_ITEMS = 2
[database]
DB_TYPE = sqlite3
SQLITE_TIMEOUT = 30000
[git]
PATH = {programs}/git
[indexer]
ISSUE_INDEXER_TYPE = db
[cron]
ENABLED = false
[security]
INSTALL_LOCK = true
[log]
LEVEL = error
"""


@dataclass
class Gitea:
    url: str
    token: str
    """A token that may only write issues."""
    owner_token: str
    http: httpx2.Client

    def call(self, method: str, path: str, **body: object) -> Any:
        headers = {"Authorization": f"token {self.owner_token}"}
        response = self.http.request(method, f"/api/v1{path}", json=body or None, headers=headers)
        assert response.is_success, response.text
        return response.content and response.json()

    def add_repository(self) -> Repository:
        return Repository(self, self.call("POST", "/user/repos", name=uuid4().hex[:8])["full_name"])


@dataclass
class Repository:
    """A repository's issues as its users see them, with the same methods as `FakeTracker`."""

    server: Gitea
    name: str

    def respond(self, request: Received) -> Reply:
        response = self.server.http.request(
            request.method, request.target, content=request.body, headers=dict(request.headers)
        )
        return Reply(response.status_code, response.content, {"Link": response.headers.get("link", "")})

    def _call(self, method: str, path: str, **body: object) -> Any:
        return self.server.call(method, f"/repos/{self.name}/issues{path}", **body)

    def add(self) -> None:
        self._call("POST", "", title="Unrelated")

    async def close(self, number: int = 1) -> None:
        # Gitea's times are whole seconds, and a person does not close an issue twice in one.
        changed_at = datetime.fromisoformat(self._call("GET", f"/{number}")["updated_at"])
        await until(lambda: datetime.now(UTC) > changed_at + timedelta(seconds=1))
        self._call("PATCH", f"/{number}", state="closed")
        assert datetime.fromisoformat(self._call("GET", f"/{number}")["updated_at"]) > changed_at

    def delete(self, number: int = 1) -> None:
        self._call("DELETE", f"/{number}")

    def read(self, number: int = 1) -> tuple[bool, list[str]]:
        comments = [each["body"] for each in self._call("GET", f"/{number}/comments")]
        return self._call("GET", f"/{number}")["state"] == "open", comments


@contextmanager
def run_gitea(folder: Path) -> Iterator[Gitea]:
    """Run a server with one user. Skip the test if Gitea is not installed."""
    programs, port = CACHE / "gitea/bin", free_port()
    if not (programs / "gitea").exists():
        pytest.skip("Gitea is not installed.")
    url = f"http://127.0.0.1:{port}"
    (folder / "app.ini").write_text(_CONFIG.format(folder=folder, port=port, url=url, programs=programs))
    gitea = [str(programs / "gitea"), "--config", str(folder / "app.ini")]
    subprocess.run([*gitea, "migrate"], check=True, capture_output=True)
    user = [
        "--username",
        "ops",
        "--email",
        "ops@lab.test",
        "--random-password",
        "--must-change-password=false",
    ]
    created = subprocess.check_output([*gitea, "admin", "user", "create", *user, "--access-token"], text=True)
    limited = ["--username", "ops", "--token-name", "issues", "--scopes", "write:issue"]
    token = subprocess.check_output([*gitea, "admin", "user", "generate-access-token", *limited], text=True)
    with (
        run_daemon([*gitea, "web"], folder, ("127.0.0.1", port)),
        httpx2.Client(base_url=url, timeout=WAIT_S, trust_env=False) as http,
    ):
        yield Gitea(url, token.split()[-1], created.split()[-1], http)
