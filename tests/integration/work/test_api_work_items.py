"""The work item API."""

import json
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID, uuid4

import pytest

from runlane.db.connection import Pool
from runlane.work import queries as work_queries
from tests.support.api_harness import ApiHarness, Caller, assert_problem
from tests.support.work.folder_kinds import register_folder_kinds
from tests.support.work.work_queue_harness import OTHER_KIND, QueueHarness, item

pytestmark = pytest.mark.integration

PATH = "/v1/work-items"
FILE = {"kind": "digest_file", "payload": {"folder": "mail", "name": "a.txt"}}
FOLDER = {"kind": "seal_folder", "payload": {"folder": "mail"}}


kinds = pytest.fixture(autouse=True)(register_folder_kinds)


@pytest.fixture
def queue(pool: Pool, caller: Caller) -> QueueHarness:
    return QueueHarness(pool, caller.workspace_id)


async def post_items(caller: Caller, *items: dict[str, Any], **more: object) -> list[dict[str, Any]]:
    """Enqueue items through the API and return the results."""
    response = await caller.http.post(PATH, json={"items": list(items), **more})
    assert response.status_code == 201, response.text
    results: list[dict[str, Any]] = response.json()["items"]
    return results


async def read(caller: Caller, path: str = "", **query: str | int) -> Any:
    """GET a path under /v1/work-items and return the JSON body."""
    response = await caller.http.get(f"{PATH}{path}", params=query)
    assert response.status_code == 200, response.text
    return response.json()


async def list_ids(caller: Caller, **query: str | int) -> list[str]:
    return [entry["id"] for entry in (await read(caller, "", **query))["items"]]


async def audit_entries(pool: Pool) -> list[tuple[str, str | None]]:
    """Return the action and value of every audit event."""
    rows = await pool.fetch("SELECT data FROM outbox WHERE type = 'operator.acted' ORDER BY id")
    return [(row["data"]["action"], row["data"]["value"]) for row in rows]


async def failed_item(queue: QueueHarness, **changes: object) -> str:
    (added,) = await queue.add(item(**changes))
    await queue.fail(await queue.claim_one(), usage={"tokens": 3})
    return str(added)


@pytest.mark.checks_route_event("POST /v1/work-items")
async def test_batch_with_dependencies_is_enqueued_with_one_audit_entry(caller: Caller, pool: Pool) -> None:
    file, folder, last = await post_items(
        caller,
        FILE,
        {**FOLDER, "after": [0], "label": "mail", "priority": 9},
        {**FOLDER, "after": [1], "delay_s": 60},
        reason="for the archive",
    )

    assert [entry["status"] for entry in (file, folder, last)] == ["runnable", "pending", "pending"]
    detail = await read(caller, f"/{folder['id']}")
    assert (detail["kind"], detail["queue"], detail["priority"]) == ("seal_folder", "general", 9)
    assert (detail["payload"], detail["label"]) == ({"folder": "mail"}, "mail")
    assert [entry["id"] for entry in detail["dependencies"]] == [file["id"]]
    assert [entry["id"] for entry in detail["dependents"]] == [last["id"]]
    assert (await read(caller, f"/{file['id']}"))["priority"] == 4
    assert await audit_entries(pool) == [("work.enqueue", "3 items")]


async def test_item_ids_accept_the_work_item_prefix(caller: Caller) -> None:
    (first,) = await post_items(caller, FILE)
    (second,) = await post_items(caller, {**FOLDER, "after": [f"work_item:{first['id']}"]})

    detail = await read(caller, f"/work_item:{second['id']}")
    assert [entry["id"] for entry in detail["blocked_by"]] == [first["id"]]


async def test_invalid_batch_reports_the_errors_of_all_items(caller: Caller, pool: Pool) -> None:
    body = {
        "items": [
            {"kind": "seal_folder", "payload": {"folder": 2, "colour": "red"}},
            FILE,
            {"kind": "digest_file", "payload": {}},
            {"kind": "paint_fence", "payload": {}},
        ]
    }

    problem = assert_problem(await caller.http.post(PATH, json=body), 422, "work.payload")

    assert set(problem["fields"]) == {  # type: ignore[call-overload]  # a dict of strings
        "items.0.payload.folder",
        "items.0.payload.colour",
        "items.2.payload.folder",
        "items.2.payload.name",
        "items.3.kind",
    }
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 0


