"""The targets API: creation, validation and listing."""

from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, Caller, assert_problem

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal]


@pytest_asyncio.fixture
async def caller(api: ApiHarness) -> AsyncIterator[Caller]:
    async with api.caller("ours", networks=["127.7.0.0/24"]) as opened:
        yield opened


async def test_create_normalizes_the_target_and_emits_an_event(caller: Caller, pool: Pool) -> None:
    response = await caller.http.post("/v1/targets", json={"value": "Example.COM."})

    assert response.status_code == 201
    target = response.json()
    assert (target["kind"], target["value"]) == ("domain", "example.com")
    event = await pool.fetchrow("SELECT * FROM outbox WHERE type = 'target.created'")
    assert event is not None
    assert event["workspace_id"] == caller.workspace_id
    assert event["data"] == {
        "target_id": target["id"], "kind": "domain", "value": "example.com", "network_id": None,
    }  # fmt: skip
    assert event["attributes"]["actortype"] == "api_key"


HOSTILE = [
    ("", "target.empty"),
    ("-oN/etc/cron.d/x", "target.option"),
    ("exa\0mple.com", "target.characters"),
    ("example.com\n", "target.characters"),
    ("http://example.com", "target.url"),
    ("user@example.com", "target.url"),
    ("example.com:80", "target.url"),
    ("localhost", "target.domain"),
    ("169.254.169.254", "target.address_refused"),
    ("::ffff:169.254.169.254", "target.address_refused"),
    ("10.0.0.1", "target.address_refused"),
    ("127.0.0.1", "target.address_refused"),
    ("192.168.0.0/24", "target.address_refused"),
    ("0.0.0.0", "target.address_refused"),  # noqa: S104
    ("8.0.0.0/8", "target.network_too_large"),
    ("a" * 300 + ".com", "target.too_long"),
]


async def test_hostile_target_is_rejected_without_side_effects(caller: Caller, pool: Pool) -> None:
    for value, code in HOSTILE:
        response = await caller.http.post("/v1/targets", json={"value": value})

        problem = assert_problem(response, 422, code)
        assert problem["fields"] == {"value": problem["detail"]}
    assert await pool.fetchval("SELECT count(*) FROM targets") == 0
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'target.created'") == 0


async def test_network_that_the_workspace_allows_is_accepted(caller: Caller) -> None:
    assert (await caller.http.post("/v1/targets", json={"value": "127.7.0.9"})).status_code == 201
    assert (await caller.http.post("/v1/targets", json={"value": "127.7.0.0/28"})).status_code == 201


async def test_duplicate_is_detected_after_normalization(api: ApiHarness, caller: Caller, pool: Pool) -> None:
    await api.add_target(caller, "example.com")

    response = await caller.http.post("/v1/targets", json={"value": "EXAMPLE.com."})

    assert_problem(response, 409, "target.duplicate")
    assert await pool.fetchval("SELECT count(*) FROM targets") == 1


MALFORMED: list[object] = [
    {},
    {"value": 7},
    {"value": None},
    {"value": "example.com", "more": 1},
    {"value": "x" * 2000},
    [],
    "example.com",
]


async def test_malformed_body_is_rejected_with_field_errors(caller: Caller) -> None:
    for body in MALFORMED:
        response = await caller.http.post("/v1/targets", json=body)

        assert assert_problem(response, 422, "request.invalid")["fields"]


UNREADABLE = [b'{"value":', b"\xff\xfe\xfd", b'{"value":"\\ud800.com"}', b"[" * 100_000]


async def test_unparsable_body_is_rejected_without_a_traceback(caller: Caller) -> None:
    for body in UNREADABLE:
        headers = {"content-type": "application/json"}
        response = await caller.http.post("/v1/targets", content=body, headers=headers)

        assert response.status_code in (400, 422)
        assert_problem(response, response.status_code, response.json()["code"])
        assert "Traceback" not in response.text


async def test_list_pages_through_every_target_once_in_order(api: ApiHarness, caller: Caller) -> None:
    for number in range(5):
        await api.add_target(caller, f"n{number}.example.com")

    seen: list[str] = []
    query: dict[str, str | int] = {"limit": 2, "sort": "value"}
    while True:
        page = (await caller.http.get("/v1/targets", params=query)).json()
        seen += [row["value"] for row in page["items"]]
        if page["next"] is None:
            break
        query["after"] = page["next"]

    assert seen == [f"n{number}.example.com" for number in range(5)]


async def test_list_filters_by_value(api: ApiHarness, caller: Caller) -> None:
    await api.add_target(caller, "one.example.com")
    await api.add_target(caller, "two.example.com")

    page = (await caller.http.get("/v1/targets", params={"value": "two.example.com"})).json()

    assert [row["value"] for row in page["items"]] == ["two.example.com"]


INVALID_QUERIES = [
    ("limit=0", "request.invalid"),
    ("limit=201", "request.invalid"),
    ("limit=x", "request.invalid"),
    ("colour=red", "request.invalid"),
    ("value=a%00b", "request.invalid"),
    ("sort=secret", "sort.unknown"),
    ("sort=--value", "sort.unknown"),
    ("after=nonsense", "cursor.invalid"),
    ("after=", "cursor.invalid"),
    ("after=W10", "cursor.invalid"),
    ("after=%C3%A4", "cursor.invalid"),
    ("after=WyItY3JlYXRlZF9hdCIsIHsiYSI6MX1d", "cursor.invalid"),
]


async def test_invalid_list_query_is_rejected(caller: Caller) -> None:
    for query, code in INVALID_QUERIES:
        assert_problem(await caller.http.get(f"/v1/targets?{query}"), 422, code)


async def test_cursor_from_another_sort_order_is_rejected(api: ApiHarness, caller: Caller) -> None:
    await api.add_target(caller, "one.example.com")
    await api.add_target(caller, "two.example.com")
    page = (await caller.http.get("/v1/targets", params={"limit": 1})).json()

    response = await caller.http.get("/v1/targets", params={"after": page["next"], "sort": "value"})

    assert_problem(response, 422, "cursor.invalid")
