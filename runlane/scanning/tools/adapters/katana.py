"""Adapter for katana, which crawls many web services in one process.

Sample: `{"request": {"endpoint": "http://a.example.com/x", "tag": "a"}, "response": {"status_code": 200}}`.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from runlane.scanning.tools import LINKED_PAGE, Category, FanOut, Tool
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    KeyedRecord,
    LineReader,
    PerBatch,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
)
from runlane.scanning.tools.adapters.options import EXCLUDE_PATHS, HEADERS, START_URLS, ToolOptions, integer
from runlane.scanning.tools.adapters.projectdiscovery import (
    GO_ADDRESS_SPACE,
    header_files,
    integer_or_none,
    job_origin,
    nested,
    program,
    proxy_arguments,
    read_object,
    resolver_arguments,
    start_urls,
    text_or_none,
)
from runlane.scanning.tools.harmless import HARMLESS_TARGET_PATTERN
from runlane.scanning.tools.paths import UNSAFE_URL_PATTERN, exclusion_pattern
from runlane.scanning.tools.records import Fields

_SOURCES: Final[Mapping[str, str]] = {
    "form": "form",
    "script": "script",
    "js": "script",
    "robotstxt": "robots",
    "sitemapxml": "sitemap",
}
"""Record sources by katana's tag, or by its attribute for the tag `file`. Anything else is a link."""


def build_command(jobs: Sequence[ToolJob], options: ToolOptions, context: ToolContext) -> Command:
    """Build the katana command, with one URL per line on standard input.

    katana follows only links with the same scheme, host and port as one of these URLs, and unless the scan
    is intrusive, only harmless ones.
    """
    config_args, files = header_files(options, "headers", context)
    # The patterns go in files, because katana splits arguments at commas.
    target = "([/?#]|$)" if options.is_intrusive else HARMLESS_TARGET_PATTERN
    scope = [f"(?i)^{re.escape(job_origin(job).removesuffix('/'))}{target}" for job in jobs]
    scope += [f"^{re.escape(url)}$" for job in jobs for url in start_urls(job, options)]
    excluded = (UNSAFE_URL_PATTERN, *map(exclusion_pattern, options.words("exclude_paths")))
    files |= {"scope.txt": "\n".join(scope).encode(), "exclude.txt": "\n".join(excluded).encode()}
    argv = (
        *("katana", "-jsonl", "-silent", "-no-color", "-disable-update-check", "-omit-raw", "-omit-body"),
        *("-field-scope", "fqdn", "-disable-redirects", "-known-files", "all"),
        *("-depth", str(options.integer("depth", 3))),
        *("-crawl-duration", f"{options.integer('crawl_s', 120)}s"),
        *("-concurrency", "5", "-parallelism", "5"),
        *("-rate-limit", str(options.rate("rate", 50))),
        *("-timeout", str(options.integer("request_s", 10))),
        *config_args,
        *("-crawl-scope", f"{context.folder}/scope.txt", "-crawl-out-scope", f"{context.folder}/exclude.txt"),
        *proxy_arguments(context),
        *resolver_arguments(context),
    )
    return Command(
        argv, "".join(f"{url}\n" for job in jobs for url in start_urls(job, options)).encode(), files=files
    )


def parse_line(line: bytes) -> KeyedRecord:
    fields = read_object(line)
    request, response = nested(fields, "request"), nested(fields, "response")
    url = request.url("endpoint")
    status = integer_or_none(response, "status_code")
    record: dict[str, object] = {
        "url": str(url),
        "status": status if status is not None and 100 <= status <= 999 else None,
        "content_type": _content_type(nested(response, "headers")),
        # katana does not report depth. Only the start URL has no source page.
        "depth": 1 if text_or_none(request, "source") else 0,
        "found_in": _source(request),
    }
    return KeyedRecord(url.origin, record)


def conclude(job: ToolJob, _options: ToolOptions, records: Sequence[RawRecord]) -> ToolOutcome:
    """Return a job's outcome after katana has exited.

    The result is always marked as incomplete, because katana does not report whether it visited every page.
    """
    is_reachable = any(record.get("status") is not None for record in records)
    return ToolOutcome(complete=False, reachable=is_reachable, coverage={"prefix": job_origin(job)})


def _content_type(headers: Fields) -> str | None:
    for name, value in headers.values.items():
        if name.lower().replace("_", "-") == "content-type" and isinstance(value, str) and value:
            return value
    return None


def _source(request: Fields) -> str:
    if not text_or_none(request, "source"):
        return "start"
    field = "attribute" if text_or_none(request, "tag") == "file" else "tag"
    return _SOURCES.get(text_or_none(request, field) or "", "link")


ADAPTER: Final = Adapter(
    programs=(program("katana", "1.2.2"),),
    schema={
        "headers": HEADERS,
        "exclude_paths": EXCLUDE_PATHS,
        "start_urls": START_URLS,
        "depth": integer(1, 10),
        "crawl_s": integer(1, 600),
        "rate": integer(1, 1_000),
        "request_s": integer(1, 60),
    },
    execution=PerBatch(build_command, job_origin, partial(LineReader, parse_line, conclude)),
    needs_proxy=True,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)

TOOL: Final = Tool(
    "katana",
    Category.URL_DISCOVERY,
    FanOut.WEB_SERVICES,
    ADAPTER,
    lab=LINKED_PAGE,
    timeout_s=300,
    parallelism=10,
    large_max_batch=50,
    min_batch=5,
)
