"""`runlane api` against the real API."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from runlane.cli.errors import ExitCode
from tests.support.api_harness import ApiHarness, Caller, served
from tests.support.cli import Terminal, _ThreadCapture

pytestmark = pytest.mark.integration


@pytest.fixture
async def terminal(api: ApiHarness, caller: Caller, tmp_path: Path) -> AsyncIterator[Terminal]:
    async with served(api.app) as url:
        yield Terminal(url, caller.key, tmp_path, api.settings)


async def test_fields_are_the_body_of_a_write(terminal: Terminal) -> None:
    created = await terminal.api("""post /v1/networks -f name=1 -F 'cidrs=["10.1.0.0/16"]'""")
    renamed = await terminal.api(f"PATCH networks/{str(created.json['id'])[-8:]} -f name=true")
    deleted = await terminal.api("DELETE v1/networks/@last/ -f reason=Sold")

    assert [each.json["name"] for each in (created, renamed, deleted)] == ["1", "true", "true"]
    assert renamed.json["cidrs"] == ["10.1.0.0/16"]


@pytest.mark.core
async def test_fields_join_the_query_of_a_read_and_pages_are_followed(
    terminal: Terminal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane_sdk._transport.rest._PAGE_SIZE", 2)
    await terminal.run("target", "create", "a.test", "b.test", "c.test", "d.test")
    request = "GET targets?target=a.test -f target=b.test -f target=c.test -F limit=2"

    page, whole = [json.loads((await terminal.api(request + flag)).out) for flag in ("", " --paginate")]

    assert (len(page["items"]), bool(page["next"])) == (2, True)
    assert sorted(each["value"] for each in whole["items"]) == ["a.test", "b.test", "c.test"]


async def test_file_is_uploaded_with_fields_as_its_query(terminal: Terminal) -> None:
    (terminal.cwd / "hosts.txt").write_text("a.test\n")

    result = await terminal.api("POST sources/uploads --input hosts.txt -f name=ours -f kind=list")

    assert result.json["name"] == "ours", result.err


async def test_name_that_looks_like_a_short_id_is_kept(terminal: Terminal) -> None:
    assert (await terminal.api("PUT secrets/deadbeef -f value=q7Zw-long-enough")).json["name"] == "deadbeef"


async def test_terminal_gets_indented_ascii(terminal: Terminal, monkeypatch: pytest.MonkeyPatch) -> None:
    await terminal.api("POST pauses -f reason=café")
    monkeypatch.setattr(_ThreadCapture, "isatty", lambda _: True, raising=False)

    assert '      "reason": "caf\\u00e9"' in (await terminal.api("GET pauses")).out


async def test_routes_are_listed_and_suggested(terminal: Terminal) -> None:
    listed = await terminal.api("")
    misspelled = await terminal.api("POST worker/@last/drain")
    wrong_method = await terminal.api("POST backlog")

    assert "POST workers/{worker_id}/drain\tStop giving new jobs" in listed.out
    assert (misspelled.code, wrong_method.code) == (ExitCode.NOT_FOUND, ExitCode.REFUSED)
    assert "similar: POST workers/{worker_id}/drain" in misspelled.err
    assert "similar: GET backlog" in wrong_method.err


async def test_failures_are_explained(terminal: Terminal) -> None:
    for arguments, code, message in (
        ("GET platform/lanes", ExitCode.REFUSED, "code: key."),
        ("POST networks -f name=a", ExitCode.REFUSED, "Invalid cidrs: This is required."),
        ("GET operations/12345678", ExitCode.NOT_FOUND, "try: runlane api GET operations"),
        ("POST networks -f cidrs=a -f cidrs=b", ExitCode.USAGE, "Send a list as -F"),
        ("POST networks -f name", ExitCode.USAGE, "-f expects KEY=VALUE"),
        ("POST networks --paginate", ExitCode.USAGE, "POST does not take --paginate"),
        ("runs", ExitCode.USAGE, "`runlane api GET runs`"),
        ("GET http://127.0.0.1:1/v1/runs", ExitCode.USAGE, "is not a path of the API"),
        ("GET ../console", ExitCode.USAGE, "is not a path of the API"),
        ("GET //127.0.0.1:1/runs", ExitCode.NOT_FOUND, "has no route"),
    ):
        result = await terminal.api(arguments)
        assert (result.code, result.out, message in result.err) == (code, "", True), (arguments, result.err)
