"""The witness of a web application: how it answers for its front page and for a page that cannot exist.

A check that stops matching proves a fix only while the witness stays the same. A maintenance page, a
challenge, a login page or another virtual host changes it, without being on any list.
"""

import hashlib
import re
import secrets
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, Self

import orjson

from runlane.core.hosts import is_under
from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.redirects import follow_redirects
from runlane.scanning.probes.responses import Inconclusive, WebResponse
from runlane.scanning.probes.web import NoHttpResponse, WebClient
from runlane.scanning.probes.web_detectors import find_listing
from runlane.scanning.tools.outcomes import DENIED, JobReason
from runlane.scanning.tools.urls import Url

_SAMPLE_BYTES: Final = 16_384
_MAX_TITLE_LENGTH: Final = 80
_OPENING_WORDS: Final = 8
_WORD: Final = re.compile(r"\b[^\W\d_]+\b")
"""Words with digits are left out, because they are versions, counters, times and request IDs."""
_TAG: Final = re.compile(r"<[^<>]*>")
_INTERSTITIAL: Final = re.compile(
    r"(?i)<(?:title|h1)[^<>]*>(?:\s*maintenance\s*<|[^<>]*(?:captcha|are (?:a )?human|a robot|security check"
    r"|(?:under|for|scheduled) maintenance|maintenance mode))"
    r"|class=.?(?:g-recaptcha|h-captcha|cf-turnstile)"
)


@dataclass(frozen=True, slots=True)
class Page:
    """The last response for a URL, after the redirects within its site."""

    response: WebResponse
    description: str
    """The features that do not vary between requests, or with the URL."""

    @classmethod
    async def follow(cls, client: WebClient, first: WebResponse, **options: bool) -> Self:
        last = (await follow_redirects(client, first, same_origin=True, **options))[0][-1]
        return cls(last, describe_page(last, first.url))

    async def has_twin(self, client: WebClient, url: Url) -> bool:
        """Return whether a random word in place of the top directory `url` gets this page, names aside."""
        word = "".join(secrets.choice("bcdfghjklm") for _ in range(12))
        pages = (self, await request_page(client, replace(url, path=f"/{word}/")))
        names = re.compile(f"(?i){word}|{re.escape(url.path.strip('/'))}".encode())
        blanked = [replace(each.response, body=names.sub(b"", each.response.body)) for each in pages if each]
        shapes = [_describe_backend(Page(each, describe_page(each, url))) for each in blanked]
        return shapes[:1] == shapes[1:]

    @property
    def is_denial(self) -> bool:
        return self.is_login or self.response.status == 403

    @property
    def is_login(self) -> bool:
        return self.response.status in (401, 407) or any(
            tag.name == "input" and tag.attributes.get("type", "").lower() == "password"
            for tag in self.response.page.tags
        )

    @property
    def is_shell(self) -> bool:
        """Whether the page leaves its text to scripts, as a single-page application does."""
        return not any(tag.name in ("h1", "h2", "p") for tag in self.response.page.tags)

    @property
    def is_interstitial(self) -> bool:
        """Whether the page says that it is a challenge or a maintenance notice."""
        return not self.is_login and _INTERSTITIAL.search(self.response.text[:_SAMPLE_BYTES]) is not None


