"""Import of targets: all of a file or none, every fault at once, twice the same as once."""

from pathlib import Path

import pytest

from runlane.db.connection import Pool
from tests.support.api_harness import ApiWorld, assert_problem, served
from tests.support.cli import Terminal

pytestmark = pytest.mark.integration

ROWS = "SELECT value, tags FROM targets ORDER BY value"


async def test_every_wrong_line_is_named_and_nothing_is_added(api: ApiWorld, pool: Pool) -> None:
    text = 'value,tags\nexample.com,shop\n10.0.0.1\n\n-x\nb.example.com,"BAD"\na,b,c\n"open'

    async with api.caller("ours") as ours:
        done = await ours.http.post("/v1/targets/import", json={"format": "csv", "text": text})
        many = await ours.http.post("/v1/targets/import", json={"text": "\n" * 10_001})

    assert done.json()["added"] == 0
    assert [(each["line"], each["code"]) for each in done.json()["errors"]] == [
        (3, "target.address_refused"),
        (5, "target.option"),
        (6, "targets.tags"),
        (7, "targets.line"),
        (8, "targets.line"),
    ]
    assert_problem(many, 422, "targets.too_many")
    assert await pool.fetch(ROWS) == []


async def test_repeated_import_changes_nothing_and_adds_tags(api: ApiWorld, pool: Pool) -> None:
    text = "\n".join(
        (
            '{"value": "EXAMPLE.com.", "tags": ["b"]}',
            '{"value": "example.com", "tags": ["a"]}',
            '{"value": "1.1.1.1"}',
        )
    )

    async with api.caller("ours") as ours, api.caller("theirs") as theirs:
        answers = [await ours.http.post("/v1/targets/import", json={"text": text}) for _ in range(2)]
        more = await ours.http.post(
            "/v1/targets/import", json={"format": "csv", "text": "example.com,c a\n8.8.8.8"}
        )
        tagged = (await ours.http.get("/v1/targets?tag=a&tag=c")).json()["items"]
        listed = (await theirs.http.get("/v1/targets")).json()["items"]

    counts = [
        (each.json()["added"], each.json()["known"], each.json()["tagged"]) for each in (*answers, more)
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
async def test_ten_thousand_lines_from_the_command_line(api: ApiWorld, pool: Pool, tmp_path: Path) -> None:
    file = tmp_path / "targets.csv"
    file.write_text("\n".join(f"host-{n}.example.com,big" for n in range(10_000)), encoding="utf-8")
    wrong = tmp_path / "wrong.ndjson"
    wrong.write_text("{}\n[]\n", encoding="utf-8")

    async with api.caller("ours") as ours, served(api.app) as url:
        terminal = Terminal(url, ours.key, tmp_path, api.settings)
        done = await terminal.run("target", "import", str(file), "--json")
        refused = await terminal.run("target", "import", str(wrong))

    assert done.json == {"added": 10_000, "known": 0, "tagged": 0, "errors": []}
    assert refused.code == 5
    assert "wrong.ndjson:2:" in refused.err
    assert await pool.fetchval("SELECT count(*) FROM targets") == 10_000
