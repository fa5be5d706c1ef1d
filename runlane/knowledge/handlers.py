"""The work queue handlers that download and parse security advisories for the advisory store.

Advisories are untrusted input, so the handlers run in child processes that have no credentials. A handler
cannot write to the database itself, so its last step is to ask the queue worker (its parent process) to save
the result. In one transaction, the worker saves the result, completes the work item and queues the next
stage.

Parsers are imported on first use, because every handler process loads this module.

Source: work queue specification, "Active Work Kinds".
"""

import signal
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, Final

from runlane.knowledge import operations as ops
from runlane.knowledge.model import Bundle, DocumentFormat, MalformedDocument, Question
from runlane.work import kinds, payloads
from runlane_sdk.errors import PermanentError, TransientError
from runlane_sdk.handlers import HandlerContext, handler

MAX_PARSE_CPU: Final = timedelta(seconds=60)


class _CpuLimitExceeded(BaseException):
    """The parser used too much CPU time. Not an `Exception`, so that lenient parsers do not swallow it."""


@contextmanager
def parsing(cpu_limit: timedelta = MAX_PARSE_CPU) -> Iterator[None]:
    """Limit the CPU time of the `with` block, and turn any error in it into a permanent failure.

    A retry would be pointless, because parsing the same input would fail again.
    """

    def interrupt(*_: object) -> None:
        raise _CpuLimitExceeded

    previous = signal.signal(signal.SIGPROF, interrupt)
    signal.setitimer(signal.ITIMER_PROF, cpu_limit.total_seconds())
    try:
        yield
    except MalformedDocument:
        raise
    except _CpuLimitExceeded:
        detail = f"Reading the document took more than {cpu_limit.total_seconds():g} CPU seconds. Split it."
        raise MalformedDocument(detail) from None
    except Exception as error:
        raise MalformedDocument(f"The document cannot be read: {error!r:.300}") from error
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, previous)


def _require_format(document: ops.LoadedDocument) -> DocumentFormat:
    if document.format is None:
        raise MalformedDocument(
            f"The format of {document.uri} is unknown. Convert it to a supported format and add it again."
        )
    return document.format


async def _ask(context: HandlerContext[Any], question: Question) -> Any:
    """Return the model's answer, or None if it was too long, which a retry would not change."""
    answer = await context.call(ops.ASK_MODEL, question)
    context.use(model_calls=1, prompt_tokens=answer.prompt_tokens, completion_tokens=answer.completion_tokens)
    if answer.value is None and not answer.is_cut_off:
        raise TransientError(
            "The language model's answer does not match the requested JSON schema.", code="advisory.model"
        )
    return answer.value


@handler(kinds.INGEST_SOURCE_STUB)
async def ingest_source_stub(context: HandlerContext[payloads.PublicationStub]) -> None:
    """Add a file or URL to the advisory store and store its content, downloading it if necessary."""
    context.commit(ops.RECEIVE, await context.call(ops.FETCH, context.item.payload))


@handler(kinds.TRIAGE_SOURCE)
async def triage_source(context: HandlerContext[payloads.Publication]) -> None:
    """Detect a document's format, and decide whether to skip it, make it searchable or extract its facts."""
    from runlane.knowledge.documents import planning

    document = await context.call(ops.LOAD_PUBLICATION, context.item.payload)
    with parsing():
        context.commit(ops.SAVE_TRIAGE, planning.triage(document))


@handler(kinds.INGEST_METADATA)
async def ingest_metadata(context: HandlerContext[payloads.Publication]) -> None:
    """Read a document's title, advisory ID, modification time and whether the advisory was withdrawn.

    The values are stored, and a later work item validates them.
    """
    from runlane.knowledge.documents import renderers

    document = await context.call(ops.LOAD_PUBLICATION, context.item.payload)
    with parsing():
        metadata = renderers.read_metadata(document.content, _require_format(document))
    context.commit(ops.STAGE_BUNDLE, ops.NewBundle(document.id, Bundle(metadata=metadata)))


@handler(kinds.UPGRADE_INGEST_MODE)
async def upgrade_ingest_mode(context: HandlerContext[payloads.ModeUpgrade]) -> None:
    """Queue further processing of a stored document: indexing it for search, or extracting its facts."""
    context.commit(ops.UPGRADE_MODE, context.item.payload)


@handler(kinds.RENDER_DOC)
async def render_doc(context: HandlerContext[payloads.Document]) -> None:
    """Split a document into a tree of searchable nodes."""
    from runlane.knowledge.documents import renderers

    document = await context.call(ops.LOAD_DOCUMENT, context.item.payload)
    with parsing():
        nodes = renderers.render(document.content, _require_format(document))
    context.commit(ops.SAVE_REVISION, ops.Rendering(document.id, renderers.RENDERER_VERSION, nodes))


@handler(kinds.PLAN_EXTRACTION)
async def plan_extraction(context: HandlerContext[payloads.Revision]) -> None:
    """Select the nodes for extraction, and estimate the language model tokens needed."""
    from runlane.knowledge.documents import planning

    revision = await context.call(ops.LOAD_REVISION, context.item.payload)
    with parsing():
        context.commit(ops.SAVE_PLAN, planning.plan(revision))


