"""Output and exit codes of `runlane run watch`."""

import io
from collections.abc import Iterator

import pytest
from rich.console import Console

from runlane.cli.client import ApiClient, ClientProfile, Json, Query
from runlane.cli.errors import ExitCode
from runlane.cli.reports import describe_summary
from runlane.cli.watch import render, watch_run


def _state(status: str = "running", done: int = 1, name: str = "weekly") -> Json:
    step: Json = {
        "step_id": "ports", "status": status, "jobs": {"completed": done, "failed": 1, "in_progress": 2},
    }  # fmt: skip
    return {
        "id": "01a22b9e-c457-7bd8-b8fa-c14ea718b892",
        "name": name,
        "status": status,
        "created_at": "2026-11-30T08:00:00Z",
        "closed_at": "2026-11-30T08:00:30Z",
        "blocked_reason": None,
        "steps": [step],
    }


class ScriptedApi(ApiClient):
    """A client that returns the given states in order and then repeats the last."""

    def __init__(self, *states: Json) -> None:
        super().__init__(ClientProfile("http://127.0.0.1:1", "k"))
        self._states: Iterator[Json] = iter(states)
        self._last = states[-1]

    def get(self, path: str, query: Query | None = None) -> Json:
        return next(self._states, self._last)


def test_render_shows_progress_and_escapes_markup() -> None:
    console = Console(file=io.StringIO(), width=120, force_terminal=False)

    console.print(render(_state(name="a[red]b\x1b[2J")))

    assert isinstance(console.file, io.StringIO)
    drawn = console.file.getvalue()
    assert "a[red]b⟦ESC⟧[2J" in drawn
    assert "◐ running" in drawn
    assert "30 s" in drawn
    assert "2/4" in drawn
    assert "1 failed" in drawn


@pytest.mark.parametrize(("interval_s", "updates"), [(0, ["ports: running 3/5"]), (3600, [])])
def test_progress_lines_are_deduplicated_and_throttled(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, interval_s: int, updates: list[str]
) -> None:
    monkeypatch.setattr("runlane.cli.watch.PROGRESS_INTERVAL_S", interval_s)
    with ScriptedApi(_state(), _state(), _state(done=2), _state("completed", done=4)) as client:
        code = watch_run(client, "x", timeout_s=30, is_json=False)

    lines = capsys.readouterr().err.splitlines()
    assert code is ExitCode.OK
    assert [line for line in lines if line.startswith("ports")] == [
        "ports: running 2/4",
        *updates,
        "ports: completed 5/7",
    ]


def test_run_that_awaits_approval_says_how_to_give_it(capsys: pytest.CaptureFixture[str]) -> None:
    gate = {"step_id": "gate", "tool_id": "approval", "status": "running", "jobs": {"in_progress": 1}}
    gate["status_text"] = "Waiting for approval."
    request = {"started_by": "bo", "input": {"cents": 5}}
    with ScriptedApi(_state() | {"steps": [gate]} | request, _state("completed")) as client:
        watch_run(client, "x", timeout_s=30, is_json=False)

    printed = capsys.readouterr().err
    assert printed.count(f"runlane run step approve {_state()['id']} gate") == 1
    assert 'started by bo with {"cents": 5}' in printed


@pytest.mark.parametrize(
    ("status", "code"),
    [("completed", ExitCode.OK), ("failed", ExitCode.RUN_FAILED), ("cancelled", ExitCode.RUN_CANCELLED)],
)
def test_exit_code_reflects_the_run_status(
    capsys: pytest.CaptureFixture[str], status: str, code: ExitCode
) -> None:
    with ScriptedApi(_state(status)) as client:
        assert watch_run(client, "x", timeout_s=30, is_json=True) is code

    assert capsys.readouterr().out.count("\n") == 1


@pytest.mark.parametrize("status", ["failed", "skipped", "cancelled"])
def test_completed_run_reports_unscanned_jobs(capsys: pytest.CaptureFixture[str], status: str) -> None:
    subjects = [{"subject": "a.test", "detail": "No\x1b[2J"}]
    gap = {"step_id": "ports", "status": status, "description": "Reason", "jobs": 3, "subjects": subjects}
    summary = {"causes": [{"text": "Why\x1b"}], "warning": "Nothing.", "gaps": [gap]}
    state = _state("completed") | {"summary": summary | {"rejected_records": 0, "programs": []}}

    with ScriptedApi(state) as client:
        watch_run(client, "x", timeout_s=30, is_json=False)

    assert capsys.readouterr().err.splitlines()[-5:] == [
        "Why⟦ESC⟧",
        "Not scanned, or scanned in part",
        f"  Reason (3 jobs {status} in ports)",
        f"For details, use `runlane run show {state['id']}`.",
        "warning: Nothing.",
    ]


