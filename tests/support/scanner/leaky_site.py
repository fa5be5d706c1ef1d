"""A real nginx that has been scanned and has a finding to retest."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from uuid import UUID

from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.cli import Terminal
from tests.support.ports import free_port
from tests.support.scanner.worker_harness import WorkerHarness
from tests.support.servers.nginx import Nginx, run_nginx

HOST = "127.0.0.1"
LEAK = r'location = /app/.env { return 200 "APP_ENV=production\nDB_PASSWORD=hunter2\n"; }'
PAGES = "default_type text/plain; location ~ ^/(app/)?$ { return 200 Hello; }"


@dataclass
class Site:
    terminal: Terminal
    nginx: Nginx
    port: int
    finding_id: str = ""

    def serve(self, rules: str) -> None:
        self.nginx.restart(f"server {{ listen {HOST}:{self.port}; {PAGES} {rules} }}")

    async def run(self, command: str) -> Any:
        result = await self.terminal.run(*command.split(), "--json")
        assert result.out, result.err
        return result.json | {"code": result.code}

    async def retest(self) -> tuple[str, int, str]:
        """Return the result, the exit code and the finding's status."""
        retest = await self.run(f"finding retest {self.finding_id} --timeout 120")
        return retest["result"], retest["code"], (await self.run(f"finding show {self.finding_id}"))["status"]


@asynccontextmanager
async def open_site(full_deployment: WorkerHarness, tmp_path: Path) -> AsyncIterator[Site]:
    """A scanned range in which one host serves an environment file."""
    settings = full_deployment.settings
    permissions = [
        each for each in Permission if each.startswith(("runs", "targets", "inventory", "policies"))
    ]
    async with full_deployment.pool.acquire() as conn:
        request = NewKey("tester", full_deployment.workspace_id, permissions)
        key = await create_key(conn, request, settings.key_pepper.get_secret_value().encode())
    with run_nginx(tmp_path / "nginx", "") as nginx:
        site = Site(Terminal(settings.api_url, key.plaintext, tmp_path, settings), nginx, free_port())
        site.serve(LEAK)
        (tmp_path / "scan.yaml").write_text(f"""
name: web
jobs:
  ports: {{run: portprobe, config: {{ports: "{site.port}"}}}}
  http: {{run: webprobe, needs: [ports]}}
  checks: {{run: webcheck, needs: [http], config: {{start_urls: ["http://{HOST}:{site.port}/app/"]}}}}
""")
        async with full_deployment.scan_worker():
            await site.run("target create 127.0.0.0/30")
            started = await site.run("run start 127.0.0.0/30 -d @scan.yaml")
            await full_deployment.wait_for_run(UUID(started["run_id"]))
            findings = (await site.run("finding list"))["items"]
            [site.finding_id] = [row["id"] for row in findings if row["location"].endswith(".env")]
            yield site
