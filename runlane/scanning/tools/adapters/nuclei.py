"""Adapter for nuclei, which runs vulnerability templates against a batch of open ports.

A scan may miss a known vulnerability because the check for it failed. nuclei's error log reveals such
failures per port. Its HTTP statistics cover the whole process, so they apply to all of its jobs.

A block looks like a clean result, so nuclei verifies no fix. Its findings end as no longer seen.

Source: nuclei 3.10, `pkg/output`.
"""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Final
from urllib.parse import urlsplit

from runlane.core.addresses import parse_address
from runlane.core.hosts import format_endpoint
from runlane.scanning.tools import Category, Expectation, FanOut, Tool
from runlane.scanning.tools.adapters.adapter import (
    Adapter,
    Command,
    KeyedRecord,
    PerBatch,
    ProcessResult,
    RawRecord,
    Templates,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_port,
)
from runlane.scanning.tools.adapters.equivalents import translate_finding, translate_id
from runlane.scanning.tools.adapters.nuclei_templates import (
    SELECTION_OPTIONS,
    find_raw_writes,
    select_templates,
)
from runlane.scanning.tools.adapters.options import HEADER_OPTIONS, START_URLS, ToolOptions, integer
from runlane.scanning.tools.adapters.projectdiscovery import (
    GO_ADDRESS_SPACE,
    header_files,
    integer_or_none,
    nested,
    program,
    proxy_arguments,
    read_object,
    text_list,
    text_or_none,
)
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.paths import PathExclusions, select_start_urls
from runlane.scanning.tools.records import (
    SEVERITIES,
    Fields,
    FindingRecord,
    MalformedRecord,
    parse_finding_record,
)
from runlane.scanning.tools.urls import DEFAULT_PORTS, parse_url

_MAX_HOST_ERRORS: Final = 30
"""The number of errors on a host after which nuclei silently skips the remaining templates."""
_MAX_OUTAGE_RATIO: Final = 0.01
"""The share of gateway errors that still counts as normal.

A few malformed requests make any gateway answer 502.
"""

_SECRET_TAGS: Final = frozenset(
    {"token", "tokens", "key", "keys", "secret", "secrets", "creds", "credentials"}
)
"""Templates that extract the secret itself, which must not become evidence."""

_LOG: Final = "errors.jsonl"
_RESOLVERS_FILE: Final = "resolvers.txt"
_INVALID_ID_CHARS: Final = re.compile(r"[^a-z0-9._:-]+")
_STATISTICS_HEADING: Final = re.compile(rb"(?:\x1b\[[0-9;]*m)*(Top Status Codes|Top Errors|WAF Detections):")
_STATISTICS_ROW: Final = re.compile(rb"  (.*): ([0-9]{1,12})")


def build_command(jobs: Sequence[ToolJob], options: ToolOptions, context: ToolContext) -> Command:
    """Build the nuclei command, with one URL or `host:port` per line on standard input.

    nuclei is told to omit raw requests and responses, because they contain cookies and tokens.
    """
    selection = select_templates(jobs, options)
    config_args, files = header_files(options, context)
    if context.resolver:
        files[_RESOLVERS_FILE] = f"{context.resolver}\n".encode()
    excluded = () if options.is_intrusive else context.intrusive_templates
    argv = (
        *("nuclei", "-jsonl", "-silent", "-no-color", "-disable-update-check", "-omit-template", "-omit-raw"),
        *("-http-stats", "-error-log", f"{context.folder}/{_LOG}"),
        *("-no-interactsh", "-no-httpx", "-disable-redirects", *selection.arguments(context.folder)),
        *("-rate-limit", str(options.rate("rate", min(150, 50 * len(jobs))))),
        *("-concurrency", str(options.integer("concurrency", 15))),
        *("-timeout", str(options.integer("request_s", 10))),
        *(("-exclude-templates", ",".join(excluded)) if excluded else ()),
        *config_args,
        *proxy_arguments(context),
        *(("-resolvers", f"{context.folder}/{_RESOLVERS_FILE}") if context.resolver else ()),
        *(() if options.allow else ("-restrict-local-network-access",)),
        *("-max-host-error", str(_MAX_HOST_ERRORS), "-stats", "-stats-json", "-stats-interval", "5"),
    )
    stdin = "".join(f"{line}\n" for job in jobs for line in _input_lines(job, options)).encode()
    return Command(argv, stdin, _LOG, files | selection.files)


