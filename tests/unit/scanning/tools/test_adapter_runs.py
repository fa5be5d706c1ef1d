"""Adapters run against loopback servers, with the real nmap and stand-ins for the other programs."""

import json
import shutil
import socket
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
import pytest_asyncio

from runlane.core.outcomes import Outcome
from runlane.scanning.catalog import TOOLS
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.worker.batch import BatchSpec
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.config import ScanLimits
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_runners import create_program_batch
from tests.support.ports import free_port
from tests.support.scanner.fake_projectdiscovery import install
from tests.support.scanner.probe_servers import LOOPBACK, Reply, serve_dns, serve_http
from tests.support.scanner.program_batches import run
from tests.support.scanner.program_jobs import ADAPTERS, OWN_TEMPLATE
from tests.support.servers.daemons import require_program, run_nsd

pytestmark = pytest.mark.slow

ZONE = {
    "lab.test": {"A": ["127.0.0.1"]},
    "app.lab.test": {"A": ["127.0.0.1"]},
    "pool.test": {"A": ["127.0.0.1", "127.0.0.2"]},
}
ENV_FILE = {"id": "env-file", "type": "http", "path": "/.env"}


@dataclass(frozen=True)
class Scanner:
    host: ProgramHost
    folder: Path
    resolver: str

    async def run(self, tool: str, *targets: dict[str, Any], **options: object) -> list[AttemptResult]:
        jobs = tuple(ClaimedJob(str(number), 1, target) for number, target in enumerate(targets))
        options |= {"allow": LOOPBACK, "resolver": self.resolver}
        spec = BatchSpec(TOOLS[tool], jobs, options, f"test/{uuid4()}", ScanLimits())
        results = await run(create_program_batch(self.host, ADAPTERS[tool], spec))
        return [results[job.job_id] for job in jobs]


@pytest_asyncio.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as launcher:
        yield launcher


@pytest_asyncio.fixture
async def scanner(launcher: Launcher, tmp_path: Path) -> AsyncIterator[Scanner]:
    async with serve_dns(ZONE) as dns:
        yield Scanner(ProgramHost(launcher, tmp_path / "work", install(tmp_path)), tmp_path, dns.address)


def service(port: int, address: str = "127.0.0.1") -> dict[str, Any]:
    return {"host": "app.lab.test", "address": address, "port": port, "url": f"http://app.lab.test:{port}/"}


def values(result: AttemptResult, field: str) -> list[object]:
    return [json.loads(record).get(field) for record in result.records]


async def test_nuclei_respects_exclusions_scope_and_opt_ins(scanner: Scanner) -> None:
    async with (
        serve_http(lambda _: Reply()) as web,
        serve_http(
            lambda _: Reply(),
        ) as other,
    ):
        templates = [
            ENV_FILE,
            {"id": "caa", "type": "dns"},
            {"id": "login", "type": "http", "path": "/login", "tags": ["default-login", "generic"]},
            {"id": "upload", "type": "http", "path": "/upload", "tags": ["intrusive", "generic"]},
            {"id": "other-tcp", "type": "tcp", "port": other.port},
            {"id": "other-tls", "type": "ssl", "port": other.port},
            {"id": "printer", "type": "ssl", "port": 9100},
            {"id": "unrelated", "type": "http", "path": f"http://lab.test:{web.port}/unrelated"},
        ]
        install(scanner.folder, templates=templates)

        (restricted,) = await scanner.run("nuclei", service(web.port), deny=[f":{other.port}"])
        assert (web.targets, other.connections) == (["/.env"], 0)
        (opted_in,) = await scanner.run("nuclei", service(web.port), default_logins=True)

    assert values(restricted, "check") == ["env-file", "caa"]
    assert (restricted.complete, restricted.rejected) == (True, {})
    assert restricted.coverage["inconclusive_checks"] == ["other-tls", "printer", "unrelated"]
    assert "TCP templates were not run" in str(restricted.error)
    assert "app.lab.test:9100" in str(restricted.error)
    assert values(opted_in, "check") == ["env-file", "caa", "login", "other-tcp", "other-tls"]
    assert opted_in.coverage["profile"] != restricted.coverage["profile"]


async def test_nuclei_is_conclusive_only_if_the_service_answers_normally(scanner: Scanner) -> None:
    (without_templates,) = await scanner.run("nuclei", service(1))
    install(scanner.folder, templates=[ENV_FILE])
    replies = [Reply(status=404), Reply(status=429), Reply(status=503)]
    results = []
    async with serve_http(lambda _: replies.pop(0)) as web:
        for _ in range(3):
            results += await scanner.run("nuclei", service(web.port))
    results += await scanner.run("nuclei", service(web.port))

    assert without_templates.outcome is Outcome.TOOL_FAILED
    assert "nuclei -update-templates" in str(without_templates.error)
    assert [(result.complete, result.reason) for result in results] == [
        (True, None),
        (False, JobReason.RATE_LIMITED),
        (False, JobReason.SERVER_ERROR),
        (False, JobReason.UNREACHABLE),
    ]


async def test_nuclei_scans_every_port_in_batches_with_the_templates_of_its_products(
    scanner: Scanner,
) -> None:
    templates = [
        {"id": "for-tomcat", "type": "http", "path": "/manager", "tags": ["cve", "tomcat"]},
        {"id": "for-wordpress", "type": "http", "path": "/wp-admin", "tags": ["cve", "wordpress"]},
        {"id": "for-smb", "type": "javascript", "tags": ["smb"]},
    ]
    install(scanner.folder, templates=templates)
    async with (
        serve_http(lambda _: Reply()) as tomcat,
        serve_http(lambda _: Reply(status=404)) as plain,
        serve_http(lambda _: Reply()) as smb,
    ):
        results = await scanner.run(
            "nuclei",
            service(tomcat.port) | {"products": ["Apache Tomcat"]},
            service(plain.port),
            service(1),
            service(smb.port) | {"url": None, "service": "microsoft-ds"},
            templates=[OWN_TEMPLATE],
            intrusive=True,
        )

    assert [values(each, "check") for each in results] == [["for-tomcat", "own"], [], [], ["for-smb"]]
    assert [each.reason for each in results] == [None, None, JobReason.UNREACHABLE, None]
    assert len({each.argv for each in results}) == 2  # Each process has a folder of its own.
    assert smb.targets == []


