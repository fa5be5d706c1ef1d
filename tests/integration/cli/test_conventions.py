"""Short IDs, comma lists, completion and the other conventions that all commands share."""

import asyncio
from collections.abc import AsyncIterator
from io import StringIO
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from runlane.cli.errors import ExitCode
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.api_resources import create_resources
from tests.support.cli import Terminal, run_cli

pytestmark = pytest.mark.integration

BY_ID = (
    "finding triage accepted {finding_id} --reason Known",
    "finding show {finding_id}",
    "host show {host_id}",
    "api GET services/{service_id}",
    "api GET targets/{target_id}",
    "run show {run_id}",
    "job show {job_id}",
    "schedule pause {schedule_id}",
    "work show {item_id}",
    "api GET workers/{worker_id}",
    "api GET dead-letters/{letter_id}",
    "api GET operations/{operation_id}",
    "workflow show {definition_id}",
    "api DELETE blackouts/{window_id}",
    "policy exclusion rm {exclusion_id}",
    "api DELETE notifications/mutes/{mute_id}",
    "api DELETE notifications/rules/{rule_id}",
    "api DELETE sessions/{session_id}",
    "admin member rm {member_id}",
    "admin key revoke {key_id}",
)


@pytest.fixture
async def terminal(api: ApiHarness, caller: Caller, tmp_path: Path) -> AsyncIterator[Terminal]:
    async with served(api.app) as url:
        yield Terminal(url, caller.key, tmp_path, api.settings)


async def test_short_ids_are_accepted(api: ApiHarness, caller: Caller, terminal: Terminal) -> None:
    ids = await create_resources(api, caller)
    ids["key_id"] = await api.pool.fetchval("SELECT id::text FROM api_keys")
    for command in BY_ID:
        result = await terminal.run(*command.format_map({name: ids[name][-8:] for name in ids}).split())
        assert result.code == ExitCode.OK, (command, result.err)


async def test_invalid_value_is_reported_with_its_option(terminal: Terminal) -> None:
    assert (await terminal.run("finding", "list", "--severity", "high,critical")).code == ExitCode.OK
    assert (await terminal.run("finding", "list", "--min-severity", "high")).code == ExitCode.OK
    result = await terminal.run("finding", "list", "--severity", "severe")
    assert "error: Invalid --severity 'severe': Use 'info'," in result.err
    for command, message in {
        "run list --since yesterday": "Invalid --since 'yesterday': Use a time such as 2030-01-31T18:00Z.",
        "work list --since 7d --status lost": "Invalid --status 'lost': Use 'pending',",
        "run list --limit many": "Invalid --limit 'many': Use a whole number.",
        "run list --limit 0": "Invalid --limit '0': Use at least 1.",
        "schedule create s --every weekly": "Invalid --every 'weekly': Use seconds, or a duration such as",
        "finding list shop.test": "Select hosts with --target, --host,",
        "job cancel --status completed --yes": "Invalid --status 'completed': Use 'pending' or 'in_",
        "run list --kind foo": "Invalid --kind 'foo': Use 'workflow', 'scan' or 'import'.",
        "project create p --days-to-fix urgent=3": "Invalid --days-to-fix 'urgent=3' (urgent): Use '",
        "project create p --rule host=a.test": "Invalid --rule 'host=a.test' (kind): Use '",
        "project create p --rule port=abc": "Invalid --rule 'port=abc' (value): Invalid port 'abc'. Use a",
        "finding triage accepted --all --reason r --until tomorrow": "Invalid --until 'tomorrow': Use a date",
        "finding triage fixed --all --reason r": "Invalid STATUS 'fixed': Use 'open', 'confirmed', 'res",
        "finding list --min-severity severe": "Invalid --min-severity 'severe': ",
        "integration create slack s --set url=https://a.test/x": "Invalid --set url: This is a secret.",
    }.items():
        assert message in (await terminal.run(*command.split())).err, command


async def test_pause_is_deleted_by_the_options_that_created_it(terminal: Terminal) -> None:
    await terminal.run("project", "create", "Team", "--rule", "domain=lab.test")
    await terminal.run("policy", "pause", "create", "--project", "Team")
    for options, code in (([], ExitCode.NOT_FOUND), (["--project", "Team"], ExitCode.OK)):
        assert (await terminal.run("policy", "pause", "delete", *options)).code == code


