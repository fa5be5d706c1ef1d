"""The adapter interface, which turns jobs into command lines and program output into records.

Adapters do no I/O. To prevent option injection, untrusted values go after `--` or on standard input, or are
validated so that they cannot start with a hyphen.
"""

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Protocol, cast

from runlane.core.addresses import parse_address
from runlane.core.hosts import MalformedHost, normalize_host
from runlane.core.json_values import JsonValue
from runlane.scanning.tools import ProcessMode
from runlane.scanning.tools.adapters.options import Schema, ToolOptions
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.portlists import MalformedPorts, parse_ports
from runlane.scanning.tools.records import MAX_KNOWN_NAMES, Fields, MalformedRecord

type RawRecord = Mapping[str, object]
"""A record in its category's format that has not been validated yet."""

GIB: Final = 1024**3


@dataclass(frozen=True, slots=True)
class ToolJob:
    """The host, port or URL that a job scans, validated so that it is safe to pass to an external program."""

    job_id: str
    host: str
    """The normalized host name or IP address."""
    address: str | None = None
    """The address approved by the egress policy. No other address may be contacted."""
    port: int | None = None
    url: str | None = None
    tls: bool | None = None
    known_names: tuple[str, ...] = ()
    """For subdomain jobs, the names already in the inventory, which are to be resolved again."""
    other_addresses: tuple[str, ...] = ()
    """The host's remaining addresses, if the worker had to choose `address` among several."""
    service: str | None = None
    """The port's protocol inside any TLS, such as `http`, or None if it is unknown."""
    products: tuple[str, ...] = ()
    """The software detected on the port. The names come from the scanned host."""
    open_ports: tuple[int, ...] = ()
    """The address's open TCP ports, for a tool that examines the results of a port scan."""
    domain: str | None = None
    """The domain target in which the tool may follow links to other names."""

    @property
    def url_host(self) -> str:
        """The host as written in a URL, with IPv6 addresses in brackets."""
        return f"[{self.host}]" if ":" in self.host else self.host


@dataclass(frozen=True, slots=True)
class Command:
    """The command line and input with which to start a scan program."""

    argv: tuple[str, ...]
    stdin: bytes = b""
    """The data to write to the program's standard input, which is then closed."""
    output: str | None = None
    """The result file in the private folder, or None if the result is on standard output."""
    files: Mapping[str, bytes] = field(default_factory=dict, repr=False)
    """Files to create in the private folder first, for secrets that must not appear in arguments."""
    env: Mapping[str, str] = field(default_factory=dict)
    """Overrides for the environment of a local process."""


@dataclass(frozen=True, slots=True)
class ProcessResult:
    """The result of a child process that exited without being killed."""

    code: int
    stderr: str
    output: bytes | None = None
    """The content of the `Command.output` file, if it exists."""


@dataclass(frozen=True, slots=True)
class ToolOutcome:
    """The outcome of one job, as derived from its scan program's output and exit status."""

    complete: bool = False
    """Whether all of `coverage` was scanned. Only complete results can close inventory entries."""
    reachable: bool = False
    coverage: RawRecord = field(default_factory=dict)
    records: tuple[RawRecord, ...] = ()
    """Records that are available only after the process exits."""
    failure: str | None = None
    """The reason for a retryable failure."""
    note: str | None = None
    """A warning to show with the result."""
    reason: JobReason | None = None
    rejected: Mapping[str, int] = field(default_factory=dict)
    """The number of records that were read but not reported, by reason."""


class OutputReader(Protocol):
    """A parser for the output of one process that runs one job."""

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        """Return the records in one line of output, or raise `MalformedRecord` for that line only."""

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        """Return the job's outcome after the last line of output has been read."""


@dataclass(frozen=True, slots=True)
class ToolContext:
    """The folder, input records and network settings for one run of an external scan program."""

    folder: str
    """A private folder that starts empty and is removed when the process exits."""
    previous_records: tuple[RawRecord, ...] = ()
    """The records of the previous stage."""
    proxy: str | None = None
    """The URL of the SOCKS5 proxy that enforces the egress policy, if the adapter needs one."""
    resolver: str | None = None
    """The step's or else the system's DNS server as `address:port`. The programs default to public ones."""
    intrusive_templates: Sequence[str] = ()
    """The result of `Templates.find_intrusive` for the installed templates."""


type Stage = Callable[[ToolJob, ToolOptions, ToolContext], tuple[Command, OutputReader]]


@dataclass(frozen=True, slots=True)
class Templates:
    """How a program reports and downloads the templates without which it is of no use."""

    status_arguments: tuple[str, ...]
    status_pattern: str
    """A regular expression with the groups `version` and `folder`."""
    files: str
    """A glob pattern for templates in that folder."""
    update_arguments: tuple[str, ...]
    find_intrusive: Callable[[Path], list[str]]
    """Lists the files in that folder that the program's own filters would wrongly run as harmless."""


@dataclass(frozen=True, slots=True)
class Program:
    """A program that must be on PATH, and how to detect its version."""

    name: str
    version_argv: tuple[str, ...]
    version_pattern: str
    """A regular expression that captures the version and rejects unrelated programs of the same name."""
    install: str
    """A shell command that installs the program. It is only shown to the user."""
    aliases: tuple[str, ...] = ()
    """Alternative executable names."""
    self_test: Callable[[ToolContext], Command] | None = None
    """Builds an offline command that must write its output file for the program to count as usable."""
    remedy: str = "Put a working version first on PATH and restart the worker."
    """Advice for a program that is installed but unusable."""
    driver: str | None = None
    """An optional Python package through which Runlane controls the program."""
    templates: Templates | None = None


