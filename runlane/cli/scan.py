"""Follow one run from start to report, on a running installation or on a temporary local one."""

import asyncio
import fcntl
import json
import os
import re
import shlex
import sys
import textwrap
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from ipaddress import IPv4Network, collapse_addresses, ip_network
from itertools import batched
from pathlib import Path
from typing import Final, TextIO
from uuid import UUID

from runlane.cli.client import (
    PROFILE_FILE,
    ApiClient,
    ClientProfile,
    Json,
    as_object,
    get_field,
    load_profile,
    read_profile,
)
from runlane.cli.errors import Cause, CommandError, ExitCode
from runlane.cli.feed_choice import ask_before_scan
from runlane.cli.interrupts import until_interrupted
from runlane.cli.options import scope_query
from runlane.cli.output import escape_controls, note, print_json
from runlane.cli.reports import (
    MAX_ROWS,
    REPORT_TIMEOUT_S,
    download_report,
    list_causes,
    print_report,
    write_report,
)
from runlane.cli.scan_request import ALL_NETWORKS, ScanRequest
from runlane.cli.watch import POLL_S, grow_poll_delays, open_view, poll_run
from runlane.core.addresses import Network, is_network_allowed
from runlane.local.embedded.state import StackState, prepare_folder
from runlane.local.embedded.urls import running_environment
from runlane.registry.lifecycle.states import OUT_OF_SCOPE, RATE_UNSUPPORTED, RUNS, JobStatus, RunStatus
from runlane.reports.baseline import Baseline, is_possible
from runlane.reports.formats import ReportFormat
from runlane.scanning.tools.outcomes import JobReason
from runlane.telemetry.logs import configure

_WORKER_WAIT_S: Final = 60
_TARGETS_PER_LOOKUP: Final = 100


@dataclass(frozen=True, slots=True)
class _ScanResult:
    run: Json
    totals: Json
    reports: dict[ReportFormat, bytes | CommandError]


def run_scan(request: ScanRequest, state_dir: Path, *, as_json: bool) -> ExitCode:
    """Start a run, print its results and write its report files. SIGINT and SIGTERM cancel the run.

    The verdict does not depend on a report. A missing report file changes only the exit code `OK`.

    Raises:
        CommandError: The run could not be started or was interrupted.
    """
    if not _is_remote() and _running_profile(state_dir):
        ask_before_scan(state_dir)
    result = asyncio.run(until_interrupted(_scan(request, state_dir)))
    if result is None:
        raise CommandError("The run was interrupted.", ExitCode.INTERRUPTED)
    errors = _write_reports(request, result)  # First, because a closed pipe must not lose the files.
    if isinstance(body := result.reports[ReportFormat.JSON], bytes):
        report = as_object(json.loads(body))
    else:
        summary = get_field(result.run, "summary", Json)
        warnings = [*list_causes(result.run), summary["warning"], f"Only totals are shown. {body.message}"]
        report = {"run": result.run, "summary": summary, "warnings": list(filter(None, warnings))}
    if as_json:
        print_json(report | {"totals": result.totals})
        for warning in get_field(report, "warnings", list[str]):
            note(f"warning: {warning}")
    else:
        print_report(report, result.totals, suggests_report=not request.reports)
    sys.stdout.flush()
    if networks := _missing_networks(_refused_addresses(report), request.allow):
        note(f"To include the private addresses, run: {_allow_command(networks)}")
    if written := [str(path) for path in request.reports if path not in errors]:
        note(f"Wrote {', '.join(written)}.")
    for error in errors.values():
        note(f"error: {error.message}")
    totals = result.totals
    if request.baseline:
        totals = totals | {"findings": _count_new(request.baseline, report, request.fail_on)}
    code = exit_code(result.run, totals, request.fail_on, allow_incomplete=request.allow_incomplete)
    if request.baseline and "findings" not in report and code is ExitCode.OK:
        note("--fail-on-new cannot tell without the run's report. Scan fewer hosts at once.")
        return ExitCode.RUN_FAILED
    if errors and code is ExitCode.OK:
        note("The run passed. The command fails only because a report is missing.")
        return next(iter(errors.values())).exit_code
    return code


