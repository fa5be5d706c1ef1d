"""A process parses a definition once, and never takes one for another."""

from unittest.mock import Mock

import pytest

from runlane.core.errors import Invalid
from runlane.registry.definitions import service
from runlane.registry.definitions.service import configure_definition, read_definition
from runlane_sdk._engine.definitions import model
from tests.support.factories import insert_workspace

pytestmark = pytest.mark.integration


def define(value):
    return {"name": "one", "jobs": {"a": {"run": "task:echo", "config": {"values": [value]}}}}


async def test_each_content_is_parsed_once_for_each_workspace(pool, workspace_id, monkeypatch):
    parse = Mock(wraps=service.parse_definition)
    monkeypatch.setattr(service, "parse_definition", parse)
    other_id = await insert_workspace(pool, "other")
    calls = [(workspace_id, 1), (workspace_id, 1.0), (workspace_id, True), (other_id, 1)] * 2

    async with pool.acquire() as conn:
        found = [await read_definition(conn, each, define(value)) for each, value in calls]

    assert [repr(each.steps[0].config["values"]) for each in found] == [repr([value]) for _, value in calls]
    assert parse.call_count == 4


async def test_changing_a_document_changes_no_later_reading(pool, workspace_id):
    async with pool.acquire() as conn:
        await read_definition(conn, workspace_id, document := define(1))
        document["jobs"]["a"]["config"]["values"].append(2)

        assert (await read_definition(conn, workspace_id, define(1))).steps[0].config == {"values": [1]}


async def test_least_recently_read_definition_is_forgotten(pool, workspace_id, monkeypatch):
    monkeypatch.setattr(service, "MAX_PARSED", 2)
    monkeypatch.setattr(service, "_parsed", {})

    async with pool.acquire() as conn:
        for value in (1, 2, 1, 3):
            await read_definition(conn, workspace_id, define(value))

    assert [each.steps[0].config["values"] for each in service._parsed.values()] == [[1], [3]]


async def test_start_without_overrides_still_limits_the_options(pool, workspace_id, monkeypatch):
    monkeypatch.setattr(model, "MAX_OPTIONS_BYTES", 5)

    async with pool.acquire() as conn:
        with pytest.raises(Invalid, match="exceed 5 bytes"):
            await configure_definition(conn, workspace_id, define(1), {}, may_enqueue=True)
