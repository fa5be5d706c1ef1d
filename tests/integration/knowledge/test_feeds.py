"""Public feeds are loaded once, from a folder or from a local stand-in for the publishers' servers."""

import gzip
import lzma
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.cli.feed_sync import choose_uris
from runlane.db.connection import Pool
from runlane.inventory.findings import triage
from runlane.inventory.findings.lifecycle import FindingStatus
from runlane.inventory.lists import counts
from runlane.inventory.lists.queries import InventoryFilter
from runlane.inventory.statistics import summaries
from runlane.knowledge.exposures import coverage
from runlane.knowledge.feeds import files, loader, service
from runlane.knowledge.feeds.model import Batch
from runlane.maintenance.model import SweepPart
from runlane.reports.model import build_report
from runlane.work.functions import CallContext
from runlane_sdk import TransientError
from tests.support.bus.receivers import Received, Receiver, Reply, receiver, reply
from tests.support.factories import insert_workspace
from tests.support.knowledge.advisories import (
    CVE,
    cpe,
    cve,
    debian,
    eol,
    epss,
    gitleaks,
    kev,
    nvd,
    osv,
    recog,
    retirejs,
    tarred,
    ubuntu,
    zipped,
)
from tests.support.knowledge.pipeline import Pipeline
from tests.support.registry.sweep_harness import SweepHarness
from tests.support.work.work_queue_harness import item

pytestmark = pytest.mark.integration

NGINX = cpe(fixed="1.25.0")
TODAY = datetime.now(UTC).date()


async def sync(
    pipeline: Pipeline, uris: dict[str, str], *, replace: bool = False
) -> dict[str, service.FeedRow]:
    async with pipeline.session() as session:
        await service.request_sync(session.conn, uris, replace=replace)
    while True:
        await pipeline.drain()
        async with pipeline.session() as session:
            feeds = await service.advance(session.conn)
        if all(feed.status != "running" for feed in feeds):
            return {feed.name: feed for feed in feeds}


async def load(pipeline: Pipeline, *, replace: bool = False, **contents: bytes) -> dict[str, service.FeedRow]:
    folder = Path(f"{pipeline.folder}-offline")
    folder.mkdir(exist_ok=True)  # noqa: ASYNC240
    for name, content in contents.items():
        (folder / f"{name}.json").write_bytes(content)
    return await sync(pipeline, choose_uris(list(contents), folder), replace=replace)


@pytest.fixture
async def publishers() -> AsyncIterator[Receiver]:
    """Serve each feed at its publisher's path and in its publisher's packaging."""
    assets = {
        f"{TODAY}_all_CVEs_at_midnight.zip.zip": zipped(zipped(cve(state="REJECTED")), "cves.zip"),
        f"{TODAY}_delta_CVEs_at_0200Z.zip": zipped(cve({"version": "1.0.0", "lessThan": "1.25.0"})),
        f"{TODAY}_delta_CVEs_at_0100Z.zip": b"outdated",
        f"{TODAY - timedelta(days=3)}_delta_CVEs_at_end_of_day.zip": b"outdated",
    }
    bodies = {
        "/tracker/data/json": debian("nginx", bookworm=("1.22.1-9", "")),
        "/osv/osv-all.tar.xz": lzma.compress(tarred(ubuntu("nginx", {"22.04:LTS": "1.18.0-6ubuntu14.5"}))),
        "/sites/default/files/feeds/known_exploited_vulnerabilities.json": kev(1),
        "/rapid7/recog/archive/refs/heads/main.tar.gz": gzip.compress(
            tarred(recog(), name="recog-main/xml/http_servers.xml")
        ),
        "/RetireJS/retire.js/master/repository/jsrepository.json": retirejs(),
        "/gitleaks/gitleaks/master/config/gitleaks.toml": gitleaks(),
        "/api/v1/products/full": eol("f5:nginx", {"1.26": "1.26.3"}, {"1.24": "1.24.0"}),
        "/epss_scores-2024-01-01.csv.gz": gzip.compress(epss(0.25)),
        "/feeds/json/cve/2.0/nvdcve-2.0-modified.json.gz": gzip.compress(nvd(NGINX, day=2)),
        **{
            f"/feeds/json/cve/2.0/nvdcve-2.0-{year}.json.gz": gzip.compress(nvd())
            for year in range(2002, TODAY.year + 1)
        },
        **{f"/{name}": body for name, body in assets.items()},
    }

    def respond(request: Received) -> Reply:
        if request.target == "/repos/CVEProject/cvelistV5/releases":
            base = f"http://{request.headers['host']}"
            return reply(
                [{"assets": [{"name": name, "browser_download_url": f"{base}/{name}"}]} for name in assets]
            )
        if request.target == "/epss_scores-current.csv.gz":
            return Reply(302, headers={"Location": "epss_scores-2024-01-01.csv.gz"})
        return Reply(200, bodies[request.target]) if request.target in bodies else Reply(404)

    async with receiver(respond) as server:
        yield server


