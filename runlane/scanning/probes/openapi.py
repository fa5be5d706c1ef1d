"""OpenAPI documents: where pages say that one is, and which of its operations a scan may try.

Source: OpenAPI 2.0 and 3.x, "Paths Object", "Server Object" and "Security Requirement Object".
"""

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import Any, Final
from urllib.parse import unquote

import orjson
import yaml

from runlane.scanning.probes.responses import WebResponse, resolve_link
from runlane.scanning.tools.checks.model import find, find_all
from runlane.scanning.tools.harmless import is_plain
from runlane.scanning.tools.paths import PathExclusions
from runlane.scanning.tools.urls import Url

MAX_YAML_BYTES: Final = 2 * 1024 * 1024
"""YAML takes about a second per megabyte to parse."""
MAX_PATHS: Final = 10_000

_MAX_YAML_DEPTH: Final = 100
"""The parser recurses in C, so a deeper document could crash the process."""
_MAX_ENTRIES: Final = 100
_MAX_TEXT_LENGTH: Final = 500
_JSON_DOCUMENT: Final = r'\A\W{0,20}\{.*"(?:openapi|swagger)"\s*:\s*"\d'
_YAML_DOCUMENT: Final = r"""(?m)^["']?(?:openapi|swagger)["']?: *["']?\d"""
_EMBEDDED_DOCUMENT: Final = r'(?:"swaggerDoc"|\bspec"?)\s*:\s*(\{)\s*"'
"""Some frameworks put the whole document into the settings of Swagger UI."""

_VIEWER: Final = r"(?i)swagger-?ui|\bredoc\b|rapi-doc|api-reference|elements-api"
_VIEWER_SETTING: Final = (
    r"""(?i)(?:url["']?\s*[:=]|redoc\.init\()\s*["'`]([^\s"'`<>]{1,300})["'`]"""
    r"""|src=["']([^\s"'<>]{0,300}swagger[\w-]{0,10}init\w{0,10}\.js)"""
)
_SETTINGS_SCRIPT: Final = re.compile(r"/swagger[\w-]*\.js$")
_MENTION: Final = (
    r"""(?i)["'`<]((?:[\w.:/-]{0,200}/)?(?:openapi|swagger|apispec|api-?docs?)[\w./-]{0,50}\.(?:json|ya?ml)"""
    r"""|[\w.:/-]{0,200}/(?:openapi|swagger|swagger-ui|api-?docs?|redoc)(?:/|\.html|/index\.html)?)["'`>?]"""
)

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_VARIABLE: Final = re.compile(r"\{([^{}]*)\}")
_ACTIONS: Final = re.compile(
    r"(?:re|un)?(?:abort|ack|acquire|activate|add|apply|approve|backup|block|build|calibrate|checkpoint|claim"
    r"|clean|cleanup|clear|close|commit|compact|connect|consume|convert|create|deploy|dequeue|do|download"
    r"|drain|drop|dump|enable|enqueue|evict|exec|execute|expire|export|fire|force|gc|generate|import"
    r"|increment|init|initialize|install|invalidate|invoke|launch|load|lock|merge|migrate|move|new|next"
    r"|notify|off|on|open|optimize|pause|play|poll|pop|provision|prune|publish|pull|push|register|release"
    r"|rotate|run|save|scan|seed|send|set|setup|snapshot|start|submit|subscribe|switch|sync|test|toggle|train"
    r"|trigger|update|upgrade|upload|vacuum|wake|write)"
    r"|refresh|reindex|rename|renew|repair|restore|resume|retry|rollback|turn"
)
"""Verbs beyond the crawler's. An operation may be named after any function of its program."""
_COSTLY: Final = re.compile(r"stream|sse|watch|tail|ws|websocket|pprof|profile|profiling|heapdump|debug")
_PUBLIC: Final = re.compile(
    r"health\w*|\w*check|live|live(?:z|ness)|alive|ready|readyz|readiness|startup|heartbeat|ping|hello|status"
    r"|uptime|time|versions?|info|about|metrics|docs?|redoc|openapi|swagger|schema|spec|favicon|robots"
    r"|manifest|known|jwks|public|csrf|captcha|login|signin|signup|oauth|oidc|sso|saml|callback|flight"
    r"|features|capabilities|conformance|licenses?|languages|locales|theme|branding|ui|index|html"
)
"""The words of operations that even a protected API answers for anyone."""
_CONTEXT: Final = re.compile(r"api|rest|v|alpha|beta|json|auth|config|configuration|settings|session|server")
"""A path with only these words is a front page, or tells a login page how to present itself."""
_PRIVATE: Final = re.compile(
    r"admin|users?|me|whoami|identity|accounts?|keys|tokens|secrets|roles|permissions"
)
_MAX_PRIVATE_FIRST: Final = 2
"""These are the likeliest to ask for a login, but often fail on a server that has no accounts."""
_QUERY: Final = re.compile(
    r"search|query|graphql|filter|count|lookup|find|list|get|read|validate|login|logout|token|auth"
)
"""The words of a POST operation that changes nothing."""


