"""Documents from their submission to committed claims."""

import gzip
import json

import pytest

from runlane.bridge.bus.audit import AuditContext
from runlane.knowledge import service, worker
from runlane.knowledge.documents import maintenance, queries
from runlane.knowledge.model import IngestMode, PublisherRank
from tests.support.bus.receivers import Reply, receiver
from tests.support.knowledge.advisories import CVE, cve, kev, osv, pdf
from tests.support.knowledge.pipeline import Pipeline

pytestmark = pytest.mark.integration

END_OF_LIFE_PACK = r"""
name: end-of-life
subjects: ['\bwidget-\d+\b']
predicates:
  end_of_life:
    title: End of life
    type: date
    policy: highest
    patterns: ['supported until (?P<value>[\d-]{10})']
"""


async def test_bad_documents_fail_alone_and_keep_earlier_claims(pipeline: Pipeline) -> None:
    await pipeline.add_all({"a.json": osv(), "page": f"{CVE} (Low)".encode(), "kev.json": kev(1)})
    before = await pipeline.truth()
    bad = {
        "a.json": (osv()[:40], "not valid JSON"),
        "type.json": (osv(day=2, affected="all"), "/affected must be a list, but is 'all'"),
        "future.json": (osv(modified="9999-01-01T00:00:00Z"), "9999-01-01 is in the future"),
        "deep.json": (b"[" * 100_000, "not valid JSON"),
        "page": (b"<html>Back soon!", "may be truncated or an error page"),
        "kev.json": (kev(0), "may be truncated"),
        "aliases.json": (osv(day=2, aliases=["A"] * 101), "at most 100 IDs"),
        "empty.md": (b"", "empty"),
        "cut.pdf": (pdf("text")[:200], "cannot be read"),
    }
    odd = osv(
        "DB-2", aliases=["CVE-2099-2000", "\0"], summary="NUL \0", details="\0", product="a\0b", severity="\0"
    )

    publications = await pipeline.add_all({name: body for name, (body, _) in bad.items()} | {"odd.json": odd})

    for name, (_, reason) in bad.items():
        assert publications[name].status == "failed"
        assert reason in str(publications[name].reason)
    assert (publications["odd.json"].status, publications["a.json"].claims) == ("ingested", 3)
    assert [fact for fact in await pipeline.truth() if fact[0] == CVE] == before
    assert (await pipeline.add("a.json", osv())).status == "unchanged"


@pytest.mark.slow
async def test_an_unreadable_range_or_empty_list_does_not_replace_claims(pipeline: Pipeline) -> None:
    row = {"subject": CVE, "predicate": "affected", "product": "NGINX"}
    prose = f"# {CVE} in nginx\nSeverity: low\nAffected: 1.0.0 %s 1.25.0"
    versions = {
        "osv.json": (osv(), osv(day=2, fixed="soon")),
        "cve.json": (cve({"version": "1.24.0"}), cve({"version": "latest"})),
        "rows.json": tuple(json.dumps(row | {"value": value}).encode() for value in ("<1.25.0", "<")),
        "prose.md": tuple((prose % word).encode() for word in ("to", "bis")),
        "list.json": (b'{"vulns": [%s]}' % osv("DB-2"), b'{"vulns": []}'),
    }
    await pipeline.add_all({name: good for name, (good, _) in versions.items()})
    before = await pipeline.snapshot()

    publications = await pipeline.add_all({name: bad for name, (_, bad) in versions.items()})

    assert {each.status for each in publications.values()} == {"failed"}
    assert "names no advisory ID" in str(publications.pop("list.json").reason)
    assert all(
        f"{CVE} lists the affected versions of nginx in a format that cannot be parsed" in str(each.reason)
        for each in publications.values()
    )
    assert await pipeline.snapshot() == before


@pytest.mark.parametrize("second", [osv(), osv(severity="low", day=2)], ids=["copy", "newer"])
async def test_deleting_a_publication_restores_the_one_that_it_displaced(
    pipeline: Pipeline, second: bytes
) -> None:
    await pipeline.add("a.json", osv())
    before = await pipeline.truth()
    await pipeline.add("b.json", second)
    ((in_effect,),) = await pipeline.rows("publication_id", "knowledge_docs", "is_current")

    async with pipeline.session() as session:
        await service.remove_publication(session, in_effect, AuditContext())
    await pipeline.drain()

    assert await pipeline.truth() == before


async def test_repeated_content_changes_nothing(pipeline: Pipeline) -> None:
    await pipeline.add("a.json", osv())
    before = await pipeline.snapshot()

    publications = await pipeline.add_all({"a.json": osv(), "copy.json": osv()})
    await pipeline.maintain("reprocess")

    assert [(each.status, each.reason) for each in publications.values()] == [
        ("unchanged", None),
        ("unchanged", "Same as a.json."),
    ]
    assert await pipeline.snapshot() == before


@pytest.mark.parametrize("second_uri", ["a.json", "b.json"])
async def test_newest_version_wins_when_both_are_queued(pipeline: Pipeline, second_uri: str) -> None:
    await pipeline.submit("a.json", osv(severity="low", day=2))

    older = await pipeline.add(second_uri, osv(severity="high", day=1))

    fact = await pipeline.fact()
    assert (older.status, fact.accepted, fact.dissent) == ("skipped", ["low"], [])


async def test_only_an_equal_rank_can_withdraw_a_record(pipeline: Pipeline) -> None:
    withdrawn = osv(day=2, withdrawn="2024-01-02T00:00:00Z")
    await pipeline.add("a.json", osv())

    forged = await pipeline.add("forum.json", withdrawn, rank=PublisherRank.PROSE)
    assert (forged.status, len(await pipeline.truth())) == ("skipped", 3)

    genuine = await pipeline.add("b.json", withdrawn)
    assert (genuine.status, await pipeline.truth()) == ("withdrawn", [])


