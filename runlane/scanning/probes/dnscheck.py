"""Security checks of one DNS name: the targets of its records, its mail policies and zone transfers."""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Final

import dns.message

from runlane.core.addresses import is_allowed, is_private, parse_address
from runlane.scanning.probes import dns_targets, mail_policies
from runlane.scanning.probes.dnsprobe import request_transfers
from runlane.scanning.probes.egress import Egress, target_host
from runlane.scanning.probes.job import Emit, ProbeJob, ProbeResult
from runlane.scanning.probes.network_checks import CheckResults, emit_findings
from runlane.scanning.probes.options import SELECTION_OPTIONS
from runlane.scanning.probes.proofs import combine, prove_lookup, prove_transfer
from runlane.scanning.probes.resolver import DnsLookupError, QueryLog, Resolver, ZoneTransfer
from runlane.scanning.tools import Category, Expectation, FanOut, Probe, Tool
from runlane.scanning.tools.checks.model import Proof
from runlane.scanning.tools.outcomes import finding_key

_SINKHOLES: Final = frozenset({"0.0.0.0", "::"})  # noqa: S104  # Filtering resolvers answer with these.
_CLAIMABLE_CHECKS: Final = frozenset({
    "dangling-cname", "dangling-mx", "dangling-ns", "dkim-claimable-key", "dmarc-claimable-reports",
    "spf-allows-anyone",
})  # fmt: skip
"""The checks that also pass once a stranger has claimed the missing name. A group has at most one."""


async def run_job(job: ProbeJob, emit: Emit) -> ProbeResult:
    """Check one DNS name.

    An IP address gives an empty result. A check that gave no definite answer is left out of the result's list
    of completed checks (`coverage`). If the name or record does not exist for this resolver, which may only
    be its view, the checks are `ruled_out`. Those of earlier findings are `verified` if the zone agrees.
    `references` has the names that the records of an earlier finding about a claimable name now lead to.
    """
    host = target_host(job.target)
    if parse_address(host) is not None:
        return ProbeResult()
    checks, checker = job.options.checks("dnscheck"), _NameChecker(job, host)
    results: CheckResults = {}
    proofs: dict[str, Proof] = {}
    ruled_out: list[str] = []
    claimable: dict[str, set[str]] = {}
    references: dict[str, list[str]] = {}
    for pattern, run in (
        ("*-cname", checker.check_alias),
        ("dns-internal-address", checker.check_addresses),
        ("*-ns", checker.check_name_servers),
        ("open-zone-transfer", checker.check_transfer),
        ("*-mx", checker.check_mail_servers),
        ("spf-*", checker.check_spf),
        ("dmarc-*", checker.check_dmarc),
        ("dkim-*", checker.check_dkim),
        ("mta-sts-*", checker.check_mta_sts),
    ):
        if ids := [check.id for check in checks if fnmatchcase(check.id, pattern)]:
            checker.start_group()
            with job.omissions.isolate(ids[0]):
                try:
                    if (found := await run(ids)) is None and (found := await checker.verify(ids)) is None:
                        ruled_out += ids
                    results |= found or {}
                    proofs |= {each: checker.prove(each, text) for each in ids if (text := results.get(each))}
                except DnsLookupError as error:
                    job.omissions.add(str(error))
            for check_id in _CLAIMABLE_CHECKS.intersection(ids):
                claimable[check_id] = checker.claimable
                if check_id in job.target.known_findings:
                    references[check_id] = checker.list_references()
    coverage = await emit_findings(checks, results, proofs, {"host": host}, emit, claimable)
    coverage |= {"ruled_out": ruled_out, "verified": checker.verified}
    if references:
        coverage["references"] = references
    if results:
        coverage["witness"] = await _describe_view(Resolver(job.options.resolver), host) | checker.witness
    return ProbeResult(reachable=bool(results or ruled_out), coverage=coverage)


@dataclass(frozen=True, slots=True)
class _MailRecords:
    servers: list[str]
    spf: list[str]
    is_mail_domain: bool
    """Whether the name is used for mail or is a registered domain, and therefore needs policies."""


