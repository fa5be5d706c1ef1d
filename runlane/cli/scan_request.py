"""Validation of the arguments of `runlane scan`, which happens before anything is started."""

import json
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from runlane.cli.check_files import read_checks
from runlane.cli.client import Json
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.options import DEFAULT_DEFINITION, parse_options, read_definition
from runlane.cli.output import note
from runlane.cli.reports import infer_format, require_writable
from runlane.core.addresses import parse_address
from runlane.core.csv_tables import MalformedTable
from runlane.core.errors import Invalid
from runlane.core.hosts import MAX_NETWORK_ADDRESSES, format_endpoint
from runlane.core.severities import RecordSeverity
from runlane.core.text_files import WINDOWS_WESTERN, decode_text
from runlane.registry.definitions.builtin import BUILTIN
from runlane.reports.baseline import Baseline
from runlane.reports.formats import ReportFormat
from runlane.scanning.tools.exclusions import infer_exclusion
from runlane.scanning.tools.portlists import MalformedPorts, format_ports, parse_ports
from runlane.scanning.tools.targets import MAX_RUN_ADDRESSES, parse_target, read_target_column
from runlane.scanning.tools.urls import DEFAULT_PORTS, MalformedUrl, parse_url

ALL_NETWORKS: Final = ("0.0.0.0/0", "::/0")
MAX_LIST_BYTES: Final = 4 * 1024 * 1024

_LIST_SUFFIXES: Final = (".txt", ".csv", ".lst", ".list")
"""None of these is a top-level domain, so such a name is a file even if it does not exist."""


@dataclass(frozen=True, slots=True)
class ScanRequest:
    targets: Sequence[str]
    """Normalized and unique."""
    allow: tuple[str, ...]
    definition: object
    config: Mapping[str, Mapping[str, object]]
    """Tool options by step ID."""
    scope: Json
    """Existing targets and hosts to scan besides `targets`."""
    limits: Json
    """The fields such as `exclude` and `changed` of the request that starts the run."""
    reports: Mapping[Path, ReportFormat]
    fail_on: Sequence[str]  # Severities, `exploited` and `possible`.
    baseline: Baseline | None
    """If set, `fail_on` applies only to the findings that it lacks."""
    allow_incomplete: bool

    @property
    def destinations(self) -> list[str]:
        """The hosts that the workspace must be allowed to reach: the targets and any custom DNS resolver."""
        resolver = self.config.get("*", {}).get("resolver")
        return [*self.targets, _split_host(str(resolver))[0]] if resolver else [*self.targets]


class _Endpoint(NamedTuple):
    target: str
    port: int | None = None
    start_url: str | None = None
    plain_origin: str | None = None
    """The site's root if the user wrote `http://`, which allows credentials without TLS."""


