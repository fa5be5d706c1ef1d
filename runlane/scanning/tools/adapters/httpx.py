"""Adapter for httpx, which probes many web services in one process.

Source: httpx 1.9, `runner/types.go`.
"""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from runlane.scanning.tools import WEBSITE, Category, FanOut, Tool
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
    require_port,
)
from runlane.scanning.tools.adapters.options import HEADER_OPTIONS, ToolOptions, integer
from runlane.scanning.tools.adapters.projectdiscovery import (
    GO_ADDRESS_SPACE,
    header_files,
    integer_or_none,
    nested,
    program,
    proxy_arguments,
    read_object,
    resolver_arguments,
    text_list,
    text_or_none,
)
from runlane.scanning.tools.products import is_known_product, normalize_product
from runlane.scanning.tools.records import Fields

_DURATION: Final = re.compile(r"(?:(\d+)m)?(?:([\d.]+)(s|ms|µs|us|ns))?")
_UNIT_MS: Final[Mapping[str, float]] = {"s": 1e3, "ms": 1.0, "µs": 1e-3, "us": 1e-3, "ns": 1e-6}
_MAX_HEADERS: Final = 100


def _input_line(job: ToolJob) -> str:
    authority = f"{job.url_host}:{require_port(job)}"
    if job.tls is None:
        return authority
    return f"{'https' if job.tls else 'http'}://{authority}"


def build_command(jobs: Sequence[ToolJob], options: ToolOptions, context: ToolContext) -> Command:
    """Build the httpx command, with one service per line on standard input."""
    config_args, files = header_files(options, context)
    argv = (
        *("httpx", "-json", "-silent", "-no-color", "-disable-update-check"),
        *("-status-code", "-title", "-web-server", "-content-type", "-content-length", "-tech-detect"),
        *("-response-time", "-hash", "sha256", "-include-response-header", "-tls-grab", "-omit-body"),
        *("-threads", str(options.integer("threads", 25))),
        *("-rate-limit", str(options.rate("rate", 150))),
        *("-timeout", str(options.integer("request_s", 10))),
        *config_args,
        *("-retries", "1", "-no-fallback-scheme"),
        *proxy_arguments(context),
        *resolver_arguments(context),
    )
    return Command(argv, "".join(f"{_input_line(job)}\n" for job in jobs).encode(), files=files)


def parse_line(line: bytes) -> KeyedRecord | None:
    """Parse one line of httpx output, or return None if it reports a failed request."""
    fields = read_object(line)
    record = read_response(fields)
    return None if record is None else KeyedRecord(fields.text("input", 4_096), record)


def read_response(fields: Fields) -> RawRecord | None:
    """Convert an httpx result to an HTTP record, or return None if the request failed."""
    if fields.values.get("failed") is True:
        return None
    # Older versions write field names with hyphens.
    fields = Fields({name.replace("-", "_"): value for name, value in fields.values.items()})
    technologies = text_list(fields, "tech") or text_list(fields, "technologies")
    url = fields.url("url")
    length = integer_or_none(fields, "content_length")
    return {
        "url": str(url),
        "status": fields.integer("status_code", 100, 999),
        "title": text_or_none(fields, "title"),
        "server": text_or_none(fields, "webserver"),
        "content_type": text_or_none(fields, "content_type"),
        "content_length": length if length is not None and length >= 0 else None,
        "headers": _headers(fields),
        "final_url": text_or_none(fields, "final_url"),
        "technologies": [_technology(text) for text in technologies] + _hints(fields, technologies),
        "body_sha256": text_or_none(nested(fields, "hash"), "body_sha256"),
        "tls": _tls(fields),
        "response_ms": _milliseconds(text_or_none(fields, "time") or ""),
    }


def conclude(job: ToolJob, _options: ToolOptions, _records: Sequence[RawRecord]) -> ToolOutcome:
    """Return a job's outcome after httpx has exited. The job succeeds even if nothing serves HTTP."""
    return ToolOutcome(complete=True, reachable=True, coverage={"host": job.host, "port": require_port(job)})


def _headers(fields: Fields) -> dict[str, str]:
    headers = nested(fields, "header").values
    # httpx writes hyphens as underscores.
    texts = {name.lower().replace("_", "-"): _joined(value) for name, value in headers.items()}
    return dict(list(texts.items())[:_MAX_HEADERS])


def _joined(value: object) -> str:
    return ", ".join(str(item) for item in value) if isinstance(value, list) else str(value)


def _technology(text: str) -> dict[str, object]:
    name, _, version = text.partition(":")
    return {"name": name[:100], "version": version[:100] or None}


def _hints(fields: Fields, technologies: Sequence[str]) -> list[dict[str, object]]:
    """Return the well-known products in `cpe`. httpx guesses them, so they get no version."""
    entries = fields.values.get("cpe")
    products = (
        [entry.get("product") for entry in entries if isinstance(entry, dict)]
        if isinstance(entries, list)
        else []
    )
    names = {normalize_product(str(product).replace("_", " ")) for product in products}
    names -= {normalize_product(text.partition(":")[0]) for text in technologies}
    return [{"name": name, "version": None} for name in sorted(names) if is_known_product(name)]


def _tls(fields: Fields) -> dict[str, object] | None:
    if not isinstance(fields.values.get("tls"), dict):
        return None
    tls = nested(fields, "tls")
    return {
        "version": text_or_none(tls, "tls_version"),
        "cipher": text_or_none(tls, "cipher"),
        "subject_cn": text_or_none(tls, "subject_cn"),
        "issuer_cn": text_or_none(tls, "issuer_cn"),
        "san": text_list(tls, "subject_an"),
        "not_before": text_or_none(tls, "not_before"),
        "not_after": text_or_none(tls, "not_after"),
        "serial": text_or_none(tls, "serial"),
        "sha256": text_or_none(nested(tls, "fingerprint_hash"), "sha256"),
        "self_signed": tls.values.get("self_signed") is True,
        "expired": tls.values.get("expired") is True,
    }


def _milliseconds(text: str) -> int | None:
    match = _DURATION.fullmatch(text)
    if match is None or not text:
        return None
    minutes, number, unit = match.groups()
    try:
        total = int(minutes or 0) * 60_000 + float(number or 0) * _UNIT_MS.get(unit or "s", 0.0)
    except ValueError:
        return None
    return round(total) if total < 2**31 else None


ADAPTER: Final = Adapter(
    programs=(program("httpx", "1.9.0"),),
    schema={
        **HEADER_OPTIONS,
        "threads": integer(1, 500),
        "rate": integer(1, 10_000),
        "request_s": integer(1, 60),
    },
    execution=PerBatch(build_command, _input_line, partial(LineReader, parse_line, conclude)),
    needs_proxy=True,
    needs_home=True,
    address_space_bytes=GO_ADDRESS_SPACE,
)

TOOL: Final = Tool(
    "httpx",
    Category.HTTP_PROBE,
    FanOut.SERVICES,
    ADAPTER,
    lab=WEBSITE,
    timeout_s=60,
    parallelism=10,
    large_max_batch=50,
    min_batch=25,
)
