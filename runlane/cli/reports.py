"""Saves scan reports to files, and prints reports and run summaries in the terminal."""

import os
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, cast

from runlane.cli.client import ApiClient, Json, Query, get_field
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import Column, escape_controls, print_rows
from runlane.cli.step_output import format_value
from runlane.reports.formats import ReportFormat

MAX_RESULTS: Final = 20
MAX_SUBJECTS: Final = 10
"""Hosts to print per step and reason for not being scanned."""

MAX_ROWS: Final = 50
"""Changes or findings to print, unless more are high or critical."""
MAX_DETAIL_ROWS: Final = 20
"""Services to print."""

REPORT_TIMEOUT_S: Final = 600
"""The server sends nothing until it has read all of a run's results."""

MAX_LOCATION_NAMES: Final = 2
MAX_EQUAL_ROWS: Final = 3
"""Rows that differ only in their location become one row if there are more than this."""

CHANGE_COLUMNS: Final = (
    Column("CHANGE", "change"), Column("TYPE", "kind"), Column("LOCATION", "location"),
    Column("NAME", "name"), Column("DETAIL", "detail"),
)  # fmt: skip
SERVICE_COLUMNS: Final = (
    Column("HOST", "host"), Column("PORT", "port"), Column("SERVICE", "service"),
    Column("PRODUCT", "product"), Column("VERSION", "version"), Column("TECHNOLOGIES", "technologies"),
    Column("TITLE", "title"),
)  # fmt: skip
_FINDING_COLUMNS: Final = (
    Column("SEVERITY", "severity"), Column("FINDING", "name"), Column("LOCATION", "location"),
)  # fmt: skip
_EXTENSIONS: Final = {".sarif.json": ReportFormat.SARIF, ".htm": ReportFormat.HTML} | {
    f".{each}": each for each in ReportFormat
}


def infer_format(path: Path) -> ReportFormat:
    """Return the format that a file's extension implies, or raise `CommandError`."""
    for extension, report_format in _EXTENSIONS.items():
        if path.name.lower().endswith(extension):
            return report_format
    message = f"Cannot tell the report format of '{path}'. End its name with .html, .json, .csv or .sarif."
    raise CommandError(message, ExitCode.USAGE)


def require_writable(path: Path) -> None:
    """Raise `CommandError` unless the file can be created or replaced."""
    if os.path.isdir(path):
        problem = "it is a directory"
    elif not os.path.isdir(path.parent):
        problem = f"the directory {path.parent} does not exist"
    elif not os.access(path if os.path.exists(path) else path.parent, os.W_OK):
        problem = "permission denied"
    else:
        return
    raise CommandError(f"Cannot write {path}: {problem}. Choose another file.", ExitCode.USAGE)


def download_report(client: ApiClient, scope: Query, report_format: ReportFormat) -> bytes:
    """Download the report of the findings that match the filters in `scope`."""
    query = {**scope, "format": report_format.value}
    with client.streamed("/v1/report", query, idle_timeout_s=REPORT_TIMEOUT_S) as response:
        return response.read()


def write_report(path: Path, body: bytes) -> None:
    """Create or replace a file, or raise `CommandError`."""
    try:
        path.write_bytes(body)
    except OSError as error:
        raise CommandError(f"Cannot write {path}: {error.strerror}.", ExitCode.USAGE) from error


def list_causes(run: Json) -> list[str]:
    """Return why a finished run failed, was cancelled or reached no host."""
    causes = get_field(get_field(run, "summary", Json), "causes", list[Json]) if run.get("summary") else []
    return [str(cause["text"]) for cause in causes]


def describe_results(client: ApiClient, run: Json) -> Iterator[str]:
    """Yield a line for the result of each step. With `for_each`, yield one for each of the first jobs."""
    for step in get_field(run, "steps", list[Json]):
        name, results = step["step_id"], [(step["step_id"], step.get("result"))]
        completed = get_field(step, "jobs", dict[str, int]).get("completed", 0) if step.get("for_each") else 0
        query: Query = {"run": str(run["id"]), "step": str(name), "status": "completed", "sort": "created_at"}
        with suppress(CommandError):  # The key may lack `jobs:read`.
            page = client.get("/v1/jobs", {**query, "limit": MAX_RESULTS}) if completed else {"items": []}
            for each in get_field(page, "items", list[Json]):
                subject = each["host"] or each["element_value"]
                label = name if subject is None else f"{name} for {subject!s:.80}"
                results.append((label, client.get(f"/v1/jobs/{each['id']}")["result"]))
        for label, result in (each for each in results if each[1] is not None):
            yield escape_controls(f"Result of {label}: {format_value(run['id'], result)}")
        if completed > len(results) - 1:
            yield f"{name} has {completed} results. See `runlane job list --run {run['id']} --step {name}`."