def _input_lines(job: ToolJob, options: ToolOptions) -> list[str]:
    """Return a web service's root and its `start_urls`, or the address of any other service."""
    if not job.url:
        return [_job_key(job)]
    root, excluded = parse_url(parse_url(job.url).origin), PathExclusions(options.words("exclude_paths"))
    urls = (url for url in select_start_urls(options.words("start_urls"), root) if not excluded.covers(url))
    # Templates append their paths to the input, so only directories are useful.
    return [url for url in dict.fromkeys(map(str, (root, *urls))) if url.endswith("/")]


def _job_key(job: ToolJob) -> str:
    return format_endpoint(job.host, require_port(job))


def _skip_reason(job: ToolJob, options: ToolOptions) -> str | None:
    selection = select_templates([job], options)
    return None if selection.folders or selection.custom else "None of the templates may run on this port."


class NucleiReader:
    """A parser that assigns the results and errors of one nuclei process to its jobs."""

    def __init__(self, jobs: Sequence[ToolJob], options: ToolOptions) -> None:
        self._jobs = sorted(jobs, key=require_port)
        self._selection = select_templates(jobs, options)
        self._is_in_statistics = False
        self._statuses = Counter[int]()
        self._errors: list[Fields] | None = None

    def read(self, line: bytes) -> KeyedRecord | None:
        if _STATISTICS_HEADING.match(line):
            self._is_in_statistics = True
        elif self._is_in_statistics and (row := _STATISTICS_ROW.fullmatch(line)):
            if len(row[1]) == 3 and row[1].isdigit():
                self._statuses[int(row[1])] += int(row[2])
        else:
            is_one_host = len({job.host for job in self._jobs}) == 1
            if record := read_finding(read_object(line), self._jobs[0].host if is_one_host else None):
                return KeyedRecord(self._find_key(parse_finding_record(record)), record)
        return None

    def _find_key(self, finding: FindingRecord) -> str:
        # DNS templates report no port, and TCP templates may choose another one.
        jobs = [job for job in self._jobs if job.host == finding.host]
        jobs = jobs or [job for job in self._jobs if job.address == finding.host]
        return _job_key(min(jobs, key=lambda job: job.port != finding.port)) if jobs else finding.host

    def conclude(self, job: ToolJob, _records: Sequence[RawRecord], result: ProcessResult) -> ToolOutcome:
        """Return a job's outcome after nuclei has exited.

        The outcome lists the templates and URLs whose requests failed. This stops the server from marking a
        known vulnerability as fixed when nuclei merely failed to check it.
        """
        if self._errors is None:
            self._errors = _read_log(result.output or b"")
        key = _job_key(job)
        others = {_job_key(other) for other in self._jobs} - {key}
        errors = [error for error in self._errors if _endpoint(error) not in others]
        own = [error for error in errors if _endpoint(error) == key]
        if job.url:  # A web server ends the connections of templates for other protocols.
            own = [error for error in own if error.values.get("type") == "http"]
        coverage = {"host": job.host, "port": job.port, **self._selection.coverage}
        if problem := self._find_problem(job, own):
            reason, note = problem
            is_reachable = reason is not JobReason.UNREACHABLE
            return ToolOutcome(reachable=is_reachable, coverage=coverage, reason=reason, note=note)
        if job.url:  # Templates that share a request are logged under one of their names.
            urls = (parse_url(job.url).join(_input(error).replace(" ", "%20")) for error in own)
            coverage["inconclusive"] = sorted({str(url)[:200] for url in urls if url})
        coverage["inconclusive_checks"] = sorted(
            {
                _read_check(error)
                for error in errors
                if "connection refused" not in (text_or_none(error, "error") or "")
            }
        )
        outcome = ToolOutcome(complete=True, reachable=True, coverage=coverage)
        if self._selection.note:
            return replace(outcome, reason=JobReason.INCOMPLETE, note=self._selection.note)
        return outcome

    def _find_problem(self, job: ToolJob, errors: Sequence[Fields]) -> tuple[JobReason, str] | None:
        outages = sum(self._statuses[status] for status in (502, 503, 504))
        if job.url and errors and not self._statuses:
            return JobReason.UNREACHABLE, f"No request was answered: {text_or_none(errors[0], 'error')}"
        if limited := self._statuses[429]:
            return JobReason.RATE_LIMITED, f"{limited} requests of the batch got HTTP 429. Lower 'rate'."
        if outages > _MAX_OUTAGE_RATIO * self._statuses.total() / len(self._jobs):
            return JobReason.SERVER_ERROR, f"{outages} requests of the batch got HTTP 502, 503 or 504."
        is_permanent = any("permanent" in (text_or_none(error, "kind") or "") for error in errors)
        if is_permanent or len(errors) >= _MAX_HOST_ERRORS:
            return JobReason.INCOMPLETE, f"nuclei may have skipped templates after {len(errors)} errors."
        return None


