"""The URLs that scripts and JSON documents name. Scripts are searched as text, and never parsed or run."""

import re
from collections.abc import Iterator
from dataclasses import replace
from itertools import filterfalse, islice
from typing import Final

from runlane.scanning.probes.job import Omissions
from runlane.scanning.probes.responses import WebResponse
from runlane.scanning.probes.script_methods import MethodReader
from runlane.scanning.tools.checks.model import compile_pattern
from runlane.scanning.tools.urls import Url

MAX_REFERENCES: Final = 2_000
"""The limit on each kind of reference in one script."""

_FILE_TYPE: Final = r"\.(?:m?js|map|json|webmanifest|ya?ml|toml|ini|env|csv)"
FILE_NAME: Final = re.compile(rf"{_FILE_TYPE}(?:\?|$)")
"""The end of the URL of a script or a data file."""

_QUOTE: Final = "[\"'`]"
_PATH: Final = r"(?:https?://[\w.:-]+)?/[\w/%-]+"
_FILE: Final = rf"(?:{_QUOTE}|\}}|sourceMappingURL=)([\w@~+./:-]*\w{_FILE_TYPE})(?:{_QUOTE}|\?|\s*$)"
_JSON_LINK: Final = rf'"({_PATH})"'
_API_PATH: Final = rf"(?:{_QUOTE}|\}})((?:{_PATH}/|/)?(?:api|rest|v[0-9])(?:/[\w/-]*)?)(?:{_QUOTE}|\?)"
_SCRIPT_TYPES: Final = (".js", ".mjs", ".map")
_AFTER_VARIABLE: Final = re.compile(rb"(?:\+\s*[\"'`]|\})$")
_END_OF_NAME: Final = re.compile(r"[._-]\w[^/]*")
_CHUNK_BRANCH: Final = r'===? ?"?([\w-]+)"?\) ?return ?"([\w/.-]*)" ?\+ ?\w+ ?\+ ?"([\w.-]*\.js)"'
"""A branch of webpack's runtime for one chunk: its ID, and the text before and after that in its name."""
_READ_CALL: Final = (
    rf"(?:fetch|\.get)\((?:`\$\{{[\w.]+\}}|(?:[\w.]+\s*\+\s*)?{_QUOTE})({_PATH})(?:{_QUOTE}\)|\?)"
)
_RELATIVE_CALL: Final = (
    r"(?:(?:^|[^\w.$]|window\s*\.)(?:fetch|axios|(?:axios|\$http|\$|jQuery)\s*\.get(?:JSON)?)\("
    rf"|\.open\({_QUOTE}(?i:GET){_QUOTE},)\s*{_QUOTE}((?:\.\.?/)*\w[\w/.%-]*)(?:{_QUOTE}\s*[),]|\?)"
)
"""A request for a relative URL. Only known clients count, because `map.get("key")` looks the same."""
_NAVIGATION: Final = (
    r"(?:\blocation(?:\.href)?\s*=|\b(?:location\.(?:assign|replace)|window\.open)\()"
    rf"\s*{_QUOTE}(/\w[\w/.%-]*)(?:{_QUOTE}\s*(?:[;,)}}\n]|$)|\?)"
)
"""A page to which a script sends the visitor."""
_IN_MARKUP: Final = (
    r"(?i)(?:\s(?:data-)?hx-get|<turbo-frame\b[^<>]*\ssrc|<!--[^<>]*<a\b[^<>]*\shref)"
    rf"\s*=\s*{_QUOTE}?((?:\.\.?)?/?\w[\w/.%-]*)[\s\"'?>]"
)
"""A part of a page that htmx or Turbo loads, or a link in a comment."""
_JUMP_MENU: Final = r"(?i)<select\b[^<>]*\blocation\b[^<>]*>((?:\s*<option\b[^<>]*>[^<]*(?:</option>)?)+)"
_OPTION: Final = re.compile(r"""value=["']?(/[\w/.%-]+)""")
_ALTERNATE: Final = re.compile(r'<([^<>]{1,500})>[^,<]{0,200}rel="?(?:alternate|enclosure)')
"""Another form of a response, in its header `Link`."""
_API_ROOT: Final = re.compile(r".*/(?:api|rest|v[0-9])\b/?")
_COMPUTED_CALL: Final = (
    rf"\bfetch\((?:[\w$]+\s*[,)+]|{_QUOTE}[\w/?=-]*(?:\$|{_QUOTE}\s*\+))|\.open\([\w$]+\.method"
)
_CHUNK_NAME: Final = (
    r"\.u ?= ?(?:function ?)?\(?\w+\)? ?(?:=>)? ?(?:\{\s*(?://[^\n]*\s*)*return)?"
    r'(?: ?[\w=]+\?"[^"]*\.js":)*([^;]*?\.js["`])'
)
"""The expression with which webpack's runtime computes the file name of a chunk from its ID."""
_PUBLIC_PATH: Final = r'\.p ?= ?"((?:https?:)?/[\w/.:@~-]{1,200}/)"'
"""The directory that webpack's runtime puts before the name of each chunk."""
_CHUNK_ID: Final = r'\.e\((?:/\*[^*]*\*/ )?"?([\w-]+)"?\)'
_CHUNK_TERM: Final = re.compile(
    r'"([^"]*+)"|\{[^{}]*+\}\)?\[\w++\](?: ?\|\| ?\w++)?|\w++ ?===[^:]{1,300}+: ?\w++|\w++'
)
_CHUNK_ENTRY: Final = re.compile(r'(?<![\w-])([\w-]++)"?(?:===[a-z]++)? ?[:?] ?"([^"]{0,200}+)"')
"""The text for one ID, in an object or a conditional expression."""