@pytest.mark.parametrize(
    ("items", "code"),
    [
        ([{"kind": "paint_fence"}], "kind.unknown"),
        ([{"kind": "render_doc"}], "work.payload"),
        ([{**FOLDER, "after": [0]}], "work.dependency"),
        ([{**FOLDER, "after": [1]}, {**FOLDER, "after": [0]}], "work.cycle"),
        ([{**FOLDER, "after": [str(uuid4())]}], "work.dependency_unknown"),
        ([{**FOLDER, "key": "k"}, {**FILE, "key": "k"}], "idempotency.body_mismatch"),
        ([{**FOLDER, "priority": 1_001}], "request.invalid"),
        ([{**FOLDER, "after": [True]}], "request.invalid"),
        ([{**FOLDER, "key": "a\0b"}], "request.invalid"),
        ([FOLDER] * 1_001, "request.invalid"),
        ([], "request.invalid"),
    ],
)
async def test_invalid_enqueue_request_returns_its_error_code(
    caller: Caller, pool: Pool, items: list[dict[str, object]], code: str
) -> None:
    assert_problem(await caller.http.post(PATH, json={"items": items}), 422, code)
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 0


async def test_one_request_can_enqueue_a_thousand_items(caller: Caller, pool: Pool) -> None:
    results = await post_items(caller, *([FOLDER] * 1_000))

    assert len({entry["id"] for entry in results}) == 1_000
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 1_000


async def test_repeated_item_key_creates_no_item_or_audit_entry(caller: Caller, pool: Pool) -> None:
    (first,) = await post_items(caller, {**FILE, "key": "mail/a"})
    (again,) = await post_items(caller, {**FILE, "key": "mail/a"})

    assert (first["is_new"], again["is_new"], again["id"]) == (True, False, first["id"])
    assert await audit_entries(pool) == [("work.enqueue", "digest_file")]


async def test_repeated_idempotency_key_enqueues_once(caller: Caller, pool: Pool) -> None:
    headers = {"Idempotency-Key": "once"}
    first, again = [await caller.http.post(PATH, json={"items": [FILE]}, headers=headers) for _ in range(2)]

    assert (first.status_code, first.json()) == (201, again.json())
    assert await pool.fetchval("SELECT count(*) FROM work_items") == 1
    other = await caller.http.post(PATH, json={"items": [FOLDER]}, headers=headers)
    assert_problem(other, 422, "idempotency.body_mismatch")


async def test_list_supports_filters_and_pagination(caller: Caller, queue: QueueHarness) -> None:
    failed = await failed_item(queue, label="doc/1")
    added = await queue.add(item(key="k", label="doc/1"), item(kind=OTHER_KIND, queue="extraction"))
    keyed, other = map(str, added)
    hour = timedelta(hours=1)
    now = datetime.now(UTC)

    assert await list_ids(caller) == [other, keyed, failed]
    assert await list_ids(caller, sort="created_at") == [failed, keyed, other]
    assert await list_ids(caller, status="failed") == [failed]
    assert await list_ids(caller, kind=OTHER_KIND) == [other]
    assert await list_ids(caller, queue="extraction") == [other]
    assert await list_ids(caller, label="doc/1") == [keyed, failed]
    assert await list_ids(caller, key="k") == [keyed]
    assert await list_ids(caller, since=(now - hour).isoformat(), until=(now + hour).isoformat()) == [
        other,
        keyed,
        failed,
    ]
    assert await list_ids(caller, since=(now + hour).isoformat()) == []
    assert await list_ids(caller, until=(now - hour).isoformat()) == []
    page = await read(caller, limit=2)
    assert [entry["id"] for entry in page["items"]] == [other, keyed]
    assert await list_ids(caller, limit=2, after=page["next"]) == [failed]