def parse_request(  # One argument per option of the command.
    targets: Sequence[str],
    *,
    scope: Json | None = None,
    allow: Sequence[str] = (),
    ports: Sequence[str] = (),
    resolver: str | None = None,
    exact: bool = False,
    rotation: Json | None = None,
    exclude: Sequence[str] = (),
    rate_per_s: int | None = None,
    definition: str = DEFAULT_DEFINITION,
    no_external: bool = False,
    templates: Sequence[Path] = (),
    options: Sequence[str] = (),
    default_logins: bool = False,
    intrusive: bool = False,
    checks: Sequence[Path] = (),
    authorities: Sequence[Path] = (),
    reports: Sequence[Path] = (),
    fail_on: str | None = None,
    baseline: Path | None = None,
    allow_incomplete: bool = False,
) -> ScanRequest:
    """Validate the arguments of `runlane scan`. A target like `host:8080` adds 8080 to `ports`.

    An entry of `targets` or `exclude` may name a file that lists entries, or be `-` for standard input.

    Raises:
        CommandError: An argument is invalid.
    """
    if not (targets or scope):
        raise _usage("Name a TARGET, or select hosts with --target, --host, --tag or --project.")
    endpoints = [each for parts in _parse_lists(targets, _parse_target) for each in parts]
    config = parse_options(list(options))
    shared: dict[str, object] = {}
    extra_ports = {each.port for each in endpoints if each.port}
    if documents := read_checks(checks):
        shared["checks"] = documents
        if not ports and not any("ports" in values for values in config.values()):
            extra_ports.update(port for each in documents for port in each.get("ports", ()))
    if ports or extra_ports - set(DEFAULT_PORTS.values()):
        if any("ports" in values for values in config.values()):
            raise _usage("The ports from --set conflict with --ports or a target's port. Use only --ports.")
        step = "ports" if definition in BUILTIN else "*"
        config.setdefault(step, {})["ports"] = format_ports(sorted(extra_ports.union(_parse_ports(ports))))
        if ports and definition in BUILTIN:
            config.setdefault("udp_checks", {})["ports"] = config[step]["ports"]
    if resolver is not None:
        shared["resolver"] = _parse_resolver(resolver)
    if start_urls := sorted({each.start_url for each in endpoints if each.start_url}):
        shared["start_urls"] = start_urls
    if authorities:
        shared["authorities"] = read_authority_files(authorities)
    if default_logins:
        shared["default_logins"] = True
    if intrusive:
        shared["intrusive"] = True
    if no_external and (templates or definition != DEFAULT_DEFINITION):
        raise _usage("--no-external conflicts with --definition and --nuclei-templates. Remove one.")
    if templates:
        shared["templates"] = [text for path in templates for text in _read_templates(path)]
    if shared:
        config.setdefault("*", {}).update(shared)
    if any(each.port or each.start_url for each in endpoints):
        note("A URL or HOST:PORT selects the whole host. To narrow the run, use --ports and --exact.")
    for path in reports:
        require_writable(path)
        if baseline and path.resolve() == baseline.resolve():
            raise _usage(
                f"--report would replace the baseline {path}, even after a failure. Use another file."
            )
    if baseline and fail_on is None:
        fail_on = RecordSeverity.LOW
    urls = sorted({each.plain_origin for each in endpoints if each.plain_origin})
    return ScanRequest(
        targets=list(dict.fromkeys(each.target for each in endpoints)),
        allow=tuple(_parse_network(text) for text in _split_commas(allow)),
        definition="builtin_only" if no_external else read_definition(definition),
        config=config,
        scope=scope or {},
        limits={"exclude": _parse_lists(exclude, _parse_exclusion), "rate_per_s": rate_per_s, "exact": exact}
        | ({"urls": urls} if urls else {})
        | (rotation or {}),
        reports={path: infer_format(path) for path in reports},
        fail_on=() if fail_on is None else _parse_fail_on(fail_on),
        baseline=_read_baseline(baseline) if baseline else None,
        allow_incomplete=allow_incomplete,
    )


def _read_baseline(path: Path) -> Baseline:
    remedy = "Record one with `runlane scan TARGET --report FILE.json`."
    try:
        return Baseline(json.loads(path.read_bytes()))
    except OSError as error:
        raise _usage(f"Cannot read the baseline {path}: {error.strerror}. {remedy}") from error
    except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise _usage(f"The baseline {path} is not a JSON report. {remedy}") from error


def _read_templates(path: Path) -> list[str]:
    from runlane.scanning.tools.adapters.nuclei_templates import read_template  # Importing pydantic is slow.

    texts = []
    for file in sorted(path.rglob("*.y*ml")) if path.is_dir() else [path]:
        try:
            texts.append(read_template(file.read_text()).text)
        except (OSError, ValueError) as error:
            raise _usage(f"Cannot use the nuclei template {file}: {error}") from error
    if not texts:
        raise _usage(f"The folder {path} has no .yaml file. Name a folder of nuclei templates.")
    return texts


def read_authority_files(paths: Sequence[Path]) -> str:
    """Join the PEM files of `--trust-ca`, or raise `CommandError`."""
    from runlane.scanning.tools.authorities import validate_authorities  # Importing pydantic is slow.

    pem = ""
    for path in paths:
        try:
            pem = validate_authorities(f"{pem}{validate_authorities(path.read_text())}\n")
        except (OSError, ValueError) as error:
            raise _usage(f"Cannot use --trust-ca {path}: {error}.") from error
    return pem


def _split_commas(values: Sequence[str]) -> list[str]:
    return [part.strip() for value in values for part in ([value] if "://" in value else value.split(","))]


def _parse_lists[T](values: Sequence[str], parse: Callable[[str], T]) -> list[T]:
    parsed: list[T] = []
    for value in values:
        is_list_name = value.lower().endswith(_LIST_SUFFIXES) and not re.match(r"\w[\w-]*[.:][^/]*/", value)
        if not (value == "-" or value.startswith(("@", "/", "./")) or is_list_name or os.path.isfile(value)):
            parsed += map(parse, _split_commas([value]))
            continue
        if not (is_list_name or value.startswith(("@", "/", "./"))) and _is_entry(value, parse):
            raise _usage(
                f"{value!r} is both a host and a file in this folder. Write @{value} for the file. "
                "For the host, rename the file or run the command in another folder."
            )
        name = "standard input" if value == "-" else value.removeprefix("@")
        before = len(parsed)
        for number, entries in _split_list(_read_list(value, name), name):
            try:
                parsed += map(parse, entries)
            except CommandError as error:
                raise _usage(f"Line {number} of {name}: {error.message}") from error
        if len(parsed) == before:
            raise _usage(f"There are no entries in {name}. Write one per line.")
        note(f"Entries read from {name}: {len(parsed) - before}.")
    return parsed


