"""A scan by change checks what is new, changed, open or due, and concludes nothing about the rest."""

from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any
from uuid import UUID

import pytest

from runlane.maintenance.restore import hold_work
from runlane.registry.scan_jobs import rotation
from runlane.scanning.tools.checks import builtin_checks, get_release
from runlane.scanning.tools.outcomes import INTERRUPTED, JobReason
from tests.support.api_harness import ApiHarness, Caller
from tests.support.registry.estate import ENV, REDIS, Estate

pytestmark = [pytest.mark.integration, pytest.mark.slow]

A, B, C = "127.3.0.1", "127.3.0.2", "127.3.0.3"
TIMES = {
    "service_checks": ("tried_at", "settled_at", "checked_at"),
    "asset_services": ("first_seen",),
    "run_observations": ("observed_at",),
}


@pytest.fixture
async def estate(api: ApiHarness, caller: Caller) -> Estate:
    """Two hosts that were scanned completely."""
    estate = Estate(api, caller, {"a.lab.test": [A], "b.lab.test": [B]}, {A: set(), B: set()})
    await estate.scan("lab.test")
    return estate


@pytest.fixture
def _no_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rotation, "_has_turn", lambda *_: False)


async def rescan(estate: Estate, **options: object) -> list[tuple[str, str, int]]:
    await estate.scan("lab.test", changed=True, **options)
    return sorted(estate.checked)


def all_checks(address: str) -> list[tuple[str, str, int]]:
    return [("netcheck", address, 80), ("netcheck", address, 6379), ("webcheck", address, 80)]


async def get(estate: Estate, path: str, **params: Any) -> Any:
    return (await estate.caller.http.get(f"/v1/{path}", params=params)).json()


async def pass_days(estate: Estate, days: float) -> None:
    for table, columns in TIMES.items():
        moves = ", ".join(f"{name} = {name} - $2 * interval '1 day'" for name in columns)
        statement = f"UPDATE {table} SET {moves} WHERE workspace_id = $1"  # noqa: S608
        await estate.api.pool.execute(statement, estate.caller.workspace_id, days)


@pytest.mark.usefixtures("_no_turns")
async def test_unchanged_services_are_counted_and_keep_their_last_check(estate: Estate) -> None:
    before = {each["id"]: each["checked_at"] for each in (await get(estate, "services"))["items"]}

    run_id = await estate.scan("lab.test", changed=True)

    assert estate.checked == []
    gaps = (await get(estate, f"runs/{run_id}"))["summary"]["gaps"]
    assert {gap["step_id"]: gap["jobs"] for gap in gaps if gap["reason"] == "unchanged"} == {
        "netcheck": 4,
        "webcheck": 2,
    }
    assert all(before.values())
    assert {each["id"]: each["checked_at"] for each in (await get(estate, "services"))["items"]} == before
    await estate.scan("lab.test")
    assert len(estate.checked) == 6


@pytest.mark.usefixtures("_no_turns")
async def test_first_scan_after_a_restore_checks_everything(estate: Estate) -> None:
    async with estate.api.pool.acquire() as conn, conn.transaction():
        await hold_work(conn)

    assert await rescan(estate) == sorted(all_checks(A) + all_checks(B))
    assert await rescan(estate) == []


@pytest.mark.usefixtures("_no_turns")
async def test_each_kind_of_change_is_checked_once(estate: Estate) -> None:
    site = [("webcheck", A, 80)]
    for page in ({"title": "Shop"}, {"status": 403}, {"headers": {"etag": '"2"'}}, {"server": "nginx"}):
        estate.pages["a.lab.test"] = estate.pages.get("a.lab.test", {}) | page
        assert await rescan(estate) == site, page
    estate.pages["b.lab.test"] = {"headers": {"etag": 'W/"dynamic"'}}
    assert await rescan(estate) == []

    estate.names["c.lab.test"], estate.servers[C] = [C], {REDIS}
    assert await rescan(estate) == all_checks(C)
    assert [each["host"] for each in await estate.findings()] == ["c.lab.test"]


