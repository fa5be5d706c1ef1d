"""The format of a check file. `docs/guides/checks/custom.md` describes it for authors."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import lru_cache
from typing import Any, ClassVar, Final, Literal, Self, cast

import re2

MAX_EVIDENCE_LENGTH: Final = 500
API_DETECTORS: Final = ("openapi", "mcp")
PATH_DETECTORS: Final = ("traversal", "bypass", "parameters", "copies", "scripts", "login", *API_DETECTORS)
"""The web detectors that choose their own requests, and so are only for built-in checks."""
CRAWLED: Final = ("pages", "endpoints", "redirects")
"""The `applies_to` values that use the crawl. `pages` examines its responses, `endpoints` requests its JSON
URLs again, and `redirects` requests its links with another site as their destination."""

PATH_VARIABLES: Final = ("host", "domain", "name")
"""The variables in `paths`, such as `www.example.com`, `example.com` and `example`."""

_DETECTOR_TOOLS: Final[Mapping[str | None, str]] = {"dns": "dnscheck", "declared": "portprobe"}
_MAX_PATTERN_BYTES: Final = 1024 * 1024

PLACEHOLDER: Final = re.compile(r"\{\{(\w+)\}\}")
_ESCAPE_OR_PLACEHOLDER: Final = re.compile(rb"\\x([0-9a-fA-F]{2})|\\(.?)|\{\{(\w+)\}\}", re.DOTALL)
_ESCAPES: Final = {b"r": b"\r", b"n": b"\n", b"t": b"\t", b"0": b"\0", b"\\": b"\\"}


class _Section:
    __pydantic_config__: ClassVar = {"extra": "forbid", "strict": True, "str_max_length": 4_000}


@dataclass(frozen=True)
class Exchange(_Section):
    """One request to a TCP or UDP service, with the patterns that interpret the response."""

    expect: str
    """The response of a vulnerable service."""
    send: str = ""
    """Empty to wait for the service's greeting."""
    denied: str | None = None
    """The response of a protected service. A response that matches neither pattern is inconclusive."""
    when: str | None = None
    """A named group of an earlier `expect`. The exchange is skipped unless that group matched."""
    rejected: str | None = None
    """The response of a service that refuses the scanner's address, which proves no fix."""


@dataclass(frozen=True)
class HttpRule(_Section):
    """The requests of a web check, and the conditions that a vulnerable response meets."""

    paths: Sequence[str] = ()
    applies_to: Literal["root", "directories", "pages", "endpoints", "redirects"] = "root"
    """`paths` are relative to the root or to every directory. For the others, see `CRAWLED`."""
    also_at: str | None = None
    """A pattern for `PATH CONTENT-TYPE`. The check also examines any response of the scan that has it."""
    product: str | None = None
    """A case-insensitive pattern that recognizes the product in a page or its headers."""
    method: Literal["GET", "POST", "PROPFIND"] = "GET"
    headers: Mapping[str, str] = field(default_factory=dict)
    fallback_host: str | None = None
    """The `Host` header with which the request is repeated if the server rejects the site's own name."""
    body: str = ""
    status: Sequence[int] = (200,)
    format: Literal["json", "file"] | None = None
    """The body's format, so that a page that quotes a pattern is no match. A file is anything but HTML."""
    match: Sequence[str] = ()
    """Patterns that must all occur in the body."""
    ignore: str | None = None
    """Occurrences of `match` that contain this pattern, such as placeholders, do not count."""
    match_headers: str | None = None
    absent: str | None = None
    detector: (
        Literal["env", "git", "listing", "headers", "password", "cookies", "mixed", "records", "tokens"]
        | Literal["tables", "source", "login"]
        | Literal["traversal", "bypass", "parameters", "copies", "scripts", "openapi", "mcp"]
        | None
    ) = None
    """The probes' code for the check, in `web_detectors`, `proxy_paths` or a module `*_checks`."""
    names_only: bool = False
    """Whether a site passes the check if it is requested by its IP address."""

    @property
    def is_plain(self) -> bool:
        """Whether the request is an ordinary GET, whose response all checks can share."""
        return self.method == "GET" and not (self.headers or self.body or self.fallback_host)

    def expand_paths(self, variables: Mapping[str, str]) -> list[str]:
        """Return the distinct `paths` with their variables replaced, except those that need another one."""
        usable = (path for path in self.paths if variables.keys() >= set(PLACEHOLDER.findall(path)))
        return list(dict.fromkeys(PLACEHOLDER.sub(lambda name: variables[name[1]], path) for path in usable))


