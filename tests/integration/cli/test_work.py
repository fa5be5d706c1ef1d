"""Output and exit codes of `runlane work` against a real API."""

import json
from uuid import UUID

import pytest

from runlane.cli.errors import ExitCode
from runlane.db.connection import Pool
from tests.support.api_harness import Caller
from tests.support.cli import Terminal
from tests.support.work.folder_kinds import register_folder_kinds
from tests.support.work.work_queue_harness import QueueHarness, item

pytestmark = pytest.mark.integration

PAYLOAD = '{"folder": "mail"}'

kinds = pytest.fixture(autouse=True)(register_folder_kinds)


@pytest.fixture
def queue(pool: Pool, caller: Caller) -> QueueHarness:
    return QueueHarness(pool, caller.workspace_id)


async def enqueue(terminal: Terminal, *arguments: str) -> list[dict[str, str]]:
    """Enqueue items and return them."""
    done = await terminal.run("work", "enqueue", *arguments, "--json")
    assert done.code == 0, done.err
    items: list[dict[str, str]] = json.loads(done.out)["items"]
    return items


async def failed_item(queue: QueueHarness, **changes: object) -> str:
    (added,) = await queue.add(item(**changes))
    await queue.fail(await queue.claim_one())
    return str(added)


async def test_dependent_item_is_shown_with_its_blocker(terminal: Terminal) -> None:
    (first,) = await enqueue(
        terminal, "seal_folder", "--payload", PAYLOAD, "--label", "mail", "--priority", "9"
    )
    (second,) = await enqueue(
        terminal, "seal_folder", "--payload", PAYLOAD, "--after", f"work_item:{first['id']}", "--key", "k"
    )

    shown = await terminal.run("work", "show", second["id"][-8:])
    listed = await terminal.run("work", "list", "--label", "mail")
    as_json = await terminal.run("work", "show", f"work_item:{first['id']}", "--json")

    assert (first["status"], second["status"]) == ("runnable", "pending")
    held_up = shown.out.split("blocked by\n")[1].splitlines()[1]
    assert held_up.split("\t")[:3] == [first["id"], "seal_folder", "runnable"]
    assert "mail" in shown.out
    (row,) = listed.out.splitlines()[1:]
    assert row.split("\t")[:5] == [first["id"], "seal_folder", "general", "runnable", "9"]
    assert as_json.json["payload"] == {"folder": "mail"}


async def test_items_are_enqueued_from_a_file_with_dependencies(terminal: Terminal) -> None:
    items = [
        {"kind": "digest_file", "payload": {"folder": "mail", "name": "a.txt"}},
        {"kind": "seal_folder", "payload": {"folder": "mail"}, "after": [0]},
    ]
    (terminal.cwd / "items.json").write_text(json.dumps(items))

    done = await terminal.run("work", "enqueue", "@items.json", "--reason", "for the archive")

    assert [line.split("\t")[1:] for line in done.out.splitlines()] == [
        ["STATUS", "NEW"],
        ["runnable", "True"],
        ["pending", "True"],
    ]


async def test_invalid_enqueue_reports_the_reason(terminal: Terminal) -> None:
    cases = [
        (("seal_folder", "--payload", "{"), ExitCode.USAGE, "--payload is not valid JSON"),
        (("seal_folder", "--payload", '{"folder": NaN}'), ExitCode.USAGE, "does not allow the number NaN"),
        (("@nothing.json",), ExitCode.USAGE, "nothing.json"),
        (("@nothing.json", "--key", "k"), ExitCode.USAGE, "Set them for each item in the file"),
        (("seal_folder",), ExitCode.REFUSED, "code: work.payload"),
        (("paint_fence",), ExitCode.REFUSED, "code: kind.unknown"),
        (("render_doc",), ExitCode.REFUSED, "code: work.payload"),
    ]

    for arguments, code, expected in cases:
        done = await terminal.run("work", "enqueue", *arguments)

        assert (done.code, done.out) == (code, ""), arguments
        assert expected in done.err, arguments


async def test_payload_error_is_printed_once(terminal: Terminal) -> None:
    done = await terminal.run("work", "enqueue", "render_doc")

    assert done.err.count("doc_id") == 1


