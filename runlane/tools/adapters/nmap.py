"""Adapter for nmap, which scans the ports of one address and writes XML.

The XML is parsed incrementally, so an interrupted scan keeps its records. It includes text from scanned
hosts, so entity declarations are rejected, sizes are limited and malformed elements are skipped individually.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final
from xml.parsers import expat

from runlane.tools.adapters.adapter import (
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
from runlane.tools.adapters.options import FLAG, PORTS, ToolOptions, integer
from runlane.tools.addresses import parse_address
from runlane.tools.hosts import normalize_host
from runlane.tools.portlists import PROTOCOLS, format_ports
from runlane.tools.records import MalformedRecord
from runlane.tools.workloads import NMAP_HOST_S, NMAP_RETRIES

MAX_DEPTH: Final = 32
"""Maximum element nesting. nmap's own output has nine levels."""


def scan(job: ToolJob, options: ToolOptions, _context: ToolContext) -> tuple[Command, OutputReader]:
    """Build a TCP connect scan, which needs no privileges and behaves the same for every user."""
    address = require_address(job)
    # Scripts and version detection ignore --max-rate, so a rate limit disables them.
    banners = options.flag("banners", default=True) and not options.rate_per_s
    services = options.flag("services", default=False) and not options.rate_per_s
    ports = format_ports(options.ports("ports"))
    argv = (
        *("nmap", "-n", "-Pn", "-sT", "--unprivileged", "--no-stylesheet", "-oX", "-"),
        *("--stats-every", "5s", f"-T{options.integer('timing', 4)}"),
        *("--max-retries", str(options.integer("retries", NMAP_RETRIES))),
        *("--host-timeout", f"{options.integer('host_s', NMAP_HOST_S)}s"),
        *(("--script", "banner", "--script-args", "banner.timeout=2s") if banners else ()),
        *(("-sV", "--version-light") if services else ()),
        *(("--max-rate", str(options.rate_per_s)) if options.rate_per_s else ()),
        *(("-6",) if ":" in address else ()),
        *("-p", ports),
        *("--", address),
    )
    return Command(argv), NmapXmlReader(address, ports)


@dataclass(slots=True)
class _Port:
    number: str
    protocol: str
    is_open: bool = False
    banner: str | None = None
    is_tls: bool | None = None


class NmapXmlReader:
    """An incremental parser for the XML output of one scan."""

    def __init__(self, address: str, ports: str) -> None:
        self._address = address
        self._ports = ports
        self._parser = expat.ParserCreate()
        self._parser.StartElementHandler = self._start
        self._parser.EndElementHandler = self._end
        self._parser.EntityDeclHandler = self._refuse_entity
        self._depth = 0
        self._host: str | None = None
        self._port: _Port | None = None
        self._records: list[RawRecord] = []
        self._is_reachable = False
        self._errors: list[str] = []
        self._is_broken = False
        self._is_finished = False
        self._has_timed_out = False

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        """Return the open ports whose elements end on this line.

        Raises:
            MalformedRecord: A port is invalid, or the XML is malformed and the rest will be ignored.
        """
        if not self._is_broken:
            try:
                self._parser.Parse(line + b"\n")
            except expat.ExpatError as error:
                self._is_broken = True
                self._errors.append(f"The XML is malformed: {expat.ErrorString(error.code)}.")
        records, self._records = self._records, []
        if self._errors and not records:
            raise MalformedRecord(self._errors.pop(0))
        return records

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        """Summarize the scan. Truncated XML is a failure; a host timeout is an incomplete result."""
        if result.code:
            return ToolOutcome(failure=f"nmap exited with code {result.code}.")
        if not self._is_finished:
            return ToolOutcome(failure="The XML output is truncated.")
        coverage = {"ports": self._ports, "protocol": "tcp", "address": self._address}
        errors = " ".join(self._errors) or None
        return ToolOutcome(
            complete=not self._has_timed_out and errors is None,
            reachable=self._is_reachable,
            coverage=coverage,
            note="The host timed out. Raise the option 'host_s'." if self._has_timed_out else errors,
        )

    def _refuse_entity(self, *_: object) -> None:
        self._is_broken = True
        raise MalformedRecord("The XML declares entities, which are not allowed.")

    def _start(self, name: str, attributes: Mapping[str, str]) -> None:
        self._depth += 1
        if self._depth > MAX_DEPTH:
            self._is_broken = True
            raise MalformedRecord(f"The XML is nested more than {MAX_DEPTH} levels deep.")
        match name:
            case "host":
                self._host = None
                self._has_timed_out |= attributes.get("timedout") == "true"
            case "address" if attributes.get("addrtype") in {"ipv4", "ipv6"}:
                self._host = attributes.get("addr")
            case "port":
                self._port = _Port(attributes.get("portid", ""), attributes.get("protocol", ""))
            case "finished":
                self._is_finished = attributes.get("exit", "success") == "success"
            case _ if self._port is not None:
                _update_port(self._port, name, attributes)

    def _end(self, name: str) -> None:
        self._depth -= 1
        if name != "port" or self._port is None:
            return
        port, self._port = self._port, None
        if not port.is_open:
            return
        try:
            self._records.append(self._record(port))
            self._is_reachable = True
        except MalformedRecord as error:
            self._errors.append(error.reason)

    def _record(self, port: _Port) -> RawRecord:
        if self._host is None or parse_address(self._host) is None:
            raise MalformedRecord("A port was reported without a host address.")
        if normalize_host(self._host) != self._address:
            raise MalformedRecord(f"A port was reported for {self._host} instead of {self._address}.")
        is_number = port.number.isascii() and port.number.isdigit() and len(port.number) <= 5
        if not is_number or port.protocol not in PROTOCOLS:
            raise MalformedRecord(f"Port {port.number:.20}/{port.protocol:.20} is not a TCP or UDP port.")
        return {
            "port": int(port.number),
            "protocol": port.protocol,
            "address": self._address,
            "banner": port.banner,
            "tls": port.is_tls,
        }


def _update_port(port: _Port, element: str, attributes: Mapping[str, str]) -> None:
    match element:
        case "state":
            port.is_open = attributes.get("state") == "open"
        case "script" if attributes.get("id") == "banner":
            port.banner = attributes.get("output", "").strip() or None
        case "service" if attributes.get("method") == "probed":
            port.is_tls = attributes.get("tunnel") == "ssl"


ADAPTER: Final = Adapter(
    programs=(Program("nmap", ("nmap", "--version"), r"Nmap version (\S+)"),),
    schema={
        "ports": PORTS,
        "timing": integer(1, 5),
        "retries": integer(0, 10),
        "host_s": integer(10, 3_600),
        "banners": FLAG,
        "services": FLAG,
    },
    execution=PerJob((scan,)),
    silence_s=30,
)
