"""The system's nginx, run on loopback from a private folder."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.waiting import WAIT_S

_CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    types { text/html html; text/plain txt; text/xml xml; text/javascript js; }
    log_format brief '$host:$server_port $request_method $request_uri $status';
    access_log access.log brief;
    client_body_temp_path temp; proxy_temp_path temp; fastcgi_temp_path temp;
    uwsgi_temp_path temp; scgi_temp_path temp;
    %s
}
"""


class Nginx:
    """One nginx process. Relative paths in its configuration resolve against `folder`."""

    def __init__(self, program: str, folder: Path) -> None:
        self.folder = folder
        self._program = program
        self._process: subprocess.Popen[bytes] | None = None

    def restart(self, http_block: str) -> None:
        """Start with a new configuration and wait until every port is listening."""
        self.stop()
        write_files(self.folder, {"nginx.conf": _CONFIG % http_block})
        pid_file, error_log = self.folder / "nginx.pid", self.folder / "error.log"
        pid_file.unlink(missing_ok=True)
        self._process = subprocess.Popen(
            [self._program, "-p", str(self.folder), "-c", "nginx.conf", "-e", str(error_log)]
        )
        deadline = time.monotonic() + WAIT_S
        while not pid_file.exists():  # nginx writes it after opening its sockets.
            assert self._process.poll() is None, error_log.read_text()
            assert time.monotonic() < deadline, "nginx did not start."
            time.sleep(0.01)

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def requests(self) -> list[str]:
        """Return the finished requests, such as `app.test:8080 GET /path 200`."""
        return (self.folder / "access.log").read_text().splitlines()


@contextmanager
def run_nginx(folder: Path, http_block: str) -> Iterator[Nginx]:
    """Run nginx with the given contents of its `http` block, or skip the test if it is not installed."""
    program = shutil.which("nginx", path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
    if program is None:
        pytest.skip("nginx is not installed.")
    nginx = Nginx(program, folder)
    try:
        nginx.restart(http_block)
        yield nginx
    finally:
        nginx.stop()


def write_files(folder: Path, files: Mapping[str, str | bytes]) -> None:
    """Write files by relative path, creating their parent folders."""
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
