"""The choice of nuclei's templates for a batch: community templates by product, and the workspace's own."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Annotated, Final, cast

from pydantic import AfterValidator, Field

from runlane.core.documents import load_document
from runlane.scanning.tools.adapters.adapter import ToolJob
from runlane.scanning.tools.adapters.options import (
    EXCLUDE_PATHS,
    FLAG,
    Schema,
    ToolOptions,
    choice,
    strict,
    word_list,
)
from runlane.scanning.tools.records import SEVERITIES, digest

MAX_TEMPLATES: Final = 200
MAX_TEMPLATE_BYTES: Final = 64 * 1024
_MAX_TAGS_PER_JOB: Final = 40

_GENERAL_TAGS: Final = ("exposure", "generic", "misconfig", "ssl", "takeover", "unauth")
"""Templates that are worth running whatever the product."""
_HARMFUL_TAGS: Final = (
    "dos",
    "fuzz",
    "fuzzing",
    "brute-force",
    "bruteforce",
    "creds-stuffing",
    "token-spray",
    "osint",
)
_OPT_IN_TAGS: Final = {
    "default_logins": ("default-login", "default-logins"),
    "intrusive": ("cve", "instrusive", "intrusive", "kev"),  # Some templates have the misspelt tag.
}
_HARMLESS_FOLDERS: Final = (
    "dns/", "http/exposed-panels/", "http/exposures/", "http/takeovers/", "http/technologies/", "ssl/",
)  # fmt: skip
"""The kinds of community template that a scan runs unless it is intrusive."""
_ONLY_GET: Final = "protocol != 'http' || (body == '' && trim(http_method, '[GET]') == '')"
"""A condition on a template's requests. `http_method` is a list, which `trim` sees as `[GET POST]`."""
_RAW_GET: Final = re.compile(r"\s*+(?>@.*+\n)*+GET .*+(?>\n[ \t]*+\S.*+)*+\s*+")
"""Annotations, the request line and headers, and no body."""
_SERVICE_TAGS: Final = {
    "domain": "dns",
    "java-rmi": "rmi",
    "microsoft-ds": "smb",
    "ms-sql-s": "mssql",
    "ms-wbt-server": "rdp",
}
_VAGUE_WORDS: Final = frozenset({"http", "server", "web", "api", "cve", "vuln", "network"})
_EXCLUDED_TYPES: Final = ("code", "file", "headless", "whois")
"""Templates that act on the worker's host or contact third parties."""

_COMMUNITY_FOLDERS: Final = ("dns/", "http/", "javascript/", "network/", "ssl/")
_CUSTOM_TYPES: Final = {
    "http": "http",
    "requests": "http",
    "tcp": "tcp",
    "network": "tcp",
    "dns": "dns",
    "ssl": "ssl",
}
"""Template types by the key that holds their requests."""
_CUSTOM_KEYS: Final = frozenset(
    {"id", "info", "variables", "constants", "stop-at-first-match", *_CUSTOM_TYPES}
)


@dataclass(frozen=True, slots=True)
class CustomTemplate:
    id: str
    types: frozenset[str]
    text: str


@lru_cache(MAX_TEMPLATES)
def read_template(text: str) -> CustomTemplate:
    """Read a template's ID and types. nuclei interprets the rest.

    Raises:
        ValueError: The text is not a template, or it is one that runs code.
    """
    document = load_document(text, "a nuclei template", MAX_TEMPLATE_BYTES, allows_nul=True)
    name, info = document.get("id"), document.get("info")
    if not isinstance(name, str) or not re.fullmatch("[A-Za-z0-9][A-Za-z0-9_-]{0,99}", name):
        raise ValueError(f"A template's 'id' must consist of letters, digits and hyphens, not {name!r:.100}")
    if refused := document.keys() - _CUSTOM_KEYS:
        raise ValueError(
            f"Template {name!r} uses {min(refused)!r:.40}. Use only http, tcp, dns and ssl requests"
        )
    types = frozenset(_CUSTOM_TYPES[key] for key in document if key in _CUSTOM_TYPES)
    # nuclei would skip such a template without an error.
    if not types or not isinstance(info, dict) or not all(map(info.get, ("name", "author", "severity"))):
        raise ValueError(f"Template {name!r} needs a request, and an 'info' with name, author and severity")
    return CustomTemplate(name, types, text)


def find_raw_writes(folder: Path) -> list[str]:
    """Return the community templates of a default scan that have a raw request other than a plain GET.

    `_ONLY_GET` cannot see these, because nuclei ignores a raw request that Go's HTTP parser rejects.
    """
    files = (file for each in _HARMLESS_FOLDERS for file in (folder / each).rglob("*.y*ml"))
    return sorted(str(file) for file in files if not _has_only_raw_gets(file))


def _has_only_raw_gets(file: Path) -> bool:
    try:
        if not re.search(r"\braw[\"']?\s*:", text := file.read_text(errors="replace")):
            return True
        document = load_document(text, "a nuclei template", MAX_TEMPLATE_BYTES, allows_nul=True)
        lists = cast("dict[str, list[dict[str, list[str]]] | None]", document)
        sections = [*(lists.get("http") or ()), *(lists.get("requests") or ())]
        return all(_RAW_GET.fullmatch(raw) for section in sections for raw in section.get("raw", ()))
    except OSError, ValueError, TypeError, AttributeError:
        return False


