"""The rules of a site's robots.txt, which keep a scan from URLs that may be actions.

Unlike a search engine, a scan still reads disallowed directories and the static files that pages refer to,
because they often hold what should not be public. But a rule is no link: see `RobotsPolicy.protect`.

Source: RFC 9309, 2.2.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import accumulate
from typing import Final
from urllib.parse import unquote

from runlane.scanning.tools.harmless import is_file, is_program
from runlane.scanning.tools.urls import Url

MAX_RULES: Final = 1_000

_MAX_PARENTS: Final = 20
"""No deeper directory is checked."""
_LINE: Final = re.compile(r"(?i)[\s\ufeff]*+(user-agent|allow|disallow|sitemap)\s*+:\s*+([^\s#]{0,4096})")
_OWN_AGENTS: Final = ("*", "runlane")
_DIRECTORY_OR_FILE: Final = re.compile(r"/$|\.\w+$")


@dataclass(frozen=True, slots=True)
class Rule:
    pattern: str
    """A prefix of the path and query, without escapes. `*` matches any text, and a final `$` the end."""
    is_allowed: bool

    def matches(self, target: str) -> bool:
        first, *others = self.pattern.split("*")
        if not target.startswith(first):
            return False
        position = len(first)
        for part in others:
            if (position := target.find(part, position)) < 0:
                return False
            position += len(part)
        return True


@dataclass(slots=True)
class RobotsPolicy:
    """The URLs of one site that a scan leaves out. There are none until the crawl has set `rules`."""

    start_urls: Sequence[Url]
    finding_paths: frozenset[str]
    """The paths of earlier findings, which could otherwise never be checked again."""
    rules: Sequence[Rule] = ()
    _protected: set[str] = field(default_factory=set)
    _readable: set[Url] = field(default_factory=set)
    _parents: set[str] = field(default_factory=set)
    """These are released by any link below them, whereas a rule's own URL needs a link of its own."""
    _released: set[str] = field(default_factory=lambda: {""})

    def protect(self, url: Url, *, is_exact: bool) -> None:
        """Keep the scan from a rule's URL and from its parents, unless something else names them too.

        A rule `is_exact` unless it has a query or goes on after a wildcard, so that `url` is only a parent.
        If an exact rule ends in a slash, its directory gets one GET, which may reveal a listing.
        """
        (self._protected if is_exact else self._parents).add(_normalize(url))
        self._parents.update(_list_parents(url))
        if is_exact and url.path.endswith("/"):
            self._readable.add(url)

    def release(self, url: Url, *, with_parents: bool = True) -> None:
        """Note that a page, a check or the user names a URL, so that robots.txt is not its only source."""
        self._released.add(_normalize(url))
        if with_parents and self._parents:
            self._parents.difference_update(_list_parents(url))

    def protects(self, url: Url) -> bool:
        if not (self._protected or self._parents) or (path := _normalize(url)) in self._released:
            return False
        return path in self._protected or path in self._parents

    def allows_get(self, url: Url) -> bool:
        """Return whether a URL may get at least one plain GET."""
        return url in self._readable or not self.protects(url)

    def disallows(self, url: Url) -> bool:
        """Return whether any rule disallows a URL. That is enough to leave out a path from a script."""
        return self._find_rule(url) is not None

    def disallows_link(self, url: Url) -> bool:
        """Return whether a link leads to a disallowed program, or to a page that a program generates.

        A rule for the whole site or start directory, such as `Disallow: /`, says nothing about any one link.
        """
        if (rule := self._find_rule(url)) is None or is_static(url):
            return False
        directories = (start for start in self.start_urls if start.path.endswith("/"))
        return not any(
            url.path.startswith(each.path) and rule.matches(f"{each.path}$") for each in directories
        )

    def _find_rule(self, url: Url) -> Rule | None:
        if not self.rules or url in self.start_urls or url.path in self.finding_paths:
            return None
        target = _format_target(url)
        matching = (rule for rule in self.rules if rule.matches(target))
        rule = max(matching, key=lambda rule: (len(rule.pattern), rule.is_allowed), default=None)
        return None if rule is None or rule.is_allowed else rule


def is_static(url: Url) -> bool:
    """Return whether a URL names a directory, or a file that the server does not run."""
    return is_file(url) or bool(_DIRECTORY_OR_FILE.search(url.path) and not (url.query or is_program(url)))


def parse_lines(text: str) -> list[tuple[str, str]]:
    """Return the lower-case directive and the value of each line of a robots.txt."""
    return [(match[1].lower(), match[2]) for match in map(_LINE.match, text.splitlines()) if match]


def select_rules(lines: Iterable[tuple[str, str]]) -> Iterator[Rule]:
    """Yield the rules for all crawlers and for Runlane, and those before the first `User-agent`."""
    applies = True
    previous = None
    for directive, value in lines:
        if directive == "user-agent":
            applies = value.lower() in _OWN_AGENTS or (applies and previous == directive)
        elif directive != "sitemap" and value and applies:
            yield Rule(unquote(value), is_allowed=directive == "allow")
        previous = directive


def _normalize(url: Url) -> str:
    """Return a path as a router such as Express compares it, without regard to case or a final slash."""
    return unquote(url.path).lower().strip("/")


def _list_parents(url: Url) -> Iterator[str]:
    return accumulate(_normalize(url).split("/", _MAX_PARENTS)[:-1], "{}/{}".format)


def _format_target(url: Url) -> str:
    return unquote(f"{url.path}?{url.query}".rstrip("?")) + "$"