async def test_similar_address_is_not_suggested(terminal: Terminal) -> None:
    assert (await terminal.run("target", "add", "127.0.0.77")).code == ExitCode.OK
    refused = await terminal.run("policy", "exclusion", "create", "127.0.0.78")
    assert "--allow-unknown-hosts" in refused.err
    assert "127.0.0.77" not in refused.err


async def test_exclusion_takes_hosts_as_arguments(terminal: Terminal) -> None:
    await terminal.run("target", "add", "lab.test")
    created = await terminal.run("policy", "exclusion", "create", "a.lab.test", "--host", "b.lab.test")
    assert "a.lab.test" in created.err
    assert "b.lab.test" in created.err


async def test_definition_can_be_edited_and_saved_as_shown(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("VISUAL", "sed -i s/builtin_only/mine/")
    first = (await terminal.run("workflow", "edit", "builtin_only", "--json")).json
    for version, options in enumerate((["--yaml"], ["--json"]), 2):
        (terminal.cwd / "shown").write_text((await terminal.run("workflow", "show", "mine", *options)).out)
        saved = (await terminal.run("workflow", "save", "shown", "--json")).json
        assert (saved["version"], saved["body"]) == (version, first["body"])

    monkeypatch.setenv("VISUAL", "sed -i s/dnsprobe/typo/")
    monkeypatch.setattr("tempfile.tempdir", str(terminal.cwd))
    refused = await terminal.run("workflow", "edit", "mine")
    [kept] = terminal.cwd.glob("*.yaml")
    assert (refused.code, str(kept) in refused.err) == (ExitCode.REFUSED, True)


async def test_login_stores_only_a_key_that_works(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    for key, code in (("rl_wrong", ExitCode.UNAUTHENTICATED), (terminal.key, ExitCode.OK)):
        monkeypatch.setattr("runlane.cli.commands.connection.sys", SimpleNamespace(stdin=StringIO(key)))
        assert (await terminal.run("connect", f"{terminal.url}/console/")).code == code
        assert (terminal.cwd / ".runlane").exists() == (code == ExitCode.OK)
    assert (terminal.cwd / ".runlane/.gitignore").read_text().endswith("\n*\n")

    assert f"{terminal.url}/console/" in (await asyncio.to_thread(run_cli, "status", cwd=terminal.cwd)).out


async def test_status_tells_of_pauses_and_failing_checks(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert "Paused" not in (await terminal.run("status")).err
    await terminal.run("policy", "pause", "create", "--reason", "Audit week.")
    monkeypatch.setattr("api.health.routes.list_failures", lambda _: {"s3": "The bucket is missing."})

    assert (await terminal.run("status")).err.splitlines() == [
        "The health check s3 fails. Run `runlane doctor`.",
        "Paused (workspace). Audit week.",
        "Load your workflows with `runlane up --app MODULE`, or scan with `runlane scan TARGET`.",
    ]


async def test_status_shows_counts_of_any_size(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    for low, text in ((999, "3 high, 999 low"), (1_827, "3 high, 1827 low")):
        counts = AsyncMock(return_value={"low": low, "high": 3})
        monkeypatch.setattr("runlane.inventory.statistics.summaries.count_by_severity", counts)
        assert text in (await terminal.run("status")).out


async def test_started_run_links_to_the_console(terminal: Terminal) -> None:
    await terminal.run("target", "add", "lab.test")
    started = await terminal.run("run", "start", "lab.test")
    assert f"{terminal.url}/console/runs/{started.out}" in started.err


async def test_target_names_are_completed(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    await terminal.run("target", "add", "lab.test", "other.test")
    monkeypatch.setattr("__main__.__package__", None)  # Typer derives the variable's name from the program's.
    monkeypatch.setenv("_RUNLANE_COMPLETE", "complete_bash")
    monkeypatch.setenv("COMP_WORDS", "runlane run start --target la")
    monkeypatch.setenv("COMP_CWORD", "4")
    assert (await terminal.run()).out == "lab.test\n"