def describe_summary(run: Json, *, is_detailed: bool = False) -> Iterator[str]:
    """Yield the lines that explain what a finished run did not scan or complete."""
    if not run.get("summary"):
        return
    summary = get_field(run, "summary", Json)
    gaps = get_field(summary, "gaps", list[Json])
    yield from _describe_programs(summary, is_detailed=is_detailed)
    yield from _describe_logins(summary)
    if run.get("kind") == "workflow":
        # The causes already have the jobs that are a whole step.
        each = {step["step_id"] for step in get_field(run, "steps", list[Json]) if step["for_each"]}
        gaps = [gap for gap in gaps if gap["step_id"] in each]
        yield from _describe_gaps(gaps, f"runlane job list --run {run['id']}", "Not completed")
    else:
        yield from _describe_gaps(gaps, f"runlane report --run {run['id']}" if is_detailed else None)
    if gaps and not is_detailed and run.get("kind") != "workflow":
        yield f"For details, use `runlane run show {run['id']}`."
    if rejected := summary["rejected_records"]:
        yield (
            f"warning: Records rejected from the tools' output: {rejected}. `runlane job show` lists the "
            "reasons."
        )
    if summary["warning"]:
        yield f"warning: {summary['warning']}"
    if run.get("owed_undos") or run.get("unknown_pivots"):
        yield from _describe_loose_ends(run)
    if child_id := run.get("unsettled_child_id"):
        yield f"warning: A child workflow needs a decision. See `runlane run show {child_id}`."


def _describe_loose_ends(run: Json) -> Iterator[str]:
    rerun = f"runlane run rerun {run['id']}"
    settle = f"runlane run step settle {run['id']}"
    for step in get_field(run, "unknown_pivots", list[str]):
        yield (
            f"warning: The irreversible step {step} may have taken effect. Check whether it did, and "
            f"record the outcome with `{settle} {step} --took-effect --reason TEXT` or `--no-effect`."
        )
    if held := get_field(run, "held_undos", list[str]):
        yield (
            f"warning: Compensation is on hold ({', '.join(held)}) because the run reached an "
            f"irreversible step (pivot). Continue with `{rerun} --failed`, or compensate with `{rerun} "
            f"--from {held[0]}`."
        )
    for step in get_field(run, "owed_undos", list[str]):
        if step not in held:
            yield (
                f"warning: The compensation {step} is pending. Run it with `{rerun} --from {step}`, or mark "
                f"it as resolved with `{settle} {step} --reason TEXT`."
            )


def _describe_logins(summary: Json) -> list[str]:
    from runlane.scanning.tools.login_sites import describe_login_sites

    return describe_login_sites(cast("list[str] | None", summary.get("login_sites")))


def _describe_programs(summary: Json, *, is_detailed: bool = False) -> Iterator[str]:
    if programs := get_field(summary, "programs", list[Json]):
        states = (
            " ".join(str(each[key]) for key in ("name", "version", "status") if each[key])
            for each in programs
        )
        yield escape_controls(f"External programs: {', '.join(states)}.")
    for each in programs:
        if is_detailed and each["remedy"]:
            yield f"  To add {each['name']}, run this on the scan worker and restart it: {each['remedy']}"


def _describe_gaps(
    gaps: list[Json], full_list: str | None = None, heading: str = "Not scanned, or scanned in part"
) -> Iterator[str]:
    """Yield a line for each reason. With `full_list`, a command that lists all subjects, add the first."""
    groups: dict[tuple[object, object], list[Json]] = defaultdict(list)
    for gap in gaps:
        groups[gap["status"], gap["description"]].append(gap)
    if groups:
        yield heading
    for (status, description), group in groups.items():
        jobs = sum(get_field(gap, "jobs", int) for gap in group)
        extent = f"{_count(jobs, 'job')} {status}".removesuffix(" completed") if jobs else "not run"
        if action := group[0].get("action"):
            title = f"{description}: {names}" if (names := _name_subjects(group)) else description
            yield escape_controls(f"  {title}. {action}")
            if status == "failed" and not full_list:
                yield from _describe_first_error(group[0])
        else:
            yield f"  {description} ({extent} in {', '.join(str(gap['step_id']) for gap in group)})"
        subjects = [each for gap in group for each in get_field(gap, "subjects", list[Json])[:MAX_SUBJECTS]]
        if full_list and subjects:
            # `runlane job show` has the traceback.
            lines = (
                f"    {each['subject']}: {each['detail'] or ''}".partition("\n  ")[0] for each in subjects
            )
            yield from dict.fromkeys(escape_controls(line.removesuffix(": ")) for line in lines)
            if jobs > len(subjects):
                yield f"    and {jobs - len(subjects)} more, listed by `{full_list}`"