@pytest.mark.usefixtures("_no_turns")
async def test_certificate_is_checked_once_when_it_starts_to_expire(
    estate: Estate, monkeypatch: pytest.MonkeyPatch
) -> None:
    not_after = datetime.now(UTC) + timedelta(days=15)
    estate.pages["a.lab.test"] = {"tls": {"subject_cn": "a.lab.test", "not_after": not_after.isoformat()}}
    await rescan(estate)
    assert await rescan(estate) == []

    monkeypatch.setattr(rotation, "EXPIRY_WARNING", timedelta(days=16))  # As if two days had passed.

    assert ("netcheck", A, 80) in await rescan(estate)
    assert await rescan(estate) == []


@pytest.mark.usefixtures("_no_turns")
async def test_other_address_options_or_checks_need_a_new_result(
    estate: Estate, monkeypatch: pytest.MonkeyPatch
) -> None:
    estate.names["a.lab.test"], estate.servers[C] = [C], set()
    assert await rescan(estate) == all_checks(C)

    sites = [("webcheck", B, 80), ("webcheck", C, 80)]
    assert await rescan(estate, config={"webcheck": {"only": [ENV]}}) == sites
    assert await rescan(estate) == []

    catalog = {name: check for name, check in rotation.builtin_checks().items() if name != REDIS}  # type: ignore[attr-defined]
    monkeypatch.setattr(rotation, "builtin_checks", lambda: catalog)
    monkeypatch.setattr(rotation, "_hash_checks", rotation._hash_checks.__wrapped__)
    assert await rescan(estate) == [("netcheck", B, 6379), ("netcheck", C, 6379)]


@pytest.mark.usefixtures("_no_turns")
async def test_changed_check_is_repeated_unless_only_its_wording_changed(
    estate: Estate, monkeypatch: pytest.MonkeyPatch
) -> None:
    catalog = dict(builtin_checks())
    monkeypatch.setattr(rotation, "builtin_checks", lambda: catalog)
    monkeypatch.setattr(rotation, "_hash_checks", rotation._hash_checks.__wrapped__)

    catalog[REDIS] = replace(catalog[REDIS], description="In other words.")
    assert await rescan(estate) == []

    catalog[REDIS] = replace(catalog[REDIS], tcp=[replace(catalog[REDIS].tcp[0], expect="another")])
    assert await rescan(estate) == [("netcheck", A, 6379), ("netcheck", B, 6379)]

    monkeypatch.setattr(rotation, "get_release", lambda *code: "other code" if code else get_release())
    assert await rescan(estate) == sorted(all_checks(A) + all_checks(B))


@pytest.mark.usefixtures("_no_turns")
async def test_custom_check_is_repeated_unless_only_its_wording_changed(estate: Estate) -> None:
    async def rescan_with(name: str, pattern: str) -> object:
        wording = dict.fromkeys(("name", "description", "remediation"), name)
        check = {"id": "own", "severity": "low", "http": {"paths": ["/status"], "match": [pattern]}}
        return await rescan(estate, config={"webcheck": {"checks": [check | wording]}})

    sites = [("webcheck", A, 80), ("webcheck", B, 80)]
    assert await rescan_with("Status page", "Billing") == sites
    assert await rescan_with("Billing status page", "Billing") == []
    assert await rescan_with("Billing status page", "Invoices") == sites


@pytest.mark.usefixtures("_no_turns")
async def test_unfinished_checks_and_returned_services_are_repeated(estate: Estate) -> None:
    estate.reasons = {"a.lab.test": JobReason.RATE_LIMITED, "b.lab.test": JobReason.LOGIN_REQUIRED}
    await estate.scan("lab.test")
    estate.reasons = {}
    assert await rescan(estate) == all_checks(A)

    del estate.servers[B]
    await estate.scan("lab.test", changed=True, config={"*": {"timeout_s": 50}})
    estate.servers[B] = set()
    assert await rescan(estate) == all_checks(B)