@dataclass(frozen=True, slots=True)
class Operation:
    method: str
    path: str
    verbs: tuple[str, ...]
    """The first words of its ID, summary and description."""
    needs_input: bool
    declares_login: bool

    @property
    def words(self) -> list[str]:
        return _split_words(_VARIABLE.sub("", self.path))

    @property
    def resource(self) -> str:
        """The first word of the path that says what it is about."""
        return next((word for word in self.words if not _CONTEXT.fullmatch(word)), "")

    @property
    def is_write(self) -> bool:
        if self.method == "post":
            return not any(map(_QUERY.fullmatch, (*self.words[-1:], *self.verbs)))
        return self.method != "get"

    @property
    def is_harmless_read(self) -> bool:
        if self.method != "get" or self.needs_input or any(map(_COSTLY.fullmatch, self.words)):
            return False
        return not any(map(_is_action, (*self.words, *self.verbs)))


@dataclass(frozen=True, slots=True)
class Document:
    url: Url
    base_paths: tuple[str, ...]
    """What may precede the operations' paths on the document's own origin, the likeliest first."""
    operations: tuple[Operation, ...]

    @property
    def writes(self) -> list[Operation]:
        return [each for each in self.operations if each.is_write]

    def select_reads(self) -> list[Operation]:
        """Return the harmless GET operations whose answer says something about the writes, the best first.

        If all writes declare a login, a read that declares none is public by design and shows nothing.
        """
        writes = self.writes
        written = {each.resource for each in writes}
        needs_login = all(each.declares_login for each in writes)
        reads = [
            each
            for each in self.operations
            if each.is_harmless_read and each.resource and not any(map(_PUBLIC.fullmatch, each.words))
            if each.declares_login or not needs_login
        ]
        reads.sort(key=lambda each: (not each.declares_login, each.resource not in written, len(each.words)))
        by_resource: dict[str, list[Operation]] = {}
        for each in reads:
            by_resource.setdefault(each.resource, []).append(each)
        # The resources take turns, because a login may protect only some of them.
        reads = [each for turn in zip_longest(*by_resource.values()) for each in turn if each]
        private = [each for each in reads if any(map(_PRIVATE.fullmatch, each.words))][:_MAX_PRIVATE_FIRST]
        return list(dict.fromkeys((*private, *reads)))

    def locate(self, base_path: str, operation: Operation) -> Url | None:
        """Return an operation's URL, or None if it leaves the origin or has the form of a command."""
        url = resolve_link(self.url, base_path + operation.path)
        is_own = url is not None and url.origin == self.url.origin and not url.query
        return url if url and is_own and is_harmless(url) else None


def is_harmless(url: Url) -> bool:
    """Return whether a URL that a server has named has the form of a page, and no action word."""
    return is_plain(url) and not any(map(_is_action, _split_words(unquote(url.path))))


def _is_action(word: str) -> bool:
    return bool(_ACTIONS.fullmatch(word)) or PathExclusions().covers(
        Url("http", "localhost", 80, f"/{word}", "")
    )


def _split_words(text: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(text[:_MAX_TEXT_LENGTH])]


def may_be_document(response: WebResponse) -> bool:
    """Return whether a response is worth the time of `read_document`."""
    patterns = (_JSON_DOCUMENT, _YAML_DOCUMENT, _EMBEDDED_DOCUMENT)
    is_text = response.status == 200 and find("openapi|swagger", response.body)
    return bool(is_text and any(find(pattern, response.body) for pattern in patterns))


def read_document(response: WebResponse) -> Document | None:
    """Parse an OpenAPI document in JSON or YAML, or return None if the response has none.

    Raises:
        ValueError: The document is beyond the limits of this module.
    """
    root = _as_mapping(_load(response))
    paths = _as_mapping(root.get("paths"))
    if not (paths and ("openapi" in root or "swagger" in root)):
        return None
    if len(paths) > MAX_PATHS:
        raise ValueError(f"It has more than {MAX_PATHS} paths")
    operations = [
        _read_operation(root, method, path, item)
        for path, item in paths.items()
        for method in ("get", "post", "put", "patch", "delete")
        if path.startswith("/") and len(path) <= _MAX_TEXT_LENGTH and method in _as_mapping(item)
    ]
    return Document(
        response.url, tuple(dict.fromkeys(_list_base_paths(root, response.url))), tuple(operations)
    )


