"""Print a step's arguments, attempts and traceback, and the logs of a run's tasks."""

import json
import re
import time
from datetime import datetime, timedelta
from typing import Final

from runlane.cli.client import ApiClient, Json, Query, get_field
from runlane.cli.output import (
    Column,
    escape_controls,
    escape_lines,
    note,
    print_fields,
    print_json,
    print_rows,
)
from runlane.core.escape_codes import strip_escape_codes

POLL_S: Final = 1.0
_LATE_WRITES: Final = timedelta(seconds=15)
"""A cancelled task's log is stored a few seconds after its attempt has ended."""

# The format of `runlane.work.logs.AttemptLog`.
_OMITTED: Final = re.compile(r"\((\d+) earlier entries .*\n")
_ENTRY_START: Final = re.compile(r"^(?=\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ [A-Z]+ )", re.MULTILINE)

_JOB_COLUMNS: Final = (
    Column("ELEMENT", "subject"), Column("STATUS", "display_status"), Column("PROGRESS", "status_text"),
)  # fmt: skip
_ATTEMPT_COLUMNS: Final = (
    Column("ATTEMPT", "attempt"), Column("OUTCOME", "outcome"), Column("WORKER", "worker"),
    Column("STARTED", "claimed_at"), Column("ENDED", "ended_at"),
)  # fmt: skip


def format_value(run_id: object, stored: object) -> str:
    """Return a run's value as JSON, with the command that downloads each large part in place of that part."""
    from runlane_sdk._values.large_values import format_size, replace_references

    def describe(digest: str, size: int) -> str:
        return f"({format_size(size)}: runlane api GET runs/{run_id}/values/{digest})"

    return json.dumps(replace_references(stored, describe), ensure_ascii=False)


def print_step(run_id: object, step: Json, detail: Json) -> None:
    """Print a step of `GET /v1/runs/{run_id}` with the response of its own route."""
    job = get_field(detail, "selected", Json) if detail["selected"] else {}
    call = get_field(job, "call", Json) if job.get("call") else {}
    fields = {
        "STEP": step["step_id"],
        "RUNS": step["task"] or step["tool_id"],
        "PROGRESS": step["status_text"],
        "ELEMENT": job.get("subject"),
        "ARGUMENTS": _as_json(run_id, call.get("arguments")),
        "RESULT": _as_json(run_id, job.get("result")),
        "ERROR": job.get("error"),
    }
    print_fields([(name, value) for name, value in fields.items() if value])
    if call.get("attempts"):
        print()
        print_rows(get_field(call, "attempts", list[Json]), _ATTEMPT_COLUMNS)
    if (jobs := get_field(detail, "jobs", list[Json]))[1:]:
        print()
        print_rows(jobs, _JOB_COLUMNS)
        note(f"Showing {len(jobs)} of {detail['matched']}. See one with `runlane run step show --element`.")


def _as_json(run_id: object, value: object) -> str | None:
    return None if value is None else format_value(run_id, value)


def print_logs(client: ApiClient, run_id: str, query: Query, *, follow: bool, as_json: bool) -> None:
    """Print the logs of a run's tasks. With `follow`, go on until the run or the selected step has ended."""
    printer = LogPrinter(as_json=as_json)
    path = f"/v1/runs/{run_id}/logs"
    while True:
        first = page = client.get(path, query)
        printer.show(page)
        while page["next"]:
            page = client.get(path, {**query, "after": str(page["next"])})
            printer.show(page)
        if first["is_over"] or not follow:
            break
        query = {**query, "since": (datetime.fromisoformat(str(first["as_of"])) - _LATE_WRITES).isoformat()}
        time.sleep(POLL_S)
    if printer.is_empty and client.get(f"/v1/runs/{run_id}")["thinned_at"]:
        note("The logs of this run are past their retention period.")
    elif printer.is_empty:
        note("No matching step has logged anything. For the output of a scan, use `runlane job tail`.")


class LogPrinter:
    """Prints each entry of a log once, although every poll returns the log's latest entries again."""

    def __init__(self, *, as_json: bool) -> None:
        self._as_json = as_json
        self._counts: dict[object, int] = {}
        self._errors: set[object] = set()

    @property
    def is_empty(self) -> bool:
        return not self._counts

    def show(self, page: Json) -> None:
        for attempt in get_field(page, "items", list[Json]):
            for entry in self._take_new(attempt):
                self._print(attempt, entry.rstrip("\n"))

    def _take_new(self, attempt: Json) -> list[str]:
        key = attempt["job_id"], attempt["attempt"]
        text = str(attempt["log"] or "")
        omitted = 0
        if header := _OMITTED.match(text):
            omitted = int(header[1])
            text = text[header.end() :]
        entries = [entry for entry in _ENTRY_START.split(text) if entry]
        printed = self._counts.get(key, 0)
        self._counts[key] = max(printed, omitted + len(entries))
        new = entries[max(printed - omitted, 0) :]
        if omitted > printed:
            new.insert(0, f"({omitted - printed} entries are left out)")
        if attempt["error"] and key not in self._errors:
            self._errors.add(key)
            new.append(str(attempt["error"]))
        return new

    def _print(self, attempt: Json, entry: str) -> None:
        if self._as_json:
            source = {name: attempt[name] for name in ("step_id", "job_id", "subject", "attempt")}
            print_json(source | {"text": entry})
            return
        element = f"[{escape_controls(attempt['subject'])}]" if attempt["subject"] else ""
        for line in escape_lines(strip_escape_codes(entry), indent=0).split("\n"):
            print(f"{attempt['step_id']}{element} #{attempt['attempt']} | {line}", flush=True)