@pytest.mark.usefixtures("_no_turns")
async def test_interrupted_checks_are_repeated_but_not_those_that_reached_a_limit(estate: Estate) -> None:
    estate.partial = {"a.lab.test": {INTERRUPTED: True}, "b.lab.test": {}}
    await estate.scan("lab.test")
    estate.partial = {}

    assert await rescan(estate) == all_checks(A)
    assert await rescan(estate) == []


@pytest.mark.usefixtures("_no_turns")
async def test_interrupted_checks_are_all_repeated_although_they_found_something(estate: Estate) -> None:
    estate.servers[A], estate.partial = {ENV}, {"a.lab.test": {INTERRUPTED: True}}
    await estate.scan("lab.test")

    run_id = await estate.scan("lab.test", changed=True)

    only = "SELECT spec -> 'only' FROM jobs WHERE run_id = $1 AND tool_id = 'webcheck'"
    assert [row[0] for row in await estate.api.pool.fetch(only, run_id)] == [None]


@pytest.mark.usefixtures("_no_turns")
async def test_open_finding_is_rechecked_alone_until_14_days_after_its_end(estate: Estate) -> None:
    estate.servers[A] = {ENV}
    await estate.scan("lab.test")
    estate.servers[A] = set()

    for status in ("open", "resolved"):
        run_id = await estate.scan("lab.test", changed=True)
        only = "SELECT spec -> 'only' FROM jobs WHERE run_id = $1 AND category = 'vulnerabilities'"
        assert [row[0] for row in await estate.api.pool.fetch(only, run_id)] == [[ENV]]
        assert [each["status"] for each in await estate.findings()] == [status]
    assert len(await rescan(estate)) == 1
    await estate.api.pool.execute("UPDATE finding_locations SET ended_at = ended_at - interval '14 days'")
    assert await rescan(estate) == []


async def test_weakness_without_a_visible_change_is_found_within_the_age(estate: Estate) -> None:
    estate.servers[A] = {ENV}

    for _ in range(3):
        await pass_days(estate, 1)
        await rescan(estate, max_age_days=3)

    assert len(await estate.findings()) == 1


@pytest.mark.parametrize("interval", [0.25, 1, 2, 4, 7, 10])
def test_turns_are_spread_and_no_result_gets_too_old(interval: float) -> None:
    start, step, max_age = datetime(2030, 1, 1, tzinfo=UTC), timedelta(days=interval), timedelta(days=7)
    settled = {UUID(int=number): start for number in range(0, 1_024, 4)}
    load: Counter[int] = Counter()
    for scan in range(1, 60):
        now = start + scan * step
        for host, at in settled.items():
            assert now - at <= max(max_age, step)
            last: Any = {"now": now, "settled_at": at, "first_seen": start, "seen_before": now - step}
            if rotation._has_turn(last, host, max_age):
                settled[host] = now
                load[scan] += 1

    if interval <= 1:
        assert max(load.values()) <= 1.2 * len(settled) * interval / 7


@pytest.mark.usefixtures("_no_turns")
async def test_an_open_database_is_also_checked_for_facing_the_internet(estate: Estate) -> None:
    estate.servers[A] = {REDIS}
    await estate.scan("lab.test")

    run_id = await estate.scan("lab.test", changed=True)

    statement = "SELECT spec -> 'only' FROM jobs WHERE run_id = $1 AND spec ? 'only'"
    assert [row[0] for row in await estate.api.pool.fetch(statement, run_id)] == [["database-exposed", REDIS]]


@pytest.mark.usefixtures("_no_turns")
async def test_missing_login_is_rechecked_with_the_checks_that_it_includes(estate: Estate) -> None:
    estate.servers[A] = {ENV}
    await estate.scan("lab.test")
    await estate.api.pool.execute("UPDATE vulnerabilities SET check_id = 'alertmanager-no-auth'")

    run_id = await estate.scan("lab.test", changed=True)

    only = "SELECT spec -> 'only' FROM jobs WHERE run_id = $1 AND tool_id = 'webcheck'"
    assert {"alertmanager-no-auth", "metrics-exposed"} <= set(await estate.api.pool.fetchval(only, run_id))
