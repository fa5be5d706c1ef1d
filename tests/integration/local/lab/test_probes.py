"""The built-in probes, run as a pipeline against the lab and compared with its manifest."""

import json
import os
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import dataclass, field
from uuid import uuid4

import pytest

from runlane.local.lab.manifest import (
    Inventory,
    LabManifest,
    compare,
    finding_key,
    host_key,
    service_key,
    url_key,
    web_key,
)
from runlane.local.lab.server import Lab
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools import parse_records
from runlane.scanning.tools.records import FindingRecord, HttpRecord, PortRecord, SubdomainRecord, UrlRecord
from runlane.scanning.worker.children import ChildSpec, Launcher

pytestmark = pytest.mark.slow

Json = Mapping[str, object]
NETWORK = f"127.{64 + os.getpid() % 128}.{os.getpid() // 128 % 256}"


@dataclass
class Result:
    """A probe's output for one job."""

    records: list[Json] = field(default_factory=list)
    done: dict[str, object] = field(default_factory=dict)


@dataclass
class Scan:
    """The output of all probes for one lab."""

    manifest: LabManifest
    names: list[SubdomainRecord]
    ports: list[tuple[str, PortRecord]]
    web: list[HttpRecord]
    urls: list[UrlRecord]
    findings: list[FindingRecord]
    done: dict[str, list[Json]]

    def inventory(self) -> Inventory:
        return Inventory(
            hosts={host_key(record.name) for record in self.names},
            services={service_key(host, record.port, record.protocol) for host, record in self.ports},
            web={web_key(service.url, service.status) for service in self.web},
            urls={url_key(page.url) for page in self.urls},
            findings={
                finding_key(f.check, f.url or (f"{f.host}:{f.port}" if f.port else f.host))
                for f in self.findings
            },
        )


async def run_probe(launcher: Launcher, tool: str, targets: Sequence[Json], options: Json) -> list[Result]:
    """Run a probe process with one job per target and return the results in order."""
    lines = [
        json.dumps({"job": str(number), "target": target, "options": options})
        for number, target in enumerate(targets)
    ]
    async with await launcher.launch(ChildSpec(f"test/{uuid4()}", timeout_s=600, probe=tool)) as child:
        child.write("\n".join(lines).encode() + b"\n")
        child.close_stdin()
        output = [line async for line in child.lines()]
        assert (await child.wait()).code == 0, child.stderr_tail.decode()
    results = [Result() for _ in targets]
    for message in map(json.loads, output):
        if "record" in message:
            results[int(message["job"])].records.append(message["record"])
        elif "done" in message:
            results[int(message["job"])].done = message["done"]
    return results


def parsed[R](tool: str, result: Result, kind: type[R]) -> list[R]:
    reading = parse_records(TOOLS[tool].category, result.records)
    assert reading.reasons == {}
    return [record for record in reading.records if isinstance(record, kind)]


class Pipeline:
    """The discovery pipeline, in which each stage scans the previous stage's results."""

    def __init__(self, launcher: Launcher, lab: Lab) -> None:
        self._launcher = launcher
        self._lab = lab
        self._options = {
            "resolver": lab.resolver,
            "allow": ["127.0.0.0/8", "::1/128"],
            "ports": lab.manifest.port_list,
            "default_logins": True,
            "skip": ["tls-untrusted"],  # as in the demo
        }
        self._done: dict[str, list[Json]] = {}

    async def scan(self) -> Scan:
        manifest = self._lab.manifest
        domain = {"host": manifest.target, "kind": "domain"}
        names = [record for _, record in await self._stage("dnsprobe", [domain], SubdomainRecord)]
        hosts = [
            {"host": record.name, "kind": "host", "address": next(iter(record.addresses), None)}
            for record in names
        ]
        found = await self._stage("portprobe", hosts, PortRecord)
        ports = [(str(target["host"]), record) for target, record in found]
        services = [
            {
                "host": host,
                "kind": "host",
                "address": record.address,
                "port": record.port,
                "tls": record.tls,
                "service": record.service,
            }
            for host, record in ports
        ]
        web = await self._stage("webprobe", services, HttpRecord)
        sites = [{**target, "url": record.url} for target, record in web]
        checked = await self._stage("webcheck", sites, object, report_urls=True)
        findings = [(target, record) for target, record in checked if isinstance(record, FindingRecord)]
        findings += await self._stage("dnscheck", hosts, FindingRecord)
        findings += await self._stage("netcheck", services, FindingRecord)
        return Scan(
            manifest,
            names,
            ports,
            [record for _, record in web],
            [record for _, record in checked if isinstance(record, UrlRecord)],
            [record for _, record in findings],
            self._done,
        )

    async def _stage[R](
        self, tool: str, targets: Sequence[Json], kind: type[R], **options: bool
    ) -> list[tuple[Json, R]]:
        results = await run_probe(self._launcher, tool, targets, self._options | options)
        self._done[tool] = [result.done for result in results]
        return [
            (target, record)
            for target, result in zip(targets, results, strict=True)
            for record in parsed(tool, result, kind)
        ]