def _describe_first_error(gap: Json) -> Iterator[str]:
    for each in get_field(gap, "subjects", list[Json])[:1]:
        if each["detail"]:
            yield escape_controls(f"    {each['subject']}: {each['detail']}".partition("\n")[0])


def _name_subjects(gaps: Sequence[Json]) -> str:
    """Name the first hosts or sites of some gaps. Each counts once, whatever its steps and addresses.

    A host that is named stands for its ports too.
    """
    subjects = [each for gap in gaps for each in get_field(gap, "subjects", list[Json])]
    names = list(dict.fromkeys(str(each["subject"]).partition(" (")[0] for each in subjects))
    hosts = set(names)
    names = [name for name in names if name.rpartition(":")[0].strip("[]") not in hosts]
    first = ", ".join(names[:MAX_EQUAL_ROWS])
    if names and len(subjects) < sum(get_field(gap, "jobs", int) for gap in gaps):
        return f"{first} and others"
    return f"{first} and {len(others)} more" if (others := names[MAX_EQUAL_ROWS:]) else first


def print_report(report: Json, totals: Json, *, suggests_report: bool) -> None:
    """Print a run's results. Totals and warnings come last, to stay in view.

    Every high and critical finding gets a row, `info` ones are only counted, and the rest is bounded.
    If the server has refused the report, `report` has only `run`, `summary` and `warnings`.
    """
    run_id, is_whole = get_field(report, "run", Json)["id"], "findings" in report
    if is_whole:
        _print_tables(report)
    else:
        print(f"\nChanges: `runlane run diff {run_id}`\nFindings: `runlane finding list --run {run_id}`")
    summary = get_field(report, "summary", Json)
    print("", *_describe_gaps(get_field(summary, "gaps", list[Json])), *_describe_programs(summary), sep="\n")
    for line in _describe_logins(summary):
        print(line)
    severities = Counter[object]()
    for group in get_field(totals, "findings", list[Json]):
        severities[None if group["is_possible"] else group["severity"]] += get_field(group, "count", int)
    possible = severities.pop(None, 0)
    if totals["services"] or severities or possible:
        counts = ", ".join(f"{count} {name}" for name, count in severities.items())
        ports = get_field(totals, "ports", dict[str, int])
        extent = f"{_count(ports['open'], 'open port')} on {_count(ports['addresses'], 'address', 'es')}"
        total = f"{extent}, {_count(severities.total(), 'finding')}"
        print(f"{total} ({counts})." if counts else f"{total}.")
        if possible:
            print(f"Not counted: {_count(possible, 'possible finding')}.")
        if is_whole:
            print(*_describe_coverage(report), sep="\n")
    if is_whole and (suppressed := get_field(report, "suppressed", list[Json])):
        print(f"Not shown: {_count(len(suppressed), 'finding')} triaged as accepted or false positive.")
    if suggests_report:
        print("For evidence, fixes and the details of each gap, add --report report.html.")
    for warning in get_field(report, "warnings", list[str]):
        print(f"warning: {escape_controls(warning)}")


def _print_tables(report: Json) -> None:
    run_id, diff = get_field(report, "run", Json)["id"], get_field(report, "diff", Json)
    changes = get_field(diff, "changes", list[Json]) if diff["previous_run_id"] else []
    ranks: list[object] = [*get_field(report, "severities", Json), None]
    changes.sort(key=lambda row: ranks.index(row["severity"]))
    scanned = {row["value"] for row in get_field(report, "hosts", list[Json])}
    located = [row | {"location": _describe_location(row, scanned)} for row in _group_upgrades(report)]
    list_findings = (
        f"runlane finding list --run {run_id} --limit {len(get_field(report, 'findings', list[Json]))}"
    )
    for heading, rows, columns, command in (
        ("Changes since the last run", changes, CHANGE_COLUMNS, f"runlane run diff {run_id}"),
        ("Findings", located, _FINDING_COLUMNS, list_findings),
    ):
        grouped = _group_equal([row for row in rows if row["severity"] != "info"], columns, "location")
        shown = [row for index, row in enumerate(grouped) if index < MAX_ROWS or _is_serious(row)]
        _print_table(heading, shown, columns)
        if hidden := len(grouped) - len(shown):
            print(f"and {_count(hidden, 'more row')}, listed by `{command}`")
    services = [row | {"host": _describe_hosts(row)} for row in get_field(report, "services", list[Json])]
    if len(grouped := _group_equal(services, SERVICE_COLUMNS, "host")) <= MAX_DETAIL_ROWS:
        _print_table("Services", grouped, SERVICE_COLUMNS)
    else:
        command = f"runlane host service list --run {run_id} --limit {len(services)}"
        print(f"\nThe services are listed by `{command}`")


