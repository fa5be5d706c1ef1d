"""Bulk target imports, which are atomic and idempotent."""

from pathlib import Path
from unittest.mock import ANY

import pytest

from runlane.db.connection import Pool
from tests.support.api_harness import ApiHarness, assert_problem, served
from tests.support.cli import Terminal

pytestmark = pytest.mark.integration

ROWS = "SELECT value, tags FROM targets ORDER BY value"


async def test_invalid_lines_are_all_reported_and_nothing_is_imported(api: ApiHarness, pool: Pool) -> None:
    text = 'value,tags\nexample.com,shop\n10.0.0.1\n\n-x\nb.example.com,"B@D"\na,b,c\n"open'

    async with api.caller("ours") as caller:
        done = await caller.http.post("/v1/targets/import", json={"format": "csv", "text": text})
        many = await caller.http.post("/v1/targets/import", json={"text": "\n" * 10_001})

    assert done.json()["added"] == 0
    assert [(item["line"], item["code"]) for item in done.json()["errors"]] == [
        (3, "target.address_refused"),
        (5, "target.option"),
        (6, "targets.tags"),
        (7, "targets.line"),
        (8, "targets.line"),
    ]
    assert_problem(many, 422, "targets.too_many")
    assert await pool.fetch(ROWS) == []


async def test_reimport_only_adds_missing_targets_and_tags(api: ApiHarness, pool: Pool) -> None:
    text = "\n".join(
        (
            '{"value": "EXAMPLE.com.", "tags": ["b"]}',
            '{"value": "example.com", "tags": ["a"]}',
            '{"value": "1.1.1.1"}',
        )
    )

    async with api.caller("ours") as caller, api.caller("theirs") as other_tenant:
        responses = [await caller.http.post("/v1/targets/import", json={"text": text}) for _ in range(2)]
        more = await caller.http.post(
            "/v1/targets/import", json={"format": "csv", "text": "example.com,c a\n8.8.8.8"}
        )
        tagged = (await caller.http.get("/v1/targets?tag=c")).json()["items"]
        listed = (await other_tenant.http.get("/v1/targets")).json()["items"]

    counts = [
        (item.json()["added"], item.json()["known"], item.json()["tagged"]) for item in (*responses, more)
    ]
    assert counts == [(2, 0, 0), (0, 2, 0), (1, 1, 1)]
    assert [tuple(row) for row in await pool.fetch(ROWS)] == [
        ("1.1.1.1", []),
        ("8.8.8.8", []),
        ("example.com", ["a", "b", "c"]),
    ]
    assert [row["value"] for row in tagged] == ["example.com"]
    assert listed == []
    assert await pool.fetchval("SELECT count(*) FROM outbox WHERE type = 'target.created'") == 3


@pytest.mark.slow
async def test_cli_imports_ten_thousand_lines(api: ApiHarness, pool: Pool, tmp_path: Path) -> None:
    file = tmp_path / "targets.csv"
    file.write_text("\n".join(f"host-{n}.example.com,big" for n in range(10_000)), encoding="utf-8")
    wrong = tmp_path / "wrong.ndjson"
    wrong.write_text("{}\n[]\n", encoding="utf-8")

    async with api.caller("ours") as caller, served(api.app) as url:
        terminal = Terminal(url, caller.key, tmp_path, api.settings)
        done = await terminal.run("target", "import", str(file), "--json")
        refused = await terminal.run("target", "import", str(wrong))

    assert done.json == {"added": 10_000, "known": 0, "tagged": 0, "errors": [], "created": ANY}
    assert refused.code == 5
    assert "wrong.ndjson:2:" in refused.err
    assert await pool.fetchval("SELECT count(*) FROM targets") == 10_000
