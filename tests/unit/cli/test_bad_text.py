"""The command line refuses bad text with a message instead of a traceback."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from runlane.cli.errors import ExitCode
from runlane.core.processes import python_argv

DEEP = "[" * 60_000 + "]" * 60_000
NOT_UTF8 = os.fsdecode(b"caf\xe9")


def run(folder: Path, *arguments: str, stdin: bytes = b"") -> tuple[int, str]:
    argv = python_argv("runlane.cli", *arguments)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{closed.getsockname()[1]}"
        env = os.environ | {"RUNLANE_API_URL": url, "RUNLANE_API_KEY": "key", "LC_ALL": "C.UTF-8"}
        result = subprocess.run(argv, input=stdin, capture_output=True, cwd=folder, env=env, check=False)
    return result.returncode, result.stderr.decode()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("run", "start", "order", "--input", f"a:={DEEP}"), "nested more than"),
        (("run", "start", "order", "--input", r'{"a": "\ud800"}'), "'a' contains NUL or a lone surrogate"),
        (("event", "emit", "paid", DEEP), "nested more than"),
        (("api", "POST", "runs", "-F", f"input={DEEP}"), "nested more than"),
    ],
    ids=["deep input", "surrogate", "deep event", "deep field"],
)
def test_bad_json_is_refused(tmp_path: Path, arguments: tuple[str, ...], message: str) -> None:
    code, error = run(tmp_path, *arguments)

    assert message in error
    assert code == ExitCode.REFUSED


def test_argument_that_is_not_utf8_is_refused(tmp_path: Path) -> None:
    code, error = run(tmp_path, "target", "create", NOT_UTF8)

    assert r"b'caf\xe9' is not UTF-8" in error
    assert code == ExitCode.USAGE


def test_standard_input_that_is_not_utf8_is_refused(tmp_path: Path) -> None:
    code, error = run(tmp_path, "config", "secret", "set", "token", stdin=b"caf\xe9")

    assert "not valid utf-8" in error
    assert code == ExitCode.USAGE


@pytest.mark.skipif(sys.platform != "linux", reason="Other systems refuse such a name.")
def test_file_is_read_although_its_name_is_not_utf8(tmp_path: Path) -> None:
    (tmp_path / f"{NOT_UTF8}.yaml").write_text(r'name: "\0"')

    code, error = run(tmp_path, "workflow", "save", f"{NOT_UTF8}.yaml")

    assert "'name' contains NUL" in error
    assert code == ExitCode.REFUSED
