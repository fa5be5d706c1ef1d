"""The types for the jobs and results of the probes, and the parsing of jobs from JSON.

The dataclasses are not frozen, because they are created for every job and frozen ones take three times as
long to create.
"""

import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Any, Final, cast

from runlane.core.json_values import JsonValue, clean_text
from runlane.scanning.tools.adapters.options import COMMON, BadOption, CommonOptions, read_options
from runlane.scanning.tools.checks import Check, select_checks
from runlane.scanning.tools.exclusions import read_denied
from runlane.scanning.tools.headers import read_headers
from runlane.scanning.tools.intent import Intent
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.paths import PathExclusions, read_excluded_paths
from runlane_sdk._values.json_limits import is_unstorable

MAX_ERROR_LENGTH: Final = 2_000

_ANY_EXPOSURE: Final = Intent()
_MAX_LISTED_NOTES: Final = 6
_MAX_LISTED_SUBJECTS: Final = 3
_TARGET_TEXTS: Final = ("address", "ports", "url", "service", "domain")
_TARGET_LISTS: Final = (
    "products",
    "known_names",
    "unconfirmed",
    "known_findings",
    "known_secrets",
    "zones",
    "ranges",
    "login_headers",
    "login_schemes",
)


class BadInput(ValueError):
    """An error for a scan job whose input is invalid. The job fails without being retried."""


class EgressDenied(BadInput):
    """An error for a host, address or port that the scan job is not allowed to contact."""


class ProbeOutcome(StrEnum):
    """The outcome of a job, as reported by the probe that ran it."""

    COMPLETED = "completed"  # includes empty results
    FAILED = "failed"  # retryable
    FATAL = "fatal"  # not retryable
    SKIPPED = "skipped"  # the host or port is excluded or not allowed


@dataclass(slots=True)
class ProbeResult:
    """The last message that a probe sends for a job, with the job's outcome."""

    outcome: ProbeOutcome = ProbeOutcome.COMPLETED
    error: str | None = None
    complete: bool = True
    """False if the records are partial."""
    reachable: bool = False
    """Whether the target responded. If not, missing records prove nothing."""
    coverage: Mapping[str, object] = field(default_factory=dict)
    """The scope that was scanned. Anything in it without a record is considered absent."""
    reason: JobReason | None = None
    rejected: Mapping[str, int] = field(default_factory=dict)
    """The number of records that were read but not reported, by reason."""

    def as_json(self) -> dict[str, object]:
        """Return this result as JSON data, for the `done` field of the job's last output line."""
        return {
            "outcome": str(self.outcome),
            "error": clean_text(self.error[:MAX_ERROR_LENGTH]) if self.error else None,
            "complete": self.complete,
            "reachable": self.reachable,
            "coverage": dict(self.coverage),
            **({"reason": self.reason.value} if self.reason else {}),
            **({"rejected": dict(self.rejected)} if self.rejected else {}),
        }


@dataclass(slots=True)
class Omissions:
    """The parts of a job that a limit cut off or that failed. They appear in the run's summary.

    An omission does not change `ProbeResult.complete` or `coverage`: the probe decides what is still proven.
    """

    _subjects: dict[str, dict[str, None]] = field(default_factory=dict)
    """The subjects of each note, in the order added."""
    has_failure: bool = False

    def __bool__(self) -> bool:
        return bool(self._subjects)

    def add(self, note: str, *subjects: object) -> None:
        """Record an omission. `note` says in full sentences what is missing and how to get it.

        Equal notes are combined, and list their `subjects`, such as URLs or check IDs.
        """
        self._subjects.setdefault(note, {}).update(dict.fromkeys(map(str, subjects)))

    @contextmanager
    def isolate(self, subject: object) -> Iterator[None]:
        """Record any exception of the block as a failure of `subject`, so that the job can continue."""
        try:
            yield
        except Exception as error:  # noqa: BLE001  # Reported in the run's summary.
            cause = unwrap_error(error)
            note = f"Failed with {type(cause).__name__}: {str(cause)[:100].rstrip('.')}."
            if note not in self._subjects:
                traceback.print_exception(error)
            self.has_failure = True
            self.add(note, subject)

    def annotate(self, result: ProbeResult) -> ProbeResult:
        """Return a job's result with the omissions in its reason and note."""
        if not self._subjects or result.outcome is not ProbeOutcome.COMPLETED:
            return result
        notes = [result.error] if result.error else []
        for note, subjects in list(self._subjects.items())[:_MAX_LISTED_NOTES]:
            listed = ", ".join(subject[:100] for subject in list(subjects)[:_MAX_LISTED_SUBJECTS])
            others = len(subjects) - _MAX_LISTED_SUBJECTS
            notes.append(f"{listed}{f' and {others} more' if others > 0 else ''}: {note}" if listed else note)
        if (others := len(self._subjects) - _MAX_LISTED_NOTES) > 0:
            notes.append(f"There are {others} more omissions.")
        reason = JobReason.INCOMPLETE if result.reason in (None, JobReason.WITHHELD) else result.reason
        return replace(
            result, reason=JobReason.PARTLY_FAILED if self.has_failure else reason, error=" ".join(notes)
        )