@dataclass(frozen=True, slots=True)
class PerJob:
    """Describes a tool that starts separate processes for each job.

    A job runs the programs in `stages` one after another, for example subfinder and then dnsx. Each program
    receives the previous one's output records. The last program's records are the job's result.
    """

    stages: tuple[Stage, ...]


@dataclass(frozen=True, slots=True)
class KeyedRecord:
    """An output record with a key, such as an address or URL, that identifies the jobs it belongs to."""

    key: str
    record: RawRecord


class BatchReader(Protocol):
    """A parser for the output of one process that runs several jobs."""

    def read(self, line: bytes, /) -> KeyedRecord | None:
        """Parse one line. Return None if it has no record, or raise `MalformedRecord`."""

    def conclude(self, job: ToolJob, records: Sequence[RawRecord], result: ProcessResult, /) -> ToolOutcome:
        """Return a job's outcome after exit code 0."""


@dataclass(frozen=True, slots=True)
class LineReader:
    """A `BatchReader` for a program whose lines are independent of each other."""

    read: Callable[[bytes], KeyedRecord | None]
    summarize: Callable[[ToolJob, ToolOptions, Sequence[RawRecord]], ToolOutcome]
    jobs: Sequence[ToolJob]
    options: ToolOptions

    def conclude(self, job: ToolJob, records: Sequence[RawRecord], _result: ProcessResult, /) -> ToolOutcome:
        return self.summarize(job, self.options, records)


@dataclass(frozen=True, slots=True)
class PerBatch:
    """Describes a tool that scans all jobs of a batch in a single process."""

    command: Callable[[Sequence[ToolJob], ToolOptions, ToolContext], Command]
    job_key: Callable[[ToolJob], str]
    """Returns the key that identifies a job in the output. Jobs with the same key share records."""
    reader: Callable[[Sequence[ToolJob], ToolOptions], BatchReader]
    group_key: Callable[[ToolJob], Hashable] = lambda _job: None
    """Jobs with different keys need different command lines, and so do not share a process."""
    setup_errors: Mapping[str, str] = field(default_factory=dict)
    """Advice by the text on standard error that shows a failure which no job has caused."""


@dataclass(frozen=True, slots=True)
class Adapter:
    """A description of how to run a scan tool's external programs and how to parse their output."""

    programs: tuple[Program, ...]
    """The required programs. The first one's version is reported as the tool's version."""
    schema: Schema
    """The step options accepted in addition to the common ones."""
    execution: PerJob | PerBatch
    silence_s: float = math.inf
    """Time without output after which the process is considered hung. Only for programs that log progress."""
    needs_proxy: bool = False
    """Whether the program chooses what to connect to, and must therefore use `ToolContext.proxy`."""
    public_domains_only: bool = False
    """Whether jobs for addresses and internal networks end without starting the program."""
    needs_address: bool = True
    """Whether to resolve and check the host first. False for tools that only contact third parties."""
    needs_home: bool = False
    """Whether the program reads its configuration from the worker's home folder."""
    address_space_bytes: int | None = 2 * GIB
    """The virtual memory limit, or None for a program that reserves far more than it uses."""
    data_bytes: int | None = None
    """The limit on allocated memory, which does not count mere reservations."""
    skip_reason: Callable[[ToolJob, ToolOptions], str | None] = lambda _job, _options: None
    """Returns why the program cannot scan a job within its options. The job is then skipped."""

    @property
    def process_mode(self) -> ProcessMode:
        return ProcessMode.PER_JOB if isinstance(self.execution, PerJob) else ProcessMode.PER_BATCH


class BadTarget(ValueError):
    """An error for a job's target that cannot be passed to a scan program. Retrying does not help."""


def read_job(job_id: str, spec: Mapping[str, object]) -> ToolJob:
    """Validate a job's target. This is the last check before its values reach a command line.

    Raises:
        BadTarget: A field is missing or invalid, or the URL belongs to another host.
    """
    # Not sanitized: an unsafe value must be rejected rather than repaired.
    fields = Fields(cast("Mapping[str, JsonValue]", spec))
    try:
        host = fields.host("host")
        url = None if spec.get("url") is None else fields.url("url")
        port, tls = fields.integer_or_none("port", 1, 65_535), fields.flag("tls")
        names = tuple(map(normalize_host, fields.texts("known_names", 300, MAX_KNOWN_NAMES)))
        service, products = fields.excerpt("service", 100), fields.texts("products", 200, 100)
        open_ports = tuple(parse_ports(spec["open_ports"])) if "open_ports" in spec else ()
        domain = fields.domain("domain") if spec.get("domain") else None
    except (MalformedRecord, MalformedHost, MalformedPorts) as error:
        raise BadTarget(f"The job's target is invalid. {error}") from error
    if url is not None and url.host != host:
        raise BadTarget(f"The URL in the job's target must have the host {host}, not {url.host}.")
    return ToolJob(
        job_id,
        host,
        _parse_address(spec.get("address"), host),
        port,
        str(url) if url else None,
        tls,
        names,
        service=service,
        products=products,
        open_ports=open_ports,
        domain=domain,
    )


def require_address(job: ToolJob) -> str:
    if job.address is None:
        raise BadTarget("The tool needs an IP address, but the job's target has none.")
    return job.address


def require_port(job: ToolJob) -> int:
    if job.port is None:
        raise BadTarget("The tool needs a port, but the job's target has none.")
    return job.port


def _parse_address(value: object, host: str) -> str | None:
    if value is None:
        return host if parse_address(host) is not None else None
    if not isinstance(value, str) or parse_address(value) is None:
        raise BadTarget(f"The 'address' field of the job's target must be an IP address, not {value!r:.100}.")
    return normalize_host(value)