async def test_the_schedule_fetches_deltas_of_requested_feeds(
    pipeline: Pipeline, publishers: Receiver, sweeps: SweepHarness
) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    urls = {
        name: f"http://127.0.0.1:{publishers.port}{urlsplit(url).path}"
        for name, url in choose_uris((), None).items()
    }

    async def fetched_after(hours: int) -> list[str]:
        publishers.received.clear()
        await pipeline.pool.execute(
            "UPDATE feeds SET requested_at = now() - $1::interval", timedelta(hours=hours)
        )
        await sweeps.sweep(SweepPart.FEEDS)
        await pipeline.drain()
        return [each.target.rpartition("/")[2] for each in publishers.received]

    feeds = await sync(pipeline, urls)

    assert [(feed.error, feed.records) for feed in feeds.values()] == [
        (None, n) for n in (1, 1, 1, 1, 1, 4, 2, 1, 1, 1)
    ]
    assert await fetched_after(1) == []
    assert await fetched_after(3) == [
        "known_exploited_vulnerabilities.json",
        "nvdcve-2.0-modified.json.gz",
        "releases",
        f"{TODAY}_delta_CVEs_at_0200Z.zip",
    ]
    exposure, retirement = sorted(await pipeline.exposed(), key=lambda each: each.check_id)
    assert exposure.upgrade == retirement.upgrade == "Upgrade nginx 1.24.0 to 1.26.3"
    assert (exposure.verdict, exposure.is_exploited, exposure.epss_score) == ("affected", True, 0.25)
    assert f"NVD: <1.25.0 https://nvd.nist.gov/vuln/detail/{CVE}" in str(exposure.evidence)
    assert exposure.remediation == "Fixed in 1.25.0. Upgrade to 1.26.3: closes 1, 1 exploited."
    async with pipeline.session() as session:
        await service.stop_updates(session.conn, urls)
    assert await fetched_after(100) == []


async def test_nothing_is_scheduled_on_a_new_or_offline_installation(
    pipeline: Pipeline, sweeps: SweepHarness
) -> None:
    await sweeps.sweep(SweepPart.FEEDS)
    assert not await pipeline.rows("id", "work_items")

    await load(pipeline, kev=kev(1))
    await pipeline.pool.execute("UPDATE feeds SET requested_at = '2020-01-01'")
    await sweeps.sweep(SweepPart.FEEDS)
    assert await pipeline.rows("status", "work_items") == [("done",)]


async def test_a_workspace_cannot_start_a_load(pipeline: Pipeline) -> None:
    await load(pipeline, kev=kev(1))
    await pipeline.queue.add(item(kind="sync_feed", payload='{"feed": "kev"}'))

    await pipeline.drain()

    assert "not the feed's current load" in str(await pipeline.rows("error", "work_dead_letters"))


async def test_new_advisories_alert_every_workspace_once_per_upgrade(pipeline: Pipeline) -> None:
    other = Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "other"))
    for each in (pipeline, other):
        await each.add_service("a.test", "nginx/1.24.0")

    await load(pipeline, nvd=nvd(NGINX, entries=3), kev=kev(1), epss=epss(0.1, 0.2, 0.9))

    assert await pipeline.alerts() == await other.alerts() == [("detected", CVE)]
    assert await pipeline.pool.fetchval("SELECT count(*) FROM advisory_ranges") == 3
    ranked = await other.rows("-risk, check_id, upgrade, remediation", "vulnerabilities")
    assert [row[1] for row in ranked] == [CVE, "CVE-2099-1002", "CVE-2099-1001"]
    assert {row[2:] for row in ranked} == {
        ("Upgrade nginx 1.24.0 to 1.25.0", "Fixed in 1.25.0. Upgrade to 1.25.0: closes 3, 1 exploited.")
    }


