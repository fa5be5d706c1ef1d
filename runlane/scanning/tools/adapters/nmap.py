"""Adapter for nmap, which scans the ports of one address and writes XML.

The XML is parsed incrementally, so an interrupted scan keeps its records.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final
from xml.etree.ElementTree import Element

from runlane.scanning.tools import OPEN_PORT, Category, Expectation, FanOut, RateControl, Tool
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    OutputReader,
    PerJob,
    ProcessResult,
    Program,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_address,
)
from runlane.scanning.tools.adapters.nmap_xml import ElementParser, attribute, read_address, read_port
from runlane.scanning.tools.adapters.options import FLAG, PORTS, ToolOptions, integer
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS
from runlane.scanning.tools.outcomes import JobReason, add_rejection
from runlane.scanning.tools.portlists import MAX_PORT, format_ports
from runlane.scanning.tools.records import MalformedRecord

_RETRIES: Final = 2
"""Default retries for a port that does not respond."""
_HOST_S: Final = 240

_BANNER_PORTS: Final = format_ports(
    [port for port in range(1, MAX_PORT + 1) if port not in LISTEN_ONLY_PORTS]
)
_BANNER_ARGUMENTS: Final = f"banner.timeout=2s,banner.ports='{_BANNER_PORTS}'"
"""nmap's arguments for reading banners.

They skip the ports of devices such as printers, which would print the script's TLS probe.
"""


def scan(job: ToolJob, options: ToolOptions, _context: ToolContext) -> tuple[Command, OutputReader]:
    """Return the nmap command for a job, and a parser for its output."""
    address = require_address(job)
    # Scripts and version detection ignore --max-rate, so a rate limit disables them.
    banners = options.flag("banners", default=True) and not options.rate_per_s
    services = options.flag("services", default=False) and not options.rate_per_s
    ports = format_ports(options.ports("ports"))
    argv = (
        *(("--script", "banner", "--script-args", _BANNER_ARGUMENTS) if banners else ()),
        *(("-sV", "--version-light") if services else ()),
        *(("--max-rate", str(options.rate_per_s)) if options.rate_per_s else ()),
    )
    return build_command(address, ports, options, *argv), NmapXmlReader(address, ports)


def detect_versions(
    job: ToolJob, options: ToolOptions, _context: ToolContext
) -> tuple[Command, OutputReader]:
    """Return the command that identifies the software on a job's open ports, and a parser for its output."""
    address, ports = require_address(job), format_ports(_allowed_ports(job, options))
    arguments = ("-sV", "--version-intensity", str(options.integer("intensity", 2)))
    return build_command(address, ports, options, *arguments), _VersionReader(address, ports)


def _allowed_ports(job: ToolJob, options: ToolOptions) -> list[int]:
    return sorted(set(job.open_ports).difference(options.denied.ports))


def build_command(address: str, ports: str, options: ToolOptions, *arguments: str) -> Command:
    """Build a TCP connect scan, which needs no privileges and behaves the same for every user."""
    argv = (
        *("nmap", "-n", "-Pn", "-sT", "--unprivileged", "--no-stylesheet", "-oX", "-"),
        *("--stats-every", "5s", f"-T{options.integer('timing', 4)}"),
        *("--max-retries", str(options.integer("retries", _RETRIES))),
        *("--host-timeout", f"{options.integer('host_s', _HOST_S)}s"),
        *arguments,
        *(("-6",) if ":" in address else ()),
        *("-p", ports),
        *("--", address),
    )
    return Command(argv)