@pytest.fixture(scope="module")
async def launcher() -> AsyncIterator[Launcher]:
    async with Launcher() as running:
        yield running


@pytest.fixture(scope="module")
async def full(launcher: Launcher) -> AsyncIterator[Scan]:
    async with Lab.open(f"{NETWORK}.0/25") as lab:
        yield await Pipeline(launcher, lab).scan()


@pytest.fixture(scope="module")
async def small(launcher: Launcher) -> AsyncIterator[Scan]:
    async with Lab.open(f"{NETWORK}.128/26", "small") as lab:
        yield await Pipeline(launcher, lab).scan()


def test_scan_of_full_lab_matches_the_manifest(full: Scan) -> None:
    difference = compare(full.manifest, full.inventory())

    assert (difference.missing, difference.unexpected) == ([], [])


@pytest.mark.core
def test_scan_of_small_lab_matches_the_manifest(small: Scan) -> None:
    difference = compare(small.manifest, small.inventory())

    assert (difference.missing, difference.unexpected) == ([], [])


@pytest.mark.parametrize("tool", ["dnsprobe", "dnscheck", "portprobe", "netcheck", "webprobe", "webcheck"])
def test_every_job_completes(full: Scan, tool: str) -> None:
    outcomes = {(result["outcome"], result["error"], result["complete"]) for result in full.done[tool]}

    cut_off = {each for each in outcomes if re.search(r"/calendar\S+: Pages more than 3 links", str(each[1]))}
    withheld = {each for each in outcomes if str(each[1]).startswith("The protocol is unknown")}
    locked = {each for each in outcomes if "admin.lab.test:18080/ asks for a login" in str(each[1])}
    uniform = {each for each in outcomes if "static.lab.test:18085/ answers every path" in str(each[1])}
    disallowed = "URLs that were not requested: 2, such as /drafts/ (beyond one GET), /internal/"
    notes = (None, disallowed) if tool == "webcheck" else (None,)
    assert outcomes - cut_off - withheld - locked - uniform == {("completed", note, True) for note in notes}
    assert len(uniform) == (tool == "webcheck")  # The lab's decoy looks like a block page.
    assert len(withheld) == (tool == "netcheck")  # One of the lab's services is silent.
    assert len(cut_off) == (tool == "webcheck")  # The lab's calendar has no end.


def test_names_have_the_records_of_the_zone(full: Scan) -> None:
    found = {record.name: dict(record.records) for record in full.names}

    assert found == {asset.name: dict(asset.records) for asset in full.manifest.hosts}


def test_port_records_have_address_banner_and_tls(full: Scan) -> None:
    addresses = {asset.name: asset.address for asset in full.manifest.hosts}
    found = {
        (host, record.port): (record.address, record.banner, bool(record.tls)) for host, record in full.ports
    }

    assert found == {
        (service.host, service.port): (addresses[service.host], service.banner, service.tls)
        for service in full.manifest.services
    }


def test_http_records_have_title_server_and_favicon(full: Scan) -> None:
    found = {
        service.url: (
            service.title,
            service.server,
            service.favicon_sha256.hex() if service.favicon_sha256 else None,
        )
        for service in full.web
    }

    assert found == {
        service.url: (service.title, service.server, service.favicon_sha256) for service in full.manifest.web
    }


def test_url_records_have_status_depth_and_place(full: Scan) -> None:
    found = {page.url: (page.status, page.depth, page.found_in) for page in full.urls}

    assert found == {page.url: (page.status, page.depth, page.found_in) for page in full.manifest.urls}


async def test_wildcard_zone_does_not_yield_the_word_list(launcher: Launcher) -> None:
    async with Lab.open(f"{NETWORK}.192/26") as lab:
        options = {"resolver": lab.resolver, "allow": ["127.0.0.0/8"]}
        [result] = await run_probe(
            launcher, "dnsprobe", [{"host": "dev.lab.test", "kind": "domain"}], options
        )

    assert [record.name for record in parsed("dnsprobe", result, SubdomainRecord)] == [
        "dev.lab.test",
        "www.dev.lab.test",
    ]


async def test_probes_send_no_requests_outside_the_allow_list(launcher: Launcher) -> None:
    async with Lab.open(f"{NETWORK}.192/26", "small") as lab:
        target = {"host": "www.lab.test", "kind": "host", "port": 18080, "url": "http://www.lab.test:18080/"}
        options = {"resolver": lab.resolver, "allow": []}

        results = [
            await run_probe(launcher, tool, [target], options)
            for tool in ("webprobe", "webcrawl", "webcheck")
        ]

        assert lab.hits.total() == 0
        assert [result.records for [result] in results] == [[], [], []]
