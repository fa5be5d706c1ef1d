"""Output and exit codes of commands against a real API."""

from pathlib import Path

import pytest

from runlane.cli.client import Json, get_field
from runlane.cli.errors import ExitCode
from runlane.db.commands import CommandKind, claim_due
from runlane.db.connection import Pool
from tests.support.api_harness import Caller
from tests.support.cli import Terminal

pytestmark = pytest.mark.integration


async def test_cli_creates_a_target_then_starts_and_cancels_a_run(terminal: Terminal) -> None:
    added = await terminal.run("target", "create", "lab.test", "--json")
    started = await terminal.run("run", "start", "--target", "lab.test", "--set", "*.timeout_s=5", "--json")
    shown = await terminal.run("run", "show", "@last", "--json")
    cancelled = await terminal.run(
        "run", "cancel", str(started.json["run_id"])[-8:], "--reason", "enough", "--json"
    )
    watched = await terminal.run("run", "watch", "@last", "--json")

    assert [entry.code for entry in (added, started, shown, cancelled)] == [0, 0, 0, 0], cancelled.err
    assert shown.json["id"] == started.json["run_id"]
    assert shown.json["targets"] == [added.json["id"]]
    assert cancelled.json["status"] == "cancelled"
    assert (watched.code, watched.json["status"]) == (ExitCode.RUN_CANCELLED, "cancelled")


async def test_workflow_is_scheduled_without_a_target_and_shown_in_order(
    terminal: Terminal, tmp_path: Path
) -> None:
    wait = "run: wait, config: {duration: 1h}"
    (path := tmp_path / "a.yaml").write_text(
        f"name: a\njobs: {{first: {{{wait}}}, b: {{{wait}, needs: first}}}}"
    )
    saved = await terminal.run("workflow", "save", str(path))
    created = await terminal.run(
        *["schedule", "create", "s", "-d", "a", "--cron", "@daily", "--input", "n:=1", "--json"]
    )
    updated = await terminal.run("schedule", "update", "s", "--input", "n=2", "--json")
    await terminal.run("schedule", "run", "s")
    shown = await terminal.run("run", "show", "--json")

    assert [each.err for each in (saved, created, updated, shown) if each.code] == []
    assert get_field(created.json, "run", Json)["input"] == {"n": 1}
    assert "all hosts" not in (await terminal.run("schedule", "update", "s", "--every", "7d")).out
    headings, row = (line.split("\t") for line in (await terminal.run("schedule", "list")).out.splitlines())
    assert (row[headings.index("WORKFLOW")], row[headings.index("SCOPE")]) == ("a", "-")
    assert shown.json["input"] == {"n": "2"}
    assert [step["step_id"] for step in get_field(shown.json, "steps", list[Json])] == ["first", "b"]


async def test_run_step_and_job_control_commands(terminal: Terminal, caller: Caller, pool: Pool) -> None:
    await terminal.run("target", "create", "lab.test")
    started = await terminal.run("run", "start", "--target", "lab.test", "--json")
    run = str(started.json["run_id"])
    job = str(await pool.fetchval("SELECT id FROM jobs"))

    unsure = await terminal.run("job", "cancel", "--run", run)
    both = await terminal.run("job", "cancel", job, "--run", run)
    paused = await terminal.run("run", "pause", run, "--reason", "lunch", "--json")
    tools = await terminal.run("policy", "pause", "create", "--toolset", "probe", "--json")
    listed = await terminal.run("policy", "pause", "list")
    lifted = await terminal.run("policy", "pause", "delete", "--toolset", "probe", "--json")
    nothing = await terminal.run("policy", "pause", "delete")
    resumed = await terminal.run("run", "resume", run, "--json")
    many = await terminal.run("job", "cancel", "--run", run, "--yes", "--wait", "--json")
    operation = await terminal.api("GET operations/@last")
    again = await terminal.run("job", "rerun", job, "--json")
    early = await terminal.run("run", "rerun", run, "--from", "subdomains")

    assert (unsure.code, both.code) == (ExitCode.USAGE, ExitCode.USAGE)
    assert "Confirm with --yes" in unsure.err
    assert [entry.code for entry in (paused, tools, lifted, resumed, many, again)] == [0] * 6
    assert paused.json["reason"] == "lunch"
    levels = [line.split("\t")[1] for line in listed.out.splitlines()]
    assert levels == ["LEVEL", "run", "toolset"]
    assert nothing.code == ExitCode.NOT_FOUND
    assert many.json["changed"] == 1
    assert operation.json == many.json
    assert again.json["run_id"] == run
    assert "code: run.open" in early.err


