"""Adapter for naabu, which scans ports. It receives only addresses, so it never resolves names.

Sample: `{"ip": "192.0.2.7", "port": 443, "protocol": "tcp"}`.
"""

from collections.abc import Sequence
from typing import Final

from runlane.tools.adapters.adapter import (
    Adapter,
    Command,
    KeyedRecord,
    PerBatch,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_address,
)
from runlane.tools.adapters.options import PORTS, ToolOptions, integer
from runlane.tools.adapters.projectdiscovery import GO_ADDRESS_SPACE, program, read_object
from runlane.tools.portlists import PROTOCOLS, format_ports
from runlane.tools.workloads import NAABU_TRIES


def build_command(jobs: Sequence[ToolJob], options: ToolOptions, _context: ToolContext) -> Command:
    """Build the command, with one address per line on standard input."""
    addresses = sorted({require_address(job) for job in jobs})
    argv = (
        *("naabu", "-json", "-silent", "-no-color", "-disable-update-check"),
        *("-scan-type", "c", "-Pn"),
        *(() if options.rate_per_s else ("-verify",)),  # Verification bypasses naabu's rate limit.
        *("-port", format_ports(options.ports("ports"))),
        *("-rate", str(options.rate("rate", 1_000))),
        *("-retries", str(options.integer("retries", NAABU_TRIES))),
        *("-stats", "-stats-interval", "5"),
    )
    return Command(argv, "".join(f"{address}\n" for address in addresses).encode())


def parse_line(line: bytes) -> KeyedRecord:
    fields = read_object(line)
    address = fields.host("ip")
    record: dict[str, object] = {
        "port": fields.integer("port", 1, 65_535),
        "protocol": fields.one_of("protocol", PROTOCOLS) if "protocol" in fields.values else "tcp",
        "address": address,
        "banner": None,
        # naabu also reports false when it did not try TLS.
        "tls": True if fields.values.get("tls") is True else None,
    }
    return KeyedRecord(address, record)


def conclude(job: ToolJob, options: ToolOptions, records: Sequence[RawRecord]) -> ToolOutcome:
    """Summarize a job. A host counts as reachable only if a port is open."""
    coverage = {
        "ports": format_ports(options.ports("ports")),
        "protocol": "tcp",
        "address": require_address(job),
    }
    return ToolOutcome(complete=True, reachable=bool(records), coverage=coverage)


ADAPTER: Final = Adapter(
    programs=(program("naabu"),),
    schema={"ports": PORTS, "rate": integer(1, 100_000), "retries": integer(1, 10)},
    execution=PerBatch(build_command, require_address, parse_line, conclude),
    silence_s=120,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)