@pytest.mark.parametrize(
    ("query", "code"),
    [
        ({"sort": "lease_token"}, "sort.unknown"),
        ({"after": "bm9uZQ"}, "cursor.invalid"),
        ({"status": "lost"}, "request.invalid"),
        ({"queue": "No spaces"}, "request.invalid"),
        ({"since": "2026-01-01T00:00"}, "request.invalid"),
        ({"colour": "red"}, "request.invalid"),
    ],
)
async def test_list_rejects_invalid_parameters(caller: Caller, query: dict[str, str], code: str) -> None:
    assert_problem(await caller.http.get(PATH, params=query), 422, code)


async def test_item_history_is_the_same_after_archiving(caller: Caller, queue: QueueHarness) -> None:
    failed = await failed_item(queue)
    token = (await queue.row(UUID(failed)))["lease_token"]

    detail = await read(caller, f"/{failed}")
    await queue.archive()
    archived = await read(caller, f"/{failed}")

    assert (detail["status"], detail["last_error"], detail["usage"]) == ("failed", "it broke", {"tokens": 3})
    (attempt,) = detail["attempt_history"]
    assert (attempt["worker"], attempt["outcome"], attempt["error"]) == ("w1", "failed", "it broke")
    assert [entry["reason"] for entry in detail["dead_letters"]] == ["permanent"]
    assert (detail["archived_at"], archived["archived_at"] is None) == (None, False)
    moments = {"claimed_at", "lease_until", "ended_at"}
    same = [
        {n: v for n, v in entry["attempt_history"][0].items() if n not in moments}
        for entry in (detail, archived)
    ]
    assert same[0] == same[1]
    assert str(token) not in str(detail)


