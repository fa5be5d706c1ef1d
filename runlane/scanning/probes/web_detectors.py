"""Matching of HTTP responses against web checks. Each `find_*` function returns evidence, or None."""

import re
import time
from collections.abc import Callable, Iterator, Mapping
from email.utils import parsedate
from functools import cache
from typing import Final
from urllib.parse import unquote

from runlane.core.addresses import parse_address
from runlane.scanning.probes.personal_records import find_personal_records, find_personal_table
from runlane.scanning.probes.responses import PAGE_START, WebResponse, resolve_link
from runlane.scanning.tools.checks import builtin_checks
from runlane.scanning.tools.checks.model import (
    Check,
    HttpRule,
    compile_set,
    find,
    format_evidence,
    name_secret,
    search,
)
from runlane.scanning.tools.fingerprints import gitleaks
from runlane.scanning.tools.urls import Url

_JSON_START: Final = re.compile(rb"(?:\xef\xbb\xbf)?\s*+[{\[]")
_GIT_HEAD: Final = re.compile(r"ref:\s*refs/[^\s<>]{1,250}|[0-9a-f]{40}|[0-9a-f]{64}")
"""A branch, or the SHA-1 or SHA-256 commit of a detached checkout."""
_ENV_STATEMENT: Final = re.compile(
    r"""(?:export[ \t]+)?([A-Za-z_][\w.-]{0,100})[ \t]*=[ \t]*("(?>[^"\\]|\\[\s\S])*+"|'[^']*+'|`[^`]*+`)?"""
    r"((?>\\\n|.)*+)|\S.*",
    re.ASCII,
)
"""An assignment, whose value may span lines, or else the rest of a line."""
_PUBLIC_PREFIXES: Final = ("VITE_", "NEXT_PUBLIC_", "NUXT_PUBLIC_", "REACT_APP_", "VUE_APP_", "EXPO_PUBLIC_")
"""Bundlers copy these variables into the scripts that every visitor gets."""
_PEM_BODY: Final = re.compile(r"-----\n[\w+/=\n]*+-----END")
_LISTING_TITLE: Final = re.compile(
    r"(?:(Index of|Directory listing(?: for| of)?:?|Directory:|Listing directory) |\S+ - )?\[?(/.*?)\]?",
    re.IGNORECASE,
)
"""The titles used by Apache, nginx, lighttpd, Python, Tomcat, Jetty, Express, IIS, Caddy and rclone."""
_LISTING_MARKUP: Final = (
    r'<a href="\?sort=namedirfirst&'
    r'|^(<!doctype html>\n<meta [^<>]*>\n)?<pre>\n(<a href="[^"]*">[^<]*</a>\n)+</pre>\n$'
)
"""The listings whose title has no path: Caddy's of a folder, and those of Go's `http.FileServer`."""
_BASIC_CHALLENGE: Final = re.compile(r"(?i)(?:^|,)\s?basic(?:\s+\w+\s*=|\s*,|$)")
_LISTING_DATA: Final = re.compile(
    r'^(?:\{ "name":"([^"]*)", "type":"\w+", "mtime":"|<(?:file|directory) mtime="[^<>]*>([^<]*)<)',
    re.MULTILINE,
)
"""An entry in the JSON and XML formats of nginx's autoindex."""
_LISTING_SAMPLE: Final = 100
"""The number of links from which a page is judged to be a listing."""
_HEADERS: Final = ("content-security-policy", "x-content-type-options", "x-frame-options", "referrer-policy")
_TLS_HEADER: Final = "strict-transport-security"
_COOKIE_SEPARATOR: Final = re.compile(r", (?=[^\s;,=]{1,200}=)")
"""Between joined Set-Cookie headers. The comma in a date is not followed by a name."""
_SESSION_COOKIE: Final = re.compile(
    r"(?i)(?!.*[cx]srf)[\w.-]{0,40}(?:session(?:_?id)?|sessid|(?<![a-z])sid|auth|jwt|(?:auth|access)[_-]?token)"
)
_SOURCE_START: Final = re.compile(
    rb"(?i)(?:\xef\xbb\xbf)?\s*+(?:(?P<PHP><\?php\s)|(?P<ColdFusion><cf(?:set|param|include|component|script)\b)"
    rb"|(?P<JSP_or_ASP><%@\s*+(?:page|language|taglib|webhandler|webservice)\b)"
    rb"|(?P<CGI>#![\w/ ]{1,40}?(?:perl|python|ruby)(?=[\s\S]{0,4000}?(?:\bcgi\b|content-type:))))"
)
_SAMPLE_FILE: Final = (".txt", ".md", ".phps")
"""The types under which a site publishes code on purpose."""


