"""Adapter for nuclei, which runs vulnerability templates against a web service.

A scan may miss a known vulnerability because the check for it failed. nuclei's errors and statistics reveal
such failures. nuclei reports both only per process, so each job gets its own process.

Source: nuclei 3.10, `pkg/output/output.go` and `pkg/output/stats`.
"""

import re
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import PurePosixPath
from typing import Final
from urllib.parse import urlsplit

from runlane.tools.adapters.adapter import (
    Adapter,
    Command,
    OutputReader,
    PerJob,
    ProcessResult,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_url,
)
from runlane.tools.adapters.options import FLAG, HEADERS, ToolOptions, integer, word_list
from runlane.tools.adapters.projectdiscovery import (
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
from runlane.tools.addresses import parse_address
from runlane.tools.exclusions import parse_denied
from runlane.tools.outcomes import JobReason
from runlane.tools.records import SEVERITIES, Fields, MalformedRecord, digest
from runlane.tools.urls import DEFAULT_PORTS, Url, parse_url

_HARMFUL_TAGS: Final = (
    "dos",
    "fuzz",
    "fuzzing",
    "brute-force",
    "bruteforce",
    "creds-stuffing",
    "token-spray",
)
_OPT_IN_TAGS: Final = {"default_logins": ("default-login", "default-logins"), "intrusive": ("intrusive",)}
_EXCLUDED_TYPES: Final = ("code", "file", "headless", "javascript", "whois")
"""Templates that act on the worker's host or contact third parties."""

_MAX_HOST_ERRORS: Final = 30
"""The number of errors on a host after which nuclei silently skips the remaining templates."""
_MAX_OUTAGE_RATIO: Final = 0.01
"""The share of gateway errors that still counts as normal.

A few malformed requests make any gateway answer 502.
"""

_ERROR_LOG: Final = "errors.jsonl"
_RESOLVERS_FILE: Final = "resolvers.txt"
_INVALID_ID_CHARS: Final = re.compile(r"[^a-z0-9._:-]+")
_STATISTICS_HEADING: Final = re.compile(rb"(?:\x1b\[[0-9;]*m)*(Top Status Codes|Top Errors|WAF Detections):")
_STATISTICS_ROW: Final = re.compile(rb"  (.*): ([0-9]{1,12})")


def scan(job: ToolJob, options: ToolOptions, context: ToolContext) -> tuple[Command, OutputReader]:
    """Return the nuclei command for a job, and a parser for its output.

    nuclei is told to omit raw requests and responses, because they contain cookies and tokens.
    """
    config_args, files = header_files(options, "header", context)
    if context.resolver:
        files[_RESOLVERS_FILE] = f"{context.resolver}\n".encode()
    selection = _select_templates(options)
    argv = (
        *("nuclei", "-jsonl", "-silent", "-no-color", "-disable-update-check", "-omit-raw", "-omit-template"),
        *("-no-interactsh", "-disable-redirects", *selection),
        *("-rate-limit", str(options.rate("rate", 50))),
        *("-concurrency", str(options.integer("concurrency", 15))),
        *("-timeout", str(options.integer("request_s", 10))),
        *config_args,
        *proxy_arguments(context),
        *(("-resolvers", f"{context.folder}/{_RESOLVERS_FILE}") if context.resolver else ()),
        *(() if options.allow else ("-restrict-local-network-access",)),
        *("-max-host-error", str(_MAX_HOST_ERRORS), "-error-log", f"{context.folder}/{_ERROR_LOG}"),
        *("-http-stats", "-stats", "-stats-json", "-stats-interval", "5"),
    )
    # Header names are part of the profile: an anonymous scan cannot see what a signed-in one found.
    profile = digest(*selection, *sorted(options.headers("headers"))).hex()[:16]
    note = "TCP templates were not run, because nuclei could contact an excluded port or network with them."
    reader = _NucleiReader(parse_url(require_url(job)), profile, note if _skips_tcp(options) else None)
    return Command(argv, f"{job.url}\n".encode(), _ERROR_LOG, files), reader


def _skips_tcp(options: ToolOptions) -> bool:
    """Return whether to skip nuclei's TCP templates, which is necessary if any port or network is excluded.

    These templates could reach an excluded address: they choose their own ports, and their TLS connections
    bypass the proxy that enforces exclusions.
    """
    denied = parse_denied(options.deny)
    return bool(denied.ports or denied.networks)


def _select_templates(options: ToolOptions) -> tuple[str, ...]:
    excluded = {*_HARMFUL_TAGS, *options.words("exclude_tags")}
    for option, tags in _OPT_IN_TAGS.items():
        excluded.update(() if options.flag(option, default=False) else tags)
    filters = {
        "-exclude-type": {*_EXCLUDED_TYPES, *(["tcp"] if _skips_tcp(options) else [])},
        "-exclude-tags": excluded,
        "-tags": set(options.words("tags")),
        "-severity": set(options.words("severity")),
    }
    return tuple(part for flag, words in filters.items() if words for part in (flag, ",".join(sorted(words))))


class _NucleiReader:
    def __init__(self, url: Url, profile: str, note: str | None) -> None:
        self._url = url
        self._profile = profile
        self._note = note
        self._is_in_statistics = False
        self._statuses = Counter[int]()

    def feed(self, line: bytes) -> Sequence[RawRecord]:
        if _STATISTICS_HEADING.match(line):
            self._is_in_statistics = True
        elif self._is_in_statistics and (row := _STATISTICS_ROW.fullmatch(line)):
            if len(row[1]) == 3 and row[1].isdigit():
                self._statuses[int(row[1])] += int(row[2])
        elif line.strip():
            record = read_finding(read_object(line), default_host=self._url.host)
            return [record] if record else []
        return []

    def conclude(self, result: ProcessResult) -> ToolOutcome:
        """Return the job's outcome after nuclei has exited.

        The outcome lists the templates and URLs whose requests failed. This stops the server from marking a
        known vulnerability as fixed when nuclei merely failed to check it.
        """
        if "no templates provided" in result.stderr:
            return ToolOutcome(
                failure="nuclei has no matching templates. Run `nuclei -update-templates` as the worker's "
                "user, and check the options 'tags' and 'severity'."
            )
        if result.code:
            return ToolOutcome(failure=f"nuclei exited with code {result.code}.")
        errors = _read_errors(result.output or b"")
        http_errors = [error for error in errors if error.values.get("type") == "http"]
        coverage: dict[str, object] = {"url": self._url.origin, "profile": self._profile}
        if problem := self._find_problem(http_errors):
            reason, note = problem
            is_reachable = reason is not JobReason.UNREACHABLE
            return ToolOutcome(reachable=is_reachable, coverage=coverage, reason=reason, note=note)
        # Templates that share a request are logged under one of their names, so the URL is needed too.
        coverage["inconclusive"] = sorted({url[:200] for url in map(self._own_url, http_errors) if url})
        coverage["inconclusive_checks"] = sorted(
            {
                _check_id(PurePosixPath(text_or_none(error, "template") or "").name.removesuffix(".yaml"))
                for error in errors
                if "connection refused" not in (text_or_none(error, "error") or "")
            }
        )
        return ToolOutcome(complete=True, reachable=True, coverage=coverage, note=self._note)

    def _own_url(self, error: Fields) -> str | None:
        url = self._url.join((text_or_none(error, "input") or "").replace(" ", "%20"))
        return str(url) if url and url.origin == self._url.origin else None

    def _find_problem(self, http_errors: Sequence[Fields]) -> tuple[JobReason, str] | None:
        errors = [error for error in http_errors if self._own_url(error)]
        outages = sum(self._statuses[status] for status in (502, 503, 504))
        if errors and not self._statuses:
            return JobReason.UNREACHABLE, f"No request was answered: {text_or_none(errors[0], 'error')}"
        if self._statuses[429]:
            return JobReason.RATE_LIMITED, f"{self._statuses[429]} requests got HTTP 429. Lower 'rate'."
        if outages > _MAX_OUTAGE_RATIO * self._statuses.total():
            return JobReason.SERVER_ERROR, f"{outages} requests got HTTP 502, 503 or 504."
        is_permanent = any("permanent" in (text_or_none(error, "kind") or "") for error in errors)
        if is_permanent or len(errors) >= _MAX_HOST_ERRORS:
            return JobReason.INCOMPLETE, f"nuclei may have skipped templates after {len(errors)} errors."
        return None


def _read_errors(log: bytes) -> list[Fields]:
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
    return {
        "check": _check_id(template),
        "name": f"{name} ({matcher:.90})" if matcher else name,
        "severity": severity if severity in SEVERITIES else "info",
        **location,
        "matched_at": matched_at,
        "discriminator": ":".join(filter(None, parts)) or None,
        "description": text_or_none(info, "description"),
        "evidence": "\n".join(extracted) or summary,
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


ADAPTER: Final = Adapter(
    programs=(program("nuclei"),),
    schema={
        "headers": HEADERS,
        "tags": word_list(),
        "exclude_tags": word_list(),
        "severity": word_list(*SEVERITIES),
        **dict.fromkeys(_OPT_IN_TAGS, FLAG),
        "rate": integer(1, 1_000),
        "concurrency": integer(1, 100),
        "request_s": integer(1, 60),
    },
    execution=PerJob((scan,)),
    silence_s=180,
    needs_proxy=True,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)