async def test_upgrade_groups_only_the_exposures_that_it_closes(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    unfixed = osv("DB-2", aliases=[]).replace(b'"fixed": "1.25.0"', b'"last_affected": "1.99.0"')

    await load(pipeline, osv=tarred(osv(), unfixed))

    assert await pipeline.rows("check_id, upgrade", "vulnerabilities") == [
        (CVE, "Upgrade nginx 1.24.0 to 1.25.0"),
        ("DB-2", "Await a fix for nginx 1.24.0"),
    ]


async def test_the_most_severe_remaining_exposure_alerts(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    exploited, critical = osv("DB-1", "medium", fixed="1.27.0"), osv("DB-2", "critical", aliases=[])
    await load(pipeline, kev=kev(1), osv=tarred(exploited, critical))

    for version in ("1.25.0", "1.25.1", "1.27.0"):
        await pipeline.rescan(f"server = 'nginx/{version}'")
        await pipeline.rescan()

    assert await pipeline.alerts() == [
        (verb, name) for name in ("DB-2", CVE) for verb in ("detected", "resolved")
    ]


@pytest.mark.parametrize(
    ("before", "after", "verbs", "still_open"),
    [
        ("1.24.0", "1.24.0", ["detected", "reopened"], 3),
        ("1.24.0", "1.25.0", ["detected", "resolved"], 0),
        ("1.24.0 (Ubuntu)", "1.24.0 (Ubuntu)", [], 3),
    ],
)
async def test_an_expired_acceptance_alerts_once_and_only_if_affected(
    pipeline: Pipeline, before: str, after: str, verbs: list[str], still_open: int
) -> None:
    await pipeline.add_service("a.test", f"nginx/{before}")
    await load(pipeline, nvd=nvd(NGINX, entries=3))
    ids = [each.id for each in await pipeline.exposed()]
    accept = triage.FindingChanges(status=FindingStatus.ACCEPTED, accepted_until=TODAY - timedelta(1))
    async with pipeline.session() as session:
        await triage.update_findings(session.conn, pipeline.workspace_id, ids, accept, AuditContext())

    await pipeline.rescan(f"server = 'nginx/{after}'")
    await pipeline.rescan()
    async with pipeline.session() as session:
        await triage.reopen_expired(session.conn, ids)

    events = await pipeline.rows("id, type", "outbox", "type ~ '^vulnerability.(detected|re)'")
    assert [name.partition(".")[2] for _, name in events] == verbs
    assert len(await pipeline.exposed()) == still_open


async def test_exploitation_is_unknown_until_kev_has_loaded(pipeline: Pipeline) -> None:
    for content, expected in ((kev(1)[:-9], False), (kev(1), True)):
        await load(pipeline, kev=content)

        async with pipeline.session() as session:
            assert await coverage.has_exploitation_data(session.conn, pipeline.workspace_id) is expected


async def test_an_exploited_product_is_reported_until_it_shows_its_version(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "Apache")
    await pipeline.add_service("b.test", "nginx")
    entries = (kev(2, "Apache", "Tomcat and HTTP Server (httpd)"), kev(3, "Oracle", "HTTP Server"))

    await load(pipeline, kev=tarred(entries[0], entries[1].replace(b"-2099", b"-2098")))

    assert [(each.name, each.verdict, each.severity) for each in await pipeline.exposed()] == [
        ("apache-httpd is exposed; 2 KEV entries name this product", "possible", "low")
    ]
    await pipeline.rescan("server = server || '/2.4.62'")
    await pipeline.rescan()
    assert not await pipeline.exposed()
    assert not await pipeline.alerts()


async def test_several_feeds_cause_one_alert(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")

    await load(pipeline, nvd=nvd(NGINX), osv=osv("DB-2", "critical", aliases=[]))

    assert await pipeline.alerts() == [("detected", "DB-2")]


async def test_an_upgrade_omits_what_the_distribution_has_not_fixed(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "SSH-2.0-OpenSSH_9.2p1 Debian-2")
    fixed, unfixed = (debian("openssh", bookworm=("1:9.2p1-2", fix)) for fix in ("1:9.2p1-2+deb12u1", ""))

    await load(pipeline, debian=tarred(fixed, unfixed.replace(b"-1000", b"-1001")))

    assert await pipeline.rows("check_id, upgrade", "vulnerabilities") == [
        (CVE, "Upgrade openssh 9.2p1-2 to 1:9.2p1-2+deb12u1"),
        ("CVE-2099-1001", "Await a fix for openssh 9.2p1-2"),
    ]


async def test_only_a_known_vulnerable_revision_alerts(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "SSH-2.0-OpenSSH_9.2p1")
    tracker = debian("openssh", bookworm=("1:9.2p1-2+deb12u10", "1:9.2p1-2+deb12u3"))

    await load(pipeline, nvd=nvd(cpe("a:openbsd:openssh", "8.5", "9.8")), debian=tracker)
    assert await pipeline.rows("verdict, status", "vulnerabilities") == [("possible", "open")]
    assert not await pipeline.alerts()

    for update in (2, 10):
        await pipeline.rescan(f"banner = 'SSH-2.0-OpenSSH_9.2p1 Debian-2+deb12u{update}'")
        await pipeline.rescan()
    assert await pipeline.rows("verdict, status", "vulnerabilities") == [("fixed", "resolved")]
    assert await pipeline.alerts() == [("detected", CVE), ("resolved", CVE)]


async def test_severity_totals_omit_possible_exposures(pipeline: Pipeline, pool: Pool) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await pipeline.add_service("b.test", "nginx/1.24.0 (Ubuntu)")
    await load(pipeline, nvd=nvd(NGINX))

    async with pool.acquire() as conn:
        hosts = {row[0]: row[1] for row in await conn.fetch("SELECT verdict, asset_id FROM vulnerabilities")}
        totals = await counts.count_open(conn, pipeline.workspace_id, list(hosts.values()))
        await summaries.refresh_stale(conn, await summaries.rebuild_all(conn))
        summary = await summaries.get_workspace_summary(conn, pipeline.workspace_id)

    assert totals[hosts["possible"]] == {}
    [(severity, count)] = totals[hosts["affected"]].items()
    assert (summary.hosts, summary.findings[severity], count) == (2, 1, 1)


async def test_corrections_and_rejections_close_exposures(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "nginx/1.24.0")
    await load(pipeline, nvd=nvd(NGINX))

    await load(pipeline, nvd=nvd(cpe(fixed="1.20.0"), day=3))
    await load(pipeline, nvd=nvd(NGINX, day=2))
    assert not await pipeline.exposed()
    await pipeline.add("ours.json", osv())
    await load(pipeline, cve=cve(state="REJECTED"))

    assert [verb for verb, _ in await pipeline.alerts()] == ["detected", "closed", "reopened", "closed"]


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("nvd", nvd(entries=900, day=2)[:-9], "premature EOF"),
        ("nvd", nvd(entries=4, day=2).replace(b"CVE-2099-1003", b"x"), "entry 4: /cve/id must be a valid ID"),
        ("nvd", nvd(entries=0), "no entries"),
        ("epss", epss(0.9), "shrank from 4 to 1"),
        ("epss", epss(7, 0.9, 0.9), "a probability"),
    ],
    ids=["truncated", "malformed", "empty", "shrunk", "out of range"],
)
async def test_a_bad_feed_keeps_the_previous_data(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch, name: str, content: bytes, reason: str
) -> None:
    monkeypatch.setattr(files, "BATCH_SIZE", 200)
    good = {"nvd": nvd(NGINX), "epss": epss(0.1, 0.1, 0.1, 0.1)}
    await pipeline.add_service("a.test", "nginx/1.24.0")
    before = await load(pipeline, replace=False, **good)

    feeds = await load(pipeline, replace=False, cve=cve(), **{name: content})
    await pipeline.rescan()

    assert reason in str(feeds[name].error)
    assert feeds["cve"].status == "loaded"
    assert [each.epss_score for each in await pipeline.exposed()] == [0.1]
    repaired = (await load(pipeline, replace=False, **good))[name]
    assert (repaired.error, repaired.records) == (None, before[name].records)


async def test_replace_discards_earlier_records(pipeline: Pipeline) -> None:
    await load(pipeline, nvd=nvd(NGINX, entries=4), kev=kev(4))

    feeds = await load(pipeline, replace=True, nvd=nvd(NGINX), kev=kev(1))

    assert [feed.records for feed in feeds.values()] == [1, 1]


async def test_a_retry_continues_after_the_last_batch(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    stage, starts = loader._stage, []

    async def interrupt(call: CallContext, batch: Batch) -> None:
        await stage(call, batch)
        starts.append(batch.start)
        if len(starts) == 2:
            raise TransientError("Interrupted.")

    monkeypatch.setattr(loader, "_stage", interrupt)
    monkeypatch.setattr(files, "BATCH_SIZE", 2)

    feeds = await load(pipeline, nvd=nvd(NGINX, entries=5))

    assert (starts, feeds["nvd"].records) == ([0, 2, 4], 5)


async def test_coverage_tells_unchecked_from_safe(pipeline: Pipeline) -> None:
    for number, server in enumerate(("nginx/1.26.0", "MiniServ/1.890", "Apache/2.4", "")):
        await pipeline.add_service(f"host{number}.test", server)
    ids = [row[0] for row in await pipeline.rows("id", "asset_services")]
    async with pipeline.session() as session:
        assert "No public CVE data is loaded" in await coverage.describe_data(session.conn)

    await load(pipeline, nvd=nvd(NGINX, entries=2))

    async with pipeline.session() as session:
        assert " days. Not loaded: Debian, " in await coverage.describe_data(session.conn)
        assert sorted(
            (await coverage.describe_services(session.conn, pipeline.workspace_id, ids)).values()
        ) == [
            ["apache-httpd: version unknown"],
            ["nginx 1.26.0: matched against 2 advisories"],
            ["product unknown"],
            ["webmin 1.890: no advisory data"],
        ]


RELEASES = eol("php:php", {"8.3": "8.3.9"}, {"7.3": "", "7.4": "", "8.0": ""})


@pytest.mark.parametrize(
    ("before", "after", "status"),
    [
        ("7.4.3", "8.3.1", "resolved"),
        ("7", "8", "resolved"),
        ("7.4.3", "7.4.33", "open"),
        ("7.4.3", "8.0.1", "open"),
        ("8.0.1", "8", "open"),
    ],
)
async def test_only_another_release_line_verifies_the_upgrade_of_a_retired_one(
    pipeline: Pipeline, before: str, after: str, status: str
) -> None:
    await pipeline.add_service("a.test", f"PHP/{before}")
    await load(pipeline, eol=RELEASES)
    assert [(each.name, each.severity) for each in await pipeline.exposed()] == [
        (f"php {before} is out of support", "medium")
    ]

    await pipeline.rescan(f"server = 'PHP/{after}'")
    await pipeline.rescan()

    assert await pipeline.rows("check_id, status", "vulnerabilities") == [("end-of-life", status)]


async def test_report_names_a_retired_release(pipeline: Pipeline) -> None:
    await pipeline.add_service("a.test", "PHP/7.4.3")
    await pipeline.add_service("new.test", "PHP/8.3.1")
    await load(pipeline, eol=RELEASES)

    async with pipeline.pool.acquire() as conn:
        report = await build_report(conn, pipeline.workspace_id, InventoryFilter())

    assert [each.upgrade or each.name for each in report.findings] == ["php 7.4.3 is out of support"]
    assert [line.partition(" (")[0] for line in report.coverage if line.startswith("  php")] == [
        "  php 7.4.3: out of support, no advisory data",
        "  php 8.3.1: no advisory data",
    ]


async def test_a_retired_release_is_one_finding_per_host(pipeline: Pipeline) -> None:
    for host, server in {"a.test": "PHP/7.4.3", "b.test": "PHP/7.4.3", "new.test": "PHP/8.3.1"}.items():
        await pipeline.add_service(host, server)
    await load(pipeline, eol=RELEASES)
    await pipeline.pool.execute(
        """INSERT INTO asset_services (workspace_id, asset_id, port, protocol, server, first_seen, last_seen)
           SELECT workspace_id, asset_id, 79, protocol, server, first_seen, last_seen FROM asset_services"""
    )

    await pipeline.rescan()
    assert sorted(each.location for each in await pipeline.exposed()) == ["a.test:80", "b.test:80"]

    await pipeline.rescan("server = CASE port WHEN 80 THEN 'PHP/8.3.1' ELSE server END")
    await pipeline.rescan()
    assert sorted(each.location for each in await pipeline.exposed()) == ["a.test:79", "b.test:79"]


async def test_a_distribution_may_still_support_a_retired_release(pipeline: Pipeline) -> None:
    await pipeline.add_service("named.test", "PHP/7.4.3-4ubuntu2.19")
    await pipeline.add_service("unnamed.test", "PHP/8.0.30")

    await load(pipeline, eol=RELEASES)

    assert [(each.verdict, each.severity) for each in await pipeline.exposed()] == [("possible", "info")] * 2
    assert not await pipeline.alerts()


@pytest.mark.parametrize(
    "damaged",
    [
        {"retirejs": retirejs()[:-9], "gitleaks": gitleaks().rpartition(b"keywords")[0]},
        {"retirejs": retirejs(vulnerabilities=[{}]), "gitleaks": gitleaks().replace(b"(acme", b"((acme")},
        {"retirejs": b'{"message": "Not Found"}', "gitleaks": b"<html>Sign in</html>"},
    ],
    ids=["truncated", "malformed", "error page"],
)
async def test_damaged_patterns_leave_the_old_ones(pipeline: Pipeline, damaged: dict[str, bytes]) -> None:
    await load(pipeline, retirejs=retirejs(), gitleaks=gitleaks())

    feeds = await load(pipeline, replace=False, **damaged)

    assert [feed.status for feed in feeds.values()] == ["failed", "failed"]
    async with pipeline.session() as session:
        assert len(await service.list_fingerprints(session.conn)) == 5
        assert await service.get_fingerprints_revision(session.conn) == 6
        assert not await coverage.has_cve_data(session.conn)
