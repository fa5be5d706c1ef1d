"""The declaration of a scan tool, and the parsing of its output records. Nothing here does I/O."""

import pkgutil
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import KW_ONLY, dataclass, field
from enum import StrEnum
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar, Final, Literal

from runlane.core.errors import Defect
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

if TYPE_CHECKING:
    from runlane.scanning.probes.job import RunJob
    from runlane.scanning.tools.adapters.adapter import Adapter, Program
    from runlane.scanning.tools.adapters.options import Schema

__all__ = ["Category", "MalformedRecord"]

type Record = SubdomainRecord | PortRecord | HttpRecord | UrlRecord | FindingRecord | ScreenshotRecord


class Toolset(StrEnum):
    """The toolsets that are not named after a program.

    A toolset is a group of scan tools that are installed together on a worker. It has its own task queues.
    """

    PROBE = "probe"  # the built-in probes
    BROWSER = "browser"
    CONTAINER = "container"  # connectors with an image
    COMMAND = "command"  # in settings and metrics, the toolsets of all connectors with a command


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
class Probe:
    """The implementation of a scan tool that is written in Python."""

    run_job: RunJob
    schema: Schema
    """The step options accepted in addition to the common ones."""
    programs: tuple[Program, ...] = ()
    cleanup: Callable[[], Awaitable[None]] | None = None
    """Runs after the process's last job."""
    uses_uvloop: bool = False
    """uvloop makes sockets cheaper, but lacks some of asyncio's methods."""
    process_mode: ClassVar = ProcessMode.STREAM


LAB_HOST: Final = "www.lab.test"
LAB_PORT: Final = 18080
LAB_URL: Final = f"http://{LAB_HOST}:{LAB_PORT}/"


@dataclass(frozen=True, slots=True)
class Expectation:
    """The result that `runlane worker verify` requires of one job against the small lab."""

    description: str
    result: Mapping[str, object] | str
    """Fields that one of the job's records must have, or the ID of a check that must pass."""
    options: Mapping[str, object] = field(default_factory=dict)
    target: Mapping[str, object] = field(default_factory=dict)
    """The fields in which the job's target differs from the lab's website."""
    runner: Adapter | None = None
    """Replaces the tool's adapter if that would contact third parties."""


OPEN_PORT: Final = Expectation("the open port", {"port": LAB_PORT}, {"ports": [LAB_PORT]})
WEBSITE: Final = Expectation("the site and its title", {"url": LAB_URL, "status": 200, "title": "Small lab"})
LINKED_PAGE: Final = Expectation("a linked page", {"url": f"{LAB_URL}page-1"})
GIT_REPOSITORY: Final = Expectation("the Git repository", {"check": "exposed-git"})


@dataclass(frozen=True, slots=True)
class Tool:
    """The declaration of a scan tool. The registry knows nothing else about it."""

    name: str
    category: Category
    fans_out: FanOut
    runner: Probe | Adapter
    _: KW_ONLY
    lab: Expectation | None
    timeout_s: float
    """Timeout of one job. The batch timeout is derived from this and `parallelism`."""
    parallelism: int
    """Maximum number of concurrent jobs in a batch."""
    toolset: str = ""
    """Defaults to the name of the first program, or to `probe` if the tool needs none."""
    rate_control: RateControl = RateControl.THROTTLED
    slots: int = 2
    """Concurrent batches per worker by default, for a tool with programs. A toolset shares its slots."""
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
    ignores_names: bool = False
    """Whether a tool that checks hosts uses only their addresses, so that hosts can share its jobs."""
    accepts: Callable[[Mapping[str, Any], Mapping[str, object]], bool] = lambda _spec, _config: True
    """Returns whether a host or service gets a job, given the job's spec and the step's options."""
    web_context: tuple[
        Literal["domain", "url", "was_web", "known_findings", "known_secrets", "zones", "ranges"], ...
    ] = ()
    """The inventory's details that are added to the spec of a job when it is claimed."""
    private_options: tuple[str, ...] = ()
    """Options that could reach into a shared worker's network, and so need the workspace's own workers."""
    needs_open_ports: bool = False
    """Whether the tool identifies the ports that an earlier step found, which it gets as `open_ports`."""
    resolves_one_name: bool = False
    """Whether a tool that scans targets can also look up a single name, as a rescan needs."""
    reads_scripts: bool = False
    """Whether the tool reads versions in a site's scripts. Others see only a front page's URLs."""
    confirms_passes: bool = True
    """False if a check that reports nothing may not have understood the service."""
    tries_per_port: Callable[[Mapping[str, object]], int] = lambda _config: 1
    """For a port scanner, returns the most packets that it sends to one port with these options."""
    host_timeout_s: Callable[[Mapping[str, object]], float] | None = None
    """Returns the time after which the program itself gives up on a host with these options."""

    def __post_init__(self) -> None:
        default = self.runner.programs[0].name if self.runner.programs else Toolset.PROBE
        object.__setattr__(self, "toolset", str(self.toolset or default))

    @property
    def shares_slots(self) -> bool:
        """Whether its jobs mostly wait for the network, so that a few of them need only part of a slot."""
        return self.toolset == Toolset.PROBE and self.category is not Category.BENCH


def find_tools(*packages: str) -> dict[str, Tool]:
    """Import the modules of these packages, and return the `Tool` constants in them by name.

    Raises:
        Defect: Two tools have the same name.
    """
    tools: dict[str, Tool] = {}
    for package in packages:
        for module in pkgutil.iter_modules(import_module(package).__path__, f"{package}."):
            for value in vars(import_module(module.name)).values():
                if isinstance(value, Tool) and tools.setdefault(value.name, value) is not value:
                    raise Defect(f"{module.name} declares a second tool named {value.name!r}. Rename it.")
    return tools


@dataclass(frozen=True, slots=True)
class ParsedRecords:
    """The valid records of a scan job's output, and the number of malformed ones."""

    records: Collection[Record]
    reasons: Mapping[str, int]
    """The number of malformed records by reason."""


def _reject_record(raw: object) -> Record:
    raise MalformedRecord(
        "The scan tool returned a result record, but it is registered as a tool that returns no results."
    )


RECORD_PARSERS: Final[Mapping[Category, Callable[[object], Record]]] = {
    Category.SUBDOMAINS: records.parse_subdomain_record,
    Category.PORTS_SCANNER: records.parse_port_record,
    Category.HTTP_PROBE: records.parse_http_record,
    Category.URL_DISCOVERY: records.parse_url_record,
    Category.VULNERABILITIES: records.parse_check_record,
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