def _read_check(request: Fields) -> str:
    """Return the check of a line of nuclei's error log, which names a template by its path or its ID."""
    name = PurePosixPath(text_or_none(request, "template") or "").name.removesuffix(".yaml")
    return translate_id("nuclei", _check_id(name))


def _input(error: Fields) -> str:
    return text_or_none(error, "input") or ""


def _endpoint(error: Fields) -> str | None:
    text = _input(error)
    with suppress(ValueError):
        parts = urlsplit(text if "://" in text else f"//{text}")
        return format_endpoint(parts.hostname or "", parts.port or DEFAULT_PORTS.get(parts.scheme))
    return None


def _read_log(log: bytes) -> list[Fields]:
    errors = []
    for line in log.splitlines():
        with suppress(MalformedRecord):  # nuclei can exit in the middle of the last line.
            errors.append(read_object(line))
    return errors


def read_finding(fields: Fields, default_host: str | None = None) -> RawRecord | None:
    """Convert a result of nuclei 2 or 3 to a finding. Return None for statistics and failed matches.

    Raises:
        MalformedRecord: The result lacks a template or a location. The location may be omitted if
            `default_host` is given.
    """
    template = text_or_none(fields, "template-id", "templateID", "template_id", "template")
    if (template is None and "duration" in fields.values) or fields.values.get("matcher-status") is False:
        return None
    if template is None:
        raise MalformedRecord("Field 'template-id' is missing from the nuclei result.")
    info = nested(fields, "info") if "info" in fields.values else fields
    classification = nested(info, "classification")
    severity = (text_or_none(info, "severity") or "").lower()
    matched_at = text_or_none(fields, "matched-at", "matched_at", "matched")
    matcher = text_or_none(fields, "matcher-name", "matcher_name")
    parts = (matcher, text_or_none(fields, "extractor-name"), text_or_none(fields, "fuzzing_parameter"))
    extracted = text_list(fields, "extracted-results") or text_list(fields, "extracted_results")
    name = (text_or_none(info, "name") or template)[:400]
    location = _locate(fields, matched_at, default_host)
    summary = f"{f'Matcher {matcher!r}' if matcher else 'The template'} matched at {matched_at or 'the host'}"
    record = {
        "check": _check_id(template),
        "name": f"{name} ({matcher:.90})" if matcher else name,
        "severity": severity if severity in SEVERITIES else "info",
        **location,
        "matched_at": matched_at,
        "discriminator": ":".join(filter(None, parts)) or None,
        "description": text_or_none(info, "description"),
        "evidence": summary
        if not extracted or _SECRET_TAGS.intersection(_words(info, "tags"))
        else "\n".join(extracted),
        "reproduction": text_or_none(fields, "curl-command"),
        "remediation": text_or_none(info, "remediation"),
        "references": [url for text in text_list(info, "reference") for url in text.split() if url != "-"],
        "cwe": _words(classification, "cwe-id"),
        "cve": _words(classification, "cve-id") or re.findall(r"(?i)cve-[0-9]{4}-[0-9]+", template),
        "cvss_score": classification.score("cvss-score", 10),
        "cvss_vector": text_or_none(classification, "cvss-metrics"),
        "epss_score": classification.score("epss-score", 1),
        "cpe": text_list(classification, "cpe"),
        "tags": _words(info, "tags"),
    }
    return translate_finding("nuclei", record)


