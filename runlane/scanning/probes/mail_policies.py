"""The checks of a domain's SPF, DMARC and MTA-STS policies, and of its DKIM keys.

The libraries for these send their own blocking queries and requests, which would bypass the job's resolver,
exclusions and rate limit. Each check raises `DnsLookupError` if it is inconclusive, and adds the names
that anyone could claim to its argument `claimable`.
"""

import base64
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from ipaddress import ip_network
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import load_der_public_key

from runlane.core.hosts import MalformedHost, normalize_name
from runlane.scanning.probes.certificate_checks import check_certificate, has_name
from runlane.scanning.probes.dns_targets import MAX_TARGETS, find_claimable, find_registered_domain
from runlane.scanning.probes.job import EgressDenied, ProbeJob, ProbeTarget
from runlane.scanning.probes.network_checks import CheckResults
from runlane.scanning.probes.proofs import join_command, prove_http
from runlane.scanning.probes.resolver import DnsLookupError, DnsTimeout, Resolver
from runlane.scanning.probes.web import NoHttpResponse, WebClient
from runlane.scanning.tools.checks.model import Proof
from runlane.scanning.tools.outcomes import JobReason

POLICY_PORT: Final = 443
DKIM_SELECTORS: Final = (
    "default", "dkim", "dkim1", "email", "fm1", "google", "k1", "k2", "k3", "key1", "key2", "m1", "mail",
    "mailjet", "mandrill", "mx", "pm", "protonmail", "s1", "s1024", "s2", "selector", "selector1",
    "selector2", "smtp", "smtpapi", "test", "x", "zendesk1", "zoho",
)  # fmt: skip
"""The defaults of mail servers and providers. DNS cannot list a domain's selectors."""

_MAX_POLICY_BYTES: Final = 65_536
_MAX_SPF_LOOKUPS: Final = 10
_MAX_VOID_LOOKUPS: Final = 2
_MIN_PREFIX: Final = {4: 8, 6: 16}
"""By IP version, the length of the largest network that one sender could own."""
_SPF_VERSION: Final = re.compile(r"v=spf1(?: |$)", re.IGNORECASE)
_SPF_MODIFIER: Final = re.compile(r"[a-z][\w.-]*=.*")
_SPF_MECHANISM: Final = re.compile(
    r"[-+~?]?(?:all|(?:include|exists|ip4|ip6):\S+|(?:a|mx|ptr)(?::[^/]+)?(?:/\d+)?(?://\d+)?)"
)


def select_spf(texts: Sequence[str]) -> list[str]:
    return list(filter(_SPF_VERSION.match, texts))


async def check_spf(
    resolver: Resolver, host: str, records: Sequence[str], claimable: set[str], *, is_needed: bool
) -> CheckResults:
    """Evaluate a name's SPF `records` for a server that they do not list. Source: RFC 7208."""
    spf = _SpfEvaluation(resolver, claimable)
    qualifier, term = await spf.evaluate(host, records) if records else ("?", "")
    missing = None
    if qualifier == "?" and is_needed and not spf.errors:
        missing = (
            f"No -all or ~all ends the record: {records[0]}" if records else f"{host} has no SPF record."
        )
    return {
        "spf-missing": missing,
        "spf-invalid": "\n".join(spf.errors) or None,
        "spf-allows-anyone": term if qualifier == "+" else None,
    }


@dataclass(slots=True)
class _SpfEvaluation:
    resolver: Resolver
    claimable: set[str]
    errors: list[str] = field(default_factory=list)
    lookups: int = 0
    missing: list[str] = field(default_factory=list)

    async def evaluate(self, domain: str, records: Sequence[str]) -> tuple[str, str]:
        """Return the qualifier that a stranger gets, and the term that decides. An error ends with `?`."""
        if len(records) != 1:
            self.errors.append(f"{domain} has {len(records)} SPF records instead of one.")
            return "?", ""
        terms = records[0].lower().split()[1:]
        mechanisms = [term for term in terms if not _SPF_MODIFIER.fullmatch(term)]
        if invalid := [term for term in mechanisms if not _is_mechanism(term)]:
            self.errors.append(f"{domain} has the invalid term {invalid[0]!r:.100}.")
            return "?", ""
        for term in (*mechanisms, *(each for each in terms if each.startswith("redirect="))):
            qualifier = term[0] if term[0] in "-~?" else "+"
            kind, target, *_ = *re.split("[:=]", term.lstrip("+-~?"), maxsplit=1), ""
            if kind == "all" or (kind in ("ip4", "ip6") and _is_huge(target)):
                return qualifier, f"{domain} has the term {term}."
            if kind in ("ip4", "ip6"):
                continue
            self.lookups += 1
            if self.lookups > _MAX_SPF_LOOKUPS:
                self.errors.append(f"The record needs more than {_MAX_SPF_LOOKUPS} DNS lookups.")
                return "?", ""
            try:
                target = normalize_name(target.partition("/")[0], underscores=True)
            except MalformedHost:  # It is the domain itself, or has macros that depend on the message.
                if kind == "redirect":
                    return "~", ""
                continue
            is_nested = kind in ("include", "redirect")
            included = select_spf(await self.resolver.texts(target)) if is_nested else []
            is_missing = not included and await self.resolver.records(target, "A") is None
            if is_missing and qualifier == "+" and (free := await find_claimable(self.resolver, target)):
                self.claimable.add(free)
                return "+", f"{domain} has the term {term}, a name that anyone can register."
            self.missing += [target] if is_missing and kind != "ptr" else []
            if len(self.missing) > _MAX_VOID_LOOKUPS:
                self.errors.append(f"Too many terms name a missing host: {', '.join(self.missing)}.")
                return "?", ""
            if is_nested:
                result, reason = await self.evaluate(target, included)
                if kind == "redirect" or self.errors:
                    return result, reason
                if result == "+":
                    return qualifier, reason
        return "?", ""


