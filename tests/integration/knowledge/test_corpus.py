"""Real advisories, compared with the results of an independent implementation. Skipped without the corpus."""

import json
import math
import random
import re
from collections import Counter
from collections.abc import Callable

import psutil
import pytest

from runlane.knowledge.documents.readers import resolve_pointer
from tests.support.factories import insert_workspace
from tests.support.knowledge.advisories import CORPUS, corpus_expectations, read_files
from tests.support.knowledge.pipeline import Pipeline
from tests.support.work.work_runner_harness import drain_queue

pytestmark = [pytest.mark.integration, pytest.mark.slow]


async def cpu_seconds(pipeline: Pipeline) -> float:
    """Return the CPU time of this process, its finished children and its database sessions."""
    sessions = await pipeline.pool.fetch("SELECT pid FROM pg_stat_activity WHERE application_name ^@ 'test '")
    processes = [psutil.Process(), *(psutil.Process(row["pid"]) for row in sessions)]
    return math.fsum(seconds for process in processes for seconds in process.cpu_times()[:4])


async def test_structured_records(
    pipeline: Pipeline, record_property: Callable[[str, object], None], capsys: pytest.CaptureFixture[str]
) -> None:
    expected, files = corpus_expectations(), read_files(CORPUS, "cve/*", "osv/*", "kev/*")
    # The corpus's expectations take no account of release branches and platforms.
    branches = '">=0 <=18.20.0 | >=19.0 <=20.12.0 | >=21.0 <=21.7.1"'
    expected = json.loads(json.dumps(expected).replace('">=0 <=21.7.1"', branches))
    expected["matches"]["php 8.2.7"]["CVE-2024-4577"] = "possible"
    products = {"", *expected["product_aliases"]}
    for number, software in enumerate(expected["matches"]):
        await pipeline.add_service(f"host{number}.test", software.replace("-httpd", "").replace(" ", "/"))

    started = await cpu_seconds(pipeline)
    ids = {
        name: await pipeline.submit(name, files[name])
        for name in random.Random(7).sample(list(files), len(files))
    }
    await drain_queue(pipeline.pool, pipeline.functions, slots=2)
    used = round(await cpu_seconds(pipeline) - started, 1)
    record_property("corpus_cpu_s", used)
    with capsys.disabled():
        print(f"\nIngested {len(files)} records in {used} CPU seconds (target: 60).")  # noqa: T201

    subjects = [
        await pipeline.subject(name) for (name,) in await pipeline.rows("subject", "knowledge_subjects")
    ]
    facts = {
        (f.subject, f.predicate, f.product): f for s in subjects for f in s.facts if f.product in products
    }
    claims = [claim for subject in subjects for claim in subject.claims if claim.product in products]
    assert (len(subjects), len(claims), len(facts)) == (27, 216, 127)
    assert facts["CVE-2024-4577", "platform", "php"].accepted == ["windows"]
    assert (
        Counter(f.predicate for f in facts.values() if f.state != "agreed") == expected["totals"]["conflicts"]
    )
    assert [f.subject for f in facts.values() if f.accepted == ["active"]] == expected["totals"]["active"]
    for slot in expected["slots"]:
        key = (slot["subject"], slot["predicate"], slot["product"] or "")
        values = slot["value"] if isinstance(slot["value"], list) else [slot["value"]]
        cited = [[c.uri, c.publisher, c.value] for c in claims if (c.subject, c.predicate, c.product) == key]
        assert (sorted(facts[key].accepted), facts[key].state != "agreed") == (
            sorted(values),
            slot["conflict"],
        )
        assert sorted(cited) == sorted(slot["claims"])
    assert all(resolve_pointer({"": json.loads(files[claim.uri])}, claim.locator) for claim in claims)
    assert facts["CVE-2024-38475", "severity", ""].dissent == ["critical"]
    assert facts["CVE-2024-38475", "exploitation", ""].dissent == ["none"]
    assert facts["CVE-2023-43622", "severity", ""].dissent == ["high"]

    publications = {name: await pipeline.publication(ids[name]) for name in files}
    assert {name: each.status for name, each in publications.items() if not each.claims} == dict.fromkeys(
        expected["without_claims"], "withdrawn"
    )
    rejected = [
        (name, product)
        for name, publication in publications.items()
        for product in re.findall(r"Ignored a range of (\S+)", " ".join(publication.warnings))
        if product in products
    ]
    assert rejected == [(name, product) for name, _, product, _ in expected["rejected_ranges"]]

    matches: dict[str, dict[str, str]] = {software: {} for software in expected["matches"]}
    for each in await pipeline.exposed():
        matches[f"{each.product} {each.version}"][each.check_id] = str(each.verdict)
    assert matches == expected["matches"]

    before = await pipeline.snapshot()
    assert {each.status for each in (await pipeline.add_all(files)).values()} == {"unchanged"}
    assert await pipeline.snapshot() == before


async def test_a_revised_record_in_either_order(pipeline: Pipeline) -> None:
    corpus_expectations()
    versions = list(read_files(CORPUS, "*/GHSA-hrfv-*").items())
    backwards = Pipeline(pipeline.pool, await insert_workspace(pipeline.pool, "backwards"))
    await pipeline.add_service("app.test", "Werkzeug/2.3.8")
    seen = []
    for version, opposite in zip(versions, reversed(versions), strict=True):
        await pipeline.add(*version)
        await backwards.add(*opposite)
        seen.append(((await pipeline.fact(name="CVE-2023-46136")).accepted, len(await pipeline.exposed())))

    assert seen == [(["high"], 1), (["medium"], 0)]
    assert await backwards.truth() == await pipeline.truth()


async def test_prose_without_a_model(pipeline: Pipeline) -> None:
    expected = corpus_expectations()["prose_severity"]
    await pipeline.add_service("patched.test", "nginx/1.26.3")

    publications = await pipeline.add_all(read_files(CORPUS, "prose/*"))

    subjects = [
        await pipeline.subject(name) for (name,) in await pipeline.rows("subject", "knowledge_subjects")
    ]
    claims = [claim for subject in subjects for claim in subject.claims]
    stated = {
        name: {(c.subject, c.predicate, c.value) for c in claims if c.uri == name} for name in publications
    }
    assert {each.status for each in publications.values()} == {"ingested"}
    assert sum(claim.predicate == "severity" for claim in claims) == 20
    for name, severities in expected.items():
        assert {subject: value for subject, kind, value in stated[name] if kind == "severity"} == severities
    assert stated["prose/nginx-advisories.html"] == stated["prose/nginx-advisories.pdf"]
    assert not stated["prose/apache-impact-levels.md"]
    assert not await pipeline.exposed()
    texts = dict(await pipeline.rows("id, text", "knowledge_nodes"))
    for node_id, locator, quote in await pipeline.rows("node_id, locator, quote", "knowledge_claims"):
        cited = texts[node_id][slice(*map(int, locator.split("-")))]
        assert cited
        assert cited in quote
