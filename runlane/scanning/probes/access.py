"""The judgement of whether a response shows its content, or asks for a login."""

import re
from itertools import islice
from typing import Final

from runlane.scanning.probes.html import MAX_MARKUP, MAX_PAGE_LENGTH
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.tools.intent import Access
from runlane.scanning.tools.urls import Url

DEFAULT_PAGE: Final = re.compile(
    r"Welcome to (nginx|OpenResty)|Apache2 \w+ Default Page|(Apache )?HTTP Server Test Page|Test Page for "
    r"|IIS Windows|Apache Tomcat|Caddy works"
)
"""The titles of the pages that web servers show until a site is deployed at their root."""
MAX_ERROR_BYTES: Final = 1_024
"""A longer successful response is data, whatever words it has."""
ASKS_FOR_LOGIN: Final = re.compile(
    rb"(?i)un(?:authori[sz]ed|authenticated)|not[ _-]?(?:authori[sz]ed|authenticated|logged)|forbidden"
    rb"|(?:access|permission)[ _-]denied|(?:log|sign)[ _-]?in (?:first|to)|please (?:log|sign)"
    rb"|(?:missing|invalid|no|requires?)[\w -]{0,20}"
    rb"(?:token|api.?key|credential|authori[sz]ation|authentication)"
    rb"|(?:token|api.?key|credentials?|authori[sz]ation|authentication|login)[\w -]{0,20}"
    rb"(?:required|missing|invalid|not provided|failed)"
    rb'|"(?:code|status|status_?code)":\s*"?40[13]\b|(?:authenticated|logged_?in)":\s*false'
    rb'|"header",\s*"[\w-]*(?:auth|key|token)'
)
"""The words with which an API refuses a request that has no credentials."""

_LOGIN: Final = r"log[ _-]?[io]n|sign[ _-]?in|anmeld(?:en|ung)|connexion|iniciar sesi.n"
_LOGIN_TITLE: Final = re.compile(rf"(?i)(?<![a-z])(?:{_LOGIN})(?![a-z])")
_LOGIN_NAME: Final = (
    rf"(?i)/(?:(?:[\w-]*[_-])?(?:{_LOGIN})|sign[_-]?up|register|sso|saml2?|o?auth2?|oidc|authorize"
    r"|(?:forgot(?:ten)?|lost|reset|recover)(?:[_-]?password)?|password(?:[_-]?reset)?)"
)
"""The name of a login page, or of one that it needs beside it."""
_LOGIN_PATH: Final = re.compile(rf"{_LOGIN_NAME}(?:[/.;]|$)")
_LOGIN_PAGE: Final = re.compile(rf"{_LOGIN_NAME}(?:/new)?(?:[.;][^/]*|/)?$")
_LOGIN_QUERY: Final = re.compile(r"(?i)(?:^|&)(?:client_id|SAMLRequest|SAMLart)=")
_LOGIN_HOST: Final = re.compile(r"(?:login|signin|sso|auth|accounts?|id|idp)\.")
_HIDDEN: Final = ("script", "style", "noscript", "template", "title", "select")
_MAX_SHELL_TEXT: Final = 200
_MAX_LOGIN_TEXT: Final = 1_000
"""The characters of visible text up to which a page is taken to be little more than its login form."""
_MIN_CONTENT_LINKS: Final = 3


def judge_access(response: WebResponse) -> Access | None:
    """Judge a response to a request without credentials. Return None if it may not be the site's own."""
    if response.inconclusive:
        return None
    if response.status in (401, 407):
        return Access.LOGIN
    if has_content_despite_redirect(response):
        return Access.OPEN
    if target := response.next_url:
        return Access.LOGIN if _leads_to_login(response.url, target) else Access.NONE
    if not response.is_html:
        is_error = response.status >= 400 or len(response.body) <= MAX_ERROR_BYTES
        # A server's own refusal says "Forbidden" too, and no login gets past it.
        is_api = response.status < 400 or response.content_type.endswith("json")
        if is_error and is_api and ASKS_FOR_LOGIN.search(response.body, 0, MAX_ERROR_BYTES):
            return Access.LOGIN
    elif access := _find_login_form(response):
        return access
    if not (200 <= response.status < 300 and response.body.strip()):
        return Access.NONE
    if DEFAULT_PAGE.match(response.page.title or ""):
        return Access.NONE
    return Access.UNKNOWN if _is_shell(response) else Access.OPEN


def has_content_despite_redirect(response: WebResponse) -> bool:
    """Return whether a page was sent with its redirect, as when a script forgets to exit after that."""
    is_page = response.redirect is not None and response.is_html
    return is_page and _has_content(response, _MAX_LOGIN_TEXT)


def _leads_to_login(url: Url, target: Url) -> bool:
    is_provider = target.host != url.host and _LOGIN_HOST.match(target.host)
    return bool(is_provider or _LOGIN_PATH.search(target.path) or _LOGIN_QUERY.search(target.query))


def _find_login_form(response: WebResponse) -> Access | None:
    """A page without a password field may be one too, with single sign-on or a link by email."""
    inputs = [tag.attributes for tag in response.page.tags if tag.name == "input"]
    kinds = {each.get(name, "").lower() for each in inputs for name in ("type", "autocomplete")}
    is_named = _LOGIN_TITLE.search(response.page.title or "") or _LOGIN_PAGE.search(response.url.path)
    if "password" in kinds:
        is_alone = is_named or not _has_content(response, _MAX_LOGIN_TEXT)
        return Access.LOGIN if is_alone else Access.UNKNOWN
    if response.status >= 300:
        return None
    if is_named:
        return None if _has_content(response, _MAX_LOGIN_TEXT) else Access.LOGIN
    asks_who = not kinds.isdisjoint({"email", "username"})
    return Access.UNKNOWN if asks_who and not _has_content(response, _MAX_SHELL_TEXT) else None


def _has_content(response: WebResponse, max_text: int) -> bool:
    has_data = any(tag.name in ("th", "article") for tag in response.page.tags)
    return has_data or _count_text(response, max_text) > max_text


def _is_shell(response: WebResponse) -> bool:
    tags = response.page.tags
    links = {tag.attributes.get("href") for tag in tags if tag.name == "a"}
    if len(links) >= _MIN_CONTENT_LINKS or all(tag.name != "script" for tag in tags):
        return False
    return not _has_content(response, _MAX_SHELL_TEXT)


def _count_text(response: WebResponse, enough: int) -> int:
    """Count the characters that a visitor sees before any script has run, until there are `enough`."""
    from turbohtml import TokenType, tokenize

    count, hidden = 0, None
    for token in islice(tokenize(response.text[:MAX_PAGE_LENGTH]), 2 * MAX_MARKUP):
        if token.type is TokenType.TEXT and hidden is None:
            if (count := count + len(" ".join((token.data or "").split()))) > enough:
                break
        elif token.type is TokenType.START_TAG and hidden is None and token.tag in _HIDDEN:
            hidden = token.tag
        elif token.type is TokenType.END_TAG and token.tag == hidden:
            hidden = None
    return count
