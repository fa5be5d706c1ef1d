"""The output and the verdict of `runlane scan` for merged results, and its requests for long target lists."""

from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock
from uuid import UUID

import pytest

from runlane.cli.client import ApiClient, Json
from runlane.cli.errors import ExitCode
from tests.integration.reports.test_reports import ENV, EXPOSED_ENV, EXPOSED_GIT, get, scan
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.cli import Terminal
from tests.support.registry.merge_harness import MergeHarness
from tests.support.scanner.scan_records import ORIGIN, finding

pytestmark = pytest.mark.integration


@pytest.fixture
async def owner(api: ApiHarness, merge_harness: MergeHarness) -> AsyncIterator[Caller]:
    async with api.caller_in(merge_harness.workspace_id) as caller:
        yield caller


@pytest.fixture
async def terminal(api: ApiHarness, owner: Caller, tmp_path: Path) -> AsyncIterator[Terminal]:
    async with served(api.app) as url:
        yield Terminal(url, owner.key, tmp_path, api.settings)


@pytest.fixture
def end_with(monkeypatch: pytest.MonkeyPatch) -> Callable[[UUID], None]:
    """Make the command report on the given run, as if it had completed, instead of waiting for its own."""

    def replace_run(run_id: UUID) -> None:
        async def watch(client: ApiClient, _: str) -> Json:
            summary: Json = {"warning": None, "causes": [], "gaps": [], "programs": []}
            return client.get(f"/v1/runs/{run_id}") | {"status": "completed", "summary": summary}

        command = import_module("runlane.cli.scan")  # The package has another attribute of this name.
        monkeypatch.setattr(command, "_watch", watch)
        monkeypatch.setattr(command, "until_interrupted", lambda scanning: scanning)  # No signals in threads.

    return replace_run


async def test_totals_agree_with_the_report(merge_harness: MergeHarness, owner: Caller) -> None:
    guess = finding("guess", f"{ORIGIN}guess", severity="low", tags=["possible"])
    decoy, raised = (finding(name, ORIGIN + name, severity="info") for name in ("decoy", "raised"))
    run_id = await scan(merge_harness, 1, EXPOSED_ENV, guess, decoy, raised)
    await scan(
        merge_harness, 2, finding("exposed-env", ENV, severity="info"), EXPOSED_GIT, guess, decoy, raised
    )
    ids = {row["check_id"]: row["id"] for row in (await get(owner, "findings"))["items"]}
    for name, change in (
        ("decoy", {"status": "false_positive"}),
        ("raised", {"severity_override": "medium"}),
    ):
        body = {"findings": [ids[name]], "reason": "Reviewed", **change}
        (await owner.http.post("/v1/findings/triage", json=body)).raise_for_status()

    totals, report = await get(owner, f"runs/{run_id}/totals"), await get(owner, "report", run=run_id)

    counts = [(each["severity"], each["is_possible"], each["count"]) for each in totals["findings"]]
    assert counts == [("critical", False, 1), ("medium", False, 1), ("low", True, 1)]
    assert report["severities"] == {"critical": 1, "high": 0, "medium": 1, "low": 0, "info": 0}
    assert totals["services"] == len(report["services"]) == 2


async def test_long_output_is_cut_after_the_worst_rows(
    merge_harness: MergeHarness, terminal: Terminal, end_with: Callable[[UUID], None]
) -> None:
    await scan(merge_harness, 1)
    notes = (finding(f"n{n}", f"{ORIGIN}{n}", name=f"A note {n}", severity="low") for n in range(60))
    run_id = await scan(merge_harness, 2, *notes, EXPOSED_ENV, ports=range(8060, 8090))
    end_with(run_id)

    done = await terminal.run("scan", "lab.test")

    changes, findings, services, *_ = (part.splitlines() for part in done.out.strip().split("\n\n"))
    assert (changes[0], findings[0]) == ("Changes since the last run", "Findings")
    assert "Exposed .env" in changes[2]
    assert "Exposed .env" in findings[2]
    assert changes[52:] == [f"and 13 more rows, listed by `runlane run diff {run_id}`"]
    assert findings[52:] == [f"and 11 more rows, listed by `runlane finding list --run {run_id} --limit 61`"]
    assert services == [f"The services are listed by `runlane host service list --run {run_id} --limit 30`"]
    assert "30 open ports on 1 address, 61 findings (1 critical, 60 low)." in done.out
    assert len(done.out.partition("61 findings")[2].splitlines()) <= 12


