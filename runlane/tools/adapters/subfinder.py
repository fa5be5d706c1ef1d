"""Adapter that finds subdomains in third-party sources with subfinder and keeps those that dnsx resolves."""

from collections.abc import Sequence
from typing import Final

from runlane.tools.adapters.adapter import (
    Adapter,
    BadTarget,
    Command,
    OutputReader,
    PerJob,
    ProcessResult,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
)
from runlane.tools.adapters.options import PROVIDER_KEYS, ToolOptions, integer, provider_file, word_list
from runlane.tools.adapters.projectdiscovery import GO_ADDRESS_SPACE, program, read_object, text_list
from runlane.tools.hosts import is_under
from runlane.tools.records import RECORD_TYPES, Fields, MalformedRecord

_MAX_NAMES: Final = 100_000
_KEYS_FILE: Final = "providers.yaml"


def find_names(job: ToolJob, options: ToolOptions, context: ToolContext) -> tuple[Command, OutputReader]:
    """Build the subfinder command, with the domain on standard input and API keys in a private file.

    Raises:
        BadTarget: The worker is bound to an internal network, whose names must not leak to third parties.
    """
    if options.is_bound:
        raise BadTarget("subfinder would send internal names to third parties. Use dnsprobe instead.")
    sources = options.words("sources")
    keys = provider_file(options.values.get("providers"))
    argv = (
        *("subfinder", "-json", "-silent", "-no-color", "-disable-update-check"),
        *("-timeout", str(options.integer("request_s", 30))),
        *("-max-time", str(options.integer("search_min", 5))),
        *(("-sources", ",".join(sources)) if sources else ()),
        *(("-provider-config", f"{context.folder}/{_KEYS_FILE}") if keys else ()),
    )
    files = {_KEYS_FILE: keys} if keys else {}
    return Command(argv, f"{job.host}\n".encode(), files=files), _SubfinderReader(job.host)


def resolve_names(job: ToolJob, options: ToolOptions, context: ToolContext) -> tuple[Command, OutputReader]:
    """Build the dnsx command that resolves the domain and every name found under it."""
    names = sorted({job.host, *(str(record["name"]) for record in context.previous_records)})[:_MAX_NAMES]
    argv = (
        *("dnsx", "-json", "-silent", "-disable-update-check", "-omit-raw"),
        *("-a", "-aaaa", "-cname", "-mx", "-ns", "-txt", "-soa"),
        *("-rate-limit", str(options.rate("rate", 200))),
        *(("-resolver", options.resolver) if options.resolver is not None else ()),
    )
    return Command(argv, "".join(f"{name}\n" for name in names).encode()), _DnsxReader(job.host)


class _SubfinderReader:
    def __init__(self, zone: str) -> None:
        self._zone = zone

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        name = _name(read_object(line), self._zone)
        return [{"name": name}]

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        if result.code:
            return ToolOutcome(failure=f"subfinder exited with code {result.code}.")
        return ToolOutcome()


class _DnsxReader:
    def __init__(self, zone: str) -> None:
        self._zone = zone

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        fields = read_object(line)
        records = {kind: _values(fields, kind.lower()) for kind in RECORD_TYPES}
        present = {kind: values for kind, values in records.items() if values}
        return [{"name": _name(fields, self._zone), "records": present}] if present else []

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        if result.code:
            return ToolOutcome(failure=f"dnsx exited with code {result.code}.")
        # Third parties do not know every name, so the method "passive" never closes assets.
        return ToolOutcome(
            complete=True, reachable=True, coverage={"zone": self._zone, "method": ["passive"]}
        )


def _name(fields: Fields, zone: str) -> str:
    name = fields.domain("host")
    if not is_under(name, zone):
        raise MalformedRecord(f"Host {name} is not under the requested domain {zone}.")
    return name


def _values(fields: Fields, name: str) -> list[str]:
    value = fields.values.get(name)
    if isinstance(value, list) and any(isinstance(item, dict) for item in value):
        return [_start_of_authority(Fields(item)) for item in value if isinstance(item, dict)]
    return text_list(fields, name)


def _start_of_authority(fields: Fields) -> str:
    names = ("ns", "mailbox", "serial", "refresh", "retry", "expire", "minttl")
    return " ".join(str(fields.values.get(name, "")) for name in names).strip()


ADAPTER: Final = Adapter(
    programs=(program("subfinder"), program("dnsx")),
    schema={
        "sources": word_list(),
        "providers": PROVIDER_KEYS,
        "request_s": integer(1, 120),
        "search_min": integer(1, 30),
        "rate": integer(1, 10_000),
    },
    execution=PerJob((find_names, resolve_names)),
    silence_s=600,
    needs_address=False,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)