def has_headers(rule: HttpRule, response: WebResponse) -> bool:
    """Return whether a response has the headers that a check asks for, if it asks for any."""
    return not rule.match_headers or search(rule.match_headers, format_headers(response)) is not None


def find_match(rule: HttpRule, response: WebResponse) -> str | None:
    """Return evidence if a response meets all conditions of a check's `http` section."""
    if response.status not in rule.status or (rule.names_only and parse_address(response.url.host)):
        return None
    if rule.detector == "tokens":
        return find_token(rule, response)
    if rule.detector:
        return _DETECTORS[rule.detector](response)
    # These read the body, because servers often give an unknown file the content type of HTML.
    is_json, is_page = _JSON_START.match(response.body), PAGE_START.match(response.body)
    if (rule.format == "json" and not is_json) or (rule.format == "file" and is_page):
        return None
    conditions = [(pattern, response.body) for pattern in rule.match]
    if rule.match_headers:
        conditions.append((rule.match_headers, format_headers(response)))
    groups: dict[str, bytes] = {}
    for pattern, data in conditions:
        if (found := search(pattern, data, rule.ignore)) is None:
            return None
        groups |= found
    if search(rule.absent, response.body) is not None:
        return None
    match = find(rule.match[0], response.body, rule.ignore) if name_secret(groups) else None
    return describe_match(rule, response, groups, match.start() if match else 0)


def describe_match(rule: HttpRule, response: WebResponse, groups: Mapping[str, bytes], offset: int) -> str:
    """Return the evidence for the named groups of a match, which begins at `offset` in the body."""
    if kind := name_secret(groups):
        line = response.body.count(b"\n", 0, offset) + 1
        return f"{format_evidence(kind, groups)}*** on line {line}"
    return format_evidence(f"The {rule.method} request returned HTTP {response.status} and matched", groups)


def is_control_panel(response: WebResponse) -> bool:
    """Return whether a built-in check for a missing login knows a page by its content."""
    shown = select_shown(_list_panel_rules(), response) if response.is_html else ()
    rules = _list_panel_rules().items() if response.is_html or response.content_type.endswith("json") else ()
    return any(find_match(rule, response) for check, rule in rules if check in shown or not rule.product)


@cache
def _list_panel_rules() -> dict[Check, HttpRule]:
    rules = {check: check.http for check in builtin_checks().values() if check.http and check.lacks_login}
    return {
        check: rule for check, rule in rules.items() if rule.is_plain and ("/" in rule.paths or rule.also_at)
    }


def shows_product(rule: HttpRule, response: WebResponse | None) -> bool:
    """Return whether a response's headers, or the start of its body, mention the rule's product."""
    if response is None or rule.product is None:
        return False
    return search(f"(?i){rule.product}", _sample(response)) is not None


def select_shown(rules: Mapping[Check, HttpRule], *responses: WebResponse | None) -> list[Check]:
    """Return the checks for which `shows_product` holds for any of the responses, in their order."""
    products, match = compile_products()
    present = [each for each in responses if each is not None]
    shown = {products[index] for each in present for index in match(_sample(each)) or ()}
    custom = {rule.product for rule in rules.values() if rule.product}.difference(products)
    return [
        check
        for check, rule in rules.items()
        if rule.product in shown
        or (rule.product in custom and any(shows_product(rule, each) for each in present))
    ]


@cache
def compile_products() -> tuple[tuple[str, ...], Callable[[bytes], list[int] | None]]:
    """Return the built-in checks' product patterns, and their `compile_set`."""
    rules = (check.http for check in builtin_checks().values() if check.http)
    products = tuple({rule.product for rule in rules if rule.product})
    return products, compile_set(tuple(f"(?i){each}" for each in products))