class ScriptReader:
    """The reader of one site's scripts, since a URL may be put together from strings in several of them."""

    def __init__(self, omissions: Omissions) -> None:
        self.computes_urls = False
        """Whether a script requests URLs that no string names. Nearly every bundle does, so it is no gap."""
        self._omissions = omissions
        self._api_root = ""
        self._chunk_terms: list[str | dict[str, str]] = []
        """The parts of a chunk's name: fixed text, or the text by chunk ID, which defaults to the ID."""
        self._runtime: Url | None = None
        self._public_path = ""

    def read(self, response: WebResponse, document: Url) -> Iterator[tuple[Url, bool]]:
        """Yield each URL that a response may name, and whether it is a file rather than a part of an API.

        `document` is the page that loads the response.
        """
        url, is_json = response.url, response.content_type.endswith("json")
        for name in self._list_hidden_links(response):
            if found := response.links.resolve(document if response.is_html else url, name):
                yield found, False
        if response.is_html:
            source = "\n".join(response.page.scripts).encode(errors="replace")
        else:
            source = (
                response.body if (is_json or response.is_script) and not url.path.endswith(".map") else b""
            )
        if not (source := source.replace(rb"\/", b"/")):
            return
        methods = MethodReader(source)
        files = [(url, name) for name in self._find_readable(_FILE, methods, url)]
        for runtime, name in self._list_chunks(source, url):
            # A page can override the public path, so the usual places are tried too.
            files += [(runtime, self._public_path + name), (runtime, name)]
        for script, name in dict.fromkeys(files):
            for base in _choose_bases(name, script, document):
                if found := response.links.resolve(base, name):
                    yield found, True
        links = self._find_readable(_JSON_LINK, methods, url) if is_json else ()
        for path in dict.fromkeys((*links, *self._list_api_paths(methods, url))):
            if found := response.links.resolve(document, path):
                yield found, False
        if methods.is_exhausted:
            note = "The file is too complex to read all of its URLs. Pass the others in start_urls."
            self._omissions.add(note, url)

    def _list_hidden_links(self, response: WebResponse) -> Iterator[str]:
        """Yield what a response refers to other than by a script or an element's ordinary link."""
        yield from _ALTERNATE.findall(response.headers.get("link", ""))
        if response.is_html:
            yield from (each[0] for each in self._find(_IN_MARKUP, response.body, response.url))
            for options, *_ in self._find(_JUMP_MENU, response.body, response.url):
                yield from _OPTION.findall(options)[:MAX_REFERENCES]

    def _find_readable(self, pattern: str, methods: MethodReader, url: Url) -> Iterator[str]:
        """Yield the first group of each match, if it is a whole name and may be meant for a GET request."""
        for match in self._search(pattern, methods.source, url):
            name = match[1].decode(errors="replace")
            start = match.start(1)
            if _END_OF_NAME.fullmatch(name) and _AFTER_VARIABLE.search(methods.source, start - 20, start):
                continue
            if pattern == _API_PATH and _API_ROOT.fullmatch(name):
                self._api_root = name.rstrip("/")
            if name.endswith(_SCRIPT_TYPES) or methods.may_get(start):
                yield name

    def _find(self, pattern: str, source: bytes, url: Url) -> list[list[str]]:
        """Return the groups of each match."""
        matches = self._search(pattern, source, url)
        return [[group.decode(errors="replace") for group in each.groups(b"")] for each in matches]

    def _search(self, pattern: str, source: bytes, url: Url) -> list[re.Match[bytes]]:
        matches = list(islice(compile_pattern(pattern).finditer(source), MAX_REFERENCES))
        if len(matches) == MAX_REFERENCES:
            note = f"Only {MAX_REFERENCES} of the file's URLs were read. Pass the others in start_urls."
            self._omissions.add(note, url)
        return matches

    def _list_api_paths(self, methods: MethodReader, url: Url) -> Iterator[str]:
        self.computes_urls = self.computes_urls or bool(
            compile_pattern(_COMPUTED_CALL).search(methods.source)
        )
        yield from (path for path in self._find_readable(_API_PATH, methods, url) if "/" in path)
        for path in self._find_readable(_READ_CALL, methods, url):
            is_whole = path.startswith("http") or _API_ROOT.match(path)
            yield from (path,) if is_whole else (path, self._api_root + path)
        yield from filterfalse(FILE_NAME.search, self._find_readable(_RELATIVE_CALL, methods, url))
        yield from (each[0] for each in self._find(_NAVIGATION, methods.source, url))

    def _list_chunks(self, source: bytes, url: Url) -> Iterator[tuple[Url, str]]:
        """Yield the name of each of webpack's lazy chunks, with the script that would load it."""
        ids = []
        for expression, *_ in self._find(_CHUNK_NAME, source, url)[:1]:
            self._public_path = next((each[0] for each in self._find(_PUBLIC_PATH, source, url)), "")
            for key, before, after in self._find(_CHUNK_BRANCH, source, url):
                yield url, before + key + after
            if re.match(r"\s*\{\s*if\b", expression):
                continue
            # A template literal is read as the sum of its parts.
            sum_ = re.sub(r"\$\{([^{}]*+(?:\{[^{}]*+\}[^{}]*+)?)\}", r'"+\1+"', expression[:200_000]).replace(
                "`", '"'
            )
            terms = islice(_CHUNK_TERM.finditer(sum_), 20)
            self._chunk_terms = [
                term[1][:200] if term[1] is not None else dict(_CHUNK_ENTRY.findall(term[0]))
                for term in terms
            ]
            self._runtime = url
            ids = [key for term in self._chunk_terms if isinstance(term, dict) for key in term]
        if self._runtime:
            for key in dict.fromkeys((*ids, *(each[0] for each in self._find(_CHUNK_ID, source, url)))):
                parts = (term if isinstance(term, str) else term.get(key, key) for term in self._chunk_terms)
                yield self._runtime, "".join(parts)


def is_api_path(url: Url) -> bool:
    """Return whether a URL belongs to an API, where even `/api/reindex.json` may be an action."""
    return "/api/" in url.path and not url.path.endswith(_SCRIPT_TYPES)


def _choose_bases(name: str, script: Url, document: Url) -> list[Url]:
    """Return the URLs against which a browser may resolve a file's name."""
    top, slash, _ = name.partition("/")
    # Bundlers name their files from the directory of the build, which is a part of the script's own path.
    if slash and top and (start := script.path.rfind(f"/{top}/")) >= 0:
        return [replace(script, path=script.path[: start + 1])]
    return [script] if re.search(r"^\..*js$|\.map$", name) else [script, document]