class NmapXmlReader:
    """An incremental parser for the XML output of one scan."""

    def __init__(self, address: str, ports: str) -> None:
        self._address = address
        self._ports = ports
        self._parser: ElementParser | None = ElementParser(self._on_element)
        self._records: list[RawRecord] = []
        self._errors: list[str] = []
        self._is_reachable = False
        self._is_finished = False
        self._has_timed_out = False

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        """Parse one line of nmap's XML, and return a record for each open `<port>` that ends on that line.

        Raises:
            MalformedRecord: A port is invalid, or the XML is malformed and the rest will be ignored.
        """
        if self._parser is not None:
            try:
                self._parser.feed(line + b"\n")
            except MalformedRecord as error:
                self._parser = None
                self._errors.append(error.reason)
        records, self._records = self._records, []
        if self._errors and not records:
            raise MalformedRecord(self._errors.pop(0))
        return records

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        """Return the job's outcome after nmap has exited.

        Truncated XML is a failure. If nmap gave up on the host after a timeout, the result is incomplete.
        """
        if result.code:
            return ToolOutcome(failure=f"nmap exited with code {result.code}.")
        if not self._is_finished:
            return ToolOutcome(failure="The XML output is truncated.")
        rejected: dict[str, int] = {}
        for error in self._errors:
            add_rejection(rejected, error)
        is_complete = not self._has_timed_out and not rejected
        return ToolOutcome(
            complete=is_complete,
            reachable=self._is_reachable,
            coverage={"ports": self._ports, "protocol": "tcp", "address": self._address},
            note="The host timed out. Raise the option 'host_s'." if self._has_timed_out else None,
            reason=None if is_complete else JobReason.INCOMPLETE,
            rejected=rejected,
        )

    def _on_element(self, element: Element, ancestors: Sequence[Element]) -> None:
        match element.tag:
            case "host":
                self._has_timed_out |= element.get("timedout") == "true"
            case "finished":
                self._is_finished = element.get("exit", "success") == "success"
            case "state" | "extraports":  # A refused connection also shows that the host is up.
                self._is_reachable |= element.get("state") in {"open", "closed"}
            case "port" if len(ancestors) > 1 and attribute(element, "state", "state") == "open":
                try:
                    self._records.append(self._read_port(element, ancestors[1]))
                except MalformedRecord as error:
                    self._errors.append(error.reason)

    def _read_port(self, port: Element, host: Element) -> RawRecord:
        if (address := read_address(host)) != self._address:
            raise MalformedRecord(
                f"nmap reported a port for {address} instead of the scanned address {self._address}."
            )
        return read_port(port, address)


class _VersionReader(NmapXmlReader):
    def conclude(self, result: ProcessResult) -> ToolOutcome:
        # The port scan decides which ports have closed. A second miss in one run would close them early.
        return replace(super().conclude(result), complete=False)


PROGRAM: Final = Program("nmap", ("nmap", "--version"), r"Nmap version (\S+)", "apt-get install nmap")
TIMING_OPTIONS: Final = {"timing": integer(1, 5), "retries": integer(0, 10), "host_s": integer(10, 3_600)}

ADAPTER: Final = Adapter(
    programs=(PROGRAM,),
    schema={**TIMING_OPTIONS, "ports": PORTS, "banners": FLAG, "services": FLAG},
    execution=PerJob((scan,)),
    silence_s=30,
)

TOOL: Final = Tool(
    "nmap",
    Category.PORTS_SCANNER,
    FanOut.HOSTS,
    ADAPTER,
    lab=OPEN_PORT,
    timeout_s=300,
    parallelism=3,
    max_batch=6,
    large_max_batch=12,
    tries_per_port=lambda config: 1 + ToolOptions(values=config).integer("retries", _RETRIES),
    host_timeout_s=lambda config: ToolOptions(values=config).integer("host_s", _HOST_S),
)

VERSION_ADAPTER: Final = Adapter(
    programs=(PROGRAM,),
    schema={**TIMING_OPTIONS, "intensity": integer(0, 9)},
    execution=PerJob((detect_versions,)),
    skip_reason=lambda job, options: None if _allowed_ports(job, options) else "All open ports are excluded.",
)

VERSION_TOOL: Final = Tool(
    "nmapprobe",
    Category.PORTS_SCANNER,
    FanOut.HOSTS,
    VERSION_ADAPTER,
    # The website refuses nmap's version probes, which have no Host header.
    lab=Expectation(
        "the port's protocol",
        {"service": "smtp"},
        target={"host": "mail.lab.test", "open_ports": [12525], "url": None},
    ),
    timeout_s=300,
    parallelism=12,
    min_batch=12,
    large_max_batch=50,
    rate_control=RateControl.UNSUPPORTED,  # Version probes ignore --max-rate.
    needs_open_ports=True,
)