class _NameChecker:
    """The groups of checks. Each gets its checks' IDs, and returns None if their subject does not exist."""

    def __init__(self, job: ProbeJob, host: str) -> None:
        self.witness: dict[str, str] = {}
        self.verified: list[str] = []
        self.claimable: set[str] = set()
        """The names that the current group has found to be claimable."""
        self._job = job
        self._host = host
        self._egress = Egress(job.options)
        self._egress.check_exclusions(host)
        self._log: QueryLog = []
        self._resolver = Resolver(job.options.resolver, self._log)
        self._mail_questions = ((host, "MX"), (host, "TXT"))
        self._other_proofs: list[Proof] = []
        """The requests of the current group that are not ordinary lookups."""
        self._mail: _MailRecords | None = None

    def start_group(self) -> None:
        # The name's mail records are read once for several groups.
        self._log[:] = [each for each in self._log if _get_question(each[1]) in self._mail_questions]
        self._other_proofs.clear()
        self.claimable = set()

    def list_references(self) -> list[str]:
        """Return the other names that the current group has followed the name's records to."""
        return [name for name in dns_targets.list_names(self._log) if name != self._host]

    def prove(self, check_id: str, evidence: str) -> Proof:
        """Describe the current group's requests, without the addresses that have no part in the finding."""
        lookups = []
        for server, response in self._log:
            name, kind = question = _get_question(response)
            if question in self._mail_questions:
                is_relevant = check_id.startswith("spf-") if kind == "TXT" else check_id.endswith("-mx")
            elif check_id.startswith("dkim-"):
                is_relevant = name in evidence.split()
            elif kind in ("A", "AAAA", "CNAME"):
                is_relevant = name in evidence and (kind == "A" or bool(response.answer))
            else:
                is_relevant = kind == "TXT" or name in evidence or name == self._host
            if is_relevant:
                lookups.append(prove_lookup(server, response))
        return combine([*lookups, *self._other_proofs])

    async def verify(self, ids: list[str]) -> CheckResults | None:
        """Pass the checks of earlier findings if the zone's own server lacks the group's records too."""
        earlier = [each for each in ids if each in self._job.target.known_findings]
        kinds = {kind for name, kind in (_get_question(each) for _, each in self._log) if name == self._host}
        authority = dns_targets.Authority(self._egress, self._resolver)
        if not (earlier and await authority.confirms(self._host, sorted(kinds))):
            return None
        self.verified += earlier
        return dict.fromkeys(earlier)

    async def check_alias(self, _: list[str]) -> CheckResults | None:
        chain = await dns_targets.find_dangling_alias(self._resolver, self._host)
        if chain is None and _SINKHOLES.issuperset(await self._resolver.addresses(self._host)):
            return None
        evidence = f"{' -> '.join(chain)} (NXDOMAIN)" if chain else None
        if name := await dns_targets.find_claimable(self._resolver, chain[-1]) if chain else None:
            self.claimable.add(name)
        return {"dangling-cname": evidence if name else None, "stale-cname": None if name else evidence}

    async def check_addresses(self, _: list[str]) -> CheckResults | None:
        # A worker in an internal network asks internal DNS. An alias is reported at its target.
        options = self._job.options
        texts = [
            each for kind in ("A", "AAAA") for each in await self._resolver.records(self._host, kind) or ()
        ]
        if options.is_bound or _SINKHOLES.issuperset(texts):
            return None
        internal = [text for text in texts if is_private(text) and not is_allowed(text, options.allow)]
        return {"dns-internal-address": f"{self._host} has {', '.join(internal)}." if internal else None}

    async def check_name_servers(self, ids: list[str]) -> CheckResults | None:
        delegation = await dns_targets.find_delegation(self._egress, self._resolver, self._host)
        if not delegation.servers:
            return None
        results = await dns_targets.check_name_servers(
            self._egress, self._resolver, self._host, delegation.servers, self.claimable
        )
        if delegation.has_parent_answered:
            self.witness |= {finding_key(each, None): "seen at the parent zone" for each in ids}
            # A repaired zone has another witness, but each of its servers has just answered for it.
            if results == {"dangling-ns": None, "lame-ns": None, "stale-ns": None}:
                self.verified += ids
        return results

    async def check_transfer(self, _: list[str]) -> CheckResults | None:
        if not await self._resolver.records(self._host, "NS"):
            return None
        transfers = await request_transfers(self._egress, self._resolver, self._host)
        evidence = _find_open_transfer(transfers, self._host)
        # A server that is down refuses too, so those that allowed a transfer must still answer.
        for server, copy in transfers.items():
            if copy.has_records:
                self._other_proofs.append(prove_transfer(copy))
            if copy.has_records or (
                not evidence
                and copy.server
                and await dns_targets.ask_server(self._egress, copy.server, self._host, "SOA")
            ):
                self.witness[f"the name server {server}"] = "answering over TCP"
        return {"open-zone-transfer": evidence}

    async def check_mail_servers(self, _: list[str]) -> CheckResults | None:
        mail = await self._read_mail_records()
        if mail is None:
            return None
        return await dns_targets.check_targets(self._resolver, "mx", mail.servers, self.claimable)

    async def check_spf(self, _: list[str]) -> CheckResults | None:
        if (mail := await self._read_mail_records()) is None:
            return None
        return await mail_policies.check_spf(
            self._resolver, self._host, mail.spf, self.claimable, is_needed=mail.is_mail_domain
        )

    async def check_dmarc(self, _: list[str]) -> CheckResults | None:
        mail = await self._read_mail_records()
        if mail is None or not mail.is_mail_domain:
            return None
        return await mail_policies.check_dmarc(self._resolver, self._host, self.claimable)

    async def check_dkim(self, _: list[str]) -> CheckResults | None:
        mail = await self._read_mail_records()
        if mail is None or not mail.is_mail_domain:
            return None
        return await mail_policies.check_dkim(self._job, self._resolver, self._host, self.claimable)

    async def check_mta_sts(self, _: list[str]) -> CheckResults | None:
        mail = await self._read_mail_records()
        if mail is None or not mail.servers:
            return None
        return await mail_policies.check_mta_sts(
            self._job, self._resolver, self._host, mail.servers, self._other_proofs
        )

    async def _read_mail_records(self) -> _MailRecords | None:
        """Return None if the name has neither MX nor SPF records, and is not a registered domain."""
        if self._mail is None:
            host = self._host
            if (records := await self._resolver.records(host, "MX")) is None:
                return None
            # The records of an alias's target are checked under that name.
            spf = await self._resolver.records(host, "TXT") and mail_policies.select_spf(
                await self._resolver.texts(host)
            )
            servers = [name for each in records if (name := each.split()[-1].rstrip(".").lower())]
            is_used = bool(records or spf) or host == dns_targets.find_registered_domain(host)
            self._mail = _MailRecords(servers, spf or [], is_used and "_" not in host)
        return self._mail if self._mail.is_mail_domain or self._mail.spf else None


