"""Malformed and extreme request bodies."""

from uuid import uuid4

import pytest

from tests.support.api_harness import ApiHarness, Caller, assert_problem

pytestmark = [pytest.mark.integration, pytest.mark.api_with_temporal, pytest.mark.slow]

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
async def test_unparsable_body_is_400(caller: Caller, body: bytes) -> None:
    response = await caller.http.post("/v1/targets", content=body, headers=JSON)

    problem = assert_problem(response, 400, "request.malformed")
    assert problem["detail"] == "The request body is not valid JSON."


@pytest.mark.parametrize("key", ["\\ud800", "\\u0000", "k" * 10_000])
async def test_unusual_key_is_a_validation_error(caller: Caller, key: str) -> None:
    body = f'{{"value": "a.test", "{key}": 1}}'.encode()

    response = await caller.http.post("/v1/targets", content=body, headers=JSON)

    assert_problem(response, 422, "request.invalid")


@pytest.mark.parametrize(("escape", "status"), [("\\0", 422), ("\\ud800", 422), ("\\x01", 200)])
async def test_yaml_definition_is_refused_only_for_unstorable_text(
    caller: Caller, escape: str, status: int
) -> None:
    source = f'name: greet\njobs: {{one: {{run: "task:greet", config: {{name: "a{escape}"}}}}}}'

    response = await caller.http.put("/v1/definitions", json={"definition": source})

    assert response.status_code == status, response.text


async def test_validation_errors_are_limited_to_fifty(caller: Caller) -> None:
    definition = {"name": "test", "jobs": {}} | {f"k{number}": 1 for number in range(2_000)}
    body = {"definition": definition, "scope": {"targets": ["01890000-0000-7000-8000-000000000000"]}}

    response = await caller.http.post("/v1/runs", json=body)

    fields = assert_problem(response, 422, "definition.invalid")["fields"]
    assert isinstance(fields, dict)
    assert len(fields) == 50


@pytest.mark.parametrize("moment", ["0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59-23:59"])
async def test_out_of_range_timestamps_are_rejected(api: ApiHarness, caller: Caller, moment: str) -> None:
    paths = api.app.openapi()["paths"]
    parameters = [
        (path, parameter["name"])
        for path, methods in paths.items()
        for parameter in methods.get("get", {}).get("parameters", [])
        if "date-time" in str(parameter) and "/platform/" not in path
    ]

    responses = [
        await caller.http.get(path.replace("{integration_id}", str(uuid4())), params={name: moment})
        for path, name in parameters
    ]
    responses += [
        await caller.http.post("/v1/blackouts", json={"starts_at": moment}),
        await caller.http.post(f"/v1/integrations/{uuid4()}/replay", json={"since": moment}),
    ]

    assert {path for path, _ in parameters} >= {"/v1/events", "/v1/dead-letters", "/v1/runs"}
    for response in responses:
        fields = assert_problem(response, 422, "request.invalid")["fields"]
        assert "The year must be between 1970 and 8999" in str(fields)
