"""A copy of the checkout, operated with the commands of the deployment guide."""

import json
import shutil
import subprocess
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from runlane.cli.client import Json, as_object, get_field
from tests.deploy.engine import Engine
from tests.support.paths import ROOT

HOST = "runlane.test"
URL = f"https://{HOST}"
PORTS = (5432, 6379, 7233, 7243, 8080, 8300, 8333, 9090, 9464)
"""PostgreSQL, Valkey, Temporal, the gateway, Temporal's UI, the API, S3, Prometheus and the metrics."""


@dataclass(frozen=True)
class Installation:
    engine: Engine
    folder: Path
    keys: dict[str, str] = field(default_factory=dict)
    """API keys by workspace."""

    def clone(self) -> Self:
        """Fill the folder with the checkout's files, including uncommitted changes."""
        listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard", ":!tests", ":!benchmarks"]
        for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
            if (ROOT / name).is_file():
                (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.folder / name)
        # The stand-ins know nothing of this machine's network, which may inspect TLS.
        shutil.copy("/etc/ssl/certs/ca-certificates.crt", self.folder / "deploy/files/proxy-ca.pem")
        return self

    def run(self, *argv: str | Path) -> str:
        return self.engine.run(*argv, cwd=self.folder)

    def fail(self, *argv: str | Path) -> str:
        """Return the error output of a command that must fail."""
        result = self.engine.attempt(*argv, cwd=self.folder)
        assert result.returncode != 0, result.stdout
        return result.stderr

    def compose(self, *argv: str | Path) -> str:
        return self.run("docker", "compose", *argv)

    def cli(self, *argv: str) -> str:
        return self.run("timeout", "--kill-after=10", "600", "deploy/runlane", *argv)

    def cli_in(self, workspace: str, *argv: str) -> str:
        if workspace not in self.keys:
            self.keys[workspace] = self.cli("admin", "key", "create", "test", "--workspace", workspace)
        return self.run(
            "env", f"RUNLANE_API_KEY={self.keys[workspace]}", "timeout", "600", "deploy/runlane", *argv
        )

    def call_task(self, name: str, workspace: str = "default") -> object:
        """Return the result of a task without parameters."""
        [item] = json.loads(self.cli_in(workspace, "work", "enqueue", name, "--json"))["items"]
        ended = self.cli_in(workspace, "work", "wait", item["id"], "--timeout=120", "--json")
        return json.loads(ended)["result"]

    def run_sql(self, statement: str) -> str:
        return self.compose(
            "exec", "-T", "postgres", "psql", "-qAt", "-U", "postgres", "runlane", "-c", statement
        )

    def find_secrets(self, container: str) -> set[str]:
        """Return the names of the files in deploy/secrets whose text a container holds."""
        held = self.run(
            "docker", "exec", container, "sh", "-c", "env; grep -rs '' /run/secrets /etc/runlane; true"
        )
        files = [path for path in (self.folder / "deploy/secrets").rglob("*") if path.is_file()]
        texts = {path.name: path.read_text().strip() for path in files if path.suffix not in (".env", ".pem")}
        return {name for name, text in texts.items() if text and text in held}

    def find_open_ports(self, container: str) -> set[str]:
        """Return each `SERVICE:PORT` of the installation that a container reaches, at any address."""
        template = (
            '{{$service := index .Config.Labels "com.docker.compose.service"}}'
            "{{range .NetworkSettings.Networks}}{{$service}}/{{.IPAddress}} {{end}}"
        )
        others = self.run("docker", "inspect", "--format", template, *self.compose("ps", "--quiet").split())
        script = f"""
for each in {" ".join(others.split())}; do for port in {" ".join(map(str, PORTS))}; do
    timeout 3 bash -c ": </dev/tcp/${{each#*/}}/$port" 2>/dev/null && echo "${{each%/*}}:$port" &
done; done; wait"""
        return set(self.run("docker", "exec", container, "bash", "-c", script).split())

    def configure(self, **variables: str) -> None:
        with (self.folder / ".env").open("a") as file:
            file.writelines(f"{name}={value}\n" for name, value in variables.items())

    def curl(self, *argv: str | Path) -> str:
        trust = ["--cacert", "deploy/secrets/ca.pem", "--resolve", f"{HOST}:443:127.0.0.1"]
        return self.run("curl", "-sS", "--fail-with-body", "--retry", "5", *trust, *argv)

    def request(self, path: str, *options: str | Path) -> str:
        key = json.loads((self.folder / "deploy/secrets/cli.json").read_text())["api_key"]
        return self.curl("--oauth2-bearer", key, *options, f"{URL}/v1/{path}")

    def items(self, path: str) -> list[Json]:
        return get_field(as_object(json.loads(self.request(path))), "items", list[Json])

    def online_workers(self) -> dict[str, Json]:
        return {str(row["name"]): row for row in self.items("workers") if row["status"] == "online"}

    def address(self, container: str) -> str:
        template = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}"
        return self.run("docker", "inspect", "--format", template, container)