async def test_every_serious_location_is_printed_and_info_is_only_counted(
    merge_harness: MergeHarness, terminal: Terminal, end_with: Callable[[UUID], None]
) -> None:
    urls = [f"{ORIGIN}{n}/.env" for n in range(55)]
    advice = finding("advice", ORIGIN, name="Some advice", severity="info")
    end_with(
        await scan(
            merge_harness, 1, advice, *(finding("exposed-env", each, severity="high") for each in urls)
        )
    )

    done = await terminal.run("scan", "lab.test", "--report", "out.html")

    assert [each for each in urls if each not in done.out] == []
    assert "(55 high, 1 info)" in done.out
    assert "Some advice" not in done.out
    assert "add --report" not in done.out
    assert "exploited: unknown" in (terminal.cwd / "out.html").read_text()


async def test_hint_is_possible_everywhere_until_a_scan_is_certain(
    merge_harness: MergeHarness, owner: Caller, terminal: Terminal, end_with: Callable[[UUID], None]
) -> None:
    leak = partial(finding, "leak", f"{ORIGIN}people", name="A leak", severity="high")
    end_with(await scan(merge_harness, 1, leak(verdict="possible")))
    hinted = await terminal.run("scan", "lab.test", "--fail-on", "high")
    listed = await terminal.run("finding", "list", "--kind", "finding")
    counts = await get(owner, "findings/counts")
    end_with(await scan(merge_harness, 2, leak()))
    certain = await terminal.run("scan", "lab.test", "--fail-on", "high")

    assert (hinted.code, certain.code) == (0, ExitCode.CHECK_FAILED)
    assert "A leak (possible)" in hinted.out
    assert "0 findings.\nNot counted: 1 possible finding." in hinted.out
    assert "\tpossible\t" in listed.out
    assert (counts["total"], counts["possible"], counts["kind"]) == (0, 1, {"finding": 1})
    assert "1 finding (1 high)." in certain.out


async def test_dismissed_key_passes_in_its_next_file_but_a_second_key_fails(
    merge_harness: MergeHarness, owner: Caller, terminal: Terminal, end_with: Callable[[UUID], None]
) -> None:
    async def gate(build: int, *digits: str) -> int:
        key = partial(finding, "token-in-page", f"{ORIGIN}{build}/app.js", severity="critical")
        keys = (key(tags=["per-site"], discriminator=f"digest {digit * 32}") for digit in digits)
        end_with(await scan(merge_harness, build, *keys))
        return (await terminal.run("scan", "lab.test", "--fail-on", "high")).code

    assert await gate(1, "a") == ExitCode.CHECK_FAILED
    [first] = (await get(owner, "findings"))["items"]
    body = {"findings": [first["id"]], "status": "false_positive", "reason": "Revoked"}
    (await owner.http.post("/v1/findings/triage", json=body)).raise_for_status()

    assert [await gate(2, "a"), await gate(3, "a", "b")] == [0, ExitCode.CHECK_FAILED]


