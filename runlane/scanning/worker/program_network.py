"""The DNS server that an external scan program uses, and the proxy that restricts its connections."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from typing import Final

import dns.resolver

from runlane.core.hosts import format_endpoint
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.proxy import EgressProxy
from runlane.scanning.probes.resolver import DnsLookupError, Resolver
from runlane.scanning.tools.adapters.adapter import Adapter, RawRecord, ToolContext, ToolJob, ToolOutcome
from runlane.scanning.tools.adapters.options import ToolOptions, parse_resolver
from runlane.scanning.tools.outcomes import JobReason

_MAX_LISTED: Final = 5


@dataclass(frozen=True, slots=True)
class ProgramNetwork:
    resolver: str | None
    proxy: EgressProxy | None = None

    def context(self, folder: str, previous_records: Sequence[RawRecord] = ()) -> ToolContext:
        return ToolContext(
            folder, tuple(previous_records), self.proxy.url if self.proxy else None, self.resolver
        )

    def annotate(self, job: ToolJob, outcome: ToolOutcome, *, has_records: bool) -> ToolOutcome:
        """Add network-related gaps in the scan to a job's outcome, and return the updated outcome.

        The gaps are failed or blocked connections, and IP addresses of the host that were not scanned.
        """
        if outcome.failure is not None:
            return outcome
        if job.other_addresses and "address" in outcome.coverage:
            outcome = _add_unscanned(job, outcome)
        if self.proxy is None:
            return outcome
        notes = [outcome.note]
        if error := self.proxy.failed.get(f"{job.host}:{job.port}"):
            reason = JobReason.INCOMPLETE if has_records else JobReason.UNREACHABLE
            outcome = replace(outcome, complete=False, reachable=has_records, reason=reason)
            notes.append(f"A connection to port {job.port} failed: {error}.")
        if blocked := sorted(self.proxy.blocked):
            notes.append(f"Blocked as excluded or out of scope: {', '.join(blocked[:_MAX_LISTED])}.")
        return replace(outcome, note=" ".join(filter(None, notes)) or None)


@asynccontextmanager
async def open_network(
    adapter: Adapter, jobs: Sequence[ToolJob], options: ToolOptions
) -> AsyncIterator[ProgramNetwork]:
    """Choose the DNS server for an external scan program, and start a proxy if the program needs one.

    The proxy lets the program connect only to the IP addresses that `jobs` are meant to scan.
    """
    resolver = format_endpoint(*options.resolver) if options.resolver else _system_resolver()
    if not adapter.needs_proxy:
        yield ProgramNetwork(resolver)
        return
    addresses = {host: job.address for job in jobs if job.address for host in (job.host, job.address)}
    dns_server = parse_resolver(resolver) if resolver else None

    async def add_other_addresses(host: str) -> None:
        # The programs resolve a name themselves for some connections, and may pick another of its addresses.
        with suppress(DnsLookupError):
            for other in await Resolver(dns_server).addresses(host):
                addresses.setdefault(other, addresses[host])

    await asyncio.gather(*map(add_other_addresses, addresses.keys() - addresses.values()))
    egress = Egress(replace(options, rate_per_s=None))  # The program keeps to the rate itself.
    async with EgressProxy(egress, addresses, dns_server=dns_server) as proxy:
        yield ProgramNetwork(resolver, proxy)


def _add_unscanned(job: ToolJob, outcome: ToolOutcome) -> ToolOutcome:
    """Add the IP addresses of a job's host that were not scanned to the job's outcome, and return it.

    Otherwise the server would assume that the ports on those addresses have closed.
    """
    note = f"Only {job.address} was scanned, not {', '.join(job.other_addresses[:_MAX_LISTED])}."
    return replace(
        outcome,
        coverage={**outcome.coverage, "unscanned": list(job.other_addresses)},
        reason=outcome.reason or JobReason.INCOMPLETE,
        note=" ".join(filter(None, (outcome.note, note))),
    )


def _system_resolver() -> str | None:
    try:
        address = str(dns.resolver.get_default_resolver().nameservers[0])
    except dns.resolver.NoResolverConfiguration:
        return None
    return f"[{address}]:53" if ":" in address else f"{address}:53"