def _is_entry(text: str, parse: Callable[[str], object]) -> bool:
    """Return whether an argument is valid without its file. Any word but `localhost` is a file's name."""
    with suppress(CommandError):
        return bool(re.match(r"[^/]*[.:]|localhost\b", text) and list(map(parse, _split_commas([text]))))
    return False


def _split_list(text: str, name: str) -> Iterator[tuple[int, list[str]]]:
    """Yield the number and the entries of each line of a list, or of each row of a table's target column."""
    try:
        table = read_target_column(text)
    except MalformedTable as error:
        raise _usage(f"Line {error.line} of {name}: {error}") from error
    for number, line in enumerate(text.splitlines(), 1) if table is None else table:
        entries = (each.strip('";') for each in _split_commas(line.partition("#")[0].split()))
        yield number, list(filter(None, entries))


def _read_list(value: str, name: str) -> str:
    try:
        with nullcontext(sys.stdin.buffer) if value == "-" else Path(name).open("rb") as file:
            data = file.read(MAX_LIST_BYTES + 1)
        if len(data) > MAX_LIST_BYTES:
            raise _usage(f"Cannot read {name}: it has more than {MAX_LIST_BYTES} bytes. Split it up.")
        return decode_text(data, legacy=WINDOWS_WESTERN, errors="strict")
    except OSError as error:
        raise _usage(f"Cannot read {name}: {error.strerror}. Check the path.") from error
    except UnicodeDecodeError as error:
        raise _usage(f"Cannot read {name}: it is not text. Save it as UTF-8.") from error


def _parse_exclusion(text: str) -> str:
    try:
        return infer_exclusion(text).text
    except Invalid as error:
        forms = "The forms are HOST, *.DOMAIN, ADDRESS, CIDR and :PORT."
        raise _usage(f"Invalid --exclude {text!r}: {error.detail} {forms}") from error


def _parse_target(text: str) -> list[_Endpoint]:
    """Parse one target, and split it if it is a network that is too large to be a single target."""
    try:
        network = ip_network(text)
    except ValueError:
        return [_parse_endpoint(text)]
    if network.num_addresses <= MAX_NETWORK_ADDRESSES:
        return [_parse_endpoint(text)]
    if network.num_addresses > MAX_RUN_ADDRESSES:
        raise _usage(f"Network {network} has more than {MAX_RUN_ADDRESSES} addresses. Scan it in parts.")
    extra_bits = network.num_addresses.bit_length() - MAX_NETWORK_ADDRESSES.bit_length()
    return [_parse_endpoint(str(subnet)) for subnet in network.subnets(extra_bits)]


def _parse_endpoint(text: str) -> _Endpoint:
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
    if host == text:
        return _Endpoint(value)
    parts = urlsplit(text if "://" in text else f"//{text}")
    port = port or DEFAULT_PORTS.get(parts.scheme)
    plain_origin = f"http://{format_endpoint(value, port)}/" if parts.scheme == "http" else None
    if parts.scheme not in ("", *DEFAULT_PORTS) or (parts.path in ("", "/") and not parts.query):
        return _Endpoint(value, port, plain_origin=plain_origin)
    parts = parts._replace(scheme=parts.scheme or "https", netloc=format_endpoint(value, port or 443))
    try:
        return _Endpoint(value, port, str(parse_url(parts.geturl())), plain_origin)
    except MalformedUrl as error:
        raise _usage(f"Invalid target {text!r}: {error}") from error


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


def _parse_fail_on(text: str) -> list[str]:
    names = [severity.value for severity in RecordSeverity]
    words = {word.strip() for word in text.lower().split(",")}
    if words == {"possible"} or not words <= {*names, "exploited", "possible"}:
        raise _usage(
            f"Invalid --fail-on {text!r}. Use one or more of: {', '.join(names)}, exploited. "
            "Add ',possible' to include possible findings."
        )
    lowest = min(map(names.index, words.intersection(names)), default=len(names))
    return [*names[lowest:], *sorted(words.difference(names))]


def _usage(message: str) -> CommandError:
    return CommandError(message, ExitCode.USAGE)