@dataclass(frozen=True, slots=True)
class Proof:
    """The parts of a finding that let its owner confirm it. See `runlane.scanning.probes.proofs`."""

    transcript: str
    """The requests (`> `) and redacted excerpts of the responses (`< `)."""
    reproduction: str
    """Shell commands that repeat the requests."""


@dataclass(frozen=True, eq=False)
class Check(_Section):
    """A test for one weakness. Exactly one of `http`, `tcp`, `udp` and `detector` is set."""

    id: str
    name: str
    severity: Literal["info", "low", "medium", "high", "critical"]
    description: str
    remediation: str
    cwe: Sequence[str] = ()
    references: Sequence[str] = ()
    ports: Sequence[int] = ()
    """The software's usual ports."""
    services: Sequence[str] = ()
    """The protocols, as port scans name them, on which a TCP check runs whatever the port."""
    http: HttpRule | None = None
    tcp: Sequence[Exchange] = ()
    udp: Exchange | None = None
    control: Exchange | None = None
    """A request that a protected service still answers. Only then do silence and a disconnect prove a fix."""
    client: str = ""
    """The words of the usual client's command, with `{{address}}`, `{{port}}` and `{{endpoint}}`."""
    detector: (
        Literal["dns", "exposure", "tls", "grpc", "ldap", "rsync", "shell", "smb", "ssh", "transfer"]
        | Literal["declared"]
        | None
    ) = None
    """The built-in code that runs the check, if requests and patterns cannot express it."""
    values: Sequence[str] = ("",)
    """The replacements for `{{value}}`, which are tried in order until one matches."""
    default_login: bool = False
    """Whether the check sends a vendor's default password, which needs the option `default_logins`."""
    intrusive: bool = False
    """Whether the check tries an exploit, which needs the option `intrusive`."""
    passwords: Sequence[str] = ()
    """The passwords in a login's requests, which findings mask. They default to those of `values`."""
    possible: bool = False
    """Whether a match is only a hint. Its findings get the verdict `possible`."""
    plaintext_only: bool = False
    """Whether a TCP service passes the check by using TLS."""
    nmap: Sequence[str] = ()
    """The nmap scripts that report the same weakness."""
    nuclei: Sequence[str] = ()
    """The nuclei templates that report the same weakness."""
    tested_with: str | None = None
    """The real server against which the test suite runs the check."""

    @classmethod
    def from_document(cls, document: Mapping[str, Any]) -> Self:
        """Build a check from a document that has passed `validation.validate_check`."""
        sections = {
            "http": document.get("http") and HttpRule(**document["http"]),
            "tcp": [Exchange(**each) for each in document.get("tcp", ())],
            **{name: document.get(name) and Exchange(**document[name]) for name in ("udp", "control")},
        }
        return cls(**{**document, **sections})

    @property
    def tool(self) -> str:
        """The name of the built-in tool that runs the check."""
        if self.http or self.udp:
            return "webcheck" if self.http else "udpcheck"
        return _DETECTOR_TOOLS.get(self.detector, "netcheck")

    @property
    def lacks_login(self) -> bool:
        """Whether the weakness is a missing login."""
        return "CWE-306" in self.cwe

    @property
    def finds_unclaimed_site(self) -> bool:
        """Whether the weakness is a name that leads to a provider at which anyone can create its site."""
        return self.http is not None and self.http.names_only and "CWE-672" in self.cwe

    @property
    def finds_secrets(self) -> bool:
        """Whether the check searches every page for credentials, so that each value is a finding."""
        rule = self.http
        if rule is None or rule.applies_to != "pages":
            return False
        if rule.detector or not rule.match:
            return rule.detector == "tokens"
        return "CWE-798" in self.cwe or "<secret_" in rule.match[0]

    @property
    def exchanges(self) -> list[Exchange]:
        return [each for each in (*self.tcp, self.udp, self.control) if each]

    def compile_patterns(self) -> None:
        """Raise `ValueError` if a pattern is unusable. Never call this in a process that workspaces share."""
        if rule := self.http:
            others = (rule.ignore, rule.match_headers, rule.absent, rule.product, rule.also_at)
            for pattern in (*rule.match, *others):
                compile_pattern(pattern or "")
        for exchange in self.exchanges:
            compile_pattern(exchange.denied or "")
            compile_pattern(exchange.rejected or "")
            if compile_pattern(exchange.expect).search(b""):
                raise ValueError(f"expect: {exchange.expect!r:.80} matches an empty response. Narrow it")

    def list_passwords(self) -> list[bytes]:
        values = [each.partition(":")[2] or each for each in self.values] if self.default_login else []
        return [each.encode() for each in self.passwords or values if each]

    def finding(self, evidence: str, proof: Proof | None, **location: object) -> dict[str, object]:
        """Build a finding record. `location` is `url`, or `host` with an optional `port` and `protocol`."""
        return {
            "check": self.id,
            "name": self.name,
            "severity": self.severity,
            "description": self.description,
            "evidence": evidence[:MAX_EVIDENCE_LENGTH],
            **(asdict(proof) if proof else {}),
            "remediation": self.remediation,
            "references": list(self.references),
            "cwe": list(self.cwe),
            **({"verdict": "possible"} if self.possible else {}),
            **location,
        }