def _is_mechanism(term: str) -> bool:
    kind, _, target = term.lstrip("+-~?").partition(":")
    try:
        is_valid = kind not in ("ip4", "ip6") or kind == f"ip{ip_network(target, strict=False).version}"
    except ValueError:
        return False
    return is_valid and _SPF_MECHANISM.fullmatch(term) is not None


def _is_huge(text: str) -> bool:
    network = ip_network(text, strict=False)
    return network.prefixlen < _MIN_PREFIX[network.version]


async def check_dmarc(resolver: Resolver, host: str, claimable: set[str]) -> CheckResults:
    """Check the DMARC record of a name, or else that of its nearest parent. Source: RFC 7489."""
    owner, domain = host, find_registered_domain(host) or host
    while not (records := await _read_records(resolver, f"_dmarc.{owner}", "DMARC1")) and owner != domain:
        owner = owner.partition(".")[2]
    if len(records) != 1:
        return {
            "dmarc-missing": f"_dmarc.{owner} has {len(records)} DMARC records instead of one.",
            "dmarc-not-enforced": None,
            "dmarc-claimable-reports": None,
        }
    tags = {name.lower(): value.lower() for name, value in re.findall(r"(\w+)\s*=\s*([^;\s]*)", records[0])}
    policies = {tags.get("p")} if owner == host else set()
    if owner != host or host == domain:  # Receivers ignore `sp` in a subdomain's own record (section 6.3).
        policies.add(tags.get("sp", tags.get("p")))
    is_valid = policies <= {"none", "quarantine", "reject"}
    is_partial = tags.get("t") == "y" or re.fullmatch("[0-9]{1,2}", tags.get("pct", "")) is not None
    evidence = f"_dmarc.{owner}: {re.sub(r'mailto:[^;]*', '...', records[0])}"
    results: CheckResults = {
        "dmarc-missing": None if is_valid else evidence,
        "dmarc-not-enforced": evidence if is_valid and ("none" in policies or is_partial) else None,
    }
    receivers = re.findall(r"@((?:[a-z0-9-]{1,63}\.)+[a-z0-9-]{1,63})", records[0].lower())
    domains = sorted(
        set(filter(None, map(find_registered_domain, receivers if owner == host else ()))) - {domain}
    )
    with suppress(DnsLookupError):  # The policy's own results stand.
        free = [each for each in domains[:MAX_TARGETS] if await resolver.records(each, "SOA") is None]
        claimable.update(free)
        if free or not domains[MAX_TARGETS:]:
            results["dmarc-claimable-reports"] = (
                f"Reports go to {', '.join(free)} (NXDOMAIN)." if free else None
            )
    return results


async def check_dkim(job: ProbeJob, resolver: Resolver, host: str, claimable: set[str]) -> CheckResults:
    """Check the keys under `DKIM_SELECTORS`. After a failed lookup, no check passes."""
    ids = ("dkim-weak-key", "dkim-short-key", "dkim-testing", "dkim-claimable-key")
    found: dict[str, list[str]] = {check: [] for check in ids}
    is_complete = True
    for name in (f"{selector}._domainkey.{host}" for selector in DKIM_SELECTORS):
        try:
            records, target = await resolver.resolve_texts(name)
            is_missing = not records and target != name and await resolver.records(target, "TXT") is None
            if is_missing and (free := await find_claimable(resolver, target)):
                claimable.add(free)
                found["dkim-claimable-key"].append(f"{name} is an alias of {target} (NXDOMAIN).")
            for record in records:
                for check, fault in _find_key_faults(record):
                    found[check].append(f"{name} {fault}")
        except DnsLookupError as error:
            job.omissions.add("A DKIM lookup failed. Check the domain's keys by hand.", name)
            is_complete = False
            if isinstance(error, DnsTimeout):  # Waiting for each selector would use up the job's time.
                break
    return {check: "\n".join(lines) or None for check, lines in found.items() if lines or is_complete}


