"""The checks that ask a site to describe its API, and then find out whether that API needs a login.

They know no product. An OpenAPI document names the operations to try, and an MCP server lists its tools.

An OpenAPI finding is located at an operation, so that hiding the document does not end it. The clients of
grpcio and the MCP SDK are not used, because they would bypass the scan's scope and rate limit.

Source: `docs/reference/probes.md`, "APIs that describe themselves".
"""

import asyncio
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import orjson

from runlane.scanning.probes import mcp_tools, openapi
from runlane.scanning.probes.access import ASKS_FOR_LOGIN, MAX_ERROR_BYTES
from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.personal_records import list_private_fields
from runlane.scanning.probes.proofs import combine, prove_http
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.technologies import is_device
from runlane.scanning.probes.web import MAX_SCRIPT_BYTES, NoHttpResponse
from runlane.scanning.probes.web_site import PLAIN_GET, Site, report
from runlane.scanning.probes.web_witness import Page, Witness, describe_page
from runlane.scanning.tools.checks import list_classes
from runlane.scanning.tools.checks.model import Check, HttpRule, Proof, format_evidence
from runlane.scanning.tools.urls import Url

MAX_OPERATIONS: Final = 5
"""The requests for the operations of one document."""
MAX_NAMED_DOCUMENTS: Final = 10

_DESCRIPTION_CHECK: Final = "api-description-exposed"
_COMMON_PLACES: Final = (
    "/openapi.json",
    "/api/openapi.json",
    "/swagger.json",
    "/v3/api-docs",
    "/docs",
    "/doc",
)
_UNTITLED_PLACES: Final = (
    *("/swagger/v1/swagger.json", "/swagger/doc.json", "/openapi.yaml", "/apispec_1.json"),
    *("/api/swagger.json", "/api/schema/", "/api-docs", "/api/docs"),
)
"""Where else to look if the front page is no ordinary one."""
_JSON_PLACES: Final = (
    *("/api/v1/openapi.json", "/v1/openapi.json", "/api/v2/openapi.json", "/api/v1/swagger.json"),
    *("/v2/api-docs", "/openapi", "/openapi/v1.json", "/q/openapi", "/schema/openapi.json", "/swagger.yaml"),
    *("/docs/openapi.json", "/docs/json", "/documentation/json", "/api-json", "/swagger/"),
)
"""Where else to look if the application has answered any request with JSON."""
_MCP_PLACES: Final = ("/mcp", "/sse")
_JSON_MCP_PLACES: Final = ("/api/mcp", "/mcp/sse")
_OWN_HOST: Final = "localhost:{port}"
"""The name that an MCP server still accepts if it rejects others, as against DNS rebinding."""
_JSON_GET: Final = HttpRule(headers={"Accept": "application/json, */*;q=0.1"})
_LOGIN_URL: Final = re.compile(r"(?i)log[_-]?[io]n|sign[_-]?in|auth|sso|saml")


