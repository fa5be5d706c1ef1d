"""The checks for a proxy and its backend that read the same path differently.

All requests are GETs for other spellings of directories and pages that the scan has already found.
Source: Orange Tsai, "Breaking Parser Logic", Black Hat USA 2018.
"""

import re
import secrets
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Final

from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.web_site import PLAIN_GET, Site, Unanswered
from runlane.scanning.probes.web_witness import Page, choose_missing, describe_page
from runlane.scanning.tools.checks.model import HttpRule, Proof
from runlane.scanning.tools.urls import Url

_ADDRESS_HEADERS: Final = ("X-Forwarded-For", "X-Real-IP", "X-Client-IP", "True-Client-IP")
_TRUSTED_ADDRESSES: Final = ("127.0.0.1", "10.0.0.1", "192.168.1.1")
_DENIED: Final = (401, 403)
_MAX_DENIED_URLS: Final = 5
_FILE_NAME: Final = re.compile(r"~|\.(?!php$|html$)")
"""Matches dot files and backups, whose rules apply to any spelling of their directory."""


type Found = tuple[str, list[WebResponse | Proof]]
"""The evidence, and the responses and lookups that it is about."""


@dataclass(frozen=True, slots=True)
class PathChecks:
    """The checks of one site. Each returns a `Found` or None, or raises `Unanswered`."""

    site: Site
    files: Mapping[str, str]
    """The relative path of one static file, for each directory that has any."""

    async def find_traversal(self, directory: Url, /) -> Found | None:
        """Try to leave a directory that a proxy maps to a folder or a backend."""
        file = self.files.get(directory.path, "")
        # nginx appends the rest of the path to the target of `location /static`, which lacks a final slash.
        escape = f"{directory.path[:-1]}../"
        name = directory.path.split("/")[-2]
        for rest in ("", f"{name}/{file}") if file else ("",):
            response = await self._get(directory, escape + rest)
            # A folder without an index page is forbidden, whereas one that does not exist is missing.
            is_found = response.status == 200 or (response.status == 403 and not rest)
            if is_found and await self._has_left(directory, escape, file):
                evidence = f"GET {escape}{rest} returned HTTP {response.status}, from above {directory.path}."
                return evidence, [response]
        if directory.path not in self.site.applications:
            return None
        # Servlet containers drop a segment's parameters, and then see `..` where the proxy saw a name.
        escape, parent = f"{directory.path}..;/", directory.path.removesuffix(f"{name}/")
        response, rest = await self._get(directory, escape), ""
        if response.status == 404 and b"Apache Tomcat" in response.body:
            response = await self._get(directory, escape + (rest := "manager/html"))
        if response.status not in (200, *_DENIED) or not await self._has_left(directory, escape, file):
            return None
        # There is nothing to escape from if the proxy forwards the whole site to this backend.
        missing = await self._get(directory, escape + choose_missing(directory).path.rpartition("/")[2])
        is_public = self.site.witnesses["/"].has_backend(Page(missing, describe_page(missing, missing.url)))
        if is_public or _is_same(response, plain := await self._get(directory, parent + rest)):
            return None
        evidence = f"GET {escape}{rest} returned HTTP {response.status}, unlike {parent}{rest}."
        return evidence, [plain, response]

    async def _has_left(self, directory: Url, escape: str, file: str) -> bool:
        """Return whether `escape` is a directory of its own, and not a catch-all, a filter or `directory`."""
        for control in (escape + secrets.token_hex(12), escape.replace("..", f".{secrets.token_hex(4)}.")):
            if (await self._get(directory, control)).status != 404:
                return False
        # A backend that is already at its root ignores the step up.
        outside = await self._get(directory, escape + file)
        if outside.status == 404:
            return True
        inside = await self._get(directory, directory.path + file)
        if not _is_same(outside, inside):
            return True
        # Two folders without index pages look alike, but only the parent contains the directory.
        name = directory.path.split("/")[-2]
        return (
            not file
            and (await self._get(directory, f"{escape}{name}/")).status == inside.status
            and (await self._get(directory, f"{directory.path}{name}/")).status == 404
        )

    async def is_confined(self, directory: Url) -> bool:
        """Return whether a directory that nothing links to exists, and the step out of it leads nowhere."""
        inside = await self._get(directory, directory.path)
        outside = await self._get(directory, f"{directory.path[:-1]}../")
        return inside.status in (200, 403) and outside.status == 404

    def select_denied(self, earlier: Iterable[Url], denied: Iterable[Url]) -> list[Url]:
        """Return the URLs of earlier findings, and one denied page of each other top directory."""
        urls = list(earlier)
        taken = {"", *(url.path.split("/")[1] for url in urls)}
        for url in denied:
            # A directory with public files is forbidden only for lack of an index page.
            if (top := url.path.split("/")[1]) not in taken and not (
                _FILE_NAME.search(url.path) or url.path in self.files
            ):
                taken.add(top)
                urls.append(url)
        if skipped := urls[_MAX_DENIED_URLS:]:
            note = f"Only {_MAX_DENIED_URLS} access rules were tested for a bypass. Test the others by hand."
            self.site.job.omissions.add(note, *skipped)
        return urls[:_MAX_DENIED_URLS]

    async def find_bypass(self, url: Url, /) -> Found | None:
        """Try other spellings of a URL to which access is denied, and a forged client address."""
        denial = await self._get(url, url.path)
        status, home = denial.status, self.site.witnesses["/"]
        if status in (404, 410):
            return None
        if status not in _DENIED:
            raise Unanswered  # Without the rule there is nothing to bypass, but that is no fix.
        parent = url.path.rstrip("/").rpartition("/")[0]
        missing = f"{parent}/a{secrets.token_hex(12)}{'/' if url.path.endswith('/') else ''}"
        for path, control in (
            zip(_respell(url.path), _respell(missing), strict=True) if url.path != "/" else ()
        ):
            response = await self._get(url, path)
            page = Page(response, describe_page(response, response.url))
            if response.status != 200 or not response.body or page.is_login or home.has_page(page):
                continue
            # Site generators put the page `/blog` beside a folder `/blog/`, which only lacks an index page.
            if f"{path}/" == url.path and (await self._get(url, choose_missing(url).path)).status != status:
                continue
            other = await self._get(url, control)
            if other.status != 200 or home.has_page(Page(other, describe_page(other, other.url))):
                evidence = f"GET {url.path} returned HTTP {status}, but GET {path} returned HTTP 200."
                return evidence, [denial, response]
        for address in _TRUSTED_ADDRESSES:
            response = await self._get(
                url, url.path, HttpRule(headers=dict.fromkeys(_ADDRESS_HEADERS, address))
            )
            # The denial is repeated, because it may have been a ban that has just ended.
            again = HttpRule(headers={"Cache-Control": "no-cache"})
            if (
                response.status == 200
                and response.body
                and (await self._get(url, url.path, again)).status == status
            ):
                evidence = (
                    f"GET {url.path} returned HTTP {status}, but HTTP 200 with X-Forwarded-For {address}."
                )
                return evidence, [denial, response]
        return None

    async def _get(self, url: Url, path: str, rule: HttpRule = PLAIN_GET) -> WebResponse:
        return await self.site.require(replace(url, path=path), rule)


def _respell(path: str) -> Iterator[str]:
    """Yield paths that some backends treat like `path`, and that some proxies do not."""
    first, slash, rest = path[1:].partition("/")
    parent, _, name = path.rstrip("/").rpartition("/")
    end = "/" if path.endswith("/") else ""
    yield path.rstrip("/") + ("" if end else "/")
    yield f"{parent}/{name.swapcase()}{end}"
    yield f"/{path}"
    yield f"{parent}/%{ord(name[0]):02X}{name[1:]}{end}"
    yield f"/{first};a{slash}{rest}"
    yield f"/a/..;{path}"


def _is_same(one: WebResponse, other: WebResponse) -> bool:
    return describe_page(one, one.url) == describe_page(other, other.url)
