"""The private HTTP API that scan workers call.

Workers are untrusted, so their input is sanitized or checked against the database. After registering, a
worker sends two values with each request: its token and its incarnation. For speed, the routes parse request
bodies themselves instead of through FastAPI.
"""

from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Mapping
from dataclasses import replace
from typing import Final
from uuid import UUID

import orjson
import structlog
from asyncpg import LockNotAvailableError
from fastapi import APIRouter, Request
from fastapi.exceptions import RequestValidationError
from fastapi.responses import Response, StreamingResponse
from pydantic import BaseModel, ValidationError

from api.authentication import get_worker
from api.dependencies import get_resources
from api.resources import Resources
from api.worker_protocol.control import ControlHub
from api.worker_protocol.schemas import (
    BulkClaimsBody,
    BulkResultsBody,
    ClaimBody,
    ClockBody,
    HeartbeatBody,
    JoinBody,
    ObjectBody,
    ResultsBody,
    TailBody,
    UploadBody,
)
from runlane.clients.storage import UPLOAD_EXPIRY, is_object_key, object_key
from runlane.core import names
from runlane.core.errors import Conflict, Forbidden, Invalid, RateLimited, RunlaneError, TooLarge, Unavailable
from runlane.db.connection import Connection
from runlane.db.crud import not_found
from runlane.db.errors import is_unavailable
from runlane.knowledge.feeds import service as feed_service
from runlane.registry.fleet import credentials
from runlane.registry.fleet import service as fleet_service
from runlane.registry.fleet.service import DispatchContext, Refusal, Worker, WorkerProcess
from runlane.registry.scan_jobs import claims, logs, staging
from runlane.registry.scan_jobs.claims import attach_secrets
from runlane.scanning.catalog import TOOLS
from runlane.scanning.tools.finding_identity import derive_digest_key
from runlane.workspaces.api_keys import Permission, Principal, expire_if_single_use, lock_caller
from runlane_sdk._values.validation import MAX_LISTABLE_ERRORS

HEARTBEAT_S: Final = 5.0
"""Interval between worker heartbeats, which bounds the delay caused by a lost cancellation message."""

router = APIRouter(prefix="/v1/worker", tags=["worker"], include_in_schema=False)


log = structlog.get_logger(__name__)


@router.post("/join")
async def join(request: Request) -> Response:
    """Register a scan worker process that has just started.

    A new worker authenticates with an API key that has the permission `worker:join`, and receives a token of
    its own. After a restart, it authenticates with that token.
    """
    resources, caller = get_resources(request), request.state.caller
    if isinstance(caller, Principal):
        caller.require(Permission.WORKER_JOIN)
    resources.require_servers(Permission.WORKER_JOIN)
    body = await _read_body(request, JoinBody)
    refusal = fleet_service.find_refusal(body.version, body.clock_s)
    async with resources.system_connection(caller.workspace_id) as conn:
        revision = await feed_service.get_fingerprints_revision(conn)
        if isinstance(caller, Worker):
            worker = await _rejoin(request, conn, caller, body.process, refusal)
            return _build_join_response(request, worker, None, revision)
        async with conn.transaction():
            await lock_caller(conn, caller)
            await expire_if_single_use(conn, caller)
            if caller.workspace_id is not None:
                maximum = resources.settings.max_workers_per_workspace
                await fleet_service.reserve_enrollment(conn, caller.workspace_id, maximum)
            binding = fleet_service.WorkerBinding(caller.workspace_id, caller.network_id, caller.id)
            worker, token = await fleet_service.enroll(conn, binding, body.process, resources.pepper)
            await fleet_service.set_refusal(conn, worker, refusal)
    return _build_join_response(request, worker, token, revision)


async def _rejoin(
    request: Request, conn: Connection, worker: Worker, process: WorkerProcess, refusal: Refusal | None
) -> Worker:
    try:
        async with conn.transaction():
            worker = await fleet_service.rejoin(conn, worker, process)
            await fleet_service.set_refusal(conn, worker, refusal)
            return worker
    except Conflict as error:
        await _report_rejection(request, conn, worker, process.incarnation, error.detail)
        raise


async def _report_rejection(
    request: Request, conn: Connection, worker: Worker, incarnation: UUID, reason: str
) -> None:
    """Publish an event saying that the API refused a scan worker process. Do this only once per process."""
    if get_resources(request).control.is_first_rejection(incarnation):
        await fleet_service.publish_rejection(conn, worker, incarnation, reason)


