"""Interpretation of HTTP responses: decoding their text, and detecting blocked or failed requests."""

import codecs
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from typing import Final

from runlane.scanning.probes.html import HtmlPage, read_page
from runlane.scanning.probes.page_redirects import PageRedirect, find_page_redirect
from runlane.scanning.probes.tls import TlsSession
from runlane.scanning.tools.checks.model import compile_pattern
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.urls import Url

USER_AGENT: Final = "Mozilla/5.0 (compatible; Runlane)"
MAX_LINK_CPU_S: Final = 1.0
"""The processor time for resolving the links of one response. It suffices for tens of thousands."""

_SNIFF_BYTES: Final = 16_384
_TEXT_TYPE: Final = re.compile(r"^text/|(?:json|script|xml)$")
_REDIRECTS: Final = frozenset({301, 302, 303, 307, 308})
PAGE_START: Final = re.compile(
    rb"(?is)(?:\xef\xbb\xbf)?\s*+(?><\?xml[^>]*+>\s*+|<!--.*?-->\s*+){0,8}+"
    rb"<(?:!doctype html|html|head|body|title|meta|script|div|pre|h1|a|p)\b"
)
_HOST_COMPLAINT: Final = re.compile(rb"(?i)\b(?:local)?host\b")
_LINE_BREAKS: Final = re.compile(r"[\t\r\n]")
_HEADER_CHARSET: Final = re.compile(r"""charset\s*=[\s"']*([\w-]{1,40})""", re.IGNORECASE | re.ASCII)
_MARKUP_CHARSET: Final = re.compile(
    r"""<(?:meta|\?xml)[^<>]{0,200}(?:charset|encoding)\s*=[\s"']*(?!utf-16)([\w-]{1,40})""",
    re.IGNORECASE | re.ASCII,
)
_BYTE_ORDER_MARKS: Final = {
    codecs.BOM_UTF8: "utf-8-sig",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
_WEB_CODECS: Final = re.compile(r"utf-8|utf-16-.e|iso8859-\d+|cp\d+|koi8-.|euc_jp|iso2022_jp|gb18030|big5.*")
"""The codecs that a page may declare. Python's special ones, such as `unicode_escape`, are left out."""
_CODEC_ALIASES: Final = {
    **dict.fromkeys(("ascii", "iso8859-1"), "cp1252"),
    **dict.fromkeys(("gb2312", "gbk", "x-gbk"), "gb18030"),
    **dict.fromkeys(("shift_jis", "x-sjis", "windows-31j"), "cp932"),
    **dict.fromkeys(("tis-620", "windows-874"), "cp874"),
    "euc_kr": "cp949",
    "utf-16": "utf-16-le",
}
"""Browsers decode these charsets with a superset. Source: WHATWG Encoding Standard, "Names and labels"."""

_FIREWALL_HEADERS: Final = frozenset(
    {"cf-mitigated", "x-amzn-waf-action", "x-sucuri-block", "x-vercel-mitigated"}
)
_FIREWALL_PAGE: Final = (
    r"(?i)<title>\s*(?:Just a moment|Attention Required|Request Rejected|Checking your browser|DDoS-Guard"
    r"|Too Many Requests|Web Page Blocked)|Incapsula incident ID"
)
_FIREWALL_ERROR: Final = re.compile(
    rb"mod_?security|web application firewall|\bWAF\b|(?:request|been|was) blocked|rate limit|edgesuite",
    re.IGNORECASE,
)
"""Text that identifies a firewall's page.

Only error responses are searched, as other pages may contain it.
"""


@dataclass(frozen=True, slots=True)
class Inconclusive:
    """The reason why an HTTP response may not show the real page, such as a firewall block."""

    reason: JobReason
    detail: str
    is_timeout: bool = False
    """Whether a request to a service that accepts connections, or the whole job, ran out of time."""


@dataclass(slots=True)
class WebRequest:
    """An HTTP request as it was sent."""

    method: str
    url: Url
    headers: Mapping[str, str]
    """The headers that a check added."""
    body: str
    data: bytes
    private_headers: tuple[str, ...]
    """The names of the job's own headers, and of the header for the site's cookies."""
    cookie_url: Url | None
    """A harmless URL that hands out the cookies."""
    needs_headers: bool
    """Whether it had credentials, or cookies that `cookie_url` does not provide."""


@dataclass  # Freezing it would triple the time to create one.
class WebResponse:
    """An HTTP response with any status."""

    url: Url
    status: int
    headers: Mapping[str, str]
    """The response headers, with lower-case names. Repeated headers are joined with commas."""
    cookies: tuple[str, ...]
    """The names of the cookies set."""
    body: bytes
    is_truncated: bool
    """Whether the body is partial, because of the size limit or `error`."""
    elapsed_ms: int
    """The time until the headers arrived."""
    tls: TlsSession | None
    error: str | None = None
    """The failure that interrupted the response after its status line."""
    request: WebRequest | None = field(default=None, repr=False, compare=False)
    address: str = ""
    """The server's IP address."""
    is_mislabeled: bool = False
    """Whether the body came as plain text, although it was declared as compressed."""

    @property
    def content_type(self) -> str:
        """The lower-case media type without parameters, or an empty string."""
        return self.headers.get("content-type", "").partition(";")[0].strip().lower()

    @property
    def is_html(self) -> bool:
        if "/" not in self.content_type:
            return PAGE_START.match(self.body[:_SNIFF_BYTES]) is not None
        return self.content_type in {"text/html", "application/xhtml+xml"}

    @property
    def is_event_stream(self) -> bool:
        return self.content_type == "text/event-stream"

    @property
    def is_script(self) -> bool:
        return self.content_type.endswith("script") or self.url.path.endswith((".js", ".mjs"))

    @property
    def is_text(self) -> bool:
        """Whether the body is a page, script or other text, as opposed to a download or an image."""
        return self.is_html or _TEXT_TYPE.search(self.content_type) is not None

    @cached_property
    def links(self) -> LinkResolver:
        return LinkResolver()

    @cached_property
    def text(self) -> str:
        """The body as text. Invalid bytes are replaced, so this never raises.

        The encoding is taken from the byte order mark or the declared charset, or is guessed from the
        content.
        """
        return self.body.decode(self._choose_codec(), errors="replace")

    @cached_property
    def page(self) -> HtmlPage:
        """The parsed body, which is empty unless the response is HTML."""
        return read_page(self.text) if self.is_html else HtmlPage()

    @cached_property
    def redirect(self) -> Url | None:
        location = self.headers.get("location")
        return resolve_link(self.url, location) if location and self.status in _REDIRECTS else None

    @cached_property
    def page_redirect(self) -> PageRedirect:
        return find_page_redirect(self.page)

    @cached_property
    def next_url(self) -> Url | None:
        """The URL to which every visitor is sent on, by the status, a refresh tag or a simple script."""
        if self.status in (404, 410):  # An error page may lead home.
            return None
        if self.redirect:
            return self.redirect
        if (reference := self.page_redirect.reference) is None:
            return None
        url = resolve_link(self.url, reference)
        # A page that sets no cookie reloads only to stay current.
        is_reload = url == self.url and not (self.cookies or self.page_redirect.cookies)
        return None if is_reload else url

    @property
    def is_refusal(self) -> bool:
        """Whether the HTTP status is an error other than 401 (login required) and 404 or 410 (not found)."""
        return self.status >= 400 and self.status not in (401, 404, 410)

    @property
    def rejects_host(self) -> bool:
        """Whether the server may have refused the name in the `Host` header, as against DNS rebinding."""
        names_host = self.status in (403, 500) and _HOST_COMPLAINT.search(self.body, 0, _SNIFF_BYTES)
        return self.status in (400, 421) or bool(names_host)

    @property
    def has_other_host(self) -> bool:
        """Whether the request replaced the `Host` header, so that a redirect names that other host."""
        return self.request is not None and "Host" in self.request.headers

    @cached_property
    def inconclusive(self) -> Inconclusive | None:
        """The reason why this HTTP response may not show the real page, or None if there is none.

        The reason is a rate limit, a firewall, a server error or an interrupted transfer.
        """
        summary = f"{self.url} returned HTTP {self.status}"
        if self.status in (420, 429):
            return Inconclusive(JobReason.RATE_LIMITED, f"{summary}. Lower the scan's rate.")
        if self._is_firewall_block():
            return Inconclusive(JobReason.BLOCKED, f"{summary} from a firewall. Allow the scanner's address.")
        if self.status >= 500 or self.status in (408, 421, 425):
            return Inconclusive(JobReason.SERVER_ERROR, f"{summary}.")
        if self.error is not None:
            return Inconclusive(JobReason.INCOMPLETE, f"{summary} with a partial response. {self.error}")
        return None

    def _is_firewall_block(self) -> bool:
        has_header = not _FIREWALL_HEADERS.isdisjoint(self.headers)
        return has_header or _is_firewall_page(self.status, self.body[:_SNIFF_BYTES])

    def _choose_codec(self) -> str:
        for mark, name in _BYTE_ORDER_MARKS.items():
            if self.body.startswith(mark):
                return name
        sample = self.body[:_SNIFF_BYTES]
        labels = (
            _HEADER_CHARSET.search(self.headers.get("content-type", "")),
            _MARKUP_CHARSET.search(sample.decode("latin-1")),
        )
        declared = [codec for label in labels if label and (codec := _find_codec(label[1]))]
        for name in (*declared, "utf-8"):
            with suppress(UnicodeError):
                codecs.getincrementaldecoder(name)().decode(self.body)  # Tolerates a cut last character.
                return name
        if declared:
            return declared[0]
        from charset_normalizer import from_bytes

        guess = from_bytes(sample.rpartition(b"<")[0] or sample).best()
        return (_find_codec(guess.encoding) if guess else None) or "cp1252"


class LinkResolver:
    """Resolves the links of one response within `MAX_LINK_CPU_S`.

    The budget is time, because the server chooses the number of links, their length and their encoding.
    """

    def __init__(self) -> None:
        self.is_exhausted = False
        """Whether a link was left unresolved for lack of time."""
        self._left_s = MAX_LINK_CPU_S
        self._resolved: dict[tuple[Url, str], Url | None] = {}

    def resolve(self, base: Url, reference: str) -> Url | None:
        """Call `resolve_link`, or return None if the budget is used up."""
        if (base, reference) not in self._resolved:
            if self._left_s <= 0:
                self.is_exhausted = True
                return None
            started = time.thread_time()
            self._resolved[base, reference] = resolve_link(base, reference)
            self._left_s -= time.thread_time() - started
        return self._resolved[base, reference]


@lru_cache(maxsize=64)  # Most responses of a site are the same error page.
def _is_firewall_page(status: int, start: bytes) -> bool:
    return bool(
        compile_pattern(_FIREWALL_PAGE).search(start)
        or (status in (400, 403, 405, 406, 418) and _FIREWALL_ERROR.search(start))
    )


def _find_codec(label: str) -> str | None:
    name = label.lower()
    try:
        name = codecs.lookup(_CODEC_ALIASES.get(name, name)).name
    except LookupError:
        return None
    name = _CODEC_ALIASES.get(name, name)
    return name if _WEB_CODECS.fullmatch(name) else None


def resolve_link(base: Url, reference: str) -> Url | None:
    """Resolve a link against a page's URL as browsers do. Return None if the result is not an HTTP(S) URL."""
    return base.join(_LINE_BREAKS.sub("", reference).strip().replace(" ", "%20"))