@pytest.mark.parametrize("intrusive", [False, True])
async def test_nuclei_runs_exploits_only_in_an_intrusive_scan(scanner: Scanner, intrusive: bool) -> None:
    kinds = {
        "panel": ("http/exposed-panels/", ["tomcat"]),
        "cve": ("http/cves/", ["cve", "tomcat"]),
        "untagged-exploit": ("http/vulnerabilities/", ["tomcat"]),
        "upload": ("http/misconfiguration/", ["misconfig"]),
        "misspelt": ("http/exposures/", ["exposure", "instrusive"]),
        "unrecognized-product": ("http/cves/", ["cve", "kev", "fortinet"]),
    }
    templates = [
        {"id": name, "type": "http", "path": f"/{name}", "folder": folder, "tags": tags}
        for name, (folder, tags) in kinds.items()
    ]
    install(scanner.folder, templates=templates)
    async with serve_http(lambda _: Reply()) as server:
        job = service(server.port) | {"products": ["Apache Tomcat"]}
        [result] = await scanner.run("nuclei", job, intrusive=intrusive)

    expected = {f"/{name}" for name in (kinds if intrusive else ["panel"])}
    assert set(server.targets) == expected
    assert (result.reason, result.error) == (None, None)  # A report says so once, and not as a gap.


@pytest.mark.parametrize("tool", ["nuclei", "nmapcheck"])
async def test_program_that_cannot_exclude_paths_sends_no_request_and_says_so(
    scanner: Scanner, tool: str
) -> None:
    install(scanner.folder, templates=[ENV_FILE, {"id": "caa", "type": "dns"}])
    async with serve_http(lambda _: Reply()) as web:
        (result,) = await scanner.run(tool, service(web.port) | {"service": "http"}, exclude_paths=["/."])

    assert web.connections == 0
    assert "ignore 'exclude_paths'" in str(result.error)


async def test_httpx_reaches_each_service_at_its_own_address(scanner: Scanner) -> None:
    async with (
        serve_http(lambda _: Reply()) as first,
        serve_http(lambda _: Reply(status=403), host="127.0.0.2") as second,
    ):
        results = await scanner.run(
            "httpx", service(first.port), service(second.port, "127.0.0.2"), service(1)
        )

    assert [values(result, "status") for result in results] == [[200], [403], []]
    assert [result.reason for result in results] == [None, None, JobReason.UNREACHABLE]


async def test_program_does_not_visit_an_address_that_its_names_have_left(scanner: Scanner) -> None:
    async with serve_http(lambda _: Reply()) as left, serve_http(lambda _: Reply()) as shared:
        first, _ = await scanner.run(
            "httpx",
            service(left.port) | {"unconfirmed": ["deleted.lab.test"]},
            service(shared.port) | {"unconfirmed": ["deleted.lab.test", "app.lab.test"]},
        )

    assert (first.reason, first.complete) == (JobReason.UNRESOLVED, False)
    assert (left.connections, shared.targets) == (0, ["/"])


async def test_subfinder_accounts_for_dead_excluded_and_known_names(scanner: Scanner) -> None:
    install(scanner.folder, labels=["app", "dead", "secret", "in valid"])
    domain = {"host": "lab.test", "kind": "domain", "known_names": ["retired.lab.test"]}

    result, network = await scanner.run(
        "subfinder", domain, {"host": "127.0.0.0/30", "kind": "cidr"}, deny=["secret.lab.test"]
    )

    absent = dict(zip(values(result, "name"), values(result, "absent"), strict=True))
    assert absent == {"lab.test": None, "app.lab.test": None, "retired.lab.test": True}
    assert sorted(result.rejected.values()) == [1, 1, 1]
    assert (network.outcome, network.reason, network.argv) == (Outcome.COMPLETED, None, ())


@pytest.mark.skipif(shutil.which("nmap") is None, reason="nmap is not installed")
async def test_nmap_sends_nothing_to_a_printer(scanner: Scanner) -> None:
    received = b""
    with socket.create_server(("127.0.91.3", 9103)) as printer:
        (result,) = await scanner.run("nmap", {"host": "127.0.91.3"}, ports="9103", services=True)
        printer.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                with printer.accept()[0] as connection, suppress(ConnectionResetError):
                    received += connection.recv(100)

    assert (values(result, "port"), received) == ([9103], b"")


async def test_port_scan_of_one_address_does_not_cover_the_others(scanner: Scanner) -> None:
    require_program("nmap")

    (result,) = await scanner.run("nmap", {"host": "pool.test"}, ports="1")

    assert (result.coverage["address"], result.coverage["unscanned"]) == ("127.0.0.1", ["127.0.0.2"])
    assert result.reason is JobReason.INCOMPLETE


async def test_failed_lookup_completes_without_proving_absence(scanner: Scanner, tmp_path: Path) -> None:
    with run_nsd(tmp_path, ("127.0.2.2", free_port("127.0.2.2")), {"broken.test": None}) as resolver:
        (result,) = await replace(scanner, resolver=resolver).run(
            "httpx", {"host": "www.broken.test", "port": 80}
        )

    assert (result.outcome, result.reason, result.complete) == (Outcome.COMPLETED, "unresolved", False)