def _build_join_response(request: Request, worker: Worker, token: str | None, revision: int) -> Response:
    settings = get_resources(request).settings
    queues = [
        {"toolset": toolset, "task_queue": queue, "slots": worker.slots[toolset]}
        for toolset, queue in worker.queues.items()
    ]
    return _json(
        {
            "worker_id": worker.worker_id,
            "token": token,
            "heartbeat_s": HEARTBEAT_S,
            "workspace_id": worker.workspace_id,
            "queues": queues,
            "temporal": {"address": settings.gateway_address, "namespace": settings.temporal_namespace},
            "inline_bytes": settings.max_inline_result_bytes,
            "fingerprints_revision": revision,
        }
    )


@router.post("/heartbeat")
async def heartbeat(request: Request) -> Response:
    """Record a scan worker's heartbeat, and tell it which jobs to cancel and whether to renew its token."""
    worker, resources = _require_worker(request), get_resources(request)
    body = await _read_body(request, HeartbeatBody)
    running = [(job.job_id, job.attempt) for job in body.running]
    refusal = fleet_service.find_refusal(worker.version, body.clock_s)
    async with resources.system_connection(worker.workspace_id) as conn, conn.transaction():
        await fleet_service.set_refusal(conn, worker, refusal)
        lost = await fleet_service.record_heartbeat(
            conn, worker, running, is_draining=body.draining, tools=body.tools
        )
        must_rotate = await credentials.is_rotation_due(conn, worker.worker_id)
        revision = await feed_service.get_fingerprints_revision(conn)
    stopped = running if refusal is Refusal.WRONG_CLOCK else lost
    cancel = [{"job_id": job_id, "attempt": attempt} for job_id, attempt in stopped]
    response = {"cancel": cancel, "rotate": must_rotate, "fingerprints_revision": revision}
    return _json({**response, "refusal": refusal and refusal.describe(worker.version)})


@router.post("/check")
async def check(request: Request) -> Response:
    """Raise the error for which a worker on the calling host gets no jobs. `runlane doctor` calls this."""
    worker, body = get_worker(request), await _read_body(request, ClockBody)
    if refusal := fleet_service.find_refusal(worker.version, body.clock_s):
        raise Conflict(refusal.describe(worker.version), code=f"worker.{refusal}")
    return _json({})


@router.post("/fingerprints")
async def fingerprints(request: Request) -> Response:
    """Return the fingerprints of the public feeds."""
    worker = _require_worker(request)
    async with get_resources(request).system_connection(worker.workspace_id) as conn:
        entries = await feed_service.list_fingerprints(conn)
    return _json({"fingerprints": [orjson.loads(each) for each in entries]})


@router.post("/credential")
async def credential(request: Request) -> Response:
    """Issue a new authentication token to a scan worker. The old one works until the new one is used."""
    worker, resources = _require_worker(request), get_resources(request)
    async with resources.system_connection(worker.workspace_id) as conn, conn.transaction():
        token = await credentials.issue_token(conn, worker, resources.pepper)
    return _json({"token": token})


@router.get("/stream")
async def stream(request: Request) -> StreamingResponse:
    """Stream control messages, such as cancellations, to a scan worker as NDJSON.

    The worker counts as online while this connection is open.
    """
    lines = _stream_lines(get_resources(request).control, _require_worker(request))
    return StreamingResponse(lines, media_type="application/x-ndjson")


async def _stream_lines(hub: ControlHub, worker: Worker) -> AsyncIterator[bytes]:
    try:
        async with hub.attach(worker) as control:
            async for message in control.messages():
                yield orjson.dumps(message) + b"\n"
    except Conflict:
        return  # The incarnation was just replaced. Its next connection attempt gets the error.


@router.post("/claims")
async def claim(request: Request) -> Response:
    """Assign jobs from one batch to the calling scan worker, and return them.

    The request's `slots` is the maximum number of jobs. Repeating a request with the same `claim_key` returns
    the same jobs.
    """
    worker = _require_worker(request)
    body = await _read_body(request, ClaimBody)
    return _json(await _claim(request, worker, _to_claim_request(worker, body)))


@router.post("/bulk-claims")
async def bulk_claims(request: Request) -> Response:
    """Assign the jobs of several batches to the calling scan worker in one request.

    If claiming a batch fails, its entry in the response is null. The worker then claims that batch separately
    to get the error.
    """
    worker = _require_worker(request)
    requests = [
        _to_claim_request(worker, body) for body in (await _read_body(request, BulkClaimsBody)).requests
    ]
    responses = [await _unless_failed(_claim(request, worker, each)) for each in requests]
    return _json({"responses": responses})


def _to_claim_request(worker: Worker, body: ClaimBody) -> claims.ClaimRequest:
    if worker.status is fleet_service.WorkerStatus.OFFLINE:
        raise Unavailable(
            "The scan worker is marked offline because it has no open control stream. "
            "Open the control stream, then send this request again.",
            code="worker.offline",
        )
    incarnation, queues = worker.require_incarnation(), worker.queues.values()
    # After an upgrade of the API, a claim can come before the heartbeat that records the refusal.
    slots = 0 if fleet_service.find_refusal(worker.version, None) else body.slots
    return claims.ClaimRequest(body.dispatch_id, body.claim_key, worker.worker_id, incarnation, slots, queues)