def _find_key_faults(record: str) -> Iterator[tuple[str, str]]:
    """Yield the check and evidence of each fault. Source: RFC 6376, section 3.6.1, and RFC 8301."""
    tags = dict(each.partition("=")[::2] for each in "".join(record.split()).split(";"))
    if not tags.get("p"):  # The key is revoked, or this is another kind of record.
        return
    if "y" in tags.get("t", "").split(":"):
        yield "dkim-testing", "has the flag t=y."
    with suppress(ValueError, UnsupportedAlgorithm):
        key = load_der_public_key(base64.b64decode(f"{tags['p']}=="))
        if isinstance(key, RSAPublicKey) and key.key_size < 2_047:
            check = "dkim-weak-key" if key.key_size < 1_023 else "dkim-short-key"
            yield check, f"has an RSA key of {key.key_size} bits."


async def check_mta_sts(
    job: ProbeJob, resolver: Resolver, host: str, servers: Sequence[str], proofs: list[Proof]
) -> CheckResults:
    """Check the MTA-STS policy of a domain with the mail `servers`. Source: RFC 8461, section 3.

    The request for the policy is added to `proofs`.
    """
    records = await _read_records(resolver, f"_mta-sts.{host}", "STSv1")
    if not records:
        return {"mta-sts-missing": f"_mta-sts.{host} has no MTA-STS record.", "mta-sts-not-enforced": None}
    results: CheckResults = {"mta-sts-missing": None}
    if len(records) > 1 or not re.search(r";\s*id=[a-zA-Z0-9]{1,32}\s*(?:;|$)", records[0]):
        return results | {"mta-sts-not-enforced": f"_mta-sts.{host} needs exactly one record with an id."}
    try:
        results["mta-sts-not-enforced"] = await _find_policy_fault(job, f"mta-sts.{host}", servers, proofs)
    except (EgressDenied, NoHttpResponse) as error:
        job.omissions.add(f"The MTA-STS policy was not read. {error}")
    return results


async def _find_policy_fault(
    job: ProbeJob, host: str, servers: Sequence[str], proofs: list[Proof]
) -> str | None:
    if job.target.is_exact:
        raise EgressDenied(f"{host} is outside the scope of an exact scan.")
    target = ProbeTarget(
        host, "service", url=f"https://{host}:{POLICY_PORT}/.well-known/mta-sts.txt", tls=True
    )
    async with WebClient(replace(job, target=target)) as client:
        try:
            response = await client.get(client.start, _MAX_POLICY_BYTES)
        except NoHttpResponse as error:
            is_refused = isinstance(error.__cause__, ConnectionRefusedError)
            if is_refused or error.inconclusive.reason is JobReason.UNRESOLVED:
                request = f"> GET {client.start}\n< No connection"
                proofs.append(
                    Proof(request, f"{join_command('curl', '-sSi', '-m', 15, client.start)} | cat -v")
                )
                return str(error)
            raise
    if response.inconclusive:
        raise NoHttpResponse(response.url, response.inconclusive.detail)
    failed = check_certificate(response.tls, host, datetime.now(UTC)) if response.tls else {}
    refusals = [each for each in ("tls-expired", "tls-name-mismatch") if failed.get(each)]
    proofs.append(prove_http(None, response, verifies_tls=bool(refusals)))
    if refusals:
        return f"Senders refuse the certificate of {host}: {', '.join(refusals)}."
    lines = re.findall(r"(?m)^(\w+):[ \t]*(\S+)", response.text)
    fields = dict(reversed(lines))
    if response.status != 200 or fields.get("version") != "STSv1" or not fields.get("max_age", "").isdigit():
        return f"{response.url} returned HTTP {response.status} and no valid policy."
    if fields.get("mode") != "enforce":
        return f"The policy's mode is {fields.get('mode')!r:.20}."
    patterns = [value for name, value in lines if name == "mx"]
    unlisted = [server for server in servers if not has_name(patterns, server)]
    return f"The policy does not list {', '.join(unlisted)}." if unlisted else None


async def _read_records(resolver: Resolver, name: str, version: str) -> list[str]:
    return [text for text in await resolver.texts(name) if re.match(rf"[vV]\s*=\s*{version}\s*(?:;|$)", text)]