def _sample(response: WebResponse) -> bytes:
    return format_headers(response) + response.body[:65_536]


def format_headers(response: WebResponse) -> bytes:
    return "".join(f"{name}: {value}\n" for name, value in response.headers.items()).encode()


def find_exposed_git(response: WebResponse) -> str | None:
    """Return evidence if the response is a Git HEAD file, or else None. The content type is ignored."""
    head = response.text.strip()
    if response.status != 200 or not _GIT_HEAD.fullmatch(head):
        return None
    # A full hash looks like a secret, so it would be masked when the evidence is stored.
    return head if head.startswith("ref:") else f"Detached HEAD at commit {head[:7]}"


def find_exposed_env(response: WebResponse) -> str | None:
    """If the response is a `.env` file, return its variables as `NAME=***` lines. Otherwise return None.

    The response counts as a `.env` file if at least two thirds of its entries, ignoring comments, are
    variable assignments, and not all of them are public by design.
    """
    if response.status != 200 or response.text.lstrip().startswith(("<", "{")):
        return None
    text = _PEM_BODY.sub("", "\n".join(response.text.splitlines()))
    statements = [
        match for match in _ENV_STATEMENT.finditer(text) if not match[0].startswith(("#", ";", "//"))
    ]
    assignments = [match for match in statements if match[1]]
    # The last line of a base64 secret looks like a name without a value.
    names = [match[1] for match in assignments if match[2] or match[3].strip("=\"' ")]
    if all(name.startswith(_PUBLIC_PREFIXES) for name in names) or 3 * len(assignments) < 2 * len(statements):
        return None
    return "\n".join(f"{name}=***" for name in names)


def find_listing(response: WebResponse) -> str | None:
    """Detect a web server's directory listing. Return its title and entries as evidence, or else None.

    A title such as "Index of /files" is not enough, because an article could have it too. The path in the
    title must match the end of the requested path, and most links must lead to the directory's entries or
    parents.
    """
    if response.status != 200 or not response.url.path.endswith("/"):
        return None
    if not response.is_html:
        entries = ["".join(groups) for groups in _LISTING_DATA.findall(response.text)]
        return f"Index of {response.url.path}: {', '.join(entries)}" if entries else None
    page = response.page
    if not (_has_listing_title(response) or find(_LISTING_MARKUP, response.body)):
        return None
    references = [tag.attributes["href"] for tag in page.tags if tag.name == "a" and "href" in tag.attributes]
    del references[_LISTING_SAMPLE:]
    entries = [reference for reference in references if _is_entry(response.url, reference)]
    if 2 * len(entries) <= len(references):
        return None
    return f"{page.title or response.url.path}: {', '.join(entries)}"


def _has_listing_title(response: WebResponse) -> bool:
    match = _LISTING_TITLE.fullmatch(response.page.title or "")
    if match is None or not unquote(response.url.path).endswith(unquote(match[2]).rstrip("/") + "/"):
        return False
    return bool(match[1] or re.search("(?i)<(pre|table)", response.text))  # Any site can name its path.


def find_missing_headers(response: WebResponse) -> str | None:
    """Return the names of the security headers that an HTML page with the status 200 lacks, if any."""
    if response.status != 200 or not response.is_html:
        return None
    missing = [name for name in _HEADERS if not response.headers.get(name)]
    if "frame-ancestors" in response.headers.get("content-security-policy", "").lower():
        missing = [name for name in missing if name != "x-frame-options"]  # superseded by frame-ancestors
    if response.url.scheme == "https" and not response.headers.get(_TLS_HEADER):
        missing.append(_TLS_HEADER)
    return f"missing: {', '.join(missing)}" if missing else None