async def _claim(
    request: Request, worker: Worker, claim_request: claims.ClaimRequest
) -> Mapping[str, object]:
    resources = get_resources(request)
    async with resources.system_connection(worker.workspace_id) as conn:
        try:
            async with conn.transaction():
                result = await claims.claim_jobs(conn, claim_request)
                result = await attach_secrets(conn, resources.keyring, claim_request, result)
                return _describe_claim(result, resources.pepper)
        except Forbidden as error:
            await _report_rejection(request, conn, worker, claim_request.incarnation, error.detail)
            raise


def _describe_claim(result: claims.ClaimResult, pepper: bytes) -> Mapping[str, object]:
    if not result.jobs:
        return {"jobs": []}
    batch: dict[str, object] = {
        "tool_id": result.tool_id,
        "category": result.category,
        "run_id": result.run_id,
        "options": result.options,
        "connector": result.connector,
        "jobs": [{"job_id": j.job_id, "attempt": j.attempt, "spec": j.spec} for j in result.jobs],
        "secrets": result.secrets,
    }
    if result.workspace_id and (tool := TOOLS.get(result.tool_id or "")) and tool.reads_scripts:
        batch["digest_key"] = derive_digest_key(pepper, result.workspace_id)
    return batch


async def _unless_failed[ResultT](part: Awaitable[ResultT]) -> ResultT | None:
    """Await one part of a bulk request and return its result, or None if that part raises an error.

    A database outage or a lack of connections fails the whole request instead.
    """
    try:
        return await part
    except RateLimited:
        raise
    except RunlaneError, LockNotAvailableError:
        return None
    except Exception as error:
        if is_unavailable(error):
            raise
        log.exception("bulk_request_part_failed")
        return None


@router.post("/uploads")
async def upload(request: Request) -> Response:
    """Return a presigned URL to which a scan worker can upload one large result.

    The URL is valid for 15 minutes.
    """
    worker, resources = _require_worker(request), get_resources(request)
    body = await _read_body(request, UploadBody)
    async with resources.system_connection(worker.workspace_id) as conn:
        dispatch = await fleet_service.find_dispatch(conn, body.dispatch_id)
    if dispatch is None:
        raise not_found("dispatch", body.dispatch_id)
    claims.require_queue(dispatch.dispatch_id, dispatch.task_queue, worker.queues.values())
    upload_request = staging.UploadRequest(
        worker.worker_id, dispatch.workspace_id, dispatch.dispatch_id, body.size, bytes.fromhex(body.sha256)
    )
    new_key = object_key(dispatch.workspace_id, dispatch.dispatch_id)
    async with resources.system_connection(worker.workspace_id) as conn, conn.transaction():
        key = await staging.reserve_upload(conn, upload_request, new_key, UPLOAD_EXPIRY)
    return _json({"url": await resources.storage.upload_url(key, body.size), "key": key})


@router.post("/results")
async def results(request: Request) -> Response:
    """Store the job outcomes and scan records that a scan worker reports. Idempotent.

    The records are added to the host inventory later.
    """
    worker, resources = _require_worker(request), get_resources(request)
    return _json(await _stage(resources, worker, await _read_body(request, ResultsBody)))


@router.post("/bulk-results")
async def bulk_results(request: Request) -> Response:
    """Store the results of several batches of jobs in one request.

    If storing a batch fails, its entry in the response is null. The worker then sends that batch separately
    to get the error.
    """
    # Each batch commits separately: locking the jobs of several batches could deadlock with a cancellation.
    worker, resources = _require_worker(request), get_resources(request)
    bodies = (await _read_body(request, BulkResultsBody)).requests
    return _json({"responses": [await _unless_failed(_stage(resources, worker, body)) for body in bodies]})


async def _stage(resources: Resources, worker: Worker, body: ResultsBody) -> Mapping[str, object]:
    submission = staging.ResultSubmission(
        worker_id=worker.worker_id,
        incarnation=body.incarnation,
        dispatch_id=body.dispatch_id,
        members=[member.staged for member in body.members],
        body=_decode_inline(body, resources.settings.max_inline_result_bytes),
        category=body.category,
    )
    if body.object is not None:
        staged = await _stage_upload(resources, worker, submission, body.object)
    else:
        async with resources.system_connection(worker.workspace_id) as conn:
            staged = await staging.stage_results(conn, submission)
    return {"accepted": staged.accepted, "stale": staged.stale}