def _is_serious(row: Json) -> bool:
    return row.get("severity") in ("critical", "high")


def _print_table(heading: str, rows: Sequence[Json], columns: Sequence[Column]) -> None:
    if rows:
        print(f"\n{heading}")
        print_rows(rows, [column for column in columns if any(row[column.key] for row in rows)])


def _describe_coverage(report: Json) -> Iterator[str]:
    checks = get_field(report, "checks", Json)
    yield f"{_count(get_field(checks, 'distinct', int), 'check')} ran."
    if unchecked := get_field(checks, "unchecked", list[str]):
        yield escape_controls(f"No check ran on {_count(len(unchecked), 'service')}, such as {unchecked[0]}.")
    if exposures := sum(bool(row["upgrade"]) for row in get_field(report, "findings", list[Json])):
        yield (
            f"{_count(exposures, 'exposure')} to known vulnerabilities. Services were matched with "
            "advisories by software version, and were not tested."
        )
    printed = _describe_logins(get_field(report, "summary", Json))
    for line in get_field(report, "coverage", list[str]):
        if line[0] != " " and line not in printed:
            yield escape_controls(line)
    if not (diff := get_field(report, "diff", Json))["previous_run_id"]:
        yield "This is the first run."
    elif not diff["changes"]:
        yield "No changes since the last run."
    else:
        yield f"{_count(len(get_field(diff, 'changes', list[Json])), 'change')} since the last run."


def _describe_location(finding: Json, scanned: set[object]) -> str:
    """Add a finding's addresses and other hosts to its location, the `scanned` hosts first."""
    listed = get_field(finding, "addresses", list[str])
    addresses = [each for each in listed if each != finding["host"]]
    hosts = get_field(finding, "hosts", list[str])
    others = [each for each in hosts if each != finding["host"] and each not in addresses]
    others.sort(key=lambda each: each not in scanned)
    unlisted = get_field(finding, "host_count", int) - len(hosts)
    unlisted_addresses = get_field(finding, "address_count", int) - len(listed)
    return _annotate(finding["location"], ("on", addresses, unlisted_addresses), ("also", others, unlisted))


def _describe_hosts(service: Json) -> str:
    text = _annotate(service["host"], ("also", get_field(service, "other_hosts", list[str]), 0))
    return f"{text} and more" if service["has_more_hosts"] else text


def _annotate(subject: object, *lists: tuple[str, Sequence[str], int]) -> str:
    """Add the start of each list, which is given as a word, its names and the number of unlisted ones."""
    notes = []
    for word, names, hidden in lists:
        if names:
            more = len(names[MAX_LOCATION_NAMES:]) + hidden
            notes.append(f"{word} {', '.join(names[:MAX_LOCATION_NAMES])}" + (f" +{more}" if more else ""))
    return str(subject) + (f" ({'; '.join(notes)})" if notes else "")


def _group_upgrades(report: Json) -> list[Json]:
    """Replace the exposures that one upgrade of a service closes with one row."""
    groups: dict[object, list[Json]] = defaultdict(list)
    severities = list(get_field(report, "severities", Json))
    for row in get_field(report, "findings", list[Json]):
        groups[(row["upgrade"], row["location"]) if row["upgrade"] else row["id"]].append(row)
    shown = []
    for rows in groups.values():
        first, exploited = rows[0], sum(bool(row["is_exploited"]) for row in rows)
        verb = "may close" if first["verdict"] == "possible" else "closes"
        name = f"{first['upgrade']}: {verb} {len(rows)}" + (f", {exploited} exploited" if exploited else "")
        severity = min((str(row["severity"]) for row in rows), key=severities.index)
        if not first["upgrade"]:
            name = f"{first['name']} (possible)" if first["verdict"] == "possible" else str(first["name"])
        shown.append(first | {"name": name, "severity": severity})
    return shown


def _group_equal(rows: Sequence[Json], columns: Sequence[Column], location: str) -> list[Json]:
    """Replace many minor rows that differ only in the column `location` with one that names a few."""
    keys = [tuple(str(row[column.key]) for column in columns if column.key != location) for row in rows]
    groups: dict[tuple[str, ...], list[Json]] = defaultdict(list)
    for key, row in zip(keys, rows, strict=True):
        groups[key].append(row)
    shown = []
    for key, row in zip(keys, rows, strict=True):
        if (others := len(groups[key]) - MAX_EQUAL_ROWS) <= 0 or _is_serious(row):
            shown.append(row)
        elif row is groups[key][0]:
            first = ", ".join(str(each[location]) for each in groups[key][:MAX_EQUAL_ROWS])
            shown.append(row | {location: f"{first} and {others} more"})
    return shown


def _count(number: int, noun: str, plural: str = "s") -> str:
    return f"{number} {noun}{'' if number == 1 else plural}"
