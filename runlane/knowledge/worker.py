"""Setup of the queue worker, so that it can run operations on behalf of the advisory store's handlers."""

from collections.abc import Awaitable, Callable

from runlane.clients import downloads
from runlane.clients.egress_policy import EgressPolicy
from runlane.core.config import ModelConfig
from runlane.knowledge import operations as ops
from runlane.knowledge.documents import ingestion, llm, maintenance, patches, truth, wiki
from runlane.knowledge.model import MAX_DOCUMENT_BYTES, Question
from runlane.knowledge.session import Session, parse_ref, read_session, write_session
from runlane.work import payloads
from runlane.work.functions import CallContext, CommitContext, WorkerFunctions
from runlane_sdk.effects import Function, Writer
from runlane_sdk.errors import PermanentError


def register(
    functions: WorkerFunctions, policy: EgressPolicy, model: ModelConfig | None, ca_file: str = ""
) -> None:
    """Register the operations that the knowledge handlers may ask the queue worker to run.

    `policy` restricts the addresses that documents are downloaded from, and `ca_file` has extra CA
    certificates for those downloads.
    """

    def reader[ArgsT, ResultT](
        function: Function[ArgsT, ResultT], run: Callable[[Session, ArgsT], Awaitable[ResultT]]
    ) -> None:
        async def read(call: CallContext, args: ArgsT) -> ResultT:
            async with call.pool.acquire() as conn:
                return await run(await read_session(conn, call.workspace_id, model), args)

        functions.add_function(function, read)

    def writer[ArgsT](declared: Writer[ArgsT], run: Callable[[Session, ArgsT], Awaitable[None]]) -> None:
        async def write(tx: CommitContext, args: ArgsT) -> None:
            await run(await write_session(tx.conn, tx.workspace_id, model, tx.item_id), args)

        functions.add_writer(declared, write)

    async def fetch(_: CallContext, stub: payloads.PublicationStub) -> ops.Received:
        parse_ref(stub.publication_id, "publication")  # Fail before downloading.
        return ops.Received(
            stub,
            None if stub.doc_id else await downloads.download(stub.uri, policy, ca_file, MAX_DOCUMENT_BYTES),
        )

    async def ask(call: CallContext, question: Question) -> ops.Answer:
        if model is None:
            detail = (
                "This worker has no language model. "
                "Set RUNLANE_LLM_URL, or add the document again to process it without one."
            )
            raise PermanentError(detail, code="advisory.model")
        return await llm.ask(call.pool, call.workspace_id, model, question)

    functions.add_function(ops.FETCH, fetch)
    functions.add_function(ops.ASK_MODEL, ask)
    reader(ops.LOAD_PUBLICATION, ingestion.load_publication)
    reader(ops.LOAD_DOCUMENT, ingestion.load_document)
    reader(ops.LOAD_REVISION, ingestion.load_revision)
    reader(ops.LOAD_NODE, ingestion.load_node)
    reader(ops.LOAD_BUNDLE, ingestion.load_bundle)
    reader(ops.LOAD_CONFLICT, truth.load_conflict)
    writer(ops.RECEIVE, ingestion.receive)
    writer(ops.SAVE_TRIAGE, ingestion.save_triage)
    writer(ops.UPGRADE_MODE, ingestion.upgrade_mode)
    writer(ops.SAVE_REVISION, ingestion.save_revision)
    writer(ops.SAVE_PLAN, ingestion.save_plan)
    writer(ops.STAGE_BUNDLE, ingestion.stage_bundle)
    writer(ops.MARK_VALID, ingestion.mark_valid)
    writer(ops.COMMIT_BUNDLE, ingestion.commit_bundle)
    writer(ops.VALIDATE_PATCHES, patches.validate)
    writer(ops.COMMIT_PATCHES, patches.commit)
    writer(ops.DETECT_CONFLICTS, truth.detect_conflicts)
    writer(ops.SAVE_RESOLUTION, truth.save_resolution)
    writer(ops.COMMIT_RESOLUTION, truth.commit_resolution)
    writer(ops.RECOMPUTE, truth.recompute)
    writer(ops.SWEEP_FRESHNESS, maintenance.sweep_freshness)
    writer(ops.REPROCESS, maintenance.reprocess)
    writer(ops.RECONCILE_WIKI, wiki.reconcile)
