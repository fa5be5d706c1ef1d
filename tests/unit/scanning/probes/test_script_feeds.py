"""Libraries and tokens in scripts, by the patterns of the feeds `retirejs` and `gitleaks`."""

from collections.abc import Mapping
from typing import Any

import pytest

from runlane.scanning.probes import webcheck
from runlane.scanning.tools.fingerprints import feeds, retirejs
from tests.support.scanner.probe_servers import Reply, page, run_job, serve_http
from tests.support.scanner.reproduction import find_unproven

RANDOM = "kT9vq2LmZp4Rw8XcB3nH7sJd"
CHECK = "provider-token-in-page"

pytestmark = pytest.mark.usefixtures("_script_feeds")


async def scan(*scripts: str, markup: str = "") -> tuple[list[Any], Mapping[str, Any]]:
    site = {f"/{number}.js": Reply(text.encode()) for number, text in enumerate(scripts)}
    site["/"] = page(
        "<title>Shop</title>" + "".join(f'<script src="{each}"></script>' for each in site) + markup
    )
    async with serve_http(lambda request: site.get(request.target, Reply(status=404))) as server:
        target = {"host": "app.test", "address": server.host, "port": server.port, "tls": False}
        found, done = await run_job(webcheck.run_job, target, only=[CHECK, "token-in-page"])
        assert not await find_unproven(found)
    return found, done.coverage


@pytest.mark.parametrize(
    ("scripts", "markup", "version"),
    [
        (["/* Query release 1.12.4. */"], "", "1.12.4"),
        (["Query release 1.12.4", "Query release 3.7.1; Query release 1.9.1"], "", "1.9.1"),
        (["Query release 1.12".rjust(65_536) + ".4"], "", "1.12.4"),
        (["q.major=2,q.minor=1"], "", "2.1.0"),
        ([], '<script src="https://cdn.test/q-3.0.0-rc1.min.js?a"></script>', "3.0.0-rc1"),
        (["Query release 20240101"], "<p>We have left Query release 1.12.4", None),
    ],
)
async def test_oldest_version_of_a_library_is_read(
    scripts: list[str], markup: str, version: str | None
) -> None:
    _, coverage = await scan(*scripts, markup=markup)

    assert coverage["libraries"] == ({"jQuery": version} if version else {})


@pytest.mark.parametrize(
    ("value", "checks"),
    [
        (f"acme_{RANDOM}", [CHECK]),
        (f"glpat-{RANDOM}", ["token-in-page"]),
        (f"a.{RANDOM}", []),
        (f"shop={RANDOM}", []),
        (f"pub_{RANDOM}", []),
        (f"Zm9v+acme_{RANDOM}", []),
        (f"acme_{'a1' * 12}", []),
        (f"acme_EXAMPLE{RANDOM}", []),
        ("acme_showSettingsPanelWithIcon", []),
    ],
)
async def test_only_a_secret_token_is_reported_and_only_once(value: str, checks: list[str]) -> None:
    found, _ = await scan(f"m.setKey('{value}')", f"copy('{value}')")

    assert [each["check"] for each in found] == checks
    assert RANDOM[:6] not in str(found)


async def test_nothing_counts_as_checked_without_the_feeds() -> None:
    feeds.use_entries([])

    _, coverage = await scan(f"m.setKey('acme_{RANDOM}')")

    assert coverage["checks"] == ["token-in-page"]
    assert "libraries" not in coverage


@pytest.mark.parametrize(("gap", "is_found"), [(0, False), (1_500, True), (1_501, False)])
def test_repetition_beyond_the_limit_of_re2_keeps_its_bounds(gap: int, is_found: bool) -> None:
    entry = retirejs.convert_extractor("a", "filecontent", "<.{1,1500}>(§§version§§)")
    assert entry
    feeds.use_entries([entry])

    found = retirejs.find_libraries(retirejs.CONTENT, b"<" + b" " * gap + b">1.2")

    assert list(found) == [("a", "1.2")] * is_found


async def test_script_that_takes_too_long_is_a_gap(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retirejs, "MAX_CPU_S", -1)
    site = {"/": page('<script src="/a.js"></script>'), "/a.js": Reply(b"run()")}

    async with serve_http(lambda request: site.get(request.target, Reply(status=404))) as server:
        target = {"host": server.host, "port": server.port, "tls": False}
        _, done = await run_job(webcheck.run_job, target, only=[CHECK])

    assert "/a.js: Finding the script's libraries took too long" in str(done.error)
