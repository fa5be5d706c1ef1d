"""The `runlane host rescan` and `runlane finding retest` commands."""

from typing import Annotated, Final

import typer

from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import ExitCode
from runlane.cli.options import HostRef, JsonFlag, Timeout
from runlane.cli.output import escape_controls, note, print_json, print_rows
from runlane.cli.reports import CHANGE_COLUMNS

_EXIT_CODES: Final = {
    "fixed": ExitCode.OK,
    "present": ExitCode.CHECK_FAILED,
    "not_seen": ExitCode.RUN_FAILED,
    "not_checked": ExitCode.RUN_FAILED,
    "running": ExitCode.TIMED_OUT,
}


def rescan_host(host: HostRef, timeout: Timeout = None, as_json: JsonFlag = False) -> None:
    """Scan one host again and show what changed. Exit codes: 0 complete, 7 incomplete, 124 timed out."""
    with open_client() as client:
        rescan, state = _run(client, f"/v1/hosts/{client.resolve_host(host)}", "rescan", timeout)
    problems = get_field(rescan, "problems", list[str]) if state["closed_at"] else ["It has not finished."]
    if as_json:
        print_json(rescan)
    elif changes := get_field(rescan, "changes", list[Json]):
        print_rows(changes, CHANGE_COLUMNS)
    elif not problems:
        note("The rescan found no changes.")
    if problems:
        note(" ".join(["warning: The rescan is incomplete.", *problems]))
        raise typer.Exit(ExitCode.RUN_FAILED if state["closed_at"] else ExitCode.TIMED_OUT)


def retest_finding(
    finding: Annotated[str, typer.Argument(help="Finding ID or ID suffix.")],
    timeout: Timeout = None,
    as_json: JsonFlag = False,
) -> None:
    """Check whether a finding is fixed.

    Exit codes: 0 fixed, 10 still present, 7 inconclusive, 124 timed out.
    """
    with open_client() as client:
        retest, _ = _run(client, f"/v1/findings/{client.resolve('/v1/findings', finding)}", "retest", timeout)
    result = str(retest["result"])
    if as_json:
        print_json(retest)
    else:
        print(f"{result.replace('_', ' ').capitalize()}: {escape_controls(retest['detail'])}")
    raise typer.Exit(_EXIT_CODES[result])


def _run(client: ApiClient, path: str, verb: str, timeout_s: float | None) -> tuple[Json, Json]:
    """Start a rescan or retest and wait for it. Return its outcome and the last state of its run."""
    from runlane.cli.watch import changes, open_view

    run_id = str(client.post(f"{path}/{verb}")["run_id"])
    with open_view(is_json=False) as show:
        for state in changes(client, run_id, timeout_s):
            show(state)
    return get_field(client.get(f"{path}/{verb}"), verb, Json), state
