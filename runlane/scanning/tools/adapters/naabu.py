"""Adapter for naabu, a port scanner. It is given only IP addresses, so it never resolves names.

naabu may print nothing until it exits, so a lack of output is not treated as a hang. Only the overall timeout
applies.

Sample output: `{"ip": "192.0.2.7", "port": 443, "protocol": "tcp"}`.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from runlane.scanning.tools import OPEN_PORT, Category, FanOut, Tool
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    KeyedRecord,
    LineReader,
    PerBatch,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_address,
)
from runlane.scanning.tools.adapters.options import PORTS, ToolOptions, integer
from runlane.scanning.tools.adapters.projectdiscovery import (
    GO_ADDRESS_SPACE,
    nested,
    program,
    read_object,
    text_list,
    text_or_none,
)
from runlane.scanning.tools.portlists import PROTOCOLS, format_ports
from runlane.scanning.tools.records import Fields
from runlane.scanning.tools.workloads import required_rate


def _count_tries(config: Mapping[str, object]) -> int:
    return ToolOptions(values=config).integer("retries", 2)


def build_command(jobs: Sequence[ToolJob], options: ToolOptions, _context: ToolContext) -> Command:
    """Build the naabu command, with one address per line on standard input."""
    addresses = sorted({require_address(job) for job in jobs})
    # The hosts share naabu's rate. It is raised if they would time out, up to the configured rate per host.
    rate = options.rate("rate", 1_000)
    hosts = min(len(addresses), TOOL.parallelism)
    rate = max(rate, hosts * min(rate, required_rate(TOOL, options.values)))
    argv = (
        *("naabu", "-json", "-silent", "-no-color", "-disable-update-check"),
        *("-scan-type", "c", "-Pn", "-ip-version", "4,6"),
        *(() if options.rate_per_s else ("-verify",)),  # Verification bypasses naabu's rate limit.
        *("-port", format_ports(options.ports("ports"))),
        *("-rate", str(rate)),
        *("-retries", str(_count_tries(options.values))),
    )
    return Command(argv, "".join(f"{address}\n" for address in addresses).encode())


def parse_line(line: bytes) -> KeyedRecord:
    record = read_port(read_object(line))
    return KeyedRecord(str(record["address"]), record)


def read_port(fields: Fields) -> RawRecord:
    """Convert a naabu result to a port record, or raise `MalformedRecord`."""
    if port := nested(fields, "port").values:  # Some 2.1 releases write {"Port": 80, "Protocol": 0}.
        protocol = "udp" if port.get("Protocol") == 1 else "tcp"
        fields = Fields(
            {**fields.values, "port": port.get("Port"), "protocol": protocol, "tls": port.get("TLS")}
        )
    return {
        "port": fields.integer("port", 1, 65_535),
        "protocol": fields.one_of("protocol", PROTOCOLS) if "protocol" in fields.values else "tcp",
        "address": fields.host("host" if "host" in fields.values and "ip" not in fields.values else "ip"),
        # naabu also reports false when it did not try TLS.
        "tls": fields.values.get("tls") is True or fields.values.get("tunnel") == "ssl" or None,
        "service": text_or_none(fields, "name"),
        "product": text_or_none(fields, "product"),
        "version": text_or_none(fields, "version"),
        "cpe": text_list(fields, "cpes"),
    }


def conclude(job: ToolJob, options: ToolOptions, records: Sequence[RawRecord]) -> ToolOutcome:
    """Return a job's outcome after naabu has exited. A host counts as reachable only if a port is open."""
    coverage = {
        "ports": format_ports(options.ports("ports")),
        "protocol": "tcp",
        "address": require_address(job),
    }
    note = None if records else "No port is open, or the host is down. naabu does not report which."
    return ToolOutcome(complete=True, reachable=bool(records), coverage=coverage, note=note)


ADAPTER: Final = Adapter(
    programs=(program("naabu", "2.6.0"),),
    schema={"ports": PORTS, "rate": integer(1, 100_000), "retries": integer(1, 10)},
    execution=PerBatch(build_command, require_address, partial(LineReader, parse_line, conclude)),
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)

TOOL: Final = Tool(
    "naabu",
    Category.PORTS_SCANNER,
    FanOut.HOSTS,
    ADAPTER,
    lab=OPEN_PORT,
    timeout_s=300,
    parallelism=10,
    large_max_batch=50,
    tries_per_port=_count_tries,
)
