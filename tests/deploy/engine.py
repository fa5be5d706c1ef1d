"""A Docker engine in a network namespace of its own, so that its bridges and ports stay off the host."""

import fcntl
import os
import subprocess
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.servers.go_builds import CACHE

FOLDER = CACHE / "runlane-deploy"
"""Keeps Compose, the images and the build cache between runs."""
SLIRP_DNS = "10.0.2.3"


@dataclass(frozen=True)
class Engine:
    pid: int
    env: dict[str, str]

    def attempt(
        self, *argv: str | Path, cwd: Path | None = None, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on the engine's host, that is, in its network namespace."""
        command = ["nsenter", f"--target={self.pid}", "--net", *map(str, argv)]
        return subprocess.run(command, cwd=cwd, env=self.env, input=stdin, capture_output=True, text=True)

    def run(self, *argv: str | Path, cwd: Path | None = None, stdin: str = "") -> str:
        """Return the output of a command that must succeed."""
        result = self.attempt(*argv, cwd=cwd, stdin=stdin)
        assert result.returncode == 0, f"{argv}\n{result.stdout[-8000:]}\n{result.stderr[-8000:]}"
        return result.stdout.strip()

    @contextmanager
    def serve(self, log: Path, *argv: str | Path) -> Iterator[None]:
        """Run a server on the engine's host, in the folder of its log."""
        command = ["nsenter", f"--target={self.pid}", "--net", "setpriv", "--pdeathsig=KILL", *map(str, argv)]
        with (
            log.open("w") as output,
            subprocess.Popen(command, cwd=log.parent, env=self.env, stdout=output, stderr=output) as process,
        ):
            try:
                yield
            finally:
                process.kill()

    def disconnect(self) -> None:
        """Cut the host off from the outside."""
        self.run("ip", "link", "set", "tap0", "down")
        assert not self.run("ip", "route", "show", "default")

    def install(self, *packages: str) -> None:
        """Put programs from conda-forge on the host's PATH."""
        prefix = FOLDER / f"tools-{zlib.crc32(repr(packages).encode())}"
        if not (prefix / "bin").exists():
            conda_install(prefix, *packages)
        self.env["PATH"] = f"{prefix}/bin:{self.env['PATH']}"

    def has_image(self, name: str) -> bool:
        return bool(self.run("docker", "images", "--quiet", name))

    def clear(self) -> None:
        """Remove everything but the images."""
        for kind, *options in (("container", "--all"), ("volume",)):
            if ids := self.run("docker", kind, "ls", "--quiet", *options).split():
                self.run("docker", kind, "rm", "--force", *ids)
        self.run("docker", "network", "prune", "--force")


def wait_until(condition: Callable[[], object], timeout_s: float = 300) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, f"The condition did not hold within {timeout_s} s."
        time.sleep(1)


def conda_install(prefix: Path, *arguments: str) -> None:
    command = ["micromamba", "create", "-qy", "--override-channels", "--channel=conda-forge"]
    subprocess.run([*command, f"--prefix={prefix}", *arguments], check=True)


@contextmanager
def open_engine(folder: Path = FOLDER) -> Iterator[Engine]:
    """Run an engine with the images in `folder`. Only image builds can reach the outside."""
    _install_compose()
    log = folder / "dockerd.log"
    with ExitStack() as stack:
        fcntl.flock(stack.enter_context((folder / "lock").open("w")), fcntl.LOCK_EX)
        run = stack.enter_context(TemporaryDirectory(prefix="runlane-", dir="/run"))
        output = stack.enter_context(log.open("w"))
        env = {
            "PATH": f"{os.environ['PATH']}:/usr/sbin",
            "HOME": run,
            "DOCKER_HOST": f"unix://{run}/socket",
            "DOCKER_CONFIG": str(FOLDER),
            "PIP_INDEX_URL": os.environ.get("PIP_INDEX_URL", ""),
        }

        def start(*argv: str) -> subprocess.Popen[bytes]:
            command = ["setpriv", "--pdeathsig=TERM", *argv]
            process = stack.enter_context(subprocess.Popen(command, env=env, stdout=output, stderr=output))
            stack.callback(process.terminate)
            return process

        Path(run, "daemon.json").write_text("{}")
        Path(run, "resolv.conf").write_text(f"nameserver {SLIRP_DNS}\n")
        daemon = start(
            *("unshare", "--net", "--mount", "sh", "-c", 'mount --bind "$0" /etc/resolv.conf && exec "$@"'),
            *(f"{run}/resolv.conf", "dockerd", f"--config-file={run}/daemon.json", f"--pidfile={run}/pid"),
            *(f"--host={env['DOCKER_HOST']}", f"--data-root={folder}/data", f"--exec-root={run}/exec"),
            "--containerd-namespace=runlane-deploy",
            # In the default parent, all containers together get the CPU share of one process on a busy host.
            *("--exec-opt=native.cgroupdriver=cgroupfs", "--cgroup-parent=/"),
        )
        engine = Engine(daemon.pid, env)
        wait_until(lambda: daemon.poll() is not None or engine.attempt("docker", "ps").returncode == 0)
        assert daemon.poll() is None, f"Docker cannot run on this machine:\n{log.read_text()[-2000:]}"
        engine.clear()
        stack.callback(engine.clear)
        engine.run("iptables", "-I", "DOCKER-USER", "!", "-i", "docker0", "-o", "tap0", "-j", "DROP")
        uplink = start("slirp4netns", "--configure", str(daemon.pid), "tap0")
        wait_until(lambda: uplink.poll() is not None or engine.run("ip", "route", "show", "default"))
        assert uplink.poll() is None, f"slirp4netns cannot run on this machine:\n{log.read_text()[-500:]}"
        yield engine


def _install_compose() -> None:
    plugin = FOLDER / "cli-plugins" / "docker-compose"
    if not plugin.exists():
        plugin.parent.mkdir(parents=True, exist_ok=True)
        conda_install(FOLDER / "compose", "docker-compose=2")
        plugin.symlink_to(next((FOLDER / "compose").rglob("docker-compose")))
