"""Custom headers are passed to external programs in a private file, because arguments are public."""

import json
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.adapters import nuclei
from runlane.scanning.tools.adapters.adapter import Command, PerBatch, ToolContext, ToolJob
from runlane.scanning.tools.adapters.options import (
    HEADER_OPTIONS,
    BadOption,
    ToolOptions,
    read_options,
    schema_errors,
)
from runlane.scanning.tools.login_sites import LoginSites, list_credential_headers
from runlane.scanning.worker.batch import BatchSpec
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_runners import create_program_batch
from tests.support.scanner.program_batches import run, shared_adapter
from tests.support.scanner.program_jobs import first_command

JOB = ToolJob("job", "127.0.0.1", "127.0.0.1", 80, "http://127.0.0.1:80/")
HEADERS = {"Authorization": "Bearer q7Zw", "X-Scan": 'a "b"'}


@pytest.mark.parametrize("tool", ["httpx", "nuclei"])
def test_headers_are_passed_in_a_private_file(tool: str) -> None:
    command = first_command(tool, JOB, ToolOptions(values={"headers": HEADERS}))
    plain = first_command(tool, JOB, ToolOptions())

    (path,) = command.files.keys() - plain.files.keys()
    assert command.argv[command.argv.index("-config") + 1] == f"/private/{path}"
    assert json.loads(command.files[path]) == {"header": ["Authorization: Bearer q7Zw", 'X-Scan: a "b"']}
    assert "q7Zw" not in " ".join(command.argv) + repr(command)
    assert "-config" not in plain.argv


def test_header_validation_accepts_secret_references() -> None:
    referring = {"headers": {"Authorization": {"secret_ref": "shop"}}}

    assert schema_errors(nuclei.ADAPTER.schema, referring) == {}
    assert "headers" in schema_errors(nuclei.ADAPTER.schema, {"headers": {"Host": "x"}})
    with pytest.raises(BadOption, match="headers"):
        read_options(nuclei.ADAPTER.schema, {"headers": {"X": "a\nb"}})


@pytest.mark.parametrize(
    ("entry", "host", "port", "schemes"),
    [
        ("A.test", "a.test", 8443, ["https"]),
        ("a.test", "a.test", 80, ["https"]),
        ("a.test", "www.a.test", 443, []),
        ("https://a.test/app", "a.test", 443, ["https"]),
        ("https://a.test", "a.test", 8443, []),
        ("http://a.test", "a.test", 80, ["https", "http"]),
        ("http://a.test", "a.test", 443, ["https"]),
        ("http://a.test", "a.test", 8080, []),
        ("http://[::1]:81", "::1", 81, ["https", "http"]),
    ],
)
def test_login_site_covers_only_what_it_names(entry: str, host: str, port: int, schemes: list[str]) -> None:
    assert LoginSites.parse([entry]).list_schemes(host, port) == schemes


@pytest.mark.parametrize("entry", ["*.a.test", "10.0.0.0/24", "a.test:80", "ftp://a.test", ""])
def test_login_site_must_be_one_host_or_url(entry: str) -> None:
    assert "login_sites" in schema_errors(nuclei.ADAPTER.schema, {"login_sites": [entry]})


def test_any_header_with_a_secret_is_a_credential() -> None:
    headers = {"From": {"secret_ref": "a"}, "X-Session": "a", "User-Agent": "Scan"}

    assert list_credential_headers({"headers": headers}) == ["From", "X-Session"]


async def test_program_gets_credentials_only_in_the_process_for_their_sites(tmp_path: Path) -> None:
    adapter = shared_adapter("#!sh")
    assert isinstance(adapter.execution, PerBatch)
    given = {}

    def command(jobs: Sequence[ToolJob], options: ToolOptions, _context: ToolContext) -> Command:
        given[tuple(job.job_id for job in jobs)] = list(options.headers("headers"))
        return Command(("sh", "-c", "true"))

    targets: dict[str, dict[str, Any]] = {
        "named": {"tls": True, "login_schemes": ["https"]},
        "named-plain": {"tls": False, "login_schemes": ["https", "http"]},
        "found": {"tls": True, "login_schemes": []},
        "plain": {"tls": False, "login_schemes": ["https"]},
        "unknown": {"tls": None, "login_schemes": ["https"]},
    }
    jobs = tuple(
        ClaimedJob(name, 1, {"host": f"{name}.test", "login_headers": ["Authorization"], **target})
        for name, target in targets.items()
    )
    adapter = replace(adapter, schema=HEADER_OPTIONS, execution=replace(adapter.execution, command=command))
    spec = BatchSpec(nuclei.TOOL, jobs, {"headers": HEADERS}, f"test/{uuid4()}", ScanLimits())
    async with Launcher() as launcher:
        await run(create_program_batch(ProgramHost(launcher, tmp_path, {"sh": "/bin/sh"}), adapter, spec))

    assert given == {("named", "named-plain"): list(HEADERS), ("found", "plain", "unknown"): ["X-Scan"]}