def _validate_templates(texts: list[str]) -> None:
    names = [read_template(text).id for text in texts]
    if repeated := [name for name in names if names.count(name) > 1]:
        raise ValueError(f"Two templates have the ID {repeated[0]!r}. Rename one")


SELECTION_OPTIONS: Final[Schema] = {
    "templates": strict(
        Annotated[list[str], Field(max_length=MAX_TEMPLATES), AfterValidator(_validate_templates)]
    ),
    "community": choice("matching", "all", "none"),
    "tags": word_list(),
    "exclude_tags": word_list(),
    "exclude_paths": EXCLUDE_PATHS,
    "severity": word_list(*SEVERITIES),
    "default_logins": FLAG,
}


@dataclass(frozen=True, slots=True)
class TemplateSelection:
    filters: tuple[str, ...]
    """nuclei's filter arguments, which custom templates are exempt from."""
    folders: tuple[str, ...]
    """The folders of community templates, relative to nuclei's template folder."""
    custom: tuple[CustomTemplate, ...]
    coverage: dict[str, object]
    """Tells the server which earlier findings these templates would have found again."""
    note: str | None
    """Which templates were left out to keep within the scope, and why."""

    @property
    def files(self) -> dict[str, bytes]:
        return {f"custom/{template.id}.yaml": template.text.encode() for template in self.custom}

    def arguments(self, folder: str) -> tuple[str, ...]:
        if not self.custom:
            return (*self.filters, "-templates", ",".join(self.folders))
        paths = (f"{folder}/custom", *self.folders)
        return (*self.filters, "-templates", ",".join(paths), "-include-templates", paths[0])


def select_templates(jobs: Sequence[ToolJob], options: ToolOptions) -> TemplateSelection:
    """Choose the templates for jobs that either all have a URL or all have none."""
    is_web = jobs[0].url is not None
    omitted = dict(_omitted_types(options, is_web=is_web))
    types = {
        *_EXCLUDED_TYPES,
        *(kind for kinds in omitted for kind in kinds),
        *(() if is_web else ("http", "websocket")),
    }
    excluded, matching = {*_HARMFUL_TAGS, *options.words("exclude_tags")}, set(_GENERAL_TAGS)
    for option, tags in _OPT_IN_TAGS.items():
        excluded.update(() if options.flag(option, default=False) else tags)
    tags_by_job = [_product_tags(job) for job in jobs]
    matching.update(tag for each in tags_by_job for tag in each[:_MAX_TAGS_PER_JOB])
    matching.update(("kev",) if options.is_intrusive else ())
    community = options.values.get("community") or "matching"
    selected = sorted(options.words("tags") or (() if community == "all" else matching))
    notes = list(omitted.values())
    if (
        community == "matching"
        and not options.words("tags")
        and not all(map(matching.issuperset, tags_by_job))
    ):
        notes.append(
            "A service has too many products to select all their templates. Set 'community' to 'all'."
        )
    filters = {"-exclude-type": types, "-exclude-tags": excluded, "-severity": set(options.words("severity"))}
    arguments = [part for flag, words in filters.items() if words for part in (flag, ",".join(sorted(words)))]
    folders: tuple[str, ...] = _COMMUNITY_FOLDERS
    if not options.is_intrusive:
        folders = _HARMLESS_FOLDERS
        arguments += ("-template-condition", _ONLY_GET)
    custom = tuple(each for each in map(read_template, options.words("templates")) if not each.types & types)
    # Header names are part of the profile: an anonymous scan cannot see what a signed-in one found.
    names = (*sorted(options.headers("headers")), *sorted(each.id for each in custom))
    profile = digest(str(community), *arguments, *names).hex()[:16]
    return TemplateSelection(
        filters=(*arguments, *(("-tags", ",".join(selected)) if selected else ())),
        folders=() if community == "none" else folders,
        custom=custom,
        coverage={"profile": profile, "tags": selected, "checks": [each.id.lower() for each in custom]},
        note=" ".join(notes) or None,
    )


def _omitted_types(options: ToolOptions, *, is_web: bool) -> Iterator[tuple[tuple[str, ...], str]]:
    denied = options.denied
    # These templates choose their own ports, and some of their connections bypass the proxy.
    if denied.ports or denied.networks:
        yield ("javascript", "tcp"), "JavaScript and TCP templates were not run: they ignore exclusions."
    elif options.rate_per_s:
        yield ("javascript",), "JavaScript templates were not run: they ignore rate limits."
    if is_web and options.words("exclude_paths"):
        yield (
            ("http", "websocket", "javascript", "tcp"),
            "Web templates were not run: they ignore 'exclude_paths'.",
        )


def _product_tags(job: ToolJob) -> list[str]:
    """Return the likely tags of a job's protocol and products, such as `spring` and `springboot`."""
    tags = []
    for name in (_SERVICE_TAGS.get(job.service or "", job.service or ""), *job.products):
        words = re.findall("[a-z0-9]+", name.lower())
        tags += [*words, "".join(words), "-".join(words)]
    return [tag for tag in dict.fromkeys(tags) if 1 < len(tag) < 30 and tag not in _VAGUE_WORDS]