async def test_piped_lists_use_tabs_and_escape_control_characters(
    terminal: Terminal, caller: Caller, pool: Pool
) -> None:
    await terminal.run("target", "create", "lab.test")
    await terminal.run("run", "start", "--target", "lab.test")
    await pool.execute("UPDATE jobs SET reason = $1", "\x1b[2J[bold]gone\u202e")

    done = await terminal.run("job", "list")

    head, row = done.out.splitlines()
    assert head.split("\t")[:4] == ["ID", "STEP", "TOOL", "STATUS"]
    assert row.split("\t")[1:4] == ["subdomains", "dnsprobe", "pending"]
    assert "⟦ESC⟧[2J[bold]gone⟦U+202E⟧" in row
    assert "\x1b" not in done.out + done.err


async def test_truncated_list_reports_its_limit(terminal: Terminal) -> None:
    await terminal.run("target", "create", "a.example.com", "b.example.com", "c.example.com")

    done = await terminal.run("target", "list", "--limit", "2", "--sort", "value", "--json")

    items = done.json["items"]
    assert isinstance(items, list)
    assert [row["value"] for row in items] == ["a.example.com", "b.example.com"]
    assert "Showing the first 2 rows" in done.err


async def test_failures_print_a_reason_and_set_the_exit_code(terminal: Terminal) -> None:
    await terminal.run("target", "create", "lab.test")
    for arguments, code, expected in [
        (["target", "create", "169.254.169.254"], ExitCode.REFUSED, "code: target.address_refused"),
        (["target", "create", "lab.test"], ExitCode.REFUSED, "code: target.duplicate"),
        (["run", "show", "@last"], ExitCode.NOT_FOUND, "Run '@last' not found."),
        (["run", "show", "01a22b9e-c457-7bd8-b8fa-c14ea718b892"], ExitCode.NOT_FOUND, "code: run.not_found"),
        (["run", "start", "--target", "lab.test", "-d", "nope"], ExitCode.REFUSED, "definition.unknown"),
        (["run", "start", "--target", "lab.test", "-d", "@none.yaml"], ExitCode.USAGE, "none.yaml"),
        (["run", "list", "--status", "sad"], ExitCode.REFUSED, "code: request.invalid"),
        (["run", "list", "--limit", "x"], ExitCode.USAGE, "--limit"),
    ]:
        done = await terminal.run(*arguments)

        assert (done.code, done.out) == (code, ""), done
        assert expected in done.err, done.err


async def test_wrong_key_exits_with_4(terminal: Terminal) -> None:
    outsider = Terminal(terminal.url, "rl_wrong", terminal.cwd, terminal.settings)

    assert (await outsider.run("run", "list")).code == ExitCode.UNAUTHENTICATED


async def test_watch_timeout_exits_with_124(terminal: Terminal) -> None:
    await terminal.run("target", "create", "lab.test")
    await terminal.run("run", "start", "--target", "lab.test")

    done = await terminal.run("run", "watch", "@last", "--timeout", "0")

    assert done.code == ExitCode.TIMED_OUT
    assert "subdomains: running 0/1" in done.err


async def test_definition_is_read_from_a_yaml_file(terminal: Terminal) -> None:
    (terminal.cwd / "names.yaml").write_text("name: names\njobs:\n  only:\n    run: dnsprobe\n")
    await terminal.run("target", "create", "lab.test")

    started = await terminal.run("run", "start", "--target", "lab.test", "-d", "@names.yaml", "--json")

    shown = await terminal.run("run", "show", str(started.json["run_id"]), "--json")
    steps = shown.json["steps"]
    assert isinstance(steps, list)
    assert [step["step_id"] for step in steps] == ["only"]


async def test_workspace_and_key_made_by_an_operator_work(terminal: Terminal) -> None:
    workspace = await terminal.run(
        "admin", "workspace", "create", "acme", "--allow", "127.7.0.0/24", "--json"
    )
    twin = await terminal.run("admin", "workspace", "create", "acme")
    arguments = ["admin", "key", "create", "reader", "-w", "acme", "--permission", "runs:read", "--days", "1"]
    key = await terminal.run(*arguments, "--json")
    strange = await terminal.run("admin", "key", "create", "x", "-w", "acme", "--permission", "all")

    reader = Terminal(terminal.url, str(key.json["key"]), terminal.cwd, terminal.settings)
    read, written = await reader.run("run", "list"), await reader.run("target", "create", "127.7.0.3")

    assert (workspace.code, twin.code, strange.code) == (0, ExitCode.REFUSED, ExitCode.REFUSED)
    assert (read.code, written.code) == (0, ExitCode.REFUSED)
    assert "key.permission" in written.err


