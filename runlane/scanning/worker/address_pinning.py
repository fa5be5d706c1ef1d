"""Validation and DNS resolution of a job's target before it is passed to an external program."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, cast

from runlane.core.outcomes import Outcome
from runlane.scanning.probes.egress import Egress
from runlane.scanning.probes.job import BadInput, EgressDenied
from runlane.scanning.probes.resolver import DnsLookupError, DnsTimeout
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools.adapters.adapter import Adapter, BadTarget, ToolJob, read_job
from runlane.scanning.tools.adapters.options import PORTS, ToolOptions
from runlane.scanning.tools.exclusions import read_denied
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.portlists import MalformedPorts
from runlane.scanning.tools.targets import TargetKind


@dataclass(frozen=True, slots=True)
class EarlyOutcome:
    """The outcome of a job that ends before its scan tool starts, such as a job for an excluded host."""

    outcome: Outcome
    error: str
    reason: JobReason | None = None
    complete: bool = True
    """False if the empty result of a completed job proves nothing."""


async def pin_address(job: ClaimedJob, adapter: Adapter, options: ToolOptions) -> ToolJob | EarlyOutcome:
    """Resolve a job's host, choose one permitted IP address to scan, and return the job with that address.

    Returns an `EarlyOutcome` instead if the scan should not start. For example, a forbidden address skips the
    job, an unknown host completes it without records, and a DNS timeout fails it with a retryable error.
    """
    if adapter.public_domains_only and job.target.get("kind") in (TargetKind.IP, TargetKind.CIDR):
        return EarlyOutcome(Outcome.COMPLETED, "The target is not a domain, so it has no subdomains.")
    if adapter.public_domains_only and options.is_bound:
        return EarlyOutcome(
            Outcome.SKIPPED,
            "The tool was not run, because it would send internal host names to third parties.",
        )
    try:
        tool_job = read_job(job.job_id, job.target)
        options = apply_job_options(options, job)
        egress = Egress(replace(options, rate_per_s=None))
        egress.check_exclusions(tool_job.host, tool_job.port)
        if adapter.schema.get("ports") is PORTS and not options.ports("ports"):
            return EarlyOutcome(Outcome.SKIPPED, "All requested ports are excluded from scanning.")
        if reason := adapter.skip_reason(tool_job, options):
            return EarlyOutcome(Outcome.SKIPPED, reason)
        if not adapter.needs_address:
            return tool_job
        names = cast("Sequence[str]", job.target.get("unconfirmed", ()))
        if note := await egress.find_departure(names, tool_job.address):
            return EarlyOutcome(Outcome.COMPLETED, note, JobReason.UNRESOLVED, complete=False)
        if tool_job.address is not None:
            return replace(tool_job, address=egress.check_address(tool_job.address))
        addresses = await egress.resolve(tool_job.host)
    except EgressDenied as error:
        return EarlyOutcome(Outcome.SKIPPED, str(error))
    except (BadTarget, BadInput, MalformedPorts) as error:
        return EarlyOutcome(Outcome.FATAL, str(error))
    except DnsTimeout as error:
        return EarlyOutcome(Outcome.TOOL_FAILED, str(error))
    except DnsLookupError as error:
        return EarlyOutcome(Outcome.COMPLETED, str(error), JobReason.UNRESOLVED, complete=False)
    if not addresses:
        return EarlyOutcome(Outcome.COMPLETED, f"{tool_job.host} has no address.", JobReason.UNRESOLVED)
    address = await egress.choose_address(addresses, tool_job.port)
    others = tuple(each for each in addresses if each != address)
    return replace(tool_job, address=address, other_addresses=others)


def apply_job_options(options: ToolOptions, job: ClaimedJob) -> ToolOptions:
    """Return a copy of a batch's tool options with one job's exclusions, rate limit, ports and headers.

    Raises:
        BadInput: The job's exclusions are invalid.
    """
    if ports := job.target.get("ports"):
        options = replace(options, values={**options.values, "ports": ports})
    if withheld := list_withheld_headers(job):
        headers = {name: value for name, value in options.headers("headers").items() if name not in withheld}
        options = replace(options, values={**options.values, "headers": headers})
    try:
        deny = (*options.deny, *read_denied(job.target.get("deny")))
        return replace(options, deny=deny, rate_per_s=get_job_rate(job))
    except ValueError as error:
        raise BadInput(f"The job's list of scan exclusions (`target.deny`) is invalid: {error}") from error


def list_withheld_headers(job: ClaimedJob) -> tuple[str, ...]:
    """Return the names of the headers with credentials that a program must not get for this job."""
    target = cast("Mapping[str, Any]", job.target)
    # Unless the port is known to speak TLS, a program may fall back to plain HTTP.
    is_tls = target.get("tls") and not (target.get("url") or "").startswith("http:")
    if ("https" if is_tls else "http") in target.get("login_schemes", ()):
        return ()
    return tuple(target.get("login_headers", ()))


def get_job_rate(job: ClaimedJob) -> int | None:
    """Return the job's rate limit per second, or None if it has none."""
    rate = job.target.get("rate_per_s")
    return rate if isinstance(rate, int) and rate > 0 else None
