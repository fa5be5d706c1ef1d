"""`runlane worker verify`, with stand-ins. `tests/e2e/test_real_programs.py` runs the real nmap and httpx."""

import json
from pathlib import Path

import pytest

from runlane.scanning.catalog import PROBE_NAMES, TOOLSETS
from tests.support.cli import run_cli
from tests.support.scanner.fake_projectdiscovery import VERSION_LINES, install

TOOLS = ("httpx", "nuclei", "subfinder")


def verify(base: str, folders: list[Path], *programs: str) -> tuple[int, dict[str, str]]:
    env = {"PATH": ":".join(map(str, folders))}
    result = run_cli("worker", "verify", "--json", "--base", base, *programs, cwd=folders[0], env=env)
    return result.code, {each["tool"]: each["verdict"] for each in json.loads(result.out)["items"]}


def write_program(path: Path, script: str) -> None:
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)


@pytest.mark.slow
def test_working_programs_pass_behind_an_unrelated_one_of_the_same_name(tmp_path: Path) -> None:
    install(tmp_path / "bin")
    write_program(tmp_path / "httpx", "from httpx import main")
    working = {*TOOLS, *PROBE_NAMES} - {"noop"}

    assert verify("127.7.2.0/24", [tmp_path, tmp_path / "bin"]) == (
        0,
        {
            **dict.fromkeys(TOOLSETS.keys() - {"probe", "container", "command"}, "missing"),
            **dict.fromkeys(working, "ok"),
        },
    )


@pytest.mark.slow
def test_program_that_exits_normally_without_results_fails(tmp_path: Path) -> None:
    for name, line in {**VERSION_LINES, "nmap": "Nmap version 7.93"}.items():
        write_program(tmp_path / name, f"echo '{line}' >&2")

    failed = dict.fromkeys((*TOOLS, "nmap", "nmapprobe", "nmapcheck"), "failed")
    assert verify("127.7.3.0/24", [tmp_path], *TOOLS, "nmap") == (10, failed)


@pytest.mark.slow
def test_named_program_must_be_installed_and_the_python_package_does_not_count(tmp_path: Path) -> None:
    write_program(tmp_path / "httpx", "from httpx import main")

    assert verify("127.7.4.0/24", [tmp_path], "httpx") == (10, {"httpx": "missing"})