async def test_baseline_fails_only_on_findings_that_it_lacks(
    api: ApiHarness,
    merge_harness: MergeHarness,
    terminal: Terminal,
    end_with: Callable[[UUID], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    gate = ("scan", "lab.test", "--fail-on-new", "baseline.json")
    end_with(await scan(merge_harness, 1, EXPOSED_ENV))
    await terminal.run("scan", "lab.test", "--report", "baseline.json")
    permissions = ["targets:read", "runs:read", "runs:write", "inventory:read"]  # As in the CI guide.
    async with api.caller_in(merge_harness.workspace_id, permissions) as job:
        known = await replace(terminal, key=job.key).run(*gate)
    end_with(await scan(merge_harness, 2, EXPOSED_ENV, EXPOSED_GIT))
    new, below = await terminal.run(*gate), await terminal.run(*gate, "--fail-on", "critical")
    monkeypatch.setattr("runlane.reports.model.MAX_ENTRIES", 1)
    unknown = await terminal.run(*gate, "--allow-incomplete")

    assert (known.code, new.code, below.code) == (0, ExitCode.CHECK_FAILED, 0)
    assert "1 of 2 findings.\n  high: " in new.err
    assert unknown.code == ExitCode.RUN_FAILED


async def test_refused_report_does_not_hide_the_verdict(
    merge_harness: MergeHarness,
    terminal: Terminal,
    end_with: Callable[[UUID], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    end_with(await scan(merge_harness, 1, EXPOSED_GIT))
    monkeypatch.setattr("runlane.reports.model.MAX_ENTRIES", 1)

    failed = await terminal.run("scan", "lab.test", "--fail-on", "high", "--report", "out.html")
    passed = await terminal.run("scan", "lab.test", "--fail-on", "critical", "--json")
    unwritten = await terminal.run("scan", "lab.test", "--report", "out.html")

    assert (failed.code, passed.code, unwritten.code) == (ExitCode.CHECK_FAILED, 0, ExitCode.REFUSED)
    assert "2 open ports on 1 address, 1 finding (1 high)." in failed.out
    assert "Cannot write out.html. The report has more than 1 services." in failed.err
    assert set(passed.json) == {"run", "summary", "warnings", "totals"}
    assert "The run passed." in unwritten.err


@pytest.mark.slow
async def test_long_target_list_is_sent_in_bulk(
    merge_harness: MergeHarness,
    terminal: Terminal,
    end_with: Callable[[UUID], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    end_with(await scan(merge_harness, 1))
    (terminal.cwd / "hosts.txt").write_text("\n".join(["lab.test", *(f"h{n}.test" for n in range(2_100))]))
    requests, send = [], ApiClient.request

    def record(client: ApiClient, method: str, path: str, **options: Any) -> Json:
        requests.append(path)
        return send(client, method, path, **options)

    monkeypatch.setattr(ApiClient, "request", record)

    done = await terminal.run("scan", "hosts.txt")

    assert done.code == 0, done.err
    assert len(requests) < 30
    sizes = await merge_harness.rows(
        "SELECT count(*) FROM run_targets WHERE workspace_id = $1 GROUP BY run_id"
    )
    assert max(row[0] for row in sizes) == 2_101


async def test_new_hint_is_listed_only_if_it_counts(
    merge_harness: MergeHarness, terminal: Terminal, end_with: Callable[[UUID], None]
) -> None:
    gate = ("scan", "lab.test", "--fail-on-new", "baseline.json", "--fail-on")
    end_with(await scan(merge_harness, 1))
    await terminal.run("scan", "lab.test", "--report", "baseline.json")
    end_with(await scan(merge_harness, 2, finding(name="A leak", verdict="possible")))

    assert "--fail-on: 0 of 1" in (await terminal.run(*gate, "high")).err
    assert "high: A leak (possible) at" in (await terminal.run(*gate, "high,possible")).err


async def test_sites_with_credentials_are_printed_once(
    merge_harness: MergeHarness,
    terminal: Terminal,
    end_with: Callable[[UUID], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "runlane.registry.inspection.outcome.list_login_sites", AsyncMock(return_value=[ORIGIN])
    )
    end_with(await scan(merge_harness, 1, EXPOSED_ENV))

    assert (await terminal.run("scan", "lab.test")).out.count("Credentials were sent") == 1
