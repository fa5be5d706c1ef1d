"""Squid as a CONNECT proxy with a password."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.ports import free_port
from tests.support.servers.daemons import require_program, run_daemon

_CONFIG = """
http_port 127.0.0.1:{port}
hosts_file {folder}/hosts
dns_nameservers 127.0.0.1
visible_hostname proxy.test
pid_filename none
cache_log /dev/null
access_log none
pinger_enable off
acl destination url_regex ^{destination}$
# Base64 of "scan:p@ss".
acl password req_header Proxy-Authorization ^Basic.c2NhbjpwQHNz$
acl leak req_header Authorization .
http_access allow CONNECT destination password !leak
http_access deny all
"""


@contextmanager
def run_squid(destination: str) -> Iterator[str]:
    """Allow tunnels only to one `host:port`, which the proxy resolves to loopback, and yield the proxy's URL.

    It refuses a request that reveals the client's credentials for the destination.
    """
    program, port = require_program("squid"), free_port()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        folder.chmod(0o755)  # Squid does not stay root.
        (folder / "hosts").write_text(f"127.0.0.1 {destination.partition(':')[0]}\n")
        (folder / "squid.conf").write_text(_CONFIG.format(port=port, folder=folder, destination=destination))
        argv = [program, "-N", "-n", f"runlane{port}", "-f", str(folder / "squid.conf")]
        try:
            with run_daemon(argv, folder, ("127.0.0.1", port)):
                yield f"http://scan:p%40ss@127.0.0.1:{port}"
        finally:
            for segment in Path("/dev/shm").glob(f"runlane{port}-*.shm"):
                segment.unlink()