def find_cleartext_password(response: WebResponse) -> str | None:
    """Return evidence if a page asks for a password, or submits one, over plain HTTP."""
    is_basic = response.status == 401 and _BASIC_CHALLENGE.search(
        response.headers.get("www-authenticate", "")
    )
    if is_basic and response.url.scheme == "http":
        return "The page asks for Basic authentication over plain HTTP."
    action = None
    for tag in () if response.next_url else response.page.tags:
        if tag.name == "form":
            action = response.links.resolve(response.url, tag.attributes.get("action", ""))
        elif tag.name == "input" and tag.attributes.get("type", "").lower() == "password":
            if response.url.scheme == "http":
                return "The page has a password field, and is served over plain HTTP."
            if action and action.scheme == "http":
                return f"The page's password form is submitted to {action.origin}."
    return None


def find_cookie_faults(response: WebResponse) -> str | None:
    """Return the session cookies that lack HttpOnly, or lack Secure although they are set over HTTPS."""
    needed = ["HttpOnly", *(["Secure"] if response.url.scheme == "https" else [])]
    faults: list[str] = []
    for cookie in _COOKIE_SEPARATOR.split(response.headers.get("set-cookie", "")):
        pair, *attributes = (part.strip() for part in cookie.split(";"))
        name, _, value = pair.partition("=")
        flags = {key.strip().lower(): text for key, _, text in (each.partition("=") for each in attributes)}
        expiry = parsedate(flags.get("expires", "")) if "max-age" not in flags else None
        is_expired = re.fullmatch(r"0+|-\d+", flags.get("max-age", "")) or (expiry and expiry < time.gmtime())
        is_deleted = is_expired or not value.strip('"')
        if len(name) < 100 and _SESSION_COOKIE.fullmatch(name) and not is_deleted:
            faults += (f"{name} lacks {flag}." for flag in needed if flag.lower() not in flags)
    return " ".join(faults) or None


def find_source_code(response: WebResponse) -> str | None:
    """Return evidence if the body starts like a program that the server should have run.

    An application that names a file in `Content-Disposition`, as a Git host does, hands it out on purpose.
    """
    is_offered = "content-disposition" in response.headers or response.url.path.endswith(_SAMPLE_FILE)
    if response.status != 200 or is_offered or not (match := _SOURCE_START.match(response.body)):
        return None
    return f"The response is the source of a {str(match.lastgroup).replace('_', ' ')} program."


def list_tokens(rule: HttpRule, response: WebResponse) -> Iterator[gitleaks.Token]:
    """Yield the tokens that the feed `gitleaks` knows, except those that `token-in-page` judges."""
    builtin = builtin_checks()["token-in-page"].http or HttpRule()
    for token in gitleaks.find_tokens(response.body):
        if not any(find(pattern, token.value) for pattern in (rule.ignore, *builtin.match)):
            yield token


def find_token(rule: HttpRule, response: WebResponse) -> str | None:
    if (token := next(list_tokens(rule, response), None)) is None:
        return None
    return describe_token(token, response)


def describe_token(token: gitleaks.Token, response: WebResponse) -> str:
    line = response.body.count(b"\n", 0, token.offset) + 1
    return f"{token.start.decode(errors='replace')}*** ({token.rule}) on line {line}"


def find_mixed_script(response: WebResponse) -> str | None:
    scripts = list_scripts(response) if response.url.scheme == "https" else ()
    plain = next((url for url in scripts if url.scheme == "http"), None)
    return f"The page loads a script from {plain.origin}." if plain else None


def list_scripts(response: WebResponse) -> Iterator[Url]:
    for tag in response.page.tags:
        reference = tag.attributes.get("src") if tag.name == "script" else None
        if reference and (url := response.links.resolve(response.url, reference)):
            yield url


def _is_entry(directory: Url, reference: str) -> bool:
    url = resolve_link(directory, reference)
    if url is None or url.origin != directory.origin:
        return False
    entry = url.path.removeprefix(directory.path).rstrip("/")
    is_inside = url.path.startswith(directory.path) and "/" not in entry
    return is_inside or directory.path.startswith(url.path)


_DETECTORS: Final = {
    "cookies": find_cookie_faults,
    "mixed": find_mixed_script,
    "records": find_personal_records,
    "tables": find_personal_table,
    "source": find_source_code,
    "env": find_exposed_env,
    "git": find_exposed_git,
    "listing": find_listing,
    "headers": find_missing_headers,
    "password": find_cleartext_password,
}
