"""Reading the command line and the environment of a process that is in the middle of `exec`."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

import pytest

from runlane.core.processes import read_mark
from runlane.local.embedded.state import ProcessRecord, find_by_argv, has_argv

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

EXEC_FOREVER = 'exec /bin/sh -c "$0" "$0" "$1"'
ARGV = ("/bin/sh", "-c", EXEC_FOREVER, EXEC_FOREVER, f"started-by-{os.getpid()}")


@contextmanager
def running(argv: Sequence[str], env: Mapping[str, str]) -> Iterator[int]:
    with subprocess.Popen(argv, env=env) as process:
        try:
            yield process.pid
        finally:
            process.kill()


def test_mark_is_read_during_exec() -> None:
    with running(ARGV, {"MARK": "job-1"}) as pid:
        assert {read_mark(pid, "MARK") for _ in range(2000)} == {"job-1"}


def test_process_is_adopted_during_exec() -> None:
    with running(ARGV, {}) as pid:
        record = ProcessRecord.from_pid(pid)
        assert record is not None

        assert all(record.is_alive() and has_argv(pid, ARGV) for _ in range(500))


def test_process_is_found_by_command_line_during_exec() -> None:
    with running(ARGV, {}) as pid:
        records = [find_by_argv(ARGV, signal.SIGTERM) for _ in range(30)]

    assert {record.pid if record else None for record in records} == {pid}


def test_empty_environment_zombie_and_exited_process_have_no_mark() -> None:
    with running(["/bin/sleep", "600"], {}) as pid:
        assert read_mark(pid, "MARK") is None
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
        assert read_mark(pid, "MARK") is None

    assert read_mark(pid, "MARK") is None
