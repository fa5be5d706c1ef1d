"""Adapter for nuclei, which runs vulnerability templates against many web services in one process.

Sample: `{"template-id": "git-config", "info": {"name": "…", "severity": "medium"}, "matched-at": "http://…"}`.
Raw requests and responses are omitted because they contain cookies and tokens.
"""

import re
from collections.abc import Sequence
from typing import Final

from runlane.tools.adapters.adapter import (
    Adapter,
    Command,
    KeyedRecord,
    PerBatch,
    RawRecord,
    ToolContext,
    ToolJob,
    ToolOutcome,
    require_url,
)
from runlane.tools.adapters.options import HEADERS, ToolOptions, integer, word_list
from runlane.tools.adapters.projectdiscovery import (
    GO_ADDRESS_SPACE,
    header_files,
    job_origin,
    nested,
    program,
    read_object,
    text_list,
    text_or_none,
)
from runlane.tools.records import SEVERITIES, Fields, MalformedRecord

_INVALID_ID_CHARS: Final = re.compile(r"[^a-z0-9._:-]+")
_CWE: Final = re.compile(r"cwe-[0-9]{1,6}", re.IGNORECASE)
_EXCLUDED_TAGS: Final = ("dos", "fuzz", "intrusive", "brute-force")
"""Templates that can harm the target. A step can add exclusions but cannot remove these."""


def build_command(jobs: Sequence[ToolJob], options: ToolOptions, context: ToolContext) -> Command:
    """Build the command. Templates that run code, read files or start a browser locally are excluded."""
    tags = options.words("tags")
    config_args, files = header_files(options, "header", context)
    excluded = (*_EXCLUDED_TAGS, *options.words("exclude_tags"))
    argv = (
        *("nuclei", "-jsonl", "-silent", "-no-color", "-disable-update-check", "-omit-raw", "-omit-template"),
        *("-no-interactsh", "-exclude-type", "code,file,headless,javascript"),
        *("-severity", ",".join(options.words("severity", tuple(sorted(SEVERITIES))))),
        *(("-tags", ",".join(tags)) if tags else ()),
        *("-exclude-tags", ",".join(dict.fromkeys(excluded))),
        *("-rate-limit", str(options.rate("rate", 50))),
        *("-concurrency", str(options.integer("concurrency", 15))),
        *("-timeout", str(options.integer("request_s", 10))),
        *config_args,
        *("-disable-redirects",),
        *(() if options.allow else ("-restrict-local-network-access",)),
        *("-stats", "-stats-json", "-stats-interval", "5"),
    )
    return Command(argv, "".join(f"{require_url(job)}\n" for job in jobs).encode(), files=files)


def parse_line(line: bytes) -> KeyedRecord | None:
    """Parse one finding. Its URL is `matched-at`, or the service's URL if that is not an HTTP URL."""
    fields = read_object(line)
    if "template-id" not in fields.values and "duration" in fields.values:
        return None  # a statistics line
    if fields.values.get("matcher-status") is False:
        return None
    info = fields.child("info")
    if info is None:
        raise MalformedRecord("Field 'info' must be an object.")
    matched_at = text_or_none(fields, "matched-at") or ""
    url = (
        matched_at
        if matched_at.startswith(("http://", "https://"))
        else text_or_none(fields, "url") or matched_at
    )
    record: dict[str, object] = {
        "check": _check_id(fields),
        "name": info.text("name", 500),
        "severity": _severity(info),
        "url": url,
        "description": text_or_none(info, "description"),
        "evidence": "\n".join(text_list(fields, "extracted-results")) or None,
        "remediation": text_or_none(info, "remediation"),
        "references": text_list(info, "reference"),
        "cwe": _cwe_ids(info),
    }
    return KeyedRecord(Fields({"url": url}).url("url").origin, record)


def conclude(job: ToolJob, _options: ToolOptions, records: Sequence[RawRecord]) -> ToolOutcome:
    """Summarize a job as incomplete, because nuclei does not report which templates it ran."""
    return ToolOutcome(complete=False, reachable=bool(records), coverage={"url": job_origin(job)})


def _check_id(fields: Fields) -> str:
    parts = [fields.text("template-id", 150), text_or_none(fields, "matcher-name")]
    text = ":".join(part for part in parts if part).lower()
    return _INVALID_ID_CHARS.sub("-", text)[:200].lstrip("._:-")


def _severity(info: Fields) -> str:
    severity = (text_or_none(info, "severity") or "").lower()
    return severity if severity in SEVERITIES else "info"


def _cwe_ids(info: Fields) -> list[str]:
    texts = text_list(nested(info, "classification"), "cwe-id")
    return [text.upper() for text in texts if _CWE.fullmatch(text)]


ADAPTER: Final = Adapter(
    programs=(program("nuclei"),),
    schema={
        "headers": HEADERS,
        "tags": word_list(),
        "exclude_tags": word_list(),
        "severity": word_list(*SEVERITIES),
        "rate": integer(1, 1_000),
        "concurrency": integer(1, 100),
        "request_s": integer(1, 60),
    },
    execution=PerBatch(build_command, job_origin, parse_line, conclude),
    silence_s=180,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)
