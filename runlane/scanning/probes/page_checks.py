"""The checks that start from a crawled page: its parameters, copies of its source, and its scripts' hosts."""

import re
from collections.abc import Container, Iterator
from dataclasses import replace
from typing import Final
from urllib.parse import quote

from runlane.core.addresses import parse_address
from runlane.scanning.probes import dns_targets
from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.proofs import prove_http, prove_lookup
from runlane.scanning.probes.proxy_paths import Found
from runlane.scanning.probes.resolver import DnsLookupError, QueryLog, Resolver
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.web import MAX_SCRIPT_BYTES, NoHttpResponse
from runlane.scanning.probes.web_detectors import find_match, list_scripts
from runlane.scanning.probes.web_site import Site, Unanswered
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import Check, HttpRule, Proof
from runlane.scanning.tools.harmless import is_file
from runlane.scanning.tools.urls import Url

MAX_PAGES: Final = 20
"""The pages that one check tests."""
MAX_PARAMETERS: Final = 5
"""The parameters of a page that one check tests."""
MAX_SCRIPT_HOSTS: Final = 50

_STORAGE_HOST: Final = re.compile(
    r"(?:^|\.)(?:s3(?:[.-][\w.-]+)?\.amazonaws|storage\.googleapis|digitaloceanspaces"
    r"|oss-[\w-]+\.aliyuncs|cos\.[\w-]+\.myqcloud)\.com$"
)
"""The providers whose names resolve even if the bucket has been deleted."""


