"""Screenshots of web services, taken by the system's Chromium under Playwright's control.

The jobs of a batch share one browser, but each job has its own browser context. A job's connections pass
through a proxy, which blocks the hosts that the job may not contact.
"""

import asyncio
import os
import re
import shutil
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from runlane.scanning.probes.egress import Egress, Scope, target_host
from runlane.scanning.probes.job import EgressDenied, Emit, ProbeJob, ProbeResult
from runlane.scanning.probes.options import PATH_OPTIONS
from runlane.scanning.probes.proxy import EgressProxy
from runlane.scanning.probes.responses import Inconclusive
from runlane.scanning.probes.web import TIME_BUDGET, candidate_urls, web_result
from runlane.scanning.tools import LAB_URL, Category, Expectation, FanOut, Probe, RateControl, Tool, Toolset
from runlane.scanning.tools.adapters import chromium
from runlane.scanning.tools.adapters.options import integer
from runlane.scanning.tools.browser import ENVIRONMENT, EXECUTABLES, FLAGS, PATH_VARIABLE, can_use_sandbox
from runlane.scanning.tools.harmless import LISTEN_ONLY_PORTS, is_file, is_plain, is_private_address
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.paths import PathExclusions
from runlane.scanning.tools.records import MAX_PNG_BYTES
from runlane.scanning.tools.urls import MalformedUrl, Url, parse_url

if TYPE_CHECKING:
    from playwright.async_api import Browser, CDPSession, Page, Playwright, Request

_POLL_S: Final = 0.25
_QUIET_POLLS: Final = 5
"""A page with scripts has settled after this many polls without a change or a pending request."""
_MAX_POLLS: Final = 24
"""Limits the wait for a loaded page that stays empty or never stops changing."""
_PAGE_STATE: Final = """() => ({
    isLoaded: document.readyState === "complete",
    isStatic: !document.querySelector("script, [onload], frame, iframe, meta[http-equiv=refresh i]"),
    elements: document.getElementsByTagName("*").length,
    characters: document.body?.innerText.trim().length ?? 0,
})"""
_REMOVE_SPECULATION_RULES: Final = """new MutationObserver(() => {
    document.querySelectorAll("script[type*=speculationrules i]").forEach(rules => rules.remove());
}).observe(document, {childList: true, subtree: true})"""
"""The request filter does not see the pages that these rules load in advance."""
_PAGE_ERROR: Final = re.compile(r"net::ERR_\w+|Download is starting|(?:Page|Target) crashed")
_HOST_ERROR: Final = re.compile(r"ERR_(?:INSUFFICIENT_RESOURCES|OUT_OF_MEMORY|NETWORK_CHANGED)")


class NoScreenshot(Exception):
    """An error for a web page that cannot be displayed. Retrying the screenshot would not help."""


class _RequestFilter:
    """The decision which of a browser's requests are sent. All jobs of a batch have the same options."""

    def __init__(self) -> None:
        self._exclusions = PathExclusions()
        self._is_intrusive = False
        self._start_urls: set[Url] = set()
        self._entry_requests: set[str] = set()
        """The IDs of the requests for start URLs and their redirects."""

    def add_job(self, job: ProbeJob, start_url: Url) -> None:
        self._exclusions, self._is_intrusive = job.options.path_exclusions(), job.options.is_intrusive
        self._start_urls.add(start_url)

    async def handle(self, session: CDPSession, event: dict[str, Any]) -> None:
        from playwright.async_api import Error

        request = {"requestId": event["requestId"]}
        with suppress(Error):  # The page may have closed.
            if self._allows(event):
                await session.send("Fetch.continueRequest", request)
            else:  # Unlike other errors, this one leaves the page in place if it was navigating.
                await session.send("Fetch.failRequest", {**request, "errorReason": "Aborted"})

    def _allows(self, event: dict[str, Any]) -> bool:
        method, kind, exclusions = event["request"]["method"], event["resourceType"], self._exclusions
        try:
            url = parse_url(event["request"]["url"])
        except MalformedUrl:
            return False
        if kind in ("Script", "Stylesheet", "Font") and re.search(r"\.(?:m?js|css|woff2?)$", url.path):
            exclusions = replace(exclusions, allows_unsafe=True)  # A page needs files like delete-dialog.js.
        if exclusions.covers(url):
            return False
        if self._is_intrusive:  # GraphQL pages need POST requests to load.
            return method in ("GET", "HEAD", "OPTIONS") or (method == "POST" and kind in ("XHR", "Fetch"))
        if url.port in LISTEN_ONLY_PORTS and all(url.port != each.port for each in self._start_urls):
            return False
        is_entry = url in self._start_urls or event.get("redirectedRequestId") in self._entry_requests
        if is_entry:
            self._entry_requests.add(event["requestId"])
        is_page = is_plain(url) and not is_private_address(url)
        return method in ("GET", "HEAD") and (is_entry or is_page or is_file(url))