@lru_cache(maxsize=2_048)
def compile_pattern(pattern: str) -> re.Pattern[bytes]:
    """Compile a pattern over bytes, in which `.` matches any byte, or raise `ValueError`.

    RE2 matches in linear time, so a server's response cannot stall a worker.
    """
    try:
        return cast("re.Pattern[bytes]", re2.compile(pattern.encode(), _build_options(_MAX_PATTERN_BYTES)))
    except re2.error as error:
        reason = error.args[0].decode(errors="replace")
        raise ValueError(f"Pattern {pattern!r:.80} is not valid RE2 syntax: {reason}") from error


def compile_set(patterns: tuple[str, ...]) -> Callable[[bytes], list[int] | None]:
    """Combine valid patterns into a function that returns the indexes of those that occur, in one pass."""
    combined = re2.Set.SearchSet(_build_options(8 * _MAX_PATTERN_BYTES))
    for pattern in patterns:
        combined.Add(pattern.encode())
    combined.Compile()
    return cast("Callable[[bytes], list[int] | None]", combined.Match)


def _build_options(max_bytes: int) -> re2.Options:
    options = re2.Options()
    options.encoding, options.dot_nl, options.log_errors = re2.Options.Encoding.LATIN1, True, False
    options.max_mem = max_bytes
    return options


def find_all(pattern: str | None, data: bytes, ignore: str | None = None) -> Iterator[re.Match[bytes]]:
    """Yield the matches that lack `ignore`."""
    matches = compile_pattern(pattern).finditer(data) if pattern is not None else ()
    return (each for each in matches if not (ignore and compile_pattern(ignore).search(each[0])))


def find(pattern: str | None, data: bytes, ignore: str | None = None) -> re.Match[bytes] | None:
    return next(find_all(pattern, data, ignore), None)


def search(pattern: str | None, data: bytes, ignore: str | None = None) -> dict[str, bytes] | None:
    """Return the named groups of the first match that lacks `ignore`, or None if there is none."""
    if (match := find(pattern, data, ignore)) is None:
        return None
    return get_groups(match)


def get_groups(match: re.Match[bytes]) -> dict[str, bytes]:
    groups = cast("dict[bytes, bytes | None]", match.groupdict())
    return {name.decode(): value for name, value in groups.items() if value is not None}


def name_secret(groups: Mapping[str, bytes]) -> str | None:
    """Return `GitHub token` if the group `secret_GitHub_token` has matched, and so on."""
    names = (name.removeprefix("secret_") for name in groups if name.startswith("secret_"))
    return next((name.replace("_", " ") for name in names), None)


def render(template: str, variables: Mapping[str, bytes]) -> bytes:
    r"""Replace the escapes (`\r`, `\n`, `\t`, `\0`, `\\`, `\xHH`) and `{{variables}}` of a request.

    Raises:
        ValueError: An escape is unknown.
    """

    def substitute(match: re.Match[bytes]) -> bytes:
        digits, letter, name = match.groups()
        if digits or name:
            return bytes([int(digits, 16)]) if digits else variables.get(name.decode(), b"")
        if letter not in _ESCAPES:
            raise ValueError(rf"{template!r:.80} has an unknown escape. Use \r, \n, \t, \0, \\ or \xHH")
        return _ESCAPES[letter]

    return _ESCAPE_OR_PLACEHOLDER.sub(substitute, template.encode())


def format_evidence(summary: str, groups: Mapping[str, bytes]) -> str:
    """Append the group `evidence` to a summary. Other parts of a response may be secret or volatile."""
    excerpt = re.sub(rb"[^!-~]+", b" ", groups.get("evidence", b"")[:MAX_EVIDENCE_LENGTH]).decode().strip()
    return f"{summary}: {excerpt}" if excerpt else f"{summary}."
