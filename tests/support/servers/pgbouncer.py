"""The system's PgBouncer in transaction mode, with default settings apart from TLS and the pool size."""

import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlsplit

from tests.support.ports import free_port
from tests.support.servers.daemons import require_program, run_daemon
from tests.support.servers.nginx import write_files
from tests.support.servers.tls import LOOPBACK, Identity

_CONFIG = """
[databases]
* = host={server.hostname} port={server.port}
[pgbouncer]
listen_addr = {host}
listen_port = {port}
unix_socket_dir =
pool_mode = transaction
default_pool_size = {pool_size}
server_round_robin = 1
auth_type = scram-sha-256
auth_file = users.txt
log_connections = 0
log_disconnections = 0
"""
_TLS = "client_tls_sslmode = require\nclient_tls_cert_file = cert.pem\nclient_tls_key_file = key.pem\n"


@dataclass(frozen=True, slots=True)
class PgBouncer:
    port: int

    def url(self, direct_url: str) -> str:
        """Return the URL of the same role and database through the pooler."""
        parts = urlsplit(direct_url)
        return parts._replace(netloc=f"{parts.username}:{parts.password}@{LOOPBACK}:{self.port}").geturl()


@contextmanager
def run_pgbouncer(
    urls: Sequence[str], identity: Identity | None = None, pool_size: int = 3, auth_user: str = ""
) -> Iterator[PgBouncer]:
    """Serve the roles of `urls`, or skip the test without PgBouncer. With `identity`, TLS is required.

    `auth_user` is one of those roles, with which PgBouncer looks up all others.
    """
    program, port = require_program("pgbouncer"), free_port()
    config = _CONFIG.format(server=urlsplit(urls[0]), host=LOOPBACK, port=port, pool_size=pool_size)
    files = {"users.txt": "".join(f'"{url.username}" "{url.password}"\n' for url in map(urlsplit, urls))}
    if auth_user:
        config += f"auth_user = {auth_user}\n"
    if identity is not None:
        config += _TLS
        files |= {"cert.pem": identity.cert_file.read_text(), "key.pem": identity.key_file.read_text()}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_files(folder, files | {"pgbouncer.ini": config})
        user = []
        if os.geteuid() == 0:  # PgBouncer refuses to run as root.
            user = ["--user", "nobody"]
            for path in (folder, *folder.iterdir()):
                path.chmod(0o755)
        with run_daemon([program, *user, "pgbouncer.ini"], folder, (LOOPBACK, port)):
            yield PgBouncer(port)