def _load(response: WebResponse) -> object:
    with suppress(orjson.JSONDecodeError):
        return orjson.loads(response.text)
    if embedded := find(_EMBEDDED_DOCUMENT, response.body):
        with suppress(ValueError, RecursionError):
            return json.JSONDecoder().raw_decode(response.body[embedded.start(1) :].decode(errors="replace"))[
                0
            ]
    if response.is_truncated:
        raise ValueError("It is too large")
    if not find(_YAML_DOCUMENT, response.body):
        return None
    if len(response.body) > MAX_YAML_BYTES:
        raise ValueError(f"It has more than {MAX_YAML_BYTES} bytes of YAML")
    with suppress(yaml.YAMLError):
        depth = 0
        for event in yaml.parse(response.text, yaml.CBaseLoader):
            depth += isinstance(event, yaml.CollectionStartEvent) - isinstance(event, yaml.CollectionEndEvent)
            if depth > _MAX_YAML_DEPTH:
                raise ValueError(f"It is nested more than {_MAX_YAML_DEPTH} levels deep")
        # This loader builds only strings, lists and mappings, and copies nothing for an alias.
        return yaml.load(response.text, yaml.CBaseLoader)  # noqa: S506
    return None


def _read_operation(root: Mapping[str, Any], method: str, path: str, item: Mapping[str, Any]) -> Operation:
    operation = _as_mapping(item[method])
    parameters = [*_as_list(item.get("parameters")), *_as_list(operation.get("parameters"))]
    texts = (operation.get(name) for name in ("operationId", "summary", "description"))
    firsts = [word for text in texts if isinstance(text, str) for word in _split_words(text[:50])[:1]]
    requirements = _as_list(operation.get("security", root.get("security")))
    return Operation(
        method,
        path,
        # A description says "Deletes" as often as "Delete".
        verbs=(*firsts, *(re.sub("(?:(?<=[hs])e)?s$", "", word) for word in firsts)),
        needs_input="{" in path
        or "requestBody" in operation
        or any(_is_required(root, each) for each in parameters),
        declares_login=bool(requirements) and all(requirements),  # An empty one makes the login optional.
    )


def _is_required(root: Mapping[str, Any], parameter: object) -> bool:
    fields = _as_mapping(parameter)
    if isinstance(reference := fields.get("$ref"), str):
        fields = root
        for name in reference[:_MAX_TEXT_LENGTH].removeprefix("#/").split("/"):
            fields = _as_mapping(fields.get(name))
    # A parameter that cannot be read, as in another file, may be required.
    return "in" not in fields or fields.get("required") in (True, "true")


def _list_base_paths(root: Mapping[str, Any], url: Url) -> Iterator[str]:
    """Yield the paths of the declared servers, and those under which a proxy may have mounted the API.

    A server's host is ignored. Documents often name `localhost`, or the address behind a proxy.
    """
    references = [root.get("basePath"), *map(_expand_server, _as_list(root.get("servers")))]
    servers = [resolve_link(url, each) for each in references if each and isinstance(each, str)]
    declared = [
        each.path for each in sorted(filter(None, servers), key=lambda each: each.origin != url.origin)
    ]
    # A proxy may strip a prefix, so that `/api` is served as `/shop/api`, and its document below that.
    base = declared[0].rstrip("/") if declared else ""
    tops = {(base + path).lstrip("/").partition("/")[0] for path in _as_mapping(root.get("paths"))}
    segments = url.path.split("/")[:-1]
    if index := next((index for index, name in enumerate(segments) if name and name in tops), 0):
        yield "/".join(segments[:index]) + base
    directory = url.path.rpartition("/")[0]
    for path in (*(declared[:1] or [""]), directory, *declared[1:2], "", "/api"):
        yield path.rstrip("/")


def _expand_server(server: object) -> str:
    fields = _as_mapping(server)
    variables, template = _as_mapping(fields.get("variables")), fields.get("url")

    def expand(match: re.Match[str]) -> str:
        default = _as_mapping(variables.get(match[1])).get("default")
        return str(default)[:100] if isinstance(default, str | int) else ""

    return _VARIABLE.sub(expand, template[:_MAX_TEXT_LENGTH]) if isinstance(template, str) else ""


def _as_mapping(value: object) -> Mapping[str, Any]:
    return value if isinstance(value, dict) else {}


def _as_list(value: object) -> list[Any]:
    """Return a list's first entries. One that cannot be read stands for any others."""
    if not isinstance(value, list):
        return []
    return value if len(value) <= _MAX_ENTRIES else [*value[:_MAX_ENTRIES], None]


def list_named_documents(response: WebResponse) -> Iterator[Url]:
    """Yield the same-origin URLs that may be a document, or a viewer such as Swagger UI or ReDoc."""
    text = response.headers.get("link", "").encode() + response.body.replace(rb"\/", b"/")
    # A viewer's own bundle is full of such settings, none of which are the site's.
    is_viewer = find(_VIEWER, text) and (response.is_html or len(text) < 65_536)
    for pattern in (_VIEWER_SETTING, _MENTION) if is_viewer else (_MENTION,):
        for match in find_all(pattern, text):
            reference = next(filter(None, match.groups())).decode(errors="replace")
            url = response.links.resolve(response.url, reference)
            if url and url.origin == response.url.origin and "oauth" not in url.path:
                url = replace(url, query="")
                if is_harmless(url) or _SETTINGS_SCRIPT.search(url.path):
                    yield url