@handler(kinds.EXTRACT_ASSERTIONS)
async def extract_assertions(context: HandlerContext[payloads.PlannedNode]) -> None:
    """Extract candidates from a node and save them for validation."""
    from runlane.knowledge.documents import extraction, model_extraction
    from runlane.knowledge.pack import load_pack

    loaded = await context.call(ops.LOAD_NODE, context.item.payload)
    if loaded.is_extracted:
        return
    plan, pack = loaded.plan, load_pack(loaded.pack)
    with parsing():
        bundle = extraction.extract(loaded.node, plan.format, pack, plan.topic)
        questions = (
            model_extraction.build_questions(loaded.node, pack, plan.topic, bundle) if plan.model else []
        )
    try:
        for question in questions:
            answer = await _ask(context, question)
            with parsing():
                model_extraction.add_proposals(bundle, answer, loaded.node, pack, plan.topic)
    except PermanentError as error:
        if error.code != ops.BUDGET_EXCEEDED:
            raise
        bundle.warnings.append(error.detail)
    context.commit(ops.STAGE_BUNDLE, ops.NewBundle(plan.doc_id, bundle, loaded.plan_id, loaded.node_id))


@handler(kinds.VALIDATE_ARTIFACTS)
async def validate_artifacts(context: HandlerContext[payloads.ArtifactBundle]) -> None:
    """Validate the data extracted from a document, such as its title or the vulnerable versions it lists."""
    from runlane.knowledge.documents import extraction
    from runlane.knowledge.pack import load_pack

    loaded = await context.call(ops.LOAD_BUNDLE, context.item.payload)
    with parsing():
        bundle = extraction.validate(loaded.bundle, loaded.node, load_pack(loaded.pack))
    context.commit(ops.MARK_VALID, ops.ValidBundle(context.item.payload.bundle_id, bundle))


@handler(kinds.COMMIT_ARTIFACTS)
async def commit_artifacts(context: HandlerContext[payloads.ArtifactBundle]) -> None:
    """Save the validated data that was extracted from one part of a document.

    The data is either metadata, such as the title, or claims. The claims take effect only after all parts of
    the document have been saved.
    """
    context.commit(ops.COMMIT_BUNDLE, context.item.payload)


@handler(kinds.VALIDATE_RESOLUTION_PATCHES)
async def validate_resolution_patches(context: HandlerContext[payloads.ResolutionPatches]) -> None:
    """Validate an analyst's patches to the advisory store."""
    context.commit(ops.VALIDATE_PATCHES, context.item.payload)


@handler(kinds.COMMIT_RESOLUTION_PATCHES)
async def commit_resolution_patches(context: HandlerContext[payloads.ResolutionPatches]) -> None:
    """Apply all of an analyst's patches, or none."""
    context.commit(ops.COMMIT_PATCHES, context.item.payload)


@handler(kinds.TM_DETECT_CONFLICTS)
async def tm_detect_conflicts(context: HandlerContext[payloads.OutboxEvents]) -> None:
    """Check whether all documents give the same value for a slot.

    If they agree, store the value. Otherwise, queue a work item that resolves the conflict.
    """
    context.commit(ops.DETECT_CONFLICTS, context.item.payload)


@handler(kinds.TM_RESOLVE_SLOT)
async def tm_resolve_slot(context: HandlerContext[payloads.ClaimSet]) -> None:
    """Choose a value for a slot that documents disagree on.

    Either the language model chooses, or a configured rule such as "the newest document wins".
    """
    conflict = await context.call(ops.LOAD_CONFLICT, context.item.payload)
    choice = failure = None
    try:
        answers = {await _ask(context, question) for question in conflict.questions}
        choice = answers.pop() if len(answers) == 1 else None
    except (PermanentError, TransientError) as error:
        failure = error.detail
    context.commit(
        ops.SAVE_RESOLUTION, ops.Verdict(context.item.payload, conflict.input_hash, choice, failure)
    )


@handler(kinds.TM_COMMIT)
async def tm_commit(context: HandlerContext[payloads.ResolvedSlot]) -> None:
    """Store the value that was chosen for a fact that documents disagree on.

    The choice is discarded if what the documents say about the fact has changed in the meantime.
    """
    context.commit(ops.COMMIT_RESOLUTION, context.item.payload)


@handler(kinds.TM_RECOMPUTE)
async def tm_recompute(context: HandlerContext[payloads.StaleSlots]) -> None:
    """Recompute the values of slots without calling the language model."""
    context.commit(ops.RECOMPUTE, context.item.payload)


@handler(kinds.FRESHNESS_SWEEP)
async def freshness_sweep(context: HandlerContext[payloads.WholeWorkspace]) -> None:
    """Flag the facts that no document has confirmed recently. Then download the publication URLs again."""
    context.commit(ops.SWEEP_FRESHNESS, context.item.payload)


@handler(kinds.EXECUTE_REPROCESS_JOB)
async def execute_reprocess_job(context: HandlerContext[payloads.ReprocessJob]) -> None:
    """Process the stored documents again with the current settings and language model."""
    context.commit(ops.REPROCESS, context.item.payload)


@handler(kinds.RECONCILE_LIVING_WIKI)
async def reconcile_living_wiki(context: HandlerContext[payloads.WikiGrant]) -> None:
    """Regenerate the wiki article of each subject whose facts have changed."""
    context.commit(ops.RECONCILE_WIKI, context.item.payload)


@handler(kinds.SYNC_FEED)
async def sync_feed(context: HandlerContext[payloads.FeedSync]) -> None:
    """Load a public feed. Records are saved in batches, and a retry continues after the last one."""
    from runlane.knowledge.feeds import files

    payload = context.item.payload
    for batch in files.read_batches(payload.feed, await context.call(ops.OPEN_FEED, payload)):
        await context.call(ops.STAGE_RECORDS, batch)
    await context.call(ops.ACTIVATE_FEED, payload)
    context.commit(ops.FINISH_FEED, payload)