class SharedBrowser:
    """A browser that starts with the first job and restarts after a crash."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._resources = AsyncExitStack()
        self._driver: Playwright | None = None
        self._browser: Browser | None = None
        self._filter = _RequestFilter()

    async def close(self) -> None:
        async with self._lock:
            await self._resources.aclose()

    async def run_job(self, job: ProbeJob, emit: Emit) -> ProbeResult:
        deadline = asyncio.get_running_loop().time() + job.options.timeout_s * TIME_BUDGET
        url, egress = candidate_urls(job.target)[0], Egress(job.options)
        coverage = {"url": str(url)}
        self._filter.add_job(job, url)
        if job.options.path_exclusions().covers(url):
            raise EgressDenied(f"{url} is excluded from scanning.")
        address = await egress.resolve_target(job.target)
        if address is None:
            problem = Inconclusive(JobReason.UNRESOLVED, f"{url.host} has no IP address.")
            return web_result(coverage, problem, reachable=False)
        addresses = {target_host(job.target): address}
        await Scope(egress, addresses).resolve(url.host, url.port)
        browser = await asyncio.shield(self._start())  # Cancelling one job must not interrupt the launch.
        async with EgressProxy(egress, addresses, job.target.domain) as proxy:
            try:
                png = await _capture(browser, proxy, job, url, deadline)
            except NoScreenshot as error:
                is_reachable = f"{url.host}:{url.port}" not in proxy.failed
                reason = JobReason.NO_SCREENSHOT if is_reachable else JobReason.UNREACHABLE
                problem = Inconclusive(reason, f"No screenshot: {error}")
                return web_result(coverage, problem, reachable=is_reachable)
        await emit({"url": str(url), "png": png})
        return ProbeResult(reachable=True, coverage=coverage)

    async def _start(self) -> Browser:
        async with self._lock:
            if self._driver is None:
                # On a busy host, the import could block the event loop for long enough to look like a hang.
                api = await asyncio.to_thread(import_module, "playwright.async_api")
                driver: Playwright = await self._resources.enter_async_context(api.async_playwright())
                self._driver = driver
            if self._browser is None or not self._browser.is_connected():
                self._browser = await self._launch(self._driver)
            return self._browser

    async def _launch(self, driver: Playwright) -> Browser:
        browser = await driver.chromium.launch(
            executable_path=_find_browser(),
            args=FLAGS,
            chromium_sandbox=can_use_sandbox(),
            env={**os.environ, **ENVIRONMENT},
            timeout=0,
        )
        self._resources.push_async_callback(browser.close)
        # Unlike Playwright's routes, interception for the whole browser also sees redirects.
        session = await browser.new_browser_cdp_session()

        async def on_request(event: dict[str, Any]) -> None:
            await self._filter.handle(session, event)

        session.on("Fetch.requestPaused", on_request)
        await session.send("Fetch.enable")
        return browser


def _find_browser() -> str:
    if path := os.environ.get(PATH_VARIABLE):
        return path
    for name in EXECUTABLES:
        if path := shutil.which(name):
            return path
    raise FileNotFoundError(f"No browser is on PATH. Install {EXECUTABLES[0]}.")


async def _capture(browser: Browser, proxy: EgressProxy, job: ProbeJob, url: Url, deadline: float) -> str:
    """Take a screenshot of `url` and return it as a base64 PNG.

    Raises `NoScreenshot` if the page cannot be displayed. Any other exception means that the browser failed.
    """
    from playwright.async_api import Error

    page_s = job.options.integer("page_s", 20, 1, 60)
    async with await browser.new_context(
        viewport={
            "width": job.options.integer("width", 1_280, 200, 4_000),
            "height": job.options.integer("height", 800, 200, 4_000),
        },
        proxy={"server": proxy.url, "bypass": "<-loopback>"},
        ignore_https_errors=True,
        accept_downloads=False,
        service_workers="block",
    ) as context:
        if not job.options.is_intrusive:
            # The request filter sees no WebSockets. These get a mock, and the ways around it are removed.
            await context.route_web_socket(re.compile(""), lambda _socket: None)
            await context.add_init_script("delete Worker; delete SharedWorker; delete WebSocketStream")
            await context.add_init_script(_REMOVE_SPECULATION_RULES)
        visit = _PageVisit(await context.new_page(), proxy)
        remaining_s = deadline - asyncio.get_running_loop().time()
        if remaining_s < job.options.timeout_s / 4:
            raise TimeoutError(
                "The browser started too slowly, leaving too little of the job's timeout to load the page."
            )
        try:
            async with asyncio.timeout_at(deadline):
                return await visit.capture(url, min(page_s, remaining_s * 0.7))
        except TimeoutError as error:
            raise NoScreenshot("The page did not respond in time.") from error
        except Error as error:
            if not browser.is_connected() or _HOST_ERROR.search(error.message):
                raise
            match = _PAGE_ERROR.search(error.message)
            cause = match[0] if match else error.message.partition("\n")[0]
            raise NoScreenshot(visit.proxy_error() or cause) from error


class _PageVisit:
    def __init__(self, page: Page, proxy: EgressProxy) -> None:
        self._page = page
        self._proxy = proxy
        self._pending: set[Request] = set()
        self._navigation: Request | None = None
        page.on("request", self._on_request)
        page.on("requestfinished", self._on_request_done)
        page.on("requestfailed", self._on_request_done)

    async def capture(self, url: Url, load_s: float) -> str:
        """Take a screenshot of a web page once it has loaded, or after `load_s` seconds at the latest."""
        session = await self._page.context.new_cdp_session(self._page)
        deadline = asyncio.get_running_loop().time() + load_s
        async with asyncio.timeout_at(deadline):
            await self._page.goto(str(url), wait_until="commit", timeout=0)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await self._settle()
        if self._page.url.startswith("chrome-error:"):
            failure = self._navigation.failure if self._navigation else None
            if failure and _HOST_ERROR.search(failure):
                raise ConnectionError(f"The browser could not follow the page's redirect: {failure}")
            raise NoScreenshot(
                self.proxy_error()
                or failure
                or "The browser shows an error page instead of the site, so no screenshot was taken."
            )
        await session.send("Page.stopLoading")
        area = {"x": 0, "y": 0, "scale": 1, **(self._page.viewport_size or {})}
        png: str = (
            await session.send("Page.captureScreenshot", {"clip": area, "captureBeyondViewport": True})
        )["data"]
        if len(png) * 3 // 4 > MAX_PNG_BYTES:
            raise NoScreenshot(
                f"The screenshot exceeds {MAX_PNG_BYTES} bytes. Reduce the options 'width' and 'height'."
            )
        return png

    def proxy_error(self) -> str | None:
        """Return the proxy's connection error for the URL that the browser last opened, or None."""
        try:
            url = parse_url(self._navigation.url if self._navigation else "")
        except MalformedUrl:
            return None
        return (self._proxy.blocked | self._proxy.failed).get(f"{url.host}:{url.port}")

    def _on_request(self, request: Request) -> None:
        if request.resource_type not in ("eventsource", "media"):
            self._pending.add(request)
        if request.is_navigation_request() and request.frame == self._page.main_frame:
            self._navigation = request

    def _on_request_done(self, request: Request) -> None:
        self._pending.discard(request)

    async def _settle(self) -> None:
        from playwright.async_api import Error

        previous, polls, quiet_polls = None, 0, 0
        while polls < _MAX_POLLS and quiet_polls < _QUIET_POLLS and not self._page.is_closed():
            state = None
            with suppress(Error):  # A navigation interrupts the evaluation.
                state = await self._page.evaluate(_PAGE_STATE)
            if isinstance(state, dict) and state.get("isLoaded"):
                if state.get("isStatic"):
                    return
                polls += 1
                is_quiet = state == previous and state.get("characters") and not self._pending
                quiet_polls = quiet_polls + 1 if is_quiet else 0
            previous = state
            await asyncio.sleep(_POLL_S)


_BROWSER: Final = SharedBrowser()
_PIXELS: Final = integer(200, 4_000)
_OPTIONS: Final = {**PATH_OPTIONS, "width": _PIXELS, "height": _PIXELS, "page_s": integer(1, 60)}

TOOL: Final = Tool(
    "screenshot",
    Category.SCREENSHOT,
    FanOut.WEB_SERVICES,
    Probe(_BROWSER.run_job, _OPTIONS, (chromium.PROGRAM,), _BROWSER.close),
    lab=Expectation("a picture of the site", {"url": LAB_URL}),
    timeout_s=120,
    parallelism=3,
    toolset=Toolset.BROWSER,
    rate_control=RateControl.UNSUPPORTED,
    slots=1,
    min_batch=12,  # Each batch starts a browser, which takes as long as several screenshots.
    max_batch=20,
    large_max_batch=20,
    max_line_bytes=MAX_PNG_BYTES * 3 // 2,
    web_context=("domain",),
)