def unwrap_error(error: Exception) -> Exception:
    """Return the first error of a task group's `ExceptionGroup`, or any other error itself."""
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error


@dataclass(slots=True)
class ProbeTarget:
    """The host or service to scan. Optional fields are set if earlier steps of the run found them."""

    host: str
    """A domain name or IP address, used for DNS, SNI and the Host header."""
    kind: str
    address: str | None = None
    """The address to connect to. Resolved from `host` if None."""
    port: int | None = None
    ports: str | None = None
    """For a port scan that is split into several jobs, this job's part of the port list."""
    url: str | None = None
    tls: bool | None = None
    service: str | None = None
    """The application protocol inside any TLS layer, such as `http` or `redis`."""
    products: tuple[str, ...] = ()
    """The normalized names of the software that the service is known to run."""
    known_names: tuple[str, ...] = ()
    """For subdomain jobs, the names already in the inventory, which are to be resolved again."""
    unconfirmed: tuple[str, ...] = ()
    """The names that the job is for, if the run has not seen any of them at `address`."""
    is_exact: bool = False
    """For subdomain jobs, whether to resolve only `host`."""
    domain: str | None = None
    """The domain target that the host belongs to. Redirects and pages may lead to other names in it."""
    site_only: bool = False
    """Whether another job runs the service's checks that do not depend on the name."""
    is_unchanged: bool = False
    """Whether the service was checked recently, so that the job only has to repeat its open findings."""
    was_web: bool = False
    """Whether the service has answered HTTP before."""
    known_findings: tuple[str, ...] = ()
    """The tool's open findings as `CHECK` or `CHECK URL`, which are to be checked again."""
    known_secrets: tuple[str, ...] = ()
    """The secrets among those findings as `CHECK DISCRIMINATOR`, which may have moved to any response."""
    zones: tuple[str, ...] = ()
    """For a DNS server, the domain targets that it may serve."""
    ranges: tuple[str, ...] = ()
    """For subdomain jobs, the addresses and CIDRs whose PTR records may name subdomains."""
    login_headers: tuple[str, ...] = ()
    """The names of the `headers` that hold credentials."""
    login_schemes: tuple[str, ...] = ()
    """The URL schemes over which this service may get those headers."""
    intent: Intent = _ANY_EXPOSURE


@dataclass(frozen=True, slots=True)
class ProbeOptions(CommonOptions):
    """A probe job's options. The methods that read `values` raise `BadInput` for an invalid one."""

    timeout_s: float

    def integer(self, name: str, default: int, low: int, high: int) -> int:
        value = self.values.get(name)
        if value is None:
            return default
        if isinstance(value, bool) or not isinstance(value, int) or not low <= value <= high:
            raise BadInput(f"Invalid option '{name}': Use an integer from {low} to {high}.")
        return value

    def text(self, name: str) -> str | None:
        value = self.values.get(name)
        return value if value is None or value == "" else _expect_text(value, f"Option '{name}'")

    def texts(self, name: str) -> tuple[str, ...] | None:
        value = self.values.get(name)
        return None if value is None else _expect_texts(value, f"Option '{name}'")

    def checks(self, tool: str) -> list[Check]:
        with reading("checks"):
            return select_checks(tool, self.values)

    def path_exclusions(self) -> PathExclusions:
        with reading("option 'exclude_paths'"):
            globs = read_excluded_paths(self.values.get("exclude_paths"))
        return PathExclusions(globs, allows_unsafe=self.values.get("unsafe_links") is True)

    def headers(self) -> dict[str, str]:
        """Return the custom HTTP headers to send to the service that the job scans."""
        with reading("option 'headers'"):
            return read_headers(self.values.get("headers"))


@contextmanager
def reading(subject: str) -> Iterator[None]:
    """Turn a `ValueError` about a part of a job's input into `BadInput`."""
    try:
        yield
    except ValueError as error:
        raise BadInput(f"Invalid {subject}: {error}.") from error