def _get_question(response: dns.message.Message) -> tuple[str, str]:
    question = response.question[0]
    return question.name.to_text(omit_final_dot=True).lower(), question.rdtype.name


async def _describe_view(resolver: Resolver, host: str) -> dict[str, str]:
    """Return the witness of the resolver's view: the name's zone, and whether missing names get addresses."""
    witness = {"the zone": "unknown", "a random name": "missing"}
    with suppress(DnsLookupError):
        zone = host
        while "." in zone and not await resolver.records(zone, "SOA"):
            zone = zone.partition(".")[2]
        witness["the zone"] = zone
        if await resolver.records(f"{secrets.token_hex(12)}.{zone}", "A"):
            witness["a random name"] = "given an address"
    return witness


def _find_open_transfer(transfers: Mapping[str, ZoneTransfer], zone: str) -> str | None:
    if accepting := [server for server, copy in transfers.items() if copy.has_records]:
        return f"AXFR of {zone} is accepted by {', '.join(accepting)}."
    if not transfers:
        raise DnsLookupError(
            "Zone transfers were not checked, because the scan is not allowed to contact any name server "
            f"of {zone}. Check the exclusions and the allowed networks."
        )
    if silent := [server for server, copy in transfers.items() if not copy.is_refused]:
        raise DnsLookupError(f"The zone transfer check got no usable response from {', '.join(silent)}.")
    return None


TOOL: Final = Tool(
    "dnscheck",
    Category.VULNERABILITIES,
    FanOut.HOSTS,
    Probe(run_job, SELECTION_OPTIONS),
    lab=Expectation("that a zone transfer is refused", "open-zone-transfer", target={"host": "lab.test"}),
    timeout_s=120,
    parallelism=25,
    names_only=True,
    web_context=("known_findings",),
)