class ApiChecks:
    """The API checks of one site, with what its crawl has shown of documents."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._rules = {rule.detector: check for check, rule in site.api_rules.items()}
        self._named: dict[Url, None] = {}
        """The URLs that pages name as a document or as its viewer, and the documents that the crawl read."""
        self._requested: set[Url] = set()
        self._documents: set[tuple[openapi.Operation, ...]] = set()
        self._earlier: dict[tuple[Check, Url], str] = {}
        """The stored URL of each earlier finding."""
        for check_id, _, text in (each.partition(" ") for each in site.job.target.known_findings):
            for check in site.api_rules:
                if check.id == check_id and (url := site.root.join(text)):
                    self._earlier[check, replace(site.root, path=url.path, query="")] = text

    def add(self, response: WebResponse) -> None:
        """Note a response that is an OpenAPI document, or says where one is."""
        if (
            "openapi" not in self._rules
            or response.status != 200
            or response.url.origin != self._site.root.origin
        ):
            return
        if openapi.may_be_document(response):
            self._named[response.url] = None
        elif response.is_text:
            self._named |= dict.fromkeys(openapi.list_named_documents(response))

    async def run(self) -> set[str]:
        """Check each application, and return the URLs of the earlier findings that stay unsettled."""
        site = self._site
        for detector, check in self._rules.items():
            is_openapi = detector == "openapi"
            with site.job.omissions.isolate(check.id):
                for directory, witness in site.applications.items():
                    if self._may_ask(check, directory, witness):
                        await (self._check_openapi if is_openapi else self._check_mcp)(check, directory)
                for url in [url for each, url in self._earlier if each is check]:
                    if (check, url) not in site.results and not self._has_product_finding(check, url.path):
                        site.client.robots.release(url)
                        await (self._recheck_operation if is_openapi else self._try_endpoint)(check, url)
                if await self._is_conclusive(check):
                    site.covered.add(check.id)
        return {text for key, text in self._earlier.items() if site.results.get(key) is None}

    async def _is_conclusive(self, check: Check) -> bool:
        """Return whether a check has decided about a URL, or has searched a site that was not blocked."""
        site, front = self._site, self._site.witnesses["/"].front
        if any(each is check and matched is not None for (each, _), matched in site.results.items()):
            return True
        if front is None or site.unanswered & self._requested:
            return False
        return await site.is_conclusive(front.response)

    def _may_ask(self, check: Check, directory: str, witness: Witness) -> bool:
        if self._site.has_moved or witness.only_redirects_to_https or not witness.missing:
            return False
        # A site that wants a login for every path may count each request as a failed one, and lock up.
        is_locked = all(
            page and page.response.status in (401, 407) for page in (witness.front, witness.missing)
        )
        return not (is_locked or self._has_product_finding(check, directory))

    def _has_product_finding(self, check: Check, path: str) -> bool:
        """Return whether a more specific check has found that the application at a path lacks a login."""
        for (other, url), matched in self._site.results.items():
            rule = self._site.rules.get(other)
            if not (matched and rule and other.lacks_login) or other.severity in ("info", "low"):
                continue
            # A debug page is switched off on its own, and leaked records say nothing about an MCP server.
            if other.id in list_classes()["debug-pages"] or (
                other.possible and check is self._rules.get("mcp")
            ):
                continue
            own = (url.path.removesuffix(each.partition("?")[0]) + "/" for each in rule.paths)
            if path.startswith(self._find_application(min(own, key=len, default=url.path))):
                return True
        return False

    def _find_application(self, path: str) -> str:
        return max(filter(path.startswith, self._site.applications), key=len, default="/")

    def _speaks_json(self, directory: str) -> bool:
        witness = self._site.applications[directory]
        pages = [page.response for page in (witness.front, witness.missing) if page]
        pages += (each for url, each in self._site.responses.items() if "." not in url.path)
        return any(
            each.content_type.endswith("json") and self._find_application(each.url.path) == directory
            for each in pages
        )

    async def _get(
        self, url: Url, rule: HttpRule = PLAIN_GET, *, is_anonymous: bool = False
    ) -> WebResponse | None:
        """Request a URL, and follow a redirect that only adds or removes its final slash."""
        site = self._site
        self._requested.add(url)
        is_anonymous = is_anonymous and bool(site.client.select_headers(url))
        response = await site.get(url, rule, is_anonymous=is_anonymous)
        target = response.redirect if response else None
        if target and target.path != url.path and target.path.rstrip("/") == url.path.rstrip("/"):
            # Behind a proxy, a server may not know the origin under which it is reached.
            return await site.get(replace(url, path=target.path), rule, is_anonymous=is_anonymous)
        return response

    async def _check_openapi(self, check: Check, directory: str) -> None:
        site = self._site
        if front := site.applications[directory].front:
            self.add(front.response)
        denials = 0
        for url in self._list_places(directory):
            if (response := await self._get_document(url)) is None:
                continue
            denials = denials + 1 if response.status == 401 else 0
            if denials == len(_COMMON_PLACES):  # The application wants a login for any unknown path.
                return
            if not openapi.may_be_document(response):
                self.add(response)
                continue
            try:
                document = await asyncio.to_thread(openapi.read_document, response)
            except ValueError as error:
                site.job.omissions.add(
                    f"The OpenAPI document was not read. {error}. Check the API by hand.", url
                )
                return
            if document is not None:
                await self._report_description(response)
                if document.operations not in self._documents:
                    self._documents.add(document.operations)
                    await self._try_operations(check, document, response, directory)
                return

    def _list_places(self, directory: str) -> Iterator[Url]:
        """Yield the URLs at which to look for a document. Those that a page has named so far go first."""
        site, front = self._site, self._site.applications[directory].front
        is_ordinary = front is not None and front.response.status == 200 and bool(front.response.page.title)
        paths = [*_COMMON_PLACES]
        if self._speaks_json(directory):
            paths += (*_UNTITLED_PLACES, *_JSON_PLACES)
        elif not is_ordinary:
            paths += _UNTITLED_PLACES
        guesses = [site.locate(directory, path) for path in paths if "/api/api" not in directory + path[1:]]
        named_count = 0
        while True:
            named = [
                url
                for url in self._named
                if url not in self._requested and not site.client.robots.disallows_link(url)
            ]
            if named and named_count < MAX_NAMED_DOCUMENTS:
                named_count += 1
                self._requested.add(named[0])
                yield named[0]
            elif guesses:
                if (url := guesses.pop(0)) not in self._requested:
                    site.client.robots.release(url, with_parents=False)
                    yield url
            else:
                break
        if named:
            note = (
                f"Only {MAX_NAMED_DOCUMENTS} links to OpenAPI documents were read. Pass yours in start_urls."
            )
            site.job.omissions.add(note, *named)

    async def _get_document(self, url: Url) -> WebResponse | None:
        site = self._site
        site.examined.add(url)
        response = await self._get(url)
        target = response.redirect if response else None
        # A viewer often redirects to its own page, as from `/docs` to `/docs/index.html`.
        if target and str(target).startswith(str(url)) and openapi.is_harmless(target):
            response = await self._get(target)
        if response and response.is_truncated and not response.is_html:
            response = await site.get(response.url, max_body=MAX_SCRIPT_BYTES)
        return response

    async def _report_description(self, response: WebResponse) -> None:
        site = self._site
        for check in (each for each in site.rules if each.id == _DESCRIPTION_CHECK):
            if not any(matched for (each, _), matched in site.results.items() if each is check):
                await report(site, check, response)

    async def _try_operations(
        self, check: Check, document: openapi.Document, source: WebResponse, directory: str
    ) -> None:
        """Report an API with writes if one of its reads returns data, and none asks for a login."""
        site = self._site
        earlier = [url for each, url in self._earlier if each is check and _belongs_to(url, document)]
        if not document.writes:
            site.results |= {(check, url): False for url in earlier}
            return
        front = site.applications[directory].front
        if is_device(source) or (front and front.response.status == 200 and is_device(front.response)):
            note = "The API was not tried, because it may control a device. Check it by hand."
            site.job.omissions.add(note, source.url)
            site.results |= {(check, url): None for url in earlier}
            return
        responses = await self._request_reads(document, earlier)
        answers = [each for each in responses if self._is_data(each)]
        is_protected = any(map(_asks_for_login, responses))
        if not (is_protected or earlier) and _has_nothing_to_change(document, answers):
            note = "The API can only delete, and lists nothing that it could delete. It needs no login."
            site.job.omissions.add(f"{note} Check by hand whether that can change.", source.url)
        elif answers and not is_protected:
            await self._report_operations(
                check, answers, f"writes ({len(document.writes)} of its operations)", source
            )
        elif is_protected:
            for url in earlier:
                site.results[check, url] = None
                await self._judge_refusal(check, url, responses[-1])
        elif not responses and all(each.declares_login for each in document.writes):
            site.results |= {(check, url): False for url in earlier}
        else:
            note = "The API declares writes, but no harmless read showed whether it needs a login."
            site.job.omissions.add(f"{note} Check it by hand.", source.url)

    async def _request_reads(self, document: openapi.Document, earlier: Sequence[Url]) -> list[WebResponse]:
        """Try up to `MAX_OPERATIONS` reads, and stop at the first that asks for a login."""
        client, bases, reads = self._site.client, list(document.base_paths), document.select_reads()
        # A finding stays at its URL for as long as that answers.
        reads.sort(
            key=lambda each: not any(url.path.rstrip("/").endswith(each.path.rstrip("/")) for url in earlier)
        )
        responses: list[WebResponse] = []
        for _ in range(MAX_OPERATIONS):
            url = None
            while reads and url is None:
                url = document.locate(bases[0], operation := reads.pop(0))
                if url and (client.exclusions.covers(url) or client.robots.disallows_link(url)):
                    client.withheld.append(url.path)
                    url = None
            if url is None:
                break
            self._requested.add(url)
            if (response := await self._site.get(url, _JSON_GET, is_anonymous=True)) is None:
                continue
            is_missing = response.status == 404 or (response.status == 200 and response.is_html)
            if is_missing and bases[1:] and not any(map(self._is_data, responses)):
                bases.append(bases.pop(0))
                reads.insert(1, operation)
            responses.append(response)
            if _asks_for_login(response):
                break
        return responses

    def _is_data(self, response: WebResponse) -> bool:
        """Return whether a response is an operation's own result, rather than what any path would get."""
        if response.status != 200 or _asks_for_login(response) or self._is_catch_all(response):
            return False
        if response.is_truncated:
            return response.content_type.endswith("json")
        with suppress(orjson.JSONDecodeError):
            value = orjson.loads(response.body)
            return isinstance(value, list) or (isinstance(value, dict) and not value.get("error"))
        return False

    def _is_catch_all(self, response: WebResponse) -> bool:
        application = self._site.applications.get(self._find_application(response.url.path))
        missing = application.missing if application else None
        return missing is not None and missing.description == describe_page(response, response.url)

    async def _report_operations(
        self, check: Check, answers: Sequence[WebResponse], writes: str, source: WebResponse | None
    ) -> None:
        paths = ", ".join(each.url.path for each in answers)
        evidence = f"The API has {writes}. These reads returned data without a login: {paths}"
        proof = combine(prove_http(check, each) for each in (answers[0], source) if each)
        is_leak = any(map(list_private_fields, answers))
        await self._site.record(
            check, answers[0].url, evidence, proof, **({"verdict": None} if is_leak else {})
        )

    async def _recheck_operation(self, check: Check, url: Url) -> None:
        """Request an earlier finding's operation itself, because hiding the document protects nothing."""
        site = self._site
        if (response := await site.get(url, _JSON_GET, is_anonymous=True)) is None:
            return
        if self._is_data(response):
            await self._report_operations(check, [response], "writes, as an earlier scan saw", None)
        else:
            await self._judge_refusal(check, url, response)

    async def _judge_refusal(self, check: Check, url: Url, response: WebResponse) -> None:
        """Let a check pass at a URL that asks for a login or has gone. Anything else leaves it undecided."""
        if response.inconclusive:
            return
        # A web server's own 403 page may as well be a ban of the scanner.
        if _asks_for_login(response) and not (response.status == 403 and response.is_html):
            self._pass(check, url, is_verified=True)
            return
        is_gone = response.status in (403, 404, 410) or self._is_catch_all(response)
        if is_gone and await self._site.is_conclusive(response):
            self._pass(check, url, is_verified=False)

    def _pass(self, check: Check, url: Url, *, is_verified: bool) -> None:
        self._site.results[check, url] = False
        if is_verified and (text := self._earlier.get((check, url))):
            self._site.verified.add(f"{check.id} {text}")

    async def _check_mcp(self, check: Check, directory: str) -> None:
        site, front = self._site, self._site.applications[directory].front
        paths = [
            *_MCP_PLACES,
            *(_JSON_MCP_PLACES if self._speaks_json(directory) and directory == "/" else ()),
        ]
        urls = [url for each, url in self._earlier if each is check and url.path.startswith(directory)]
        urls += [site.locate(directory, path) for path in paths]
        urls += [url for url in site.client.start_urls if directory == "/"]
        if front and mcp_tools.may_be_endpoint(front.response, None):
            urls.append(site.locate(directory, "/"))
        for url in dict.fromkeys(urls):
            if any(matched for (each, _), matched in site.results.items() if each is check):
                return  # A server usually offers both transports.
            if url not in self._requested:
                site.client.robots.release(url, with_parents=False)
                await self._try_endpoint(check, url)

    async def _try_endpoint(self, check: Check, url: Url) -> None:
        site, headers = self._site, dict[str, str]()
        response = await self._get(url, is_anonymous=True)
        if response and response.rejects_host and b"host" in response.body.lower():
            rule = HttpRule(fallback_host=_OWN_HOST.format(port=url.port))
            response = await self._get(url, rule, is_anonymous=True)
            headers = dict(response.request.headers) if response and response.request else {}
        if response is None:
            return
        try:
            listing = await self._list_tools(response, headers, is_known=(check, url) in self._earlier)
        except NoHttpResponse, EgressDenied:
            site.job.omissions.add("The MCP server gave no usable answer. Check it by hand.", url)
            return
        if listing is None:
            if (check, url) in self._earlier:
                await self._judge_refusal(check, url, response)
        elif listing.tools:
            await self._report_tools(check, url, listing)
        elif listing.tools is not None or ASKS_FOR_LOGIN.search(orjson.dumps(listing.reply.get("error"))):
            self._pass(check, url, is_verified=True)
        else:
            await self._judge_refusal(check, url, listing.responses[-1])
            if (check, url) not in site.results and listing.reply:
                site.job.omissions.add("The MCP server did not list its tools. Check it by hand.", url)

    async def _list_tools(
        self, response: WebResponse, headers: Mapping[str, str], *, is_known: bool
    ) -> mcp_tools.Listing | None:
        """Ask for the tools if the response to a GET, or an earlier finding, shows the URL to speak MCP."""
        client, url = self._site.client, response.url
        missing = self._site.applications[self._find_application(url.path)].missing
        is_endpoint = mcp_tools.may_be_endpoint(response, missing.response if missing else None)
        if (
            not is_endpoint
            and response.status == 404
            and b"Cannot GET" in response.body
            and "mcp" in url.path
        ):
            # Express answers like this for a route that has only POST.
            options = await client.get(url, headers=headers, method="OPTIONS", is_anonymous=True)
            is_endpoint = "POST" in options.headers.get("allow", "")
        if not (is_endpoint or (is_known and response.status == 404)):
            return None
        if response.is_event_stream and url.path.rstrip("/").endswith("sse"):
            return await mcp_tools.list_over_sse(client, url, headers)
        listing = await mcp_tools.list_over_http(client, url, headers)
        if response.is_event_stream and listing.responses[-1].status in (400, 404, 405):
            return await mcp_tools.list_over_sse(client, url, headers)
        return listing

    async def _report_tools(self, check: Check, url: Url, listing: mcp_tools.Listing) -> None:
        names = ", ".join(sorted(str(tool.get("name"))[:100] for tool in listing.tools or ()))
        kind = "read-only tools" if listing.is_read_only else "tools"
        evidence = format_evidence(
            f"The server listed these {kind} without a login", {"evidence": names.encode()}
        )
        # The later requests need the session that the first one opens.
        first = prove_http(check, listing.responses[0])
        proof = Proof(
            f"{first.transcript}\n> tools/list\n< {len(listing.tools or ())} {kind}", first.reproduction
        )
        await self._site.record(
            check, url, evidence, proof, **({"severity": "info"} if listing.is_read_only else {})
        )


