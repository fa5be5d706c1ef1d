"""Validation of the arguments of `runlane scan`, which happens before anything is started."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import note
from runlane.cli.reports import infer_format, require_writable
from runlane.core.errors import Invalid
from runlane.reports.formats import ReportFormat
from runlane.tools.addresses import parse_address
from runlane.tools.hosts import format_endpoint
from runlane.tools.portlists import MalformedPorts, format_ports, parse_ports
from runlane.tools.records import RecordSeverity
from runlane.tools.targets import parse_target

ALL_NETWORKS: Final = ("0.0.0.0/0", "::/0")


@dataclass(frozen=True, slots=True)
class ScanRequest:
    targets: Sequence[str]
    """Normalized and unique."""
    allow: tuple[str, ...]
    config: Mapping[str, Mapping[str, str]]
    """Tool options by step ID."""
    reports: Mapping[Path, ReportFormat]
    failing_severities: Sequence[str]

    @property
    def destinations(self) -> list[str]:
        """The hosts that the workspace must be allowed to reach: the targets and any custom DNS resolver."""
        resolver = self.config.get("*", {}).get("resolver")
        return [*self.targets, _split_host(resolver)[0]] if resolver else [*self.targets]


def parse_request(
    targets: Sequence[str],
    *,
    allow: Sequence[str] = (),
    ports: Sequence[str] = (),
    resolver: str | None = None,
    reports: Sequence[Path] = (),
    fail_on: str | None = None,
) -> ScanRequest:
    """Validate the arguments of `runlane scan`. A target like `host:8080` adds 8080 to `ports`.

    Raises:
        CommandError: An argument is invalid.
    """
    endpoints = [_parse_endpoint(text) for text in _split_commas(targets)]
    extra_ports = {port for _, port in endpoints if port is not None}
    config = {}
    if ports or extra_ports:
        config["ports"] = {"ports": format_ports(sorted(extra_ports.union(_parse_ports(ports))))}
    if resolver is not None:
        config["*"] = {"resolver": _parse_resolver(resolver)}
    for path in reports:
        require_writable(path)
    return ScanRequest(
        targets=list(dict.fromkeys(host for host, _ in endpoints)),
        allow=tuple(_parse_network(text) for text in _split_commas(allow)),
        config=config,
        reports={path: infer_format(path) for path in reports},
        failing_severities=() if fail_on is None else _severities_from(fail_on),
    )


def _split_commas(values: Sequence[str]) -> list[str]:
    return [part.strip() for value in values for part in ([value] if "://" in value else value.split(","))]


def _parse_endpoint(text: str) -> tuple[str, int | None]:
    host, port = text, None
    address, _, prefix = text.partition("/")
    if re.fullmatch(r"[\d.]+[-*][-*\d.]*", text):
        raise _usage(f"Address ranges like {text!r} are not supported. Use a CIDR such as 192.0.2.0/28.")
    if prefix.isdigit() and parse_address(address) is None:
        raise _usage(f"Network {text!r} needs an IP address before the slash, as in 192.0.2.0/28.")
    # Anything that could be a mistyped CIDR is validated as one, instead of as a URL with a path.
    if parse_address(address) is None or prefix[:1].isalpha():
        try:
            host, port = _split_host(text)
        except ValueError as error:
            raise _usage(f"Invalid target {text!r}: {error}.") from error
    try:
        value = parse_target("127.0.0.1" if host == "localhost" else host, ALL_NETWORKS).value
    except Invalid as error:
        if error.code == "target.address_refused":
            raise _usage(f"Target {text!r} is in a reserved range that can never be scanned.") from error
        raise _usage(
            error.detail if repr(text) in error.detail else f"Target {text!r}: {error.detail}"
        ) from error
    if host.lower() != text.lower():
        note(f"Scanning the whole host {value}" + (f", including port {port}." if port else "."))
    return value, port


def _split_host(text: str) -> tuple[str, int | None]:
    if not text.isprintable() or "\\" in text:
        raise ValueError("Remove the control characters and backslashes from the target")
    url = urlsplit(text if "://" in text else f"//{text}")
    if "@" in url.netloc:
        raise _usage(f"Remove the user name and password from the target URL for {url.hostname!r}.")
    if url.port == 0:
        raise ValueError("Use a port from 1 to 65535")
    return url.hostname or "", url.port


def _parse_ports(lists: Sequence[str]) -> list[int]:
    text = ",".join(lists) if lists else None
    try:
        return parse_ports(text)
    except MalformedPorts as error:
        raise _usage(f"Invalid --ports {text!r}: {error}.") from error


def _parse_resolver(text: str) -> str:
    with suppress(ValueError):
        host, port = (text, None) if parse_address(text) else _split_host(text)
        if parse_address(host) and "/" not in text:
            return format_endpoint(host, port or 53)
    raise _usage(f"Invalid --resolver {text!r}. Use an IP address, as in 192.0.2.53 or 192.0.2.53:5353.")


def _parse_network(text: str) -> str:
    example = "192.168.1.0/24"
    with suppress(ValueError):
        example = str(ip_network(text, strict=False))
        return str(ip_network(text))
    raise _usage(f"Invalid --allow {text!r}. Use a CIDR without host bits, such as {example}.")


def _severities_from(threshold: str) -> list[str]:
    names = [severity.value for severity in RecordSeverity]
    if threshold.lower() not in names:
        raise _usage(f"Invalid --fail-on {threshold!r}. Use one of: {', '.join(names)}.")
    return names[names.index(threshold.lower()) :]


def _usage(message: str) -> CommandError:
    return CommandError(message, ExitCode.USAGE)