@dataclass(frozen=True, slots=True)
class Witness:
    """An application's pages at one moment. A page is None if it could not be requested."""

    front: Page | None
    missing: Page | None

    @classmethod
    async def take(cls, client: WebClient, url: Url, front: WebResponse | None = None) -> Self:
        """Request the directory `url`, unless its response `front` is given, and a random path in it."""
        page = await Page.follow(client, front) if front else await request_page(client, url, is_entry=True)
        return cls(page, await request_page(client, choose_missing(url), is_entry=True))

    def __str__(self) -> str:
        front, missing = (page.description if page else "no response" for page in (self.front, self.missing))
        if self.missing and self.missing.response.status in (404, 410):
            missing = f"HTTP {self.missing.response.status}"  # Leaving debug mode changes the error page.
        elif self.missing and any(tag.name == "script" for tag in self.missing.response.page.tags):
            # A single-page application answers every path, as does a maintenance page with its title.
            missing += " with scripts"
        return f"{front} (missing pages: {missing})"

    @property
    def only_redirects_to_https(self) -> bool:
        responses = [page.response for page in (self.front, self.missing) if page]
        targets = [(each.redirect.scheme, each.redirect.host) for each in responses if each.redirect]
        return len(responses) == 2 and targets == [("https", each.url.host) for each in responses]

    @property
    def moved_to(self) -> Url | None:
        """The front page's redirect, if both pages lead to the same site on HTTPS or under another name.

        A redirect to another site's login page does not count, because an application stands behind it.
        """
        responses = [page.response for page in (self.front, self.missing) if page]
        targets = [each.redirect for each in responses if each.redirect]
        if len(targets) < 2 or not targets[0].origin == targets[1].origin != responses[0].url.origin:
            return None
        has_moved = targets[1].path in ("/", responses[1].url.path) and not targets[1].query
        return targets[0] if has_moved or self.only_redirects_to_https else None

    def has_page(self, page: Page) -> bool:
        return any(own and own.description == page.description for own in (self.front, self.missing))

    def describe_directory(self, missing: Page | None, front: Page | None) -> str | None:
        """Return what sets a directory's answer to a random path and its front page apart from this site."""
        if missing and missing.is_denial:
            return DENIED
        features = [f"missing pages: {missing.description}"] if missing and not self.has_page(missing) else []
        if (
            front
            and front.response.status == 200
            and not (self.has_page(front) or find_listing(front.response))
        ):
            features.append(f"front page: {front.description}")
        return f"an application ({', '.join(features)})" if features else None

    def has_backend(self, missing: Page) -> bool:
        """Return whether the answer to a random path comes from the same software as this application's."""
        return self.missing is not None and _describe_backend(self.missing) == _describe_backend(missing)

    def has_section(self, front: Page) -> bool:
        """Return whether a directory's front page is no page of its own, or shares scripts or styles."""
        is_page = front.response.status == 200 and not (self.has_page(front) or find_listing(front.response))
        return not is_page or bool(
            self.front and _list_assets(self.front.response) & _list_assets(front.response)
        )

    def find_obstacle(
        self, domain: str | None, *, has_content: bool, has_login: bool = False
    ) -> Inconclusive | None:
        """Return what keeps the scanner from the application's pages, if anything.

        One page on every path counts as an obstacle, unless `has_content` says that the scan got past it.
        `has_login` says whether the requests had credentials.
        """
        if not (self.front and self.missing):
            return None
        url, target = self.front.response.url, self.missing.response.redirect
        is_uniform = self.front.description == self.missing.description
        if self.missing.is_login and (is_uniform or self.missing.response.status not in (404, 410)):
            if has_login:
                detail = f"{url.origin} refused the credentials in 'headers', and still asks for a login."
                return Inconclusive(JobReason.LOGIN_REFUSED, detail)
            detail = (
                f"{url.origin} asks for a login on any path. Set the options 'headers' and 'login_sites'."
            )
            return Inconclusive(JobReason.LOGIN_REQUIRED, detail)
        if not is_uniform:
            return None
        is_page = 200 <= self.front.response.status < 300 and bool(self.front.response.page.tags)
        if self.front.is_interstitial:
            detail = f"{url.origin} answers every path with {self.front.description}, as a block page does."
            return Inconclusive(JobReason.BLOCKED, detail)
        if is_page and not has_content:
            detail = f"{url.origin} answers every path with {self.front.description}."
            return Inconclusive(JobReason.CATCH_ALL, detail)
        # A site may move to HTTPS or to another of the target's names, which gets its own scan.
        if target is None or target.host == url.host:
            return None
        if target.path != self.missing.response.url.path or not is_under(target.host, domain or url.host):
            return Inconclusive(
                JobReason.REDIRECTED, f"{url.origin} redirects every path to {target.origin}."
            )
        return None


def _describe_backend(missing: Page) -> tuple[object, ...]:
    response = missing.response
    headers = [response.headers.get(name) for name in ("server", "x-powered-by", "content-type")]
    return missing.description, headers, {tag.name for tag in response.page.tags}


def _list_assets(response: WebResponse) -> set[Url]:
    references = (
        tag.attributes.get("src" if tag.name == "script" else "href")
        for tag in response.page.tags
        if tag.name == "script" or tag.attributes.get("rel") == "stylesheet"
    )
    urls = (response.links.resolve(response.url, each) for each in references if each)
    return {url for url in urls if url and url.origin == response.url.origin}


async def request_page(
    client: WebClient, url: Url, *, is_anonymous: bool = False, is_entry: bool = False
) -> Page | None:
    with suppress(NoHttpResponse, EgressDenied):
        first = await client.get(url, is_anonymous=is_anonymous)
        return await Page.follow(client, first, is_entry=is_entry, is_anonymous=is_anonymous)
    return None


def choose_missing(directory: Url) -> Url:
    # The prefix makes `_WORD` skip the name in a page that repeats it.
    return replace(directory, path=f"{directory.path}0{secrets.token_hex(12)}")


async def describe_directory(client: WebClient, url: Url, site: Witness, *, has_front: bool) -> str | None:
    """Return what sets a directory apart from its site, or None if nothing does.

    A proxy may route the directory to an application of its own. Without the route, the site answers instead,
    so a file that is missing then proves no fix. `has_front` allows requesting the directory itself.
    """
    missing = await request_page(client, choose_missing(url))
    front = await request_page(client, url) if has_front and not (missing and missing.is_denial) else None
    return site.describe_directory(missing, front)


def describe_page(response: WebResponse, requested: Url) -> str:
    if response.redirect:
        path = response.redirect.path if response.redirect.origin == requested.origin else ""
        return f"a redirect to {response.redirect.origin}{' '.join(_WORD.findall(path))[:_MAX_TITLE_LENGTH]}"
    summary = f"HTTP {response.status}"
    if title := response.page.title:
        for echo in (requested.path, response.url.path):
            title = title.replace(echo, " ")
        return f"{summary} '{' '.join(_WORD.findall(title))[:_MAX_TITLE_LENGTH]}'"
    sample = response.body[:_SAMPLE_BYTES]
    text = _TAG.sub(" ", sample.decode(errors="replace")).replace(requested.path, " ")
    words = _WORD.findall(text)[:_OPENING_WORDS]
    with suppress(ValueError):
        document = orjson.loads(sample)
        words = sorted(document) if isinstance(document, dict) else ["json"]
    # The text is hashed, because it may be secret.
    return f"{summary} with content {hashlib.sha256(' '.join(words).encode()).hexdigest()[:6]}"