def _locate(fields: Fields, matched_at: str | None, default_host: str | None) -> RawRecord:
    """Return the location fields of a nuclei finding.

    These are `url` for an HTTP match, `host` for a DNS or WHOIS match, and `host` and `port` for any other.
    """
    kind = text_or_none(fields, "type")
    if kind == "file":
        raise MalformedRecord(
            "The nuclei finding is about a local file, not a host, so it cannot be recorded."
        )
    text = (matched_at or text_or_none(fields, "url", "host", "ip") or default_host or "").strip().lstrip("/")
    if not text:
        raise MalformedRecord("The finding names no host: 'matched-at', 'url', 'host' and 'ip' are missing.")
    if text.lower().startswith(("http://", "https://")) and kind not in {"dns", "whois", "ssl"}:
        return {"url": text}
    authority = f"[{text}]" if ":" in text and parse_address(text) else text
    try:
        parts = urlsplit(authority if "://" in authority else f"//{authority}")
        port = parts.port or integer_or_none(fields, "port") or DEFAULT_PORTS.get(parts.scheme)
    except ValueError as error:
        raise MalformedRecord(
            f"The finding's location {text[:80]!r} is not a URL, host or host:port."
        ) from error
    return {"host": parts.hostname, "port": None if kind in {"dns", "whois"} else port}


def _check_id(template: str) -> str:
    return _INVALID_ID_CHARS.sub("-", template.lower())[:200].lstrip("._:-")


def _words(fields: Fields, name: str) -> list[str]:
    """Read a list of strings from nuclei's output. Older versions write it as one comma-separated string."""
    return [word.strip() for text in text_list(fields, name) for word in text.split(",") if word.strip()]


_PROGRAM: Final = program("nuclei", "3.10.0")
_TEMPLATES: Final = Templates(
    ("-templates-version",),
    r"nuclei-templates version: (?P<version>\S*) \((?P<folder>.+)\)",
    "http/*/*.yaml",
    ("-update-templates",),
    find_raw_writes,
)
"""Source: nuclei 3.10, `printTemplateVersion` in `cmd/nuclei/main.go`."""
_NO_TEMPLATES: Final = (
    "nuclei has no matching templates. Run `nuclei -update-templates` as the worker's user, and check the "
    "options 'tags' and 'severity'."
)

ADAPTER: Final = Adapter(
    programs=(
        replace(_PROGRAM, install=f"{_PROGRAM.install} && nuclei -update-templates", templates=_TEMPLATES),
    ),
    schema={
        **HEADER_OPTIONS,
        "start_urls": START_URLS,
        **SELECTION_OPTIONS,
        "rate": integer(1, 1_000),
        "concurrency": integer(1, 100),
        "request_s": integer(1, 60),
    },
    execution=PerBatch(
        build_command,
        _job_key,
        NucleiReader,
        group_key=lambda job: job.url is None,
        setup_errors={"no templates provided": _NO_TEMPLATES},
    ),
    skip_reason=_skip_reason,
    silence_s=180,
    needs_proxy=True,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)

_LAB_TEMPLATE: Final = """\
id: runlane-verify
info: {name: The lab's start page, author: runlane, severity: info}
http:
  - method: GET
    path: ["{{RootURL}}/"]
    matchers: [{type: word, words: [Small lab]}]
"""

TOOL: Final = Tool(
    "nuclei",
    Category.VULNERABILITIES,
    FanOut.SERVICES,
    ADAPTER,
    lab=Expectation(
        "the match of a test template",
        {"check": "runlane-verify"},
        {"templates": [_LAB_TEMPLATE], "community": "none", "intrusive": True},
    ),
    timeout_s=900,
    parallelism=10,
    large_max_batch=50,
    min_batch=25,
    # It would try dozens of TLS handshakes on an unknown service.
    accepts=lambda spec, config: bool(spec["service"] or spec["tls"] or config.get("intrusive")),
    web_context=("domain", "url"),
    private_options=("templates",),
)