async def _stage_upload(
    resources: Resources, worker: Worker, submission: staging.ResultSubmission, uploaded: ObjectBody
) -> staging.StagingResult:
    """Store a scan worker's report of finished jobs whose scan records were uploaded as a separate file.

    The file must exist in object storage, and must have been uploaded by the same worker.
    """
    async with resources.system_connection(worker.workspace_id) as conn:
        dispatch = await fleet_service.find_dispatch(conn, submission.dispatch_id)
        if dispatch is None:  # The run and its jobs were deleted.
            return staging.StagingResult([], [member.job_id for member in submission.members])
        ref = _object_ref(uploaded, dispatch)
        await staging.lock_upload(conn, submission.worker_id, ref)  # Check ownership first.
    await _require_object(resources, ref)
    async with resources.system_connection(worker.workspace_id) as conn, conn.transaction():
        await staging.lock_upload(conn, submission.worker_id, ref)
        staged = await staging.stage_results(conn, replace(submission, object_ref=ref))
        if staged.accepted:
            await staging.mark_upload_staged(conn, ref)
    return staged


async def _require_object(resources: Resources, ref: staging.ObjectRef) -> None:
    """Check that an uploaded object exists and has the declared size. Delete it if the size differs."""
    size_bytes = await resources.storage.get_size(ref.key)
    if size_bytes is None:
        raise Unavailable(
            f"The uploaded result '{ref.key}' is missing from object storage. Upload it again.",
            code="result.object_missing",
        )
    if size_bytes != ref.size_bytes:
        await resources.storage.discard([ref.key])
        raise Invalid(
            f"The uploaded result has {size_bytes} bytes instead of the declared {ref.size_bytes}. "
            "Upload it again.",
            code="result.object",
        )


def _decode_inline(body: ResultsBody, max_bytes: int) -> bytes | None:
    if body.body is None:
        return None
    try:
        inline = b64decode(body.body, validate=True)
    except ValueError as error:  # Text that is not ASCII does not raise `binascii.Error`.
        raise Invalid("The result body must be valid base64.", code="result.body") from error
    if len(inline) > max_bytes:
        raise TooLarge(
            "The result is too large to send in the request body. "
            f"Upload results over {max_bytes} bytes to object storage instead.",
            code="result.inline",
        )
    return inline


def _object_ref(uploaded: ObjectBody, dispatch: DispatchContext) -> staging.ObjectRef:
    # Any other key could name another tenant's result, which the merge would then delete.
    if not is_object_key(uploaded.key, dispatch.workspace_id, dispatch.dispatch_id):
        raise Invalid(
            f"The uploaded result's object storage key is not valid for job batch '{dispatch.dispatch_id}'. "
            "Use the key that the API returned with the upload URL.",
            code="result.object",
        )
    return staging.ObjectRef(uploaded.key, uploaded.size, bytes.fromhex(uploaded.sha256))


@router.post("/tails")
async def tail(request: Request) -> Response:
    """Forward a running job's output to the clients that are following it live, without storing it."""
    worker = _require_worker(request)
    body = await _read_body(request, TailBody)
    async with get_resources(request).system_connection(worker.workspace_id) as conn:
        source = logs.LogSource(body.job_id, body.attempt, worker.worker_id, worker.require_incarnation())
        await logs.publish_lines(conn, source, body.first, body.lines)
    return _json({})


@router.post("/leave")
async def leave(request: Request) -> Response:
    """Record that the calling scan worker is shutting down, and mark it as offline."""
    worker = _require_worker(request)
    async with get_resources(request).system_connection(worker.workspace_id) as conn, conn.transaction():
        await fleet_service.leave(conn, worker)
    return _json({})


def _require_worker(request: Request) -> Worker:
    """Return the authenticated scan worker.

    Raises `Conflict` if the worker has restarted and the request comes from its old process.
    """
    worker = get_worker(request)
    incarnation = request.headers.get(names.WORKER_INCARNATION_HEADER, "")
    if incarnation != str(worker.require_incarnation()):
        raise fleet_service.stale_incarnation()
    return worker


async def _read_body[BodyT: BaseModel](request: Request, model: type[BodyT]) -> BodyT:
    try:
        return model.model_validate_json(await request.body())
    except ValidationError as error:
        if (count := error.error_count()) > MAX_LISTABLE_ERRORS:
            raise Invalid(f"The request has {count} invalid fields.", code="request.invalid") from None
        errors = error.errors(include_url=False, include_input=False)
        raise RequestValidationError([{**item, "loc": ("body", *item["loc"])} for item in errors]) from error


def _json(content: Mapping[str, object]) -> Response:
    # orjson does not recognize asyncpg's UUID class, hence `default=str`.
    return Response(orjson.dumps(content, default=str), media_type="application/json")