def _count_new(baseline: Baseline, report: Json, fail_on: Sequence[str]) -> list[Json]:
    """Print the new findings that `fail_on` selects, and return them in the shape of a run's totals."""
    findings = get_field(report, "findings", list[Json]) if "findings" in report else []
    new = [each for each in baseline.list_new(findings) if _is_selected(each, fail_on)]
    shown = [each for each in new if "possible" in fail_on or not is_possible(each)]
    if findings:
        note(f"New since the baseline, and selected by --fail-on: {len(shown)} of {len(findings)} findings.")
    for each in shown[:MAX_ROWS]:
        doubt = " (possible)" if is_possible(each) else ""
        note(escape_controls(f"  {each['severity']}: {each['name']}{doubt} at {each['location']}"))
    if hidden := shown[MAX_ROWS:]:
        note(f"  and {len(hidden)} more")
    return [{**each, "is_possible": is_possible(each), "count": 1} for each in new]


def _is_selected(finding: Mapping[str, object], fail_on: Sequence[str]) -> bool:
    return finding["severity"] in fail_on or ("exploited" in fail_on and bool(finding["is_exploited"]))


def _write_reports(request: ScanRequest, result: _ScanResult) -> dict[Path, CommandError]:
    """Write the report files, and return the errors of those that were not written."""
    errors = {}
    for path, report_format in request.reports.items():
        if isinstance(body := result.reports[report_format], CommandError):
            errors[path] = CommandError(f"Cannot write {path}. {body.message}", body.exit_code)
            continue
        try:
            write_report(path, body)
        except CommandError as error:
            errors[path] = error
    return errors


def exit_code(run: Json, totals: Json, fail_on: Sequence[str], *, allow_incomplete: bool = False) -> ExitCode:
    """Return the exit code of `runlane scan` for a finished run and its totals.

    The first code that applies is returned:

    - `RUN_CANCELLED`: The run was cancelled.
    - `CHECK_FAILED`: A finding matches `fail_on`.
    - `RUN_FAILED`: The run's summary has a warning, for example because the run failed or reached no host.
    - `RUN_FAILED`: A failed job, a tool that cannot keep to the rate limit, a slow site, a lost result or
      a finding that was not rechecked may hide a match for `fail_on`, and `allow_incomplete` is false.
    - `RUN_FAILED`: `fail_on` has `exploited`, but no data says what is exploited.
    - `OK`: None of the above applies.
    """
    if run["status"] == RunStatus.CANCELLED:
        return ExitCode.RUN_CANCELLED
    matches = ignored = 0
    for group in get_field(totals, "findings", list[Json]):
        if _is_selected(group, fail_on):
            if group["is_possible"] and "possible" not in fail_on:
                ignored += get_field(group, "count", int)
            else:
                matches += get_field(group, "count", int)
    if ignored:
        note(f"Possible findings that --fail-on ignores: {ignored}. Add ',possible' to count them.")
    if matches:
        note(f"Findings that match --fail-on ({', '.join(fail_on)}): {matches}.")
        return ExitCode.CHECK_FAILED
    if get_field(run, "summary", Json)["warning"]:
        return ExitCode.RUN_FAILED
    if fail_on and not allow_incomplete and (doubts := _list_doubts(run, totals, fail_on)):
        note(f"--fail-on cannot tell. {' '.join(doubts)} To accept that, add --allow-incomplete.")
        return ExitCode.RUN_FAILED
    if "exploited" in fail_on and not totals["has_exploitation_data"]:
        note("--fail-on exploited cannot be checked without KEV. Load it with `runlane advisory sync`.")
        return ExitCode.RUN_FAILED
    return ExitCode.OK


def _list_doubts(run: Json, totals: Json, fail_on: Sequence[str]) -> list[str]:
    """Return the reasons why a run may have missed a finding that matches `fail_on`."""
    gaps = get_field(get_field(run, "summary", Json), "gaps", list[Json])
    failed = sum(
        get_field(gap, "jobs", int) or 1  # A cancelled step may have no jobs.
        for gap in gaps
        if gap["status"] in (JobStatus.FAILED, JobStatus.CANCELLED)
        or gap["reason"] in (JobReason.PARTLY_FAILED, RATE_UNSUPPORTED)
    )
    slow = sum(get_field(gap, "jobs", int) for gap in gaps if gap["reason"] == JobReason.TOO_SLOW)
    unchecked = sum(
        count
        for severity, count in get_field(totals, "not_rechecked", dict[str, int]).items()
        if severity in fail_on or "exploited" in fail_on
    )
    counts = {
        "Jobs that failed or did not run": failed,
        "Jobs whose site was too slow to check": slow,
        "Results that could not be read or stored": get_field(run, "summary", Json).get("unreadable_records"),
        "Earlier findings not rechecked": unchecked,
    }
    return [f"{label}: {count}." for label, count in counts.items() if count]