def _belongs_to(url: Url, document: openapi.Document) -> bool:
    paths = {base + each.path for base in document.base_paths for each in document.operations}
    return url.path in paths


def _has_nothing_to_change(document: openapi.Document, answers: Sequence[WebResponse]) -> bool:
    """Return whether all writes delete from collections that are empty, which makes an API read-only."""
    if any(each.method != "delete" for each in document.writes) or any(map(list_private_fields, answers)):
        return False
    collections = {each.path.partition("/{")[0] for each in document.writes}
    empty = [each.url.path.rstrip("/") for each in answers if _is_empty_list(each)]
    return all(path and any(each.endswith(path) for each in empty) for path in collections)


def _is_empty_list(response: WebResponse) -> bool:
    """The list may be wrapped in an object, with links to other pages."""
    value = None if response.is_truncated else orjson.loads(response.body)
    fields = value if isinstance(value, dict) else {"": value}
    lists = [each for name, each in fields.items() if isinstance(each, list) and name != "links"]
    return bool(lists) and not any(lists)


def _asks_for_login(response: WebResponse) -> bool:
    if response.status in (401, 403, 407):
        return True
    if target := response.redirect:
        return (
            _LOGIN_URL.search(f"{target.host if target.host != response.url.host else ''}{target.path}")
            is not None
        )
    if response.is_html:
        return response.status == 200 and Page(response, "").is_login
    is_error = response.status >= 400 or len(response.body) <= MAX_ERROR_BYTES
    return is_error and ASKS_FOR_LOGIN.search(response.body, 0, MAX_ERROR_BYTES) is not None
