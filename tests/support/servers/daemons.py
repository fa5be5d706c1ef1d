"""The system's NSD and OpenSSH, and the bundled Valkey, run on loopback from a private folder."""

import os
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path

import dns.message
import dns.query
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from tests.support.servers.nginx import write_files
from tests.support.servers.sources import valkey_server
from tests.support.waiting import WAIT_S

Endpoint = tuple[str, int]

_NSD_CONFIG = """
server:
    ip-address: {address}@{port}
    zonesdir: "{folder}"
    username: ""
    database: ""
    pidfile: ""
    xfrdfile: ""
    xfrdir: "."
    zonelistfile: "zone.list"
    rrl-ratelimit: 0
remote-control:
    control-enable: no
"""


def require_program(name: str) -> str:
    """Return a program's path, or skip the test if it is not installed."""
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
    return shutil.which(name, path=path) or pytest.skip(f"{name} is not installed.")


@contextmanager
def run_nsd(
    folder: Path, endpoint: Endpoint, zones: Mapping[str, str | None], transferable: Collection[str] = ()
) -> Iterator[str]:
    """Serve zones, given as records without SOA and NS, and yield the value for the `resolver` option.

    A zone whose value is None has no file, so NSD responds with SERVFAIL.
    """
    address, port = endpoint
    config = _NSD_CONFIG.format(address=address, port=port, folder=folder)
    for zone, records in zones.items():
        config += f"zone:\n name: {zone}\n"
        if zone in transferable:
            config += " provide-xfr: 127.0.0.0/8 NOKEY\n"
        if records is not None:
            config += f" zonefile: {zone}.zone\n"
            lines = ["$TTL 60", "@ SOA ns1 admin 1 60 60 60 60", "@ NS ns1", f"ns1 A {address}"]
            lines += map(str.strip, records.splitlines())
            write_files(folder, {f"{zone}.zone": "\n".join(lines) + "\n"})
    write_files(folder, {"nsd.conf": config})
    with run_daemon([require_program("nsd"), "-d", "-c", str(folder / "nsd.conf")], folder, endpoint):
        # NSD listens before it has loaded its zones.
        dns.query.tcp(dns.message.make_query("test.", "SOA"), address, WAIT_S, port)
        yield f"{address}:{port}"


def run_sshd(folder: Path, endpoint: Endpoint, *settings: str) -> AbstractContextManager[None]:
    """Run an OpenSSH server that lets nobody log in."""
    program = require_program("sshd")
    key = Ed25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    config = f"ListenAddress {endpoint[0]}:{endpoint[1]}\nHostKey {folder}/key\nPidFile none\nDenyUsers *\n"
    write_files(folder, {"key": key, "sshd_config": config + "\n".join(settings)})
    (folder / "key").chmod(0o600)
    if os.geteuid() == 0:
        Path("/run/sshd").mkdir(0o755, exist_ok=True)  # Privilege separation needs this empty directory.
    return run_daemon([program, "-D", "-e", "-f", str(folder / "sshd_config")], folder, endpoint)


def run_valkey(folder: Path, endpoint: Endpoint, *options: str) -> AbstractContextManager[None]:
    argv = [str(valkey_server()), "--bind", endpoint[0], "--port", str(endpoint[1]), "--save", ""]
    return run_daemon([*argv, "--protected-mode", "no", *options], folder, endpoint)


@contextmanager
def run_daemon(argv: Sequence[str], folder: Path, endpoint: Endpoint) -> Iterator[None]:
    """Enter once the program listens, and leave once it has released the port."""
    with subprocess.Popen(argv, cwd=folder, start_new_session=True) as process:
        try:
            deadline = time.monotonic() + WAIT_S
            while not _is_listening(endpoint):
                assert process.poll() is None, f"{argv[0]} exited."
                assert time.monotonic() < deadline, f"{argv[0]} did not start."
                time.sleep(0.02)
            yield
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    deadline = time.monotonic() + WAIT_S
    while _is_listening(endpoint):
        assert time.monotonic() < deadline, f"{argv[0]} did not stop."
        time.sleep(0.02)


def _is_listening(endpoint: Endpoint) -> bool:
    with socket.socket() as sock:
        return sock.connect_ex(endpoint) == 0
