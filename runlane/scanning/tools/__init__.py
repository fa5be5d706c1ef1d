"""The catalog of built-in scan tools, and the parsing of their output records. Nothing here does I/O."""

from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from types import MappingProxyType
from typing import Final, TypeAlias

from runlane.scanning.tools import records
from runlane.scanning.tools.outcomes import add_rejection
from runlane.scanning.tools.records import (
    Category,
    FindingRecord,
    HttpRecord,
    MalformedRecord,
    PortRecord,
    ScreenshotRecord,
    SubdomainRecord,
    UrlRecord,
)

__all__ = [
    "DEFAULT_SLOTS",
    "RECORD_PARSERS",
    "TOOLS",
    "Category",
    "FanOut",
    "MalformedRecord",
    "ParsedRecords",
    "ProcessMode",
    "RateControl",
    "Record",
    "Tool",
    "Toolset",
    "parse_records",
]

Record: TypeAlias = SubdomainRecord | PortRecord | HttpRecord | UrlRecord | FindingRecord | ScreenshotRecord


class Toolset(StrEnum):
    """A group of scan tools that are installed together on a worker. Each group has its own task queues."""

    PROBE = "probe"  # the built-in probes
    SUBFINDER = "subfinder"
    NAABU = "naabu"
    HTTPX = "httpx"
    NUCLEI = "nuclei"
    KATANA = "katana"
    NMAP = "nmap"
    BROWSER = "browser"
    CONTAINER = "container"  # connectors


class ProcessMode(StrEnum):
    """Whether a tool runs each job of a batch in its own process, or several jobs in one."""

    STREAM = "stream"  # one process per batch; jobs, cancellations and outcomes are JSON Lines
    PER_JOB = "each"  # one process per job, up to the tool's parallelism
    PER_BATCH = "many"  # one process per batch, killed when its last job is cancelled


class FanOut(StrEnum):
    """The kind of object that a tool scans: targets, hosts, services or web services.

    For example, a tool that scans hosts gets one job per host.
    """

    TARGETS = "targets"
    HOSTS = "hosts"
    SERVICES = "services"  # open ports of hosts
    WEB_SERVICES = "web_services"  # services that responded to HTTP


class RateControl(StrEnum):
    """What a rate limit means for a tool's jobs."""

    THROTTLED = "throttled"  # each job keeps to its share of the limit
    PASSIVE = "passive"  # nothing is sent to the target, so limits do not apply
    UNSUPPORTED = "unsupported"  # jobs that a limit applies to are skipped


@dataclass(frozen=True, slots=True)
class Tool:
    """The definition of a scan tool: the objects it scans, the records it produces, and its limits."""

    name: str
    category: Category
    fans_out: FanOut
    timeout_s: float
    """Timeout of one job. The batch timeout is derived from this and `parallelism`."""
    parallelism: int
    """Maximum number of concurrent jobs in a batch."""
    toolset: Toolset = Toolset.PROBE
    process_mode: ProcessMode = ProcessMode.STREAM
    rate_control: RateControl = RateControl.THROTTLED
    slots: int = 8
    """Concurrent batches per worker by default. The tools of a toolset share their slots."""
    min_batch: int = 1
    """Minimum jobs per batch when enough are due. For a program, the jobs that it scans concurrently."""
    max_batch: int = 25
    large_max_batch: int = 100
    max_line_bytes: int = 1_000_000
    """The maximum length of a probe's output line.

    A longer record is dropped and makes the result incomplete.
    """
    heartbeat_s: float = 30.0
    """Time without a heartbeat after which the worker is considered frozen."""
    version: str = "1.0.0"
    """The tool's version, which is recorded with each job attempt."""
    names_only: bool = False
    """Whether the tool scans only host names, so that IP addresses get no job."""
    shares_addresses: bool = False
    """For a port scanner, whether the assets that have the same IP address share one job."""


@dataclass(frozen=True, slots=True)
class ParsedRecords:
    """The valid records of a scan job's output, and the number of malformed ones."""

    records: Collection[Record]
    reasons: Mapping[str, int]
    """The number of malformed records by reason."""


# Batches of external programs are small, which limits the impact of one bad target.
_per_batch = partial(Tool, process_mode=ProcessMode.PER_BATCH, parallelism=10, slots=2, large_max_batch=50)
_per_job = partial(
    Tool, process_mode=ProcessMode.PER_JOB, parallelism=3, slots=2, max_batch=6, large_max_batch=12
)
# nmap's version probes and scripts mostly wait for answers, and they ignore its --max-rate.
_nmap_follow_up = partial(
    _per_job,
    timeout_s=300,
    toolset=Toolset.NMAP,
    rate_control=RateControl.UNSUPPORTED,
    parallelism=12,
    min_batch=12,
    max_batch=25,
    large_max_batch=50,
)


