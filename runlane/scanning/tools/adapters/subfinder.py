"""Adapter for subdomain discovery.

subfinder collects candidate names from third-party sources. dnsx then keeps the names that resolve.
"""

import secrets
import string
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_network
from typing import Final

from runlane.core.addresses import parse_address
from runlane.core.hosts import is_under
from runlane.scanning.tools import LAB_HOST, Category, Expectation, FanOut, RateControl, Tool
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    OutputReader,
    PerJob,
    ProcessResult,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
)
from runlane.scanning.tools.adapters.options import (
    PROVIDER_KEYS,
    ToolOptions,
    integer,
    provider_file,
    word_list,
)
from runlane.scanning.tools.adapters.projectdiscovery import (
    GO_ADDRESS_SPACE,
    program,
    read_object,
    resolver_arguments,
    text_list,
    text_or_none,
)
from runlane.scanning.tools.outcomes import JobReason, add_rejection
from runlane.scanning.tools.records import RECORD_TYPES, Fields, MalformedRecord

_MAX_NAMES: Final = 100_000
_TOO_MANY_NAMES: Final = f"The domain has more than {_MAX_NAMES} names. Add its subdomains as targets."
_MAX_WILDCARD_PARENTS: Final = 500
_SAMPLE_ALPHABETS: Final = (string.ascii_lowercase, string.digits + "abcdef") * 3
"""One random label per alphabet is resolved under each parent. Some wildcards only match letters."""
_KEYS_FILE: Final = "providers.yaml"

type _Records = Mapping[str, Sequence[str]]


def find_names(job: ToolJob, options: ToolOptions, context: ToolContext) -> tuple[Command, OutputReader]:
    """Return the subfinder command that lists a domain's subdomains, and a parser for its output.

    The domain is passed on standard input, and API keys in a private file.
    """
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
    """Return the dnsx command that resolves a domain's subdomains, and a parser for its output.

    The command looks up the names from subfinder and the names already in the inventory. It also looks up
    some random names: if those resolve, the domain has a wildcard DNS record.
    """
    found = dict.fromkeys((job.host, *job.known_names, *(str(r["name"]) for r in context.previous_records)))
    allowed = [name for name in found if not options.denied.has_name(name)]
    names = sorted(allowed[:_MAX_NAMES])
    parents = sorted({_parent(name) for name in names if name != job.host}, key=len)
    samples = frozenset(
        f"{''.join(secrets.choice(alphabet) for _ in range(12))}.{parent}"
        for parent in parents[:_MAX_WILDCARD_PARENTS]
        for alphabet in _SAMPLE_ALPHABETS
    )
    rejected = {
        "The name is excluded from scanning.": len(found) - len(allowed),
        _TOO_MANY_NAMES: len(allowed) - len(names),
    }
    argv = (
        *("dnsx", "-json", "-silent", "-disable-update-check"),
        *("-a", "-aaaa", "-cname", "-mx", "-ns", "-txt", "-soa"),
        *("-rate-limit", str(options.rate("rate", 200))),
        *resolver_arguments(context, "-resolver"),
    )
    stdin = "".join(f"{name}\n" for name in (*names, *samples)).encode()
    return Command(argv, stdin), _DnsxReader(job, names, samples, rejected)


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
    """A parser for the output of dnsx.

    It reports names only after all output has been read, because wildcard DNS records are not known until
    then.
    """

    def __init__(
        self, job: ToolJob, names: Sequence[str], samples: frozenset[str], rejected: Mapping[str, int]
    ) -> None:
        self._zone = job.host
        self._known = frozenset(job.known_names)
        self._samples = samples
        self._rejected = {reason: count for reason, count in rejected.items() if count}
        self._answers: dict[str, _Records | None] = dict.fromkeys(names)
        self._missing: set[str] = set()
        self._wildcards: dict[str, set[frozenset[str]]] = defaultdict(set)

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        fields = read_object(line)
        name, status = _name(fields, self._zone), text_or_none(fields, "status_code") or "NOERROR"
        records = _read_records(fields, name)
        if status == "NXDOMAIN":  # For an alias, the status describes its target.
            records = {kind: values for kind, values in records.items() if kind == "CNAME"}
            self._missing.add(name)
        if name in self._samples:
            if destination := _destination(records):
                self._wildcards[_parent(name)].add(destination)
        elif records or status in {"NOERROR", "NXDOMAIN"}:
            self._answers[name] = records
        return []

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        if result.code:
            return ToolOutcome(failure=f"dnsx exited with code {result.code}.")
        found: list[RawRecord] = []
        represented: set[str] = set()
        # One name per wildcard is kept so that its server gets scanned, preferably the same one each time.
        for name in sorted(self._answers, key=lambda name: (name not in self._known, len(name), name)):
            records = self._answers[name]
            if records is None:
                add_rejection(self._rejected, "The DNS lookup failed.")
            elif not records and name in self._missing and name in self._known:
                found.append({"name": name, "absent": True})
            elif not records:
                add_rejection(self._rejected, "The name has no DNS records.")
            elif (is_wildcard := self._is_wildcard(name, records)) and _parent(name) in represented:
                add_rejection(
                    self._rejected,
                    "The name has the same DNS records as the domain's wildcard, so it may not be a real "
                    "host.",
                )
            else:
                represented.update([_parent(name)] if is_wildcard else [])
                found.append({"name": name, "records": records})
        notes = []
        if failed := sum(records is None for records in self._answers.values()):
            notes.append(f"The DNS lookup failed for {failed} names.")
        if _TOO_MANY_NAMES in self._rejected:
            notes.append(_TOO_MANY_NAMES)
        if len({_parent(name) for name in self._answers if name != self._zone}) > _MAX_WILDCARD_PARENTS:
            notes.append(f"Only {_MAX_WILDCARD_PARENTS} subdomains were tested for wildcards.")
        # Third parties do not know every name, so the method "passive" never closes unreported assets.
        return ToolOutcome(
            complete=True,
            reachable=True,
            coverage={"zone": self._zone, "method": ["passive"]},
            records=tuple(found),
            reason=JobReason.INCOMPLETE if notes else None,
            note=" ".join(notes) or None,
            rejected=self._rejected,
        )

    def _is_wildcard(self, name: str, records: _Records) -> bool:
        samples, destination = self._wildcards[_parent(name)], _destination(records)
        if len(samples) < 2 or not destination:
            return destination in samples
        # A few samples do not reveal all addresses of a rotating wildcard, so their subnets are compared.
        return set(map(_subnet, destination)) <= {_subnet(value) for sample in samples for value in sample}