async def test_claims_are_replaced_only_when_every_section_is_read(pipeline: Pipeline) -> None:
    text = f"# {CVE} (%s)\n# CVE-2099-2000 (%s)"
    await pipeline.add("a.md", (text % ("low", "low")).encode())
    publication_id = await pipeline.submit("a.md", (text % ("high", "high")).encode())
    await pipeline.drain(hold={"extract_assertions"})
    lost = await pipeline.queue.claim_one()
    await pipeline.queue.fail(lost)

    await pipeline.drain()
    assert (await pipeline.publication(publication_id)).failed_item_id == lost.id
    assert [fact[3] for fact in await pipeline.truth()] == [["low"], ["low"]]

    await pipeline.queue.retry(lost.id)
    await pipeline.drain()
    assert (await pipeline.publication(publication_id)).status == "ingested"
    assert [fact[3] for fact in await pipeline.truth()] == [["high"], ["high"]]


async def test_modes_add_search_and_then_claims(pipeline: Pipeline) -> None:
    seen = []
    for mode in (IngestMode.METADATA, IngestMode.RETRIEVAL, IngestMode.GRAPH, IngestMode.METADATA):
        publication = await pipeline.add("a.json", osv(), mode=mode)
        async with pipeline.pool.acquire() as conn:
            found = await queries.search(conn, pipeline.workspace_id, "trailers")
        seen.append((publication.mode, len(found.passages), publication.claims))

    assert seen == [("metadata", 0, 0), ("retrieval", 1, 0), ("graph", 1, 3), ("graph", 1, 3)]


async def test_a_second_pack_needs_no_code(pipeline: Pipeline) -> None:
    rows = [
        {"subject": "widget-2", "predicate": "end_of_life", "value": day} for day in ("2030-01-31", "soon")
    ]
    await pipeline.add_all({"a.json": osv(), "notes.txt": b"Widget-2 is supported until 2031-06-30."})
    publication_id = await pipeline.submit("dates.json", json.dumps(rows).encode())
    await pipeline.drain(hold={"tm_commit", "extract_assertions"})  # Planned under the previous pack.

    await pipeline.configure(pack=END_OF_LIFE_PACK)

    assert await pipeline.truth() == [
        ("WIDGET-2", "end_of_life", "", ["2031-06-30"], ["2030-01-31"], "resolved", False)
    ]
    assert "'soon'" in (await pipeline.publication(publication_id)).warnings[0]


async def test_a_pack_can_skip_formats(pipeline: Pipeline) -> None:
    await pipeline.configure(pack="extends: security\nmodes: {text: skip}")

    publications = await pipeline.add_all(
        {"a.json": osv("DB-2", product="other"), "b.txt": b"text", "c.json": osv()}
    )

    assert [each.status for each in publications.values()] == ["ingested", "skipped", "ingested"]


async def test_downloads_are_guarded_limited_and_retried(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker, "MAX_DOCUMENT_BYTES", 5_000)
    cases = {
        "/moved": (Reply(302, headers={"Location": "/missing"}), "HTTP 404", 1),
        "/metadata": (Reply(302, headers={"Location": "http://169.254.169.254/"}), "not allowed", 1),
        "/loop": (Reply(302, headers={"Location": "/loop"}), "more than 5 times", 6),
        "/busy": (Reply(503), "HTTP 503", 3),
        "/large": (Reply(body=b"a" * 5_001), "limit of 5000", 1),
        "/bomb": (Reply(200, gzip.compress(b"a" * 10**6), {"Content-Encoding": "gzip"}), "limit of 5000", 1),
    }
    async with receiver(lambda got: cases[got.target][0] if got.target in cases else Reply(404)) as server:
        for path, (_, reason, requests) in cases.items():
            publication = await pipeline.add(f"http://127.0.0.1:{server.port}{path}")

            assert publication.status == "failed"
            assert reason in str(publication.reason)
            assert [each.target for each in server.received].count(path) == requests


async def test_sweep_refetches_due_urls_and_prunes_old_versions(
    pipeline: Pipeline, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "SLOTS_PER_SWEEP", 2)
    monkeypatch.setattr(maintenance, "PAGE_SIZE", 1)
    versions = iter([osv(severity="low"), osv(severity="critical", day=2)])
    async with receiver(lambda _: Reply(body=next(versions))) as server:
        await pipeline.add(f"http://127.0.0.1:{server.port}/feed")
        await pipeline.pool.execute(
            "UPDATE knowledge_publications SET submitted_at = now() - interval '1 day'"
        )
        await pipeline.pool.execute("UPDATE knowledge_docs SET confirmed_at = now() - interval '31 days'")

        await pipeline.maintain("refresh")
        await pipeline.maintain("refresh")

    assert len(server.received) == 2
    assert (await pipeline.fact()).accepted == ["critical"]
    assert await pipeline.rows("is_current", "knowledge_docs") == [(True,)]
    assert "low" in [claim.value for claim in (await pipeline.subject()).claims if claim.superseded_at]


@pytest.mark.slow
async def test_a_full_size_kev_catalog_loads(pipeline: Pipeline) -> None:
    publication = await pipeline.add("kev.json", kev(1_404))

    assert (publication.status, publication.claims) == ("ingested", 1_404)
    assert [fact[3] for fact in await pipeline.truth()] == [["active"]] * 1_404
    assert await pipeline.rows("revision", "knowledge_articles") == [(1,)] * 1_404