class PageChecks:
    """The checks of one site. A page is named by its URL without the query."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._parameters: dict[Url, dict[str, Url]] = {}
        """For each page and parameter, a link that has it."""
        self._pages: dict[Url, Url] = {}
        """The link by which each HTML page was first read."""
        self._script_hosts: dict[str, list[Url]] = {}
        """The pages that load a script from each other host."""
        self._scripts: dict[str, Url] = {}
        """One script on each of these hosts."""
        self._claims: dict[str, Proof | None] = {}
        self._free_domains: dict[str, str] = {}
        """What a stranger would register to get a script's host, unless that is only an alias."""

    def add(self, response: WebResponse) -> None:
        url, page = response.url, replace(response.url, query="")
        for link in (url, *fill_forms(response)):
            if not link.query or link.origin != url.origin or is_file(link):
                continue
            if self._site.client.may_follow(link):
                known = self._parameters.setdefault(replace(link, query=""), {})
                for pair in link.query.split("&"):
                    known.setdefault(pair.partition("=")[0], link)
            elif link != url:
                self._site.client.withheld.append(f"{link.path}?{link.query}")
        if response.status == 200 and response.is_html:
            self._pages.setdefault(page, url)
            for host, script in {each.host: each for each in list_scripts(response)}.items():
                if host != url.host and parse_address(host) is None:
                    self._script_hosts.setdefault(host, []).append(page)
                    self._scripts.setdefault(host, script)

    def select(self, check: Check, rule: HttpRule, earlier: Container[Url]) -> list[Url]:
        """Return the pages to test, beginning with those of earlier findings that the crawl saw again."""
        if rule.detector == "parameters":
            pages = list(self._parameters)
        elif rule.detector == "copies":
            # The checks of fixed paths look for copies of `index.php`.
            pages = [url for url in self._pages if url.path.endswith(".php") and url.path != "/index.php"]
        else:
            firsts = {pages[0] for pages in self._script_hosts.values()}
            pages = [url for url in self._pages if url in firsts or url in earlier]
        pages.sort(key=lambda url: url not in earlier)
        if skipped := pages[MAX_PAGES:]:
            note = f"Only {MAX_PAGES} pages were tested by {check.id}. Scan the others' URLs."
            self._site.job.omissions.add(note, *skipped)
        return pages[:MAX_PAGES]

    async def find(self, check: Check, rule: HttpRule, page: Url, /) -> Found | None:
        """Run a check on a page from `select`. Raises `Unanswered` if it is inconclusive."""
        if rule.detector == "scripts":
            return await self._find_claimable_script(page)
        patterns = replace(rule, detector=None)
        for subject, original, changed in self._list_variants(check, rule, page):
            evidence = find_match(patterns, response := await self._site.require(changed))
            # The page itself may quote the pattern, or may always fail.
            if evidence and not find_match(patterns, await self._site.require(original)):
                return f"{subject}: {evidence}", [response]
        if rule.detector == "parameters" and len(self._parameters[page]) > MAX_PARAMETERS:
            raise Unanswered(f"tested only {MAX_PARAMETERS} parameters of a page")
        return None

    def describe_finding(self, page: Url) -> dict[str, object]:
        """Return the fields of a page's finding about claimable scripts."""
        hosts = (host for host, proof in self._claims.items() if proof and page in self._script_hosts[host])
        return {"claimable": sorted({self._free_domains.get(host, host) for host in hosts})}

    def list_owned_hosts(self) -> list[str]:
        """Return the hosts of the site's scripts that were looked up, and that nobody else can claim."""
        return sorted(host for host, proof in self._claims.items() if proof is None)

    def _list_variants(self, check: Check, rule: HttpRule, page: Url) -> Iterator[tuple[str, Url, Url]]:
        """Yield a description of each change, with the URLs before and after it."""
        directory, _, file = page.path.rpartition("/")
        for value in check.values:
            if rule.detector == "copies":
                copy = value.replace("NAME", file)
                yield f"Copy {copy}", self._pages[page], replace(page, path=f"{directory}/{copy}")
                continue
            for name, link in list(self._parameters[page].items())[:MAX_PARAMETERS]:
                pairs = (
                    f"{name}={quote(value)}" if pair.partition("=")[0] == name else pair
                    for pair in link.query.split("&")
                )
                yield f"Parameter {name:.50}", link, replace(link, query="&".join(pairs))

    async def _find_claimable_script(self, page: Url) -> Found | None:
        failure = None
        for host in (host for host, pages in self._script_hosts.items() if page in pages):
            if host not in self._claims:
                if len(self._claims) >= MAX_SCRIPT_HOSTS:
                    raise Unanswered(f"looked up only {MAX_SCRIPT_HOSTS} hosts of scripts")
                try:
                    self._claims[host] = await self._prove_claimable(host)
                except Unanswered as error:  # Another host may still give a finding.
                    failure = error
                    continue
            if proof := self._claims[host]:
                evidence = f"The page loads a script from {host}, whose name or bucket anyone can register."
                return evidence, [await self._site.require(self._pages[page]), proof]
        if failure:
            raise failure
        return None

    async def _prove_claimable(self, host: str) -> Proof | None:
        log: QueryLog = []
        resolver = Resolver(self._site.job.options.resolver, log)
        try:
            if await resolver.addresses(host):
                return await self._prove_missing_bucket(self._scripts[host])
            name = (await dns_targets.find_dangling_alias(resolver, host) or [host])[-1]
            is_missing = await resolver.records(name, "A") is None
            if not (free := await dns_targets.find_claimable(resolver, name) if is_missing else None):
                return None
            if name == host:
                self._free_domains[host] = free
            proof = prove_lookup(*log[-1])
            # Nobody can register a name under `.corp`, and a resolver without the internet knows no name.
            return proof if await resolver.records(name.rpartition(".")[2], "SOA") else None
        except DnsLookupError as error:
            raise Unanswered from error

    async def _prove_missing_bucket(self, script: Url) -> Proof | None:
        """Request a script from another host of the target. A bucket outside the scope is only listed."""
        if not script.path.endswith((".js", ".mjs")):
            return None
        try:
            response = await self._site.client.get(
                replace(script, query=""), MAX_SCRIPT_BYTES, is_anonymous=True
            )
        except EgressDenied:
            if _STORAGE_HOST.search(script.host):
                note = "The script's storage bucket is outside the scan's scope. Check that it still exists."
                self._site.job.omissions.add(note, replace(script, query=""))
            return None
        except NoHttpResponse as error:
            raise Unanswered(f"got no response from {script.host}") from error
        if response.inconclusive:
            raise Unanswered(f"got no usable answer from {script.host}")
        check = builtin_checks()["unclaimed-bucket"]
        return prove_http(check, response) if check.http and find_match(check.http, response) else None


def fill_forms(response: WebResponse) -> Iterator[Url]:
    """Yield, for each text field of a page's GET forms, the URL of a search with only that field."""
    action = None
    for tag in response.page.tags:
        attributes = tag.attributes
        if tag.name == "form":
            is_get = attributes.get("method", "get").strip().lower() == "get"
            action = response.links.resolve(response.url, attributes.get("action", "")) if is_get else None
        elif action and tag.name == "input" and attributes.get("type", "text").lower() in ("text", "search"):
            yield replace(action, query=f"{quote(attributes.get('name', ''), safe='')}=1")