async def test_item_archived_during_a_read_is_returned_complete(
    caller: Caller, queue: QueueHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = await failed_item(queue)
    fetch_details = work_queries._fetch_details

    async def archived_first(*values: Any) -> dict[str, object]:
        assert await queue.archive() == 1
        return await fetch_details(*values)

    monkeypatch.setattr(work_queries, "_fetch_details", archived_first)
    detail = await read(caller, f"/{failed}")

    assert (detail["archived_at"], detail["last_error"], len(detail["attempt_history"])) == (
        None,
        "it broke",
        1,
    )


async def test_long_history_is_truncated_to_the_latest_attempts(
    caller: Caller, queue: QueueHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.queries.MAX_LIST_LENGTH", 2)
    (added,) = await queue.add(item())
    for _ in range(2):
        await queue.release(await queue.claim_one())
    await queue.fail(await queue.claim_one())

    detail = await read(caller, f"/{added}")
    await queue.archive()
    archived = await read(caller, f"/{added}")

    assert [entry["attempt"] for entry in detail["attempt_history"]] == [2, 3]
    assert [entry["attempt"] for entry in archived["attempt_history"]] == [2, 3]


async def test_blockers_are_found_through_pending_dependencies(caller: Caller, queue: QueueHarness) -> None:
    failed = await failed_item(queue)
    first, runnable = await queue.add(item(after=(UUID(failed),)), item())
    (last,) = await queue.add(item(after=(first, runnable)))

    detail = await read(caller, f"/{last}")

    held_up = {entry["id"]: entry["status"] for entry in detail["blocked_by"]}
    assert held_up == {failed: "failed", str(runnable): "runnable"}
    await queue.cancel(last)
    assert (await read(caller, f"/{last}"))["blocked_by"] == []


async def test_barrier_is_listed_before_other_blockers(caller: Caller, queue: QueueHarness) -> None:
    _, barrier, last = await queue.add(item(), item(), item(after=(0, 1)))
    await queue.cancel(barrier)

    assert (await read(caller, f"/{last}"))["blocked_by"][0]["id"] == str(barrier)


async def test_blocker_search_visits_shared_dependencies_once(caller: Caller, queue: QueueHarness) -> None:
    layers, width = 24, 3  # 3²⁴ paths from the last layer to the first
    waits = [
        item(n, after=tuple(range(first - width, first)) if (first := n - n % width) else ())
        for n in range(layers * width)
    ]
    added = await queue.add(*waits)

    detail = await read(caller, f"/{added[-1]}")

    assert {entry["id"] for entry in detail["blocked_by"]} == set(map(str, added[:width]))


async def test_counts_distinguish_due_items(caller: Caller, queue: QueueHarness) -> None:
    await failed_item(queue)
    await queue.add(item(), item(), item(delay=timedelta(hours=1)), item(after=(0,)))

    found = (await read(caller, "/counts"))["items"]

    assert {(entry["status"], entry["items"], entry["due"]) for entry in found} == {
        ("failed", 1, 0),
        ("pending", 1, 0),
        ("runnable", 3, 2),
    }
    assert {(entry["queue"], entry["kind"]) for entry in found} == {("general", "render_doc")}


async def test_kinds_list_handlers_schemas_and_limits(caller: Caller) -> None:
    found = {entry["name"]: entry for entry in (await read(caller, "/kinds"))["items"]}

    assert (found["seal_folder"]["priority"], found["render_doc"]["priority"]) == (6, 10)
    assert set(found["digest_file"]["payload"]["properties"]) == {"folder", "name"}
    assert (found["digest_file"]["timeout_s"], found["digest_file"]["max_attempts"]) == (600, 3)


async def test_retry_makes_a_failed_item_runnable(caller: Caller, queue: QueueHarness, pool: Pool) -> None:
    failed = await failed_item(queue)

    done = await caller.http.post(f"{PATH}/work_item:{failed}/retry", json={"reason": "disk is fixed"})
    again = await caller.http.post(f"{PATH}/{failed}/retry")

    assert done.json() == {"id": failed, "status": "runnable", "changed": True}
    assert_problem(again, 409, "work.not_failed")
    detail = await read(caller, f"/{failed}")
    assert (detail["status"], detail["last_error"], detail["failures"]) == ("runnable", None, 0)
    assert (detail["lease_expires_at"], detail["epoch"]) == (None, 1)
    assert await audit_entries(pool) == [("work.retry", "render_doc")]
    assert_problem(await caller.http.post(f"{PATH}/{uuid4()}/retry"), 404, "work_item.not_found")
    assert_problem(await caller.http.post(f"{PATH}/work_item:x/retry"), 422, "request.invalid")


async def test_running_item_cannot_be_retried(caller: Caller, queue: QueueHarness) -> None:
    await queue.add(item())
    ref = await queue.claim_one()

    assert_problem(await caller.http.post(f"{PATH}/{ref.id}/retry"), 409, "work.not_failed")
    assert await queue.status(ref.id) == ["running"]


async def test_bulk_retry_returns_the_number_of_items(
    caller: Caller, queue: QueueHarness, pool: Pool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("runlane.work.admin.CHUNK_SIZE", 2)
    failed = [await failed_item(queue, label="doc/1") for _ in range(3)]
    other = await failed_item(queue, label="doc/2")

    request = {"label": "doc/1", "reason": "fixed"}
    done = [(await caller.http.post(f"{PATH}/retry", json=request)).json()["items"] for _ in range(3)]

    assert done == [2, 1, 0]
    assert await queue.status(*map(UUID, failed), UUID(other)) == ["runnable"] * 3 + ["failed"]
    assert await audit_entries(pool) == [("work.retry", "2 items"), ("work.retry", "render_doc")]


@pytest.mark.parametrize("action", ["retry", "cancel"])
async def test_bulk_action_requires_a_filter(caller: Caller, queue: QueueHarness, action: str) -> None:
    (waits,) = await queue.add(item())

    response = await caller.http.post(f"{PATH}/{action}", json={"reason": "all of it"})

    assert_problem(response, 422, "filter.empty")
    assert (await caller.http.post(f"{PATH}/{action}", json={"ids": []})).json() == {"items": 0}
    assert await queue.status(waits) == ["runnable"]


async def test_cancel_is_idempotent_but_rejects_a_failed_item(
    caller: Caller, queue: QueueHarness, pool: Pool
) -> None:
    failed = await failed_item(queue)
    (waits,) = await queue.add(item())

    done = [(await caller.http.post(f"{PATH}/{waits}/cancel")).json() for _ in range(2)]

    assert [entry["changed"] for entry in done] == [True, False]
    assert_problem(await caller.http.post(f"{PATH}/{failed}/cancel"), 409, "work.ended")
    assert_problem(await caller.http.post(f"{PATH}/{uuid4()}/cancel"), 404, "work_item.not_found")
    assert await audit_entries(pool) == [("work.cancel", "render_doc")]


async def test_bulk_cancel_skips_ended_items(caller: Caller, queue: QueueHarness) -> None:
    failed = await failed_item(queue)
    running, waits = await queue.add(item(priority=9), item())
    await queue.claim_one()

    named = {"ids": [f"work_item:{running}", str(waits), failed], "status": "runnable"}
    of_status = await caller.http.post(f"{PATH}/cancel", json=named)
    of_kind = await caller.http.post(f"{PATH}/cancel", json={"kind": "render_doc"})

    ended = await caller.http.post(f"{PATH}/cancel", json={"status": "failed"})

    assert [of_status.json()["items"], of_kind.json()["items"]] == [1, 1]
    assert_problem(ended, 422, "request.invalid")
    assert await queue.status(running, waits, UUID(failed)) == ["cancelled", "cancelled", "failed"]


async def test_retry_closes_the_dead_letter_but_keeps_it(caller: Caller, queue: QueueHarness) -> None:
    failed = await failed_item(queue)
    other = await failed_item(queue)
    await caller.http.post(f"{PATH}/{failed}/retry")
    await queue.fail(await queue.claim_one(), error="it broke again")

    letters = (await read(caller, "/dead-letters"))["items"]
    still_open = (await read(caller, "/dead-letters", open=True))["items"]
    closed = (await read(caller, "/dead-letters", open=False, kind="render_doc", reason="permanent"))["items"]

    assert [(entry["item_id"], entry["epoch"]) for entry in letters] == [(failed, 1), (other, 0), (failed, 0)]
    assert [(entry["item_id"], entry["epoch"]) for entry in still_open] == [(failed, 1), (other, 0)]
    assert [(entry["item_id"], entry["is_open"]) for entry in closed] == [(failed, False)]
    page = await read(caller, "/dead-letters", limit=1)
    rest = await read(caller, "/dead-letters", limit=2, after=page["next"])
    assert page["items"] + rest["items"] == letters


async def test_work_item_routes_require_their_permissions(
    api: ApiHarness, caller: Caller, queue: QueueHarness
) -> None:
    failed = await failed_item(queue)
    async with (
        api.caller_in(caller.workspace_id, ["work_items:read"]) as reader,
        api.caller_in(caller.workspace_id, ["work_items:write"]) as writer,
        api.caller_in(caller.workspace_id, ["jobs:read", "jobs:write"]) as unrelated,
    ):
        assert await list_ids(reader) == [failed]
        assert_problem(await reader.http.post(f"{PATH}/{failed}/retry"), 403, "key.permission")
        assert_problem(await writer.http.get(PATH), 403, "key.permission")
        assert_problem(await unrelated.http.get(PATH), 403, "key.permission")
        assert_problem(await unrelated.http.post(PATH, json={"items": [FILE]}), 403, "key.permission")
        assert (await writer.http.post(f"{PATH}/{failed}/retry")).status_code == 200


@pytest.mark.parametrize("damaged", ["[1]", "null", '"text"', '{"a": "b"}'])
async def test_item_with_damaged_json_can_be_inspected(
    caller: Caller, queue: QueueHarness, damaged: str
) -> None:
    item_id = await failed_item(queue)
    await queue.pool.execute(
        """WITH attempts AS (UPDATE work_attempts SET usage = $1::text::jsonb)
           UPDATE work_item_details SET payload = v, provenance = v, usage = v, progress = v
           FROM cast($1::text AS jsonb) AS v""",
        damaged,
    )

    detail = await read(caller, f"/{item_id}")

    assert (detail["payload"], detail["last_error"]) == (json.loads(damaged), "it broke")