async def _scan(request: ScanRequest, state_dir: Path) -> _ScanResult:
    async with _open_installation(request, state_dir) as profile:
        with ApiClient(profile) as client:
            client.get("/v1/findings", {"limit": 1})  # Do not scan with a key that cannot read the results.
            await asyncio.to_thread(_ensure_targets, client, request)
            if not _is_remote():
                await _wait_for_worker(client)
            known = scope_query(request.scope)
            names = [*request.targets, *(entry for entries in known.values() for entry in entries)]
            body: Json = {
                "definition": request.definition,
                "name": textwrap.shorten(f"Scan of {', '.join(names)}", 100, placeholder=" …"),
                "scope": request.scope | {"targets": [*request.targets, *known.get("target", ())]},
                "config": request.config,
                **request.limits,
            }
            # This call blocks, so that an interrupt cannot arrive before the ID to cancel is known.
            run_id = str(client.post("/v1/runs", body, idempotent=True)["run_id"])
            run = await _watch(client, run_id)
            return await asyncio.to_thread(_read_result, client, run, request)


async def _wait_for_worker(client: ApiClient) -> None:
    """Wait for the scan worker that a local installation starts when it gets its first target.

    A run that starts earlier cannot know which programs are missing, and would keep their steps.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(_WORKER_WAIT_S):
            while True:
                workers = await asyncio.to_thread(lambda: list(client.items("/v1/workers", {})))
                if any(each["status"] == "online" for each in workers):
                    return
                await asyncio.sleep(POLL_S)


def _read_result(client: ApiClient, run: Json, request: ScanRequest) -> _ScanResult:
    totals = client.request("GET", f"/v1/runs/{run['id']}/totals", timeout=REPORT_TIMEOUT_S)
    result = _ScanResult(run, totals, {})
    for each in {ReportFormat.JSON, *request.reports.values()}:
        try:
            result.reports[each] = download_report(client, {"run": str(run["id"])}, each)
        except CommandError as error:
            result.reports[each] = error
    return result


async def _watch(client: ApiClient, run_id: str) -> Json:
    delays = grow_poll_delays()
    try:
        with open_view(is_json=False) as show:
            run = await asyncio.to_thread(client.get, f"/v1/runs/{run_id}")
            while True:
                show(run)
                if run["status"] in RUNS.terminal:
                    return run
                run = await asyncio.to_thread(poll_run, client, run_id, next(delays))
    except BaseException:
        # Runs are durable, so this one would otherwise resume when the installation next starts.
        try:
            client.post(f"/v1/runs/{run_id}/cancel", {"reason": "The scan command was interrupted."})
            note(f"Cancelled run {run_id}.")
        except CommandError as error:
            note(f"warning: Run {run_id} was not cancelled. {error.message}")
        raise


def _ensure_targets(client: ApiClient, request: ScanRequest) -> None:
    """Create the targets that no network has yet. If all exist, the key needs no permission to write."""
    values, known = list(request.targets), set[object]()
    for batch in batched(values, _TARGETS_PER_LOOKUP, strict=False):
        rows = client.items("/v1/targets", {"value": list(batch)})
        known.update(row["value"] for row in rows)
    try:
        list(client.add_targets([value for value in values if value not in known]))
    except CommandError as error:
        if error.cause.code != "target.address_refused":
            raise
        networks = _missing_networks(request.destinations, () if _is_remote() else request.allow)
        raise _not_allowed(networks) from error


def _is_remote() -> bool:
    return any(os.environ.get(name) for name in ("RUNLANE_API_URL", "RUNLANE_PROFILE"))


@asynccontextmanager
async def _open_installation(request: ScanRequest, state_dir: Path) -> AsyncIterator[ClientProfile]:
    if _is_remote():
        if request.allow:
            note(
                "warning: --allow is ignored when you use a remote Runlane server. "
                "Allow the network on that server with `runlane admin workspace update`."
            )
        yield load_profile()
        return
    # An existing installation may have allowed the addresses earlier, which only its API can tell.
    if read_profile(state_dir / PROFILE_FILE) is None and (
        networks := _missing_networks(request.destinations, request.allow)
    ):
        raise _not_allowed(networks)
    configure("console", "warning")
    with (prepare_folder(state_dir) / "scan.lock").open("w") as lock:
        # A run that starts the installation also stops it, so other runs must not share it.
        await _acquire(lock)
        if profile := _running_profile(state_dir):
            lock.close()
            if request.allow:
                await _allow(state_dir, UUID(profile.workspace_id), request.allow)
            yield profile
            return
        note(f"Starting Runlane in {state_dir}…")
        # Imported here because it takes over a second, and a running installation does not need it.
        from runlane.cli.platform import PlatformOptions, open_platform
        from runlane.local.embedded.selection import WHEELS_NOTICE, uses_wheels

        async with open_platform(
            PlatformOptions(state_dir, request.allow, guarded=True), os.environ
        ) as platform:
            if uses_wheels(state_dir):
                note(WHEELS_NOTICE)
            try:
                yield platform.profile
            finally:
                note("Stopping Runlane. The results are kept for the next run and for `runlane up`.")


async def _acquire(lock: TextIO) -> None:
    is_waiting = False
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        if not is_waiting:
            is_waiting = True
            note("Waiting for another run to finish. To scan in parallel, start Runlane with `runlane up`.")
        await asyncio.sleep(POLL_S)


def _running_profile(state_dir: Path) -> ClientProfile | None:
    processes = StackState.load(state_dir).processes if running_environment(state_dir) else {}
    api = processes.get("services") or processes.get("api")
    return read_profile(state_dir / PROFILE_FILE) if api is not None and api.is_alive() else None


async def _allow(state_dir: Path, workspace_id: UUID, networks: Sequence[str]) -> None:
    """Allow a workspace to scan additional networks.

    This writes to the database directly, because the API has no route for this change.
    """
    from runlane.db.connection import open_transaction
    from runlane.workspaces.service import allow_networks

    url = running_environment(state_dir)["RUNLANE_DATABASE_SYSTEM_URL"]
    async with open_transaction(url, "runlane-cli") as conn:
        await allow_networks(conn, workspace_id, networks)


def _refused_addresses(report: Json) -> list[str]:
    """Return the words of a run's error messages about addresses that it was not allowed to scan.

    The report has no separate list of those addresses, so the caller must pick them out of these words.
    """
    return [
        word.rstrip(".")
        for gap in get_field(get_field(report, "summary", Json), "gaps", list[Json])
        for subject in get_field(gap, "subjects", list[Json])
        if gap["reason"] == OUT_OF_SCOPE
        or (gap["reason"] == "fatal" and "resolver" in str(subject["detail"]))
        for word in re.findall(r"[\w.:]+", str(subject["detail"]))
    ]


def _missing_networks(values: Iterable[str], allow: Sequence[str]) -> list[str]:
    """Return, as CIDRs, the addresses in `values` that cannot be scanned until they are added to `allow`.

    Values that are not IP addresses or networks are ignored, as are addresses that can never be allowed.
    """
    missing: list[Network] = []
    for value in dict.fromkeys(values):
        with suppress(ValueError):
            network = ip_network(value)
            if not is_network_allowed(network, allow) and is_network_allowed(network, ALL_NETWORKS):
                missing.append(network)
    ipv4 = collapse_addresses(each for each in missing if isinstance(each, IPv4Network))
    return [*map(str, ipv4), *(str(each) for each in missing if each.version == 6)]


def _not_allowed(networks: Sequence[str]) -> CommandError:
    return CommandError(
        f"Private addresses must be allowed explicitly: {', '.join(networks)}.",
        ExitCode.REFUSED,
        cause=Cause("target.address_refused"),
        hint=_allow_command(networks),
    )


def _allow_command(networks: Sequence[str]) -> str:
    options = " ".join(f"--allow {network}" for network in networks)
    if _is_remote():
        return f"runlane admin workspace update WORKSPACE {options}  # On the server"
    if "MAKELEVEL" in os.environ and "TARGET" in os.environ:
        arguments = f"{os.environ.get('ARGS', '')} {options}".strip()
        return f"make scan TARGET={shlex.quote(os.environ['TARGET'])} ARGS={shlex.quote(arguments)}"
    return f"runlane {shlex.join(sys.argv[1:])} {options}"
