"""Conflicts, corrections, staleness and articles."""

from datetime import timedelta
from uuid import uuid4

import pytest
from markdown_it import MarkdownIt

from runlane.core.errors import Refused
from runlane.knowledge.model import PublisherRank
from tests.support.knowledge.advisories import CVE, osv
from tests.support.knowledge.pipeline import Pipeline

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def test_a_claim_that_arrives_before_the_commit_voids_it(pipeline: Pipeline) -> None:
    await pipeline.add("a.json", osv("A-1", "low", day=1))
    await pipeline.submit("b.json", osv("B-1", "high", day=2))
    await pipeline.drain(hold={"tm_commit"})
    await pipeline.submit("c.json", osv("C-1", "critical", day=3))
    await pipeline.drain(hold={"tm_commit", "tm_resolve_slot"})

    await pipeline.drain(hold={"tm_resolve_slot"})
    assert await pipeline.rows("status", "work_items", "kind = 'tm_commit'") == [("done",)]
    assert (await pipeline.fact()).accepted == ["low"]

    await pipeline.drain()
    assert (await pipeline.fact()).accepted == ["critical"]


async def test_a_conflict_that_returns_is_resolved_again(pipeline: Pipeline) -> None:
    await pipeline.add("a.json", osv(severity="medium"), rank=PublisherRank.PROSE)
    for severity in ("low", "high", "low"):
        await pipeline.add("b.md", f"# {CVE}\nSeverity: {severity}".encode())

        fact = await pipeline.fact()
        assert (fact.accepted, fact.dissent) == ([severity], ["medium"])


async def test_facts_are_stale_at_157_days_until_confirmed(pipeline: Pipeline) -> None:
    await pipeline.add("a.json", osv())
    for days, is_stale in ((156, False), (157, True)):
        await pipeline.pool.execute(
            "UPDATE knowledge_docs SET confirmed_at = now() - $1::interval", timedelta(days)
        )
        await pipeline.maintain("refresh")

        fact, subject = await pipeline.fact(), await pipeline.subject()
        assert (fact.accepted, fact.is_stale, "Stale:" in str(subject.article)) == (
            ["high"],
            is_stale,
            is_stale,
        )

    await pipeline.add("a.json", osv())
    assert "Stale:" not in str((await pipeline.subject()).article)


async def test_sweep_settles_slots_whose_work_was_cancelled(pipeline: Pipeline) -> None:
    await pipeline.submit("a.json", osv())
    await pipeline.drain(hold={"tm_detect_conflicts"})
    await pipeline.queue.cancel(*(await pipeline.rows("id", "work_items", "status = 'runnable'"))[0])

    await pipeline.maintain("refresh")

    assert (await pipeline.fact()).accepted == ["high"]


async def test_corrections_outlive_new_versions(pipeline: Pipeline) -> None:
    await pipeline.add("a.json", osv())
    ((claim_id,),) = await pipeline.rows("id", "knowledge_claims", "value = '1.25.0'")
    await pipeline.patch(action="retract", claim_id=claim_id)
    await pipeline.patch(action="pin", subject="db-1", predicate="severity", value="Moderate")

    await pipeline.add("a.json", osv(severity="critical", day=2))
    assert [fact[3:6] for fact in await pipeline.truth()][1:] == [(["medium"], ["critical"], "pinned")]

    await pipeline.patch(action="accept", claim_id=claim_id)
    await pipeline.patch(action="pin", subject=CVE, predicate="severity", value=None)
    assert [fact[3] for fact in await pipeline.truth()][1:] == [["1.25.0"], ["critical"]]


async def test_invalid_patches_are_rejected_with_their_batch(pipeline: Pipeline) -> None:
    await pipeline.add("a.json", osv())
    pin: dict[str, object] = {"action": "pin", "subject": CVE, "predicate": "severity", "value": "low"}
    for patch, message in (
        (pin | {"value": "awful"}, "'awful' is not an allowed value of 'severity'. Use one of none, low"),
        (pin | {"predicate": "affected"}, "no single product is named"),
        (pin | {"subject": "CVE-2099-9999"}, "not found"),
        ({"action": "bind", "type": "subject", "name": CVE, "target": "DB-1"}, "alias of itself"),
        ({"action": "bind", "type": "product", "name": "php", "target": "nginx"}, "must not define the name"),
        ({"action": "accept", "claim_id": str(uuid4())}, "not found"),
    ):
        with pytest.raises(Refused, match=message):
            await pipeline.submit_patches(pin, patch)

    ((claim_id,),) = await pipeline.rows("id", "knowledge_claims", "value = 'high'")
    await pipeline.submit_patches(pin, {"action": "retract", "claim_id": claim_id})
    await pipeline.submit("a.json", osv(severity="critical", day=2))
    await pipeline.drain(hold={"commit_resolution_patches"})
    await pipeline.drain()

    assert await pipeline.rows("kind", "work_dead_letters") == [("commit_resolution_patches",)]
    assert (await pipeline.fact()).accepted == ["critical"]


@pytest.mark.parametrize("order", [1, -1])
async def test_claims_follow_an_alias_whenever_it_is_learned(pipeline: Pipeline, order: int) -> None:
    alias = "GHSA-aaaa-bbbb-cccc"
    for name, content in [("a.md", f"# {alias} (Low)".encode()), ("b.json", osv(alias))][::order]:
        await pipeline.add(name, content)

    assert {fact[0] for fact in await pipeline.truth()} == {CVE}
    assert (await pipeline.fact(name=alias)).dissent == ["low"]


async def test_articles_are_inert_and_never_evidence(pipeline: Pipeline) -> None:
    attack = "<img src=x> ![a](http://a.test) [b](javascript:c) `"
    await pipeline.add(f"{attack}.json", osv(summary=attack, product=attack))
    article = (await pipeline.subject()).article
    assert article is not None
    html = MarkdownIt().render(article.markdown)

    publications = await pipeline.add_all({"own.md": article.markdown.encode(), "own.html": html.encode()})

    assert "&lt;img src=x&gt;" in html
    assert not [tag for tag in ("<img", "<a ") if tag in html]
    assert [each.status for each in publications.values()] == ["skipped", "skipped"]


async def test_a_revoked_grant_writes_no_article(pipeline: Pipeline) -> None:
    publication_id = await pipeline.submit("a.json", osv())
    await pipeline.drain(hold={"reconcile_living_wiki"})

    await pipeline.configure(wiki=False)
    assert await pipeline.rows("kind", "work_dead_letters") == [("reconcile_living_wiki",)]
    assert ((await pipeline.subject()).article, (await pipeline.publication(publication_id)).status) == (
        None,
        "ingested",
    )

    await pipeline.configure(wiki=True)
    assert (await pipeline.subject()).article is not None