async def test_failed_items_are_found_and_retried(terminal: Terminal, queue: QueueHarness) -> None:
    one = await failed_item(queue, label="doc/1")
    other = await failed_item(queue, label="doc/2")

    failed = await terminal.run("work", "list", "--status", "failed", "--json")
    of_one = await terminal.run("work", "retry", f"work_item:{one}", "--reason", "fixed", "--json")
    again = await terminal.run("work", "retry", one)
    by_filter = await terminal.run("work", "retry", "--label", "doc/2")
    letters = await terminal.api("GET work-items/dead-letters -f open=false")

    found = json.loads(failed.out)["items"]
    assert [(entry["id"], entry["last_error"]) for entry in found] == [(other, "it broke"), (one, "it broke")]
    assert of_one.json == {"id": one, "status": "runnable", "changed": True}
    assert (again.code, "code: work.not_failed" in again.err) == (ExitCode.REFUSED, True)
    assert "Requeued 1 item." in by_filter.err
    assert await queue.status(UUID(one), UUID(other)) == ["runnable", "runnable"]
    assert [entry["item_id"] for entry in json.loads(letters.out)["items"]] == [other, one]


async def test_only_show_prints_a_traceback(terminal: Terminal, queue: QueueHarness) -> None:
    (added,) = await queue.add(item())
    await queue.fail(await queue.claim_one(), error='KeyError: 7\n  File "tasks.py", line 3, in bill')

    for command in (["list"], ["show", str(added)]):
        printed = (await terminal.run("work", *command)).out
        assert ("KeyError: 7" in printed, "tasks.py" in printed) == (True, command[0] == "show")


async def test_only_bulk_cancel_requires_confirmation(terminal: Terminal, queue: QueueHarness) -> None:
    one, two, three = await queue.add(item(1), item(2), item(3))

    of_one = await terminal.run("work", "cancel", str(one), "--json")
    unasked = await terminal.run("work", "cancel", "--kind", "render_doc")
    nothing = await terminal.run("work", "cancel")
    of_kind = await terminal.run("work", "cancel", "--kind", "render_doc", "--yes", "--json")

    assert of_one.json["changed"] is True
    assert (unasked.code, "Confirm with --yes" in unasked.err) == (ExitCode.USAGE, True)
    assert nothing.code == ExitCode.USAGE
    assert of_kind.json == {"items": 2}
    assert await queue.status(one, two, three) == ["cancelled"] * 3


async def test_kinds_are_printed_as_a_table(terminal: Terminal) -> None:
    kinds = await terminal.run("work", "kinds")
    as_json = await terminal.run("work", "kinds", "--json")

    attempts = {line.split("\t")[0]: line.split("\t")[-1] for line in kinds.out.splitlines()}
    assert (attempts["seal_folder"], attempts["render_doc"]) == ("3", "3")
    payloads = {entry["name"]: entry["payload"] for entry in json.loads(as_json.out)["items"]}
    assert set(payloads["seal_folder"]["properties"]) == {"folder"}


async def test_wait_stops_at_a_barrier_or_timeout(terminal: Terminal, queue: QueueHarness) -> None:
    first, second = await queue.add(item(), item(after=(0,)))

    early = await terminal.run("work", "wait", str(second), "--timeout", "0", "--json")
    await queue.cancel(first)
    barred = await terminal.run("work", "wait", str(second))

    assert (early.code, json.loads(early.out)["status"]) == (ExitCode.TIMED_OUT, "pending")
    assert barred.code == ExitCode.RUN_CANCELLED
    assert str(first) in barred.err


async def test_release_of_a_worker_that_may_be_alive_needs_force(
    terminal: Terminal, queue: QueueHarness
) -> None:
    (added,) = await queue.add(item())
    await queue.claim_one("lost")

    refused = await terminal.run("work", "release", "lost")
    forced = await terminal.run("work", "release", "lost", "--force")

    assert (refused.code, "Released 1 item." in forced.err) == (ExitCode.REFUSED, True)
    assert (await queue.claim_one("live")).id == added