def test_each_kind_of_gap_is_one_line_and_its_hosts_come_on_request() -> None:
    gaps = [
        {"step_id": step, "status": "completed", "description": "Reason", "jobs": jobs}
        | {"subjects": [{"subject": host, "detail": detail}]}
        for step, jobs, host, detail in (
            ("http", 1, "a.test", "No\x1b[2J"),
            ("urls", 3, "b.test", None),
            ("findings", 1, "b.test", None),
        )
    ]
    programs = [
        {"name": "httpx", "status": "missing", "version": None, "remedy": "go install httpx"},
        {"name": "nmap", "status": "used", "version": "7.93", "remedy": None},
    ]
    summary = {"warning": None, "gaps": gaps, "rejected_records": 0, "programs": programs}

    brief = list(describe_summary({"id": "x", "summary": summary}))
    detailed = list(describe_summary({"id": "x", "summary": summary}, is_detailed=True))

    assert brief == [
        "External programs: httpx missing, nmap 7.93 used.",
        "Not scanned, or scanned in part",
        "  Reason (5 jobs in http, urls, findings)",
        "For details, use `runlane run show x`.",
    ]
    assert [line for line in detailed if line not in brief] == [
        "  To add httpx, run this on the scan worker and restart it: go install httpx",
        "    a.test: No⟦ESC⟧[2J",
        "    b.test",
        "    and 2 more, listed by `runlane report --run x`",
    ]


def test_piped_progress_omits_steps_without_jobs(capsys: pytest.CaptureFixture[str]) -> None:
    states = [
        _state(status) | {"steps": [{"step_id": "ports", "status": status, "jobs": {}}]}
        for status in ("waiting", "running", "completed")
    ]
    with ScriptedApi(*states) as client:
        watch_run(client, "x", timeout_s=30, is_json=False)

    assert "ports" not in capsys.readouterr().err


def test_gap_names_each_site_once_with_an_action() -> None:
    subjects = [
        {"subject": f"{name}.test:80 (192.0.2.{n})", "detail": None} for name in "abcd" for n in (1, 2)
    ]
    gap = {"status": "completed", "description": "Reason", "action": "Act.", "jobs": 8, "subjects": subjects}
    gaps = [gap | {"step_id": step} for step in ("http", "findings")]
    summary = {"warning": None, "gaps": gaps, "rejected_records": 0, "programs": []}

    lines = list(describe_summary({"id": "x", "summary": summary}))

    assert lines[1] == "  Reason: a.test:80, b.test:80, c.test:80 and 1 more. Act."


@pytest.mark.parametrize(
    ("status", "names", "expected"),
    [
        ("completed", ["a", "a:80", "b:80", "::1", "[::1]:80"], ["  Reason: a, b:80, ::1. Act."]),
        ("failed", ["a", "b"], ["  Reason: a, b. Act.", "    a: No DNS server responded."]),
        ("skipped", [], ["  Reason. Act."]),
    ],
)
def test_gap_names_hosts_and_errors_instead_of_jobs(
    status: str, names: list[str], expected: list[str]
) -> None:
    subjects = [{"subject": name, "detail": "No DNS server responded.\n  Traceback"} for name in names]
    gap = {"status": status, "description": "Reason", "action": "Act.", "jobs": 2, "subjects": subjects}
    summary = {"warning": None, "gaps": [gap], "rejected_records": 0, "programs": []}

    assert list(describe_summary({"id": "x", "summary": summary}))[1:-1] == expected


def test_watch_follows_a_chain_to_the_outcome_of_its_last_run() -> None:
    api = ScriptedApi(_state("completed") | {"next_id": "next"}, _state("failed"))

    assert watch_run(api, "first", timeout_s=None, is_json=True) is ExitCode.RUN_FAILED


@pytest.mark.parametrize(
    ("shown", "line"), [("skipped", "skipped: ports"), ("completed", "ports: completed 60/60")]
)
def test_step_that_skipped_every_job_is_not_called_completed(capsys, shown, line):
    step = {"step_id": "ports", "status": "completed", "display_status": shown, "jobs": {shown: 60}}

    watch_run(ScriptedApi(_state("completed") | {"steps": [step]}), "id", timeout_s=None, is_json=False)

    assert capsys.readouterr().err.splitlines()[0] == line