@dataclass(slots=True)
class ProbeJob:
    id: str
    target: ProbeTarget
    options: ProbeOptions
    omissions: Omissions = field(default_factory=Omissions)


type Emit = Callable[[Mapping[str, object]], Awaitable[None]]
"""Reports one record, waiting if the reader is slow."""

type RunJob = Callable[[ProbeJob, Emit], Awaitable[ProbeResult]]
"""Runs one job. `BadInput` is a permanent failure; any other exception is retryable."""


def parse_job(job_id: str, line: Mapping[str, JsonValue], default_timeout_s: float) -> ProbeJob:
    """Parse one line of a probe's input, a JSON object that describes one job.

    Raises:
        BadInput: A field is missing or invalid, or the policy forbids the DNS server in `resolver`.
    """
    target, options = line.get("target"), line.get("options", {})
    if not isinstance(target, dict) or not isinstance(options, dict):
        raise BadInput("The job's `target` and `options` fields must be JSON objects.")
    if "only" in target:  # A scan by change repeats only the checks of a service's open findings.
        options = {**options, "only": target["only"]}
    return ProbeJob(job_id, _parse_target(target), _parse_options(options, target, default_timeout_s))


def _parse_rate(target: Mapping[str, JsonValue]) -> int | None:
    rate = target.get("rate_per_s")
    if rate is not None and (isinstance(rate, bool) or not isinstance(rate, int) or rate < 1):
        raise BadInput(f"target.rate_per_s must be a positive integer, not {rate!r:.100}.")
    return rate


def _parse_target(raw: Mapping[str, JsonValue]) -> ProbeTarget:
    port, tls = raw.get("port"), raw.get("tls")
    if port is not None and (isinstance(port, bool) or not isinstance(port, int) or not 1 <= port <= 65_535):
        raise BadInput(f"target.port must be an integer from 1 to 65535, not {port!r:.100}.")
    if tls is not None and not isinstance(tls, bool):
        raise BadInput(f"target.tls must be true, false or null, not {tls!r:.100}.")
    optional: dict[str, Any] = {
        name: (_expect_text if name in _TARGET_TEXTS else _expect_texts)(value, f"target.{name}")
        for name, value in raw.items()
        if name in _TARGET_LISTS or (name in _TARGET_TEXTS and value is not None)
    }
    optional |= {name: raw.get(name) is True for name in ("is_exact", "site_only", "was_web")}
    if "intent" in raw:
        optional["intent"] = _parse_intent(raw["intent"])
    host, kind = (
        _expect_text(raw.get("host"), "target.host"),
        _expect_text(raw.get("kind", "host"), "target.kind"),
    )
    return ProbeTarget(host, kind, port=port, tls=tls, is_unchanged="only" in raw, **optional)


def _parse_intent(raw: JsonValue) -> Intent:
    match raw:
        case {"public_paths": list(paths), "login_port": int() | None as port}:
            lists = [_expect_texts(each, "target.intent.public_paths") for each in paths]
            return Intent(public_paths=lists, login_port=port)
    raise BadInput(f"target.intent must have `public_paths` and `login_port`, not {raw!r:.100}.")


def _parse_options(
    raw: Mapping[str, JsonValue], target: Mapping[str, JsonValue], default_timeout_s: float
) -> ProbeOptions:
    with reading("option 'deny'"):
        deny = [*read_denied(raw.get("deny")), *read_denied(target.get("deny"))]
    try:
        common = read_options({}, {name: raw.get(name) for name in COMMON} | {"deny": deny})
    except BadOption as error:
        raise BadInput(str(error)) from error
    policy = {name: getattr(common, name) for name in ("allow", "deny", "resolver", "is_bound")}
    timeout_s = float(cast("float | None", raw.get("timeout_s")) or default_timeout_s)
    return ProbeOptions(timeout_s, values=raw, rate_per_s=_parse_rate(target), **policy)


def _expect_texts(value: object, name: str) -> tuple[str, ...]:
    if not isinstance(value, list):
        raise BadInput(f"{name} must be a list of strings, not {value!r:.100}.")
    return tuple(_expect_text(item, f"Each of {name}") for item in value) if value else ()


def _expect_text(value: object, name: str) -> str:
    if not isinstance(value, str) or not value or is_unstorable(value):
        raise BadInput(f"{name} must be a non-empty string without NUL characters or invalid Unicode.")
    return value
