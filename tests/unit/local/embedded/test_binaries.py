"""Choice, installation and version checks of the server executables, and detection of external servers.

Scripts stand in for the servers, and print what the real programs print as their version. They are packaged
for a mirror of conda-forge on loopback.
"""

import asyncio
import hashlib
import json
import os
import pty
import shutil
import sys
import tarfile
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import psutil
import pytest

from runlane.local.embedded import binaries, conda
from runlane.local.embedded.binaries import PATH_VARIABLES, Binary, Distributor
from runlane.local.embedded.errors import ServerNotFound, StackError
from runlane.local.embedded.selection import (
    DISTRIBUTOR_VARIABLE,
    predict_binary,
    select_binaries,
    uses_wheels,
)
from runlane.local.embedded.urls import is_external
from tests.support.servers.sources import WHEELS
from tests.support.waiting import WAIT_S, until

VERSIONS = {
    "postgres": "postgres (PostgreSQL) 18.6",
    "valkey-server": "Valkey server v=9.1.0 sha=30d80890:0 malloc=jemalloc-5.3.0 bits=64",
    "garage": "garage git:23647ad-modified [features: sqlite]",
    "temporal": "temporal version 0.0.0-DEV (Server 1.31.0, UI 2.49.1)",
}
PACKAGE = "linux-64/garage-2.2.0-0.tar.bz2"
CLOSED_PORT = "127.0.0.1:1"
REDIS_7 = "Redis server v=7.0.15 sha=00000000:0"


def _script(path: Path, body: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\nPATH={os.defpath}\n{body}\n")
    path.chmod(0o755)
    return path


def _programs(folder: Path, versions: dict[str, str]) -> Path:
    for name, version in {"initdb": "", "psql": "", **versions}.items():
        _script(folder / name, f"echo '{version}'")
    return folder


def _build_package(folder: Path, versions: dict[str, str]) -> bytes:
    """Return a conda package with the programs of all servers."""
    shutil.rmtree(folder, ignore_errors=True)
    programs = [f"bin/{path.name}\n" for path in _programs(folder / "bin", versions).iterdir()]
    index = {"name": "garage", "version": "2.2.0", "build": "0", "build_number": 0, "subdir": "linux-64"}
    (folder / "info").mkdir()
    (folder / "info/index.json").write_text(json.dumps(index))
    (folder / "info/files").write_text("".join(programs))
    with tarfile.open(folder / "archive", "w:bz2") as archive:
        for name in ("bin", "info"):
            archive.add(folder / name, name)
    return (folder / "archive").read_bytes()


class Mirror(BaseHTTPRequestHandler):
    server: Machine

    def do_GET(self) -> None:
        self.server.installations.append(self.path)
        package = self.server.package
        self.send_response(200)
        self.send_header("Content-Length", str(len(package)))
        self.end_headers()
        self.wfile.write(package[:100])
        if self.server.is_flowing.wait(WAIT_S):
            with suppress(ConnectionError):
                self.wfile.write(package[100:])

    def log_message(self, *_: object) -> None:
        pass


class Machine(ThreadingHTTPServer):
    """An empty PATH, cache and state folder, and a mirror that ~/.condarc names."""

    def __init__(self, root: Path) -> None:
        super().__init__(("127.0.0.1", 0), Mirror)
        self.root = root
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.messages: list[str] = []
        self.installations: list[str] = []
        """The paths of the downloads."""
        self.is_flowing = threading.Event()
        self.is_flowing.set()
        self.env = {"PATH": str(root / "bin"), "HOME": str(root), "XDG_CACHE_HOME": str(root / "cache")}
        self.configure(f"channel_alias: {self.url}")
        self.publish(VERSIONS)

    def configure(self, text: str) -> None:
        (self.root / ".condarc").write_text(text)

    def publish(self, versions: dict[str, str]) -> None:
        self.package = _build_package(self.root / "package", versions)
        pin = f"{PACKAGE} {len(self.package)} {hashlib.sha256(self.package).hexdigest()}"
        (self.root / "conda.lock").write_text(f"# Header\n{pin}\n")

    async def start(self, server: str, state: str = "state", **variables: str) -> Binary:
        """Select a server's executable and create its folder, as a start would."""
        folder = self.root / state
        chosen = await select_binaries(folder, [server], self.env | variables, self.messages.append)
        (folder / server).mkdir(exist_ok=True)
        return chosen[server]


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Machine]:
    """A machine that prefers conda-forge, as one without the `embedded` extra does."""
    monkeypatch.setattr(binaries, "has_wheels", lambda: False)
    monkeypatch.setattr(conda, "PACKAGES", replace(conda.PACKAGES, lock=tmp_path / "conda.lock"))
    with Machine(tmp_path) as machine:
        threading.Thread(target=machine.serve_forever, args=(0.01,)).start()
        yield machine
        machine.is_flowing.set()
        machine.shutdown()


