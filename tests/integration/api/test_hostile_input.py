"""Bodies that are JSON in name only, or that have more faults than anybody reads."""

from uuid import uuid4

import pytest

from tests.support.api_harness import ApiWorld, Caller, assert_problem

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal]

JSON = {"Content-Type": "application/json"}


@pytest.mark.parametrize(
    "body",
    [
        b"[" * 500_000,
        b'{"a":' * 100_000,
        b'{"value": %b}' % (b"9" * 5_000),
        b'{"value": "\xff"}',
        b"\x1f\x8b\x08",
    ],
    ids=["nested lists", "nested objects", "long number", "not UTF-8", "compressed"],
)
async def test_body_that_cannot_be_read_is_called_so(caller: Caller, body: bytes) -> None:
    answer = await caller.http.post("/v1/targets", content=body, headers=JSON)

    problem = assert_problem(answer, 400, "request.malformed")
    assert problem["detail"] == "The request body is not valid JSON."


@pytest.mark.parametrize("key", ["\\ud800", "\\u0000", "k" * 10_000])
async def test_odd_key_of_a_body_is_an_unknown_field(caller: Caller, key: str) -> None:
    body = f'{{"value": "a.test", "{key}": 1}}'.encode()

    answer = await caller.http.post("/v1/targets", content=body, headers=JSON)

    assert_problem(answer, 422, "request.invalid")


async def test_answer_lists_no_more_faults_than_somebody_reads(caller: Caller) -> None:
    definition = {"name": "test", "jobs": {}} | {f"k{number}": 1 for number in range(2_000)}
    body = {"definition": definition, "targets": ["01890000-0000-7000-8000-000000000000"]}

    answer = await caller.http.post("/v1/runs", json=body)

    fields = assert_problem(answer, 422, "definition.invalid")["fields"]
    assert isinstance(fields, dict)
    assert len(fields) == 50


@pytest.mark.parametrize("moment", ["0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59-23:59"])
async def test_moment_that_no_database_can_compare_is_refused_wherever_one_is_taken(
    api: ApiWorld, caller: Caller, moment: str
) -> None:
    paths = api.app.openapi()["paths"]
    taken = [
        (path, parameter["name"])
        for path, methods in paths.items()
        for parameter in methods.get("get", {}).get("parameters", [])
        if "date-time" in str(parameter) and "/platform/" not in path
    ]

    answers = [
        await caller.http.get(path.replace("{integration_id}", str(uuid4())), params={name: moment})
        for path, name in taken
    ]
    answers += [
        await caller.http.post("/v1/blackouts", json={"policy": "finish", "starts_at": moment}),
        await caller.http.post(f"/v1/integrations/{uuid4()}/replay", json={"since": moment}),
    ]

    assert {path for path, _ in taken} >= {"/v1/events", "/v1/dead-letters", "/v1/runs"}
    for answer in answers:
        fields = assert_problem(answer, 422, "request.invalid")["fields"]
        assert "The year must be between 1970 and 8999" in str(fields)