def _parent(name: str) -> str:
    return name.partition(".")[2]


def _destination(records: _Records) -> frozenset[str]:
    return frozenset(records.get("CNAME") or (*records.get("A", ()), *records.get("AAAA", ())))


def _subnet(value: str) -> str:
    address = parse_address(value)
    return str(ip_network((address, 24 if address.version == 4 else 64), strict=False)) if address else value


def _name(fields: Fields, zone: str) -> str:
    name = fields.domain("host")
    if not is_under(name, zone):
        raise MalformedRecord(f"Host {name} is not under the requested domain {zone}.")
    return name


def _read_records(fields: Fields, name: str) -> _Records:
    """Return the DNS records of `name` from one dnsx result, as a mapping from record type to values.

    If `name` is an alias (CNAME), the result includes the A and AAAA records of the name that it points to.
    """
    # Prefer the field `all`, which says which name each record belongs to. The per-type fields, such as `a`,
    # mix in records of other names.
    lines = (text.split(None, 4) for text in text_list(fields, "all"))
    rows = [(row[0].lower().removesuffix("."), row[3], row[4]) for row in lines if len(row) == 5]
    if not rows:
        return {kind: found for kind in ("A", "AAAA", "CNAME") if (found := text_list(fields, kind.lower()))}
    aliases = {value.lower().removesuffix(".") for _, kind, value in rows if kind == "CNAME"}
    records: dict[str, set[str]] = defaultdict(set)
    for owner, kind, value in rows:
        if (owner == name and kind in RECORD_TYPES) or (owner in aliases and kind in {"A", "AAAA"}):
            records[kind].add(value)
    return {kind: sorted(values) for kind, values in records.items()}


ADAPTER: Final = Adapter(
    programs=(program("subfinder", "2.11.0"), program("dnsx", "1.2.2")),
    schema={
        "sources": word_list(),
        "providers": PROVIDER_KEYS,
        "request_s": integer(1, 120),
        "search_min": integer(1, 30),
        "rate": integer(1, 10_000),
    },
    execution=PerJob((find_names, resolve_names)),
    public_domains_only=True,
    needs_address=False,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)

TOOL: Final = Tool(
    "subfinder",
    Category.SUBDOMAINS,
    FanOut.TARGETS,
    ADAPTER,
    lab=Expectation(
        "a name with dnsx (subfinder needs third parties, so it was not run)",
        {"name": LAB_HOST},
        runner=replace(ADAPTER, execution=PerJob((resolve_names,))),
    ),
    timeout_s=900,
    parallelism=3,
    max_batch=6,
    large_max_batch=12,
    rate_control=RateControl.PASSIVE,
)