@pytest.mark.parametrize(
    ("hosts", "expected"),
    [("a", "a.test"), ("abc", "a.test, b.test, c.test"), ("abcde", "a.test, b.test, c.test and more")],
)
async def test_temporal_summary_names_the_definition_and_targets(
    terminal: Terminal, pool: Pool, hosts: str, expected: str
) -> None:
    await terminal.run("target", "create", *(f"{host}.test" for host in hosts))
    await terminal.run("run", "start", *(f"--target={host}.test" for host in hosts))

    async with pool.acquire() as conn:
        [command] = await claim_due(conn, 10, [CommandKind.START_RUN])
    assert command.run
    assert command.run.label.summary == f"domain_discovery: {expected}"


TARGET_COMMANDS = (
    "target tag prod --target {}",
    "run start --target {}",
    "schedule create nightly --cron @daily --target {}",
    *(f"{noun} list --target {{}}" for noun in ("finding", "host", "host service")),
    "policy exclusion create --port 22 --target {}",
    "project create shop --rule target={}",
)


async def test_targets_are_accepted_by_value(terminal: Terminal) -> None:
    commands = [command.format("Lab.Test.").split() for command in TARGET_COMMANDS]
    message = "error: Target 'Lab.Test.' not found.\n  try: runlane target create lab.test\n"
    of_scope = "error: Target 'lab.test' not found. List targets with `runlane target list`."

    for arguments in commands:
        missing = await terminal.run(*arguments)
        assert missing.code == ExitCode.NOT_FOUND, arguments
        assert missing.err == message or missing.err.startswith(of_scope), (arguments, missing.err)

    await terminal.run("target", "create", "lab.test")
    for arguments in commands:
        found = await terminal.run(*arguments)
        assert found.code == 0, (arguments, found.err)


async def test_not_found_errors_name_the_value_and_a_remedy(terminal: Terminal) -> None:
    unknown = "01a22b9e-c457-7bd8-b8fa-c14ea718b892"
    shown = ("run", "job", "project", "workflow", "work")
    deleted = ("target", "target network", "target source", "schedule", "integration")
    cases = [(group, "show", value) for group in shown for value in (unknown, "missing")]
    cases += [(group, "delete", value) for group in deleted for value in (unknown, "missing")]
    cases += [("policy exclusion", "delete", unknown)]
    cases += [("config secret", "delete", "missing"), ("worker", "revoke", unknown)]
    for group, verb, value in cases:
        result = await terminal.run(*group.split(), verb, value)

        assert result.code == ExitCode.NOT_FOUND, result.err
        assert repr(value) in result.err
        assert f"try: runlane {group} list" in result.err


async def test_refused_private_address_suggests_a_working_remedy(terminal: Terminal, caller: Caller) -> None:
    refused = await terminal.run("target", "create", "192.168.1.10")
    await terminal.run("admin", "workspace", "update", str(caller.workspace_id), "--allow", "192.168.1.0/24")
    await terminal.run("target", "create", "192.168.1.10")

    assert "runlane admin workspace update WORKSPACE --allow CIDR" in refused.err
    assert (await terminal.run("target", "list", "--target", "192.168.1.10")).code == 0


async def test_jobs_and_runs_show_what_is_scanned(terminal: Terminal) -> None:
    await terminal.run("target", "create", "lab.test")
    await terminal.run("run", "start", "--target", "lab.test")

    for command in ("job list", "job show @last", "run show"):
        assert "lab.test" in (await terminal.run(*command.split())).out


async def test_job_list_filters_retried_jobs(terminal: Terminal, pool: Pool) -> None:
    await terminal.run("target", "create", "a.test", "b.test")
    await terminal.run("run", "start", "-t", "a.test", "-t", "b.test")
    await pool.execute("UPDATE jobs SET attempt = CASE spec ->> 'host' WHEN 'a.test' THEN 1 ELSE 2 END")

    listed = await terminal.run("job", "list", "--retried", "--json")
    await pool.execute("UPDATE jobs SET attempt = 0")  # Restore the invariant that attempts have rows.

    assert [job["host"] for job in get_field(listed.json, "items", list[Json])] == ["b.test"]


async def test_run_links_to_the_temporal_ui(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RUNLANE_TEMPORAL_UI_URL", "http://127.0.0.1:8233/")
    monkeypatch.setenv("RUNLANE_TEMPORAL_NAMESPACE", "scans")
    await terminal.run("target", "create", "lab.test")

    started = await terminal.run("run", "start", "--target", "lab.test")

    link = f"http://127.0.0.1:8233/namespaces/scans/workflows/run%2F{started.out.strip()}"
    assert link in started.err
    assert link in (await terminal.run("run", "show")).out


async def test_builtin_definition_is_listed_and_shown(terminal: Terminal) -> None:
    assert "domain_discovery" in (await terminal.run("workflow", "list")).out
    assert "dnsprobe" in (await terminal.run("workflow", "show", "domain_discovery")).out
