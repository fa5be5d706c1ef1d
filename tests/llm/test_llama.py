"""The pipeline with a real model on llama.cpp. Run by `make test-llm`, and skipped otherwise."""

import json
import os
import subprocess
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from uuid import UUID

import httpx2
import pytest
import pytest_asyncio

from runlane.db.connection import Pool
from runlane.knowledge import extraction, llm
from runlane.knowledge.model import Bundle, DocumentTopic, ModelConfig, Node
from runlane.knowledge.pack import load_pack
from runlane.processes.queue_worker import build_functions
from runlane.settings import Settings
from tests.support.factories import insert_workspace
from tests.support.knowledge.advisories import CORPUS, CVE, LAB_ADVISORIES, corpus_expectations, read_files
from tests.support.knowledge.pipeline import Pipeline
from tests.support.ports import free_port
from tests.support.waiting import until
from tests.support.work.work_runner_harness import drain_queue

pytestmark = [
    pytest.mark.integration,
    pytest.mark.slow,
    pytest.mark.skipif(
        not {"LLAMA_SERVER", "LLAMA_MODEL"} <= os.environ.keys(), reason="run `make test-llm`"
    ),
]

# Invented descriptions, each with its fixed version. All other versions are vulnerable.
DESCRIPTIONS = (
    ("A race condition in nginx 1.19.3 and earlier lets clients read freed memory.", None),
    ("The resolver in nginx before 1.17.8 accepts forged replies.", "1.17.8"),
    ("The flaw is present from 2.1.0 through 2.3.6. Upgrading to 2.3.7 resolves it.", "2.3.7"),
    ("Attackers can crash PHP 7.3.2 with a long header. The bug was fixed in 7.3.3.", "7.3.3"),
    ("Administrators should install version 4.8.1, which corrects the check.", "4.8.1"),
    ("A regression in Redis 6.0.4 exposes keys to other users.", None),
    ("Exim 4.90 is vulnerable to command injection. Release 4.91 contains a patch.", "4.91"),
    ("Versions up to 3.2.9 allow an authentication bypass.", None),
    ("Tomcat 8.5.1 discloses source code. We recommend updating to 8.5.2, which fixes this.", "8.5.2"),
)


@pytest_asyncio.fixture(scope="module")
async def model(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[ModelConfig]:
    port, log = free_port("127.0.0.1"), tmp_path_factory.mktemp("llama") / "server.log"
    config = ModelConfig(f"http://127.0.0.1:{port}/v1", "test", "test-key", timeout_s=300)
    options = f"--host 127.0.0.1 --port {port} --api-key {config.api_key} -c 2048 -t 1 -np 1"
    argv = [os.environ["LLAMA_SERVER"], "-m", os.environ["LLAMA_MODEL"], *options.split()]
    with log.open("w") as output, subprocess.Popen(argv, stdout=output, stderr=output) as server:  # noqa: ASYNC220

        def is_ready() -> bool:
            assert server.poll() is None, log.read_text()
            with suppress(httpx2.TransportError):
                return httpx2.get(f"http://127.0.0.1:{port}/health", trust_env=False).is_success
            return False

        try:
            await until(is_ready, limit_s=300, poll_s=1)
            yield config
        finally:
            server.kill()


async def assert_accuracy(
    model: ModelConfig, descriptions: Sequence[tuple[str, str | None]], capsys: pytest.CaptureFixture[str]
) -> None:
    results = []
    for text, fixed in descriptions:
        found = extraction.find_questions(Node(text, ("nginx",)), load_pack(), DocumentTopic(CVE), Bundle())
        for version, question in {each.candidates["fixed"].value: each.question for each in found}.items():
            answer = await llm.complete(model, question)
            assert answer.choice in question.choices
            assert 0 < answer.prompt_tokens + answer.completion_tokens <= question.estimated_tokens
            results.append(answer.choice == ("fixed" if version == fixed else "vulnerable"))
    with capsys.disabled():
        print(f"\n{sum(results)} of {len(results)} answers are right.")  # noqa: T201
    assert len(results) == 14
    assert sum(results) >= 10


async def test_accuracy_on_invented_descriptions(
    model: ModelConfig, capsys: pytest.CaptureFixture[str]
) -> None:
    await assert_accuracy(model, DESCRIPTIONS, capsys)


async def test_accuracy_on_real_descriptions(model: ModelConfig, capsys: pytest.CaptureFixture[str]) -> None:
    descriptions = []
    for name, label in corpus_expectations()["description_labels"].items():
        record = json.loads((CORPUS / f"cve/{name}.json").read_text())
        descriptions.append((record["containers"]["cna"]["descriptions"][0]["value"], label["fixed_in"]))

    await assert_accuracy(model, descriptions, capsys)


async def test_an_untrusted_model_leaves_the_facts_unchanged(
    model: ModelConfig, pool: Pool, workspace_id: UUID
) -> None:
    files = read_files(LAB_ADVISORIES, "*") | {"note.md": f"# {CVE}\n{DESCRIPTIONS[0][0]}".encode()}
    without, pipeline = Pipeline(pool, await insert_workspace(pool, "without")), Pipeline(pool, workspace_id)
    await without.add_all(files)
    settings = Settings.model_validate({"llm_url": model.url, "llm_api_key": model.api_key})

    for name, content in files.items():
        await pipeline.submit(name, content)
    await drain_queue(pool, build_functions(settings))

    assert await pipeline.truth() == await without.truth()
    assert [(claim.method, claim.status) for claim in (await pipeline.subject()).claims] == [
        ("model", "proposed")
    ]
    assert "No model verdict" not in str(await pipeline.fact(name="CVE-2099-0001"))
    usage = [each for (each,) in await pipeline.rows("usage", "work_item_details", "usage <> '{}'")]
    tokens = sum(each["prompt_tokens"] + each["completion_tokens"] for each in usage)
    assert {each["model_calls"] for each in usage} == {1, 2}  # An extraction, and a conflict in both orders.
    assert await pipeline.rows("tokens_used", "knowledge_settings") == [(tokens,)]