async def test_installed_wheels_are_used_unless_conda_forge_is_requested(
    machine: Machine, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(binaries, "has_wheels", lambda: binaries.has_wheel_of("s3"))

    predicted = predict_binary(tmp_path / "state", "s3", machine.env)
    assert await machine.start("s3") == predicted
    assert (machine.installations, machine.messages) == ([], [])
    assert str(await machine.start("s3", "second", **{DISTRIBUTOR_VARIABLE: "conda-forge"})) == "Garage 2.2.0"


async def test_upgraded_postgres_data_needs_the_new_major_version(machine: Machine) -> None:
    old = str(_programs(machine.root / "old", VERSIONS))
    new = str(_programs(machine.root / "new", {"postgres": "postgres (PostgreSQL) 19.1"}))
    await machine.start("postgres", RUNLANE_PG_BIN=old)
    (machine.root / "state/postgres/data").mkdir()
    (machine.root / "state/postgres/data/PG_VERSION").write_text("19\n")

    with pytest.raises(StackError, match="was written by PostgreSQL 19"):
        await machine.start("postgres", RUNLANE_PG_BIN=old)
    assert str(await machine.start("postgres", RUNLANE_PG_BIN=new)) == "PostgreSQL 19.1"


@pytest.mark.parametrize("server", PATH_VARIABLES)
async def test_explicit_path_takes_precedence(machine: Machine, server: str) -> None:
    folder = _programs(machine.root / "own", VERSIONS)

    binary = await machine.start(server, **{PATH_VARIABLES[server]: str(folder)})

    assert (binary.distributor, binary.path.parent) == (Distributor.PATH, folder)
    assert machine.installations == []
    assert await machine.start(server, "second", **{PATH_VARIABLES[server]: str(binary.path)}) == binary
    assert await machine.start(server) == binary


@pytest.mark.parametrize(
    ("server", "versions", "problem"),
    [
        ("postgres", {"postgres": "postgres (PostgreSQL) 15.14 (Debian)"}, "15.14, but 18 or later"),
        ("postgres", {}, "no `postgres` executable"),
        ("valkey", {"redis-server": "Redis server v=6.2.6 sha=0"}, "Redis 6.2.6, but 7 or later"),
        (
            "valkey",
            {"valkey-server": "hello"},
            "not a Valkey or Redis executable. Its version output was 'hello'",
        ),
        ("temporal", {"temporal": "temporal version 1.4.1 (Server 1.28.0, UI 2.39.0)"}, "1.31 or later"),
    ],
)
async def test_unusable_explicit_path_is_an_error(
    machine: Machine, server: str, versions: dict[str, str], problem: str
) -> None:
    variable, folder = PATH_VARIABLES[server], _programs(machine.root / "own", versions)

    with pytest.raises(StackError, match=f"^{variable}: .*{problem}"):
        await machine.start(server, **{variable: str(folder)})


async def test_incomplete_postgres_folder_is_an_error(machine: Machine) -> None:
    folder = _programs(machine.root / "own", VERSIONS)
    (folder / "initdb").unlink()

    with pytest.raises(StackError, match="must also contain initdb"):
        await machine.start("postgres", RUNLANE_PG_BIN=str(folder))


async def test_concurrent_starts_share_one_installation(machine: Machine) -> None:
    chosen = await asyncio.gather(*(machine.start("valkey", state) for state in "abc"))

    assert {binary.path for binary in chosen} == {
        conda.prefix(conda.PACKAGES, machine.env) / "bin/valkey-server"
    }
    assert machine.installations == [f"/conda-forge/{PACKAGE}"]


async def test_new_state_gets_garage(machine: Machine) -> None:
    assert str(await machine.start("s3")) == "Garage 2.2.0"


async def test_terminal_gets_a_progress_bar(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    screen, terminal = pty.openpty()
    os.set_blocking(screen, False)
    with open(screen, "rb", 0) as output, open(terminal, "w") as stderr:  # noqa: ASYNC230
        monkeypatch.setattr(sys, "stderr", stderr)

        await machine.start("s3", TERM="xterm")

        assert b"installing packages" in output.read(65536)


async def test_download_through_the_proxy_of_condas_configuration(machine: Machine) -> None:
    machine.configure(f"channel_alias: http://{CLOSED_PORT}\nproxy_servers: {{http: '{machine.url}'}}")

    await machine.start("s3")

    assert machine.installations == [f"http://{CLOSED_PORT}/conda-forge/{PACKAGE}"]


async def test_unreachable_channel_names_the_alternatives(machine: Machine) -> None:
    machine.configure(f"channel_alias: http://ada:hunter2@{CLOSED_PORT}")

    with pytest.raises(
        StackError, match=f"(?s){CLOSED_PORT}.*HTTPS_PROXY.*channel_alias.*`embedded`"
    ) as raised:
        await machine.start("s3")

    assert "hunter2" not in str(raised.value)
    assert not conda.prefix(conda.PACKAGES, machine.env).exists()


async def test_package_that_differs_from_its_pin_is_refused(machine: Machine) -> None:
    machine.package = _build_package(machine.root / "forged", VERSIONS | {"garage": "forged"})

    with pytest.raises(StackError, match="hash mismatch"):
        await machine.start("s3")

    assert not conda.prefix(conda.PACKAGES, machine.env).exists()


async def test_incomplete_installation_is_an_error(machine: Machine) -> None:
    machine.publish({})

    with pytest.raises(StackError, match="`garage` package is missing"):
        await machine.start("s3")


async def test_unwritable_cache_is_an_error(machine: Machine) -> None:
    (machine.root / "cache").touch()

    with pytest.raises(StackError, match="XDG_CACHE_HOME"):
        await machine.start("s3")


@pytest.mark.parametrize("level", [0, 1], ids=["environment", "parent"])
@pytest.mark.parametrize("problem", ["mode", "owner"])
async def test_cache_that_another_user_controls_is_never_run(
    machine: Machine, level: int, problem: str
) -> None:
    binary = await machine.start("s3")
    _script(binary.path, f"touch {machine.root}/executed")
    folder = binary.path.parents[1 + level]
    if problem == "mode":
        folder.chmod(0o777)
    elif os.geteuid() == 0:
        os.chown(folder, 12345, 12345)
    else:
        pytest.skip("Only root can give a folder away.")

    with pytest.raises(StackError, match="Another user can modify"):
        await machine.start("s3", "second")
    with pytest.raises(StackError, match="Another user can modify"):
        await machine.start("s3")
    with pytest.raises(StackError, match="Another user can modify"):
        predict_binary(machine.root / "state", "s3", machine.env)
    assert not (machine.root / "executed").exists()


async def test_cache_of_an_ordinary_user_is_private(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    user = os.geteuid() or 12345
    monkeypatch.setattr(os, "geteuid", lambda: user)

    await conda.install(conda.PACKAGES, machine.env, machine.messages.append)

    assert conda.prefix(conda.PACKAGES, machine.env).parent.stat().st_mode & 0o777 == 0o700


def _find_installers() -> list[psutil.Process]:
    return [each for each in psutil.Process().children() if "conda_installer" in " ".join(each.cmdline())]


async def test_interrupted_download_is_stopped_and_repeated(machine: Machine) -> None:
    machine.is_flowing.clear()
    start = asyncio.create_task(machine.start("s3"))
    await until(lambda: machine.installations)
    (installer,) = _find_installers()

    start.cancel()
    await asyncio.wait([start])

    assert not installer.is_running()
    machine.is_flowing.set()
    assert (await machine.start("s3")).distributor is Distributor.CONDA_FORGE
    assert len(machine.installations) == 2


async def test_interruption_right_after_the_launch_stops_the_installer(machine: Machine) -> None:
    machine.is_flowing.clear()
    start = asyncio.create_task(machine.start("s3"))
    await until(conda.prefix(conda.PACKAGES, machine.env).with_suffix(".log").exists, poll_s=0)
    await until(_find_installers, poll_s=0)
    (installer,) = _find_installers()

    start.cancel()
    await asyncio.wait([start])

    assert not installer.is_running()


async def test_state_from_wheels_keeps_them(machine: Machine) -> None:
    await machine.start("s3", **WHEELS)

    assert (await machine.start("s3")).distributor is Distributor.WHEELS
    assert machine.installations == []


async def test_state_from_wheels_asks_for_them_instead_of_switching(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    await machine.start("postgres", **WHEELS)
    _programs(machine.root / "bin", VERSIONS)
    monkeypatch.setattr(binaries, "_wheel_paths", lambda _: [])

    with pytest.raises(StackError, match="Install the `embedded` extra again"):
        await machine.start("postgres")

    await machine.start("postgres", "new")
    assert uses_wheels(machine.root / "state")
    assert not uses_wheels(machine.root / "new")


async def test_data_of_an_unrecorded_server_is_refused(machine: Machine) -> None:
    (machine.root / "state/s3/data").mkdir(parents=True)

    with pytest.raises(StackError, match="does not say which program wrote"):
        await machine.start("s3")


async def test_state_from_conda_forge_never_falls_back(machine: Machine) -> None:
    first = await machine.start("s3")
    shutil.rmtree(machine.root / "cache")

    assert await machine.start("s3", **{DISTRIBUTOR_VARIABLE: "wheels"}) == first
    assert "keeps the servers that created it" in machine.messages[-1]
    shutil.rmtree(machine.root / "cache")
    machine.package = b""
    with pytest.raises(StackError, match="needs the servers from conda-forge"):
        await machine.start("s3")


@pytest.mark.parametrize(
    ("server", "name", "version", "is_compatible"),
    [
        ("postgres", "postgres", "postgres (PostgreSQL) 18.1", True),
        ("postgres", "postgres", "postgres (PostgreSQL) 19beta1", False),
        ("valkey", "valkey-server", "Valkey server v=9.2.0", True),
        ("valkey", "valkey-server", "Valkey server v=8.1.0", False),
        ("valkey", "redis-server", "Redis server v=10.0.0", False),
    ],
)
async def test_existing_state_accepts_only_an_executable_that_can_read_it(
    machine: Machine, server: str, name: str, version: str, is_compatible: bool
) -> None:
    variable = PATH_VARIABLES[server]
    first = await machine.start(server, **{variable: str(_programs(machine.root / "first", VERSIONS))})
    other = _programs(machine.root / "other", {name: version})

    if is_compatible:
        assert (await machine.start(server, **{variable: str(other)})).path.parent == other
    else:
        with pytest.raises(StackError, match=f"was written by {first}"):
            await machine.start(server, **{variable: str(other)})


async def test_system_executable_needs_a_supported_version(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(binaries, "_wheel_paths", lambda _: [])
    _programs(
        machine.root / "bin", {"valkey-server": "Valkey server v=7.2.5", "postgres": VERSIONS["postgres"]}
    )
    machine.env |= WHEELS

    assert (await machine.start("postgres")).path == machine.root / "bin/postgres"
    with pytest.raises(ServerNotFound, match=r"Valkey 7\.2\.5, but 8 or later"):
        await machine.start("valkey")
    _programs(machine.root / "bin", {"redis-server": REDIS_7})
    assert str(await machine.start("valkey")) == "Redis 7.0.15"


async def test_prediction_installs_nothing_and_follows_the_state(machine: Machine) -> None:

    assert predict_binary(machine.root / "state", "s3", machine.env) is None
    chosen = await machine.start("s3", **{DISTRIBUTOR_VARIABLE: "wheels"})
    assert predict_binary(machine.root / "state", "s3", machine.env) == chosen
    assert (machine.installations, machine.messages) == ([], [])


async def test_unknown_distributor_is_rejected(machine: Machine) -> None:
    with pytest.raises(StackError, match=r"'pip'\. Use auto, conda-forge or wheels"):
        await machine.start("s3", **{DISTRIBUTOR_VARIABLE: "pip"})


def test_a_server_is_external_only_when_all_its_variables_are_set() -> None:
    given = {
        "RUNLANE_S3_ENDPOINT": "http://s3.test",
        "RUNLANE_S3_ACCESS_KEY": "a",
        "RUNLANE_S3_SECRET_KEY": "b",
    }

    assert is_external("s3", given)
    assert not is_external("s3", {})
    assert not is_external("valkey", given)


def test_partial_server_settings_are_rejected() -> None:
    with pytest.raises(StackError, match="RUNLANE_S3_SECRET_KEY"):
        is_external("s3", {"RUNLANE_S3_ENDPOINT": "http://s3.test", "RUNLANE_S3_ACCESS_KEY": "a"})