_ALL: Final = (
    Tool("dnsprobe", Category.SUBDOMAINS, FanOut.TARGETS, timeout_s=600, parallelism=5),
    Tool(
        "portprobe",
        Category.PORTS_SCANNER,
        FanOut.HOSTS,
        timeout_s=300,
        parallelism=25,
        shares_addresses=True,
    ),
    Tool("dnscheck", Category.VULNERABILITIES, FanOut.HOSTS, timeout_s=120, parallelism=25, names_only=True),
    Tool("netcheck", Category.VULNERABILITIES, FanOut.SERVICES, timeout_s=120, parallelism=25),
    Tool("udpcheck", Category.VULNERABILITIES, FanOut.HOSTS, timeout_s=120, parallelism=25),
    Tool("webprobe", Category.HTTP_PROBE, FanOut.SERVICES, timeout_s=60, parallelism=10),
    Tool("webcrawl", Category.URL_DISCOVERY, FanOut.WEB_SERVICES, timeout_s=300, parallelism=5),
    Tool("webcheck", Category.VULNERABILITIES, FanOut.WEB_SERVICES, timeout_s=300, parallelism=5),
    Tool(
        "noop",
        Category.BENCH,
        FanOut.TARGETS,
        timeout_s=25_200,
        parallelism=100,
        max_batch=100,
        rate_control=RateControl.PASSIVE,
    ),
    _per_batch("naabu", Category.PORTS_SCANNER, FanOut.HOSTS, timeout_s=300, toolset=Toolset.NAABU),
    _per_batch(
        "httpx", Category.HTTP_PROBE, FanOut.SERVICES, timeout_s=60, toolset=Toolset.HTTPX, min_batch=25
    ),
    _per_batch(
        "nuclei",
        Category.VULNERABILITIES,
        FanOut.SERVICES,
        timeout_s=900,
        toolset=Toolset.NUCLEI,
        min_batch=25,
    ),
    _per_batch(
        "katana",
        Category.URL_DISCOVERY,
        FanOut.WEB_SERVICES,
        timeout_s=300,
        toolset=Toolset.KATANA,
        min_batch=5,
    ),
    _per_job(
        "subfinder",
        Category.SUBDOMAINS,
        FanOut.TARGETS,
        timeout_s=900,
        toolset=Toolset.SUBFINDER,
        rate_control=RateControl.PASSIVE,
    ),
    _per_job("nmap", Category.PORTS_SCANNER, FanOut.HOSTS, timeout_s=300, toolset=Toolset.NMAP),
    _nmap_follow_up("nmapprobe", Category.PORTS_SCANNER, FanOut.HOSTS, shares_addresses=True),
    _nmap_follow_up("nmapcheck", Category.VULNERABILITIES, FanOut.SERVICES),
    Tool(
        "screenshot",
        Category.SCREENSHOT,
        FanOut.WEB_SERVICES,
        timeout_s=120,
        parallelism=3,
        toolset=Toolset.BROWSER,
        rate_control=RateControl.UNSUPPORTED,
        slots=1,
        min_batch=12,  # Each batch starts a browser, which takes as long as several screenshots.
        max_batch=20,
        large_max_batch=20,
        max_line_bytes=records.MAX_PNG_BYTES * 3 // 2,
    ),
)

TOOLS: Final[Mapping[str, Tool]] = MappingProxyType({tool.name: tool for tool in _ALL})

DEFAULT_SLOTS: Final[Mapping[Toolset, int]] = {
    **{tool.toolset: tool.slots for tool in _ALL},
    Toolset.CONTAINER: 2,
}
"""The toolsets that a scan worker offers by default, with their concurrent batches."""


def _reject_record(raw: object) -> Record:
    raise MalformedRecord(
        "The scan tool returned a result record, but it is registered as a tool that returns no results."
    )


RECORD_PARSERS: Final[Mapping[Category, Callable[[object], Record]]] = {
    Category.SUBDOMAINS: records.parse_subdomain_record,
    Category.PORTS_SCANNER: records.parse_port_record,
    Category.HTTP_PROBE: records.parse_http_record,
    Category.URL_DISCOVERY: records.parse_url_record,
    Category.VULNERABILITIES: records.parse_finding_record,
    Category.SCREENSHOT: records.parse_screenshot_record,
    Category.BENCH: _reject_record,
}


def parse_records(category: Category, raw_records: Iterable[object]) -> ParsedRecords:
    """Parse the records of a result, counting and skipping the malformed ones."""
    parse = RECORD_PARSERS[category]
    valid: list[Record] = []
    reasons: dict[str, int] = {}
    for raw in raw_records:
        try:
            valid.append(parse(raw))
        except Exception as error:  # noqa: BLE001  # One record must not cost the others.
            add_rejection(reasons, records.describe_rejection(error))
    return ParsedRecords(tuple(valid), reasons)
