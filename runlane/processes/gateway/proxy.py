"""The gateway's request handler: authenticate, rewrite and forward each call to Temporal."""

import asyncio
from dataclasses import dataclass
from typing import Any, Final
from uuid import UUID

import grpc
import structlog
from grpc import aio
from prometheus_client import Counter

from runlane.clients.temporal import call_metadata
from runlane.core import names
from runlane.core.config import TemporalConfig
from runlane.core.redaction.scrub import scrub_text
from runlane.processes.gateway.allowlist import ALLOWED_METHODS, CallKind, MethodRule, polled_queue
from runlane.processes.gateway.caller import GatewayCaller
from runlane.processes.gateway.errors import (
    GatewayError,
    no_such_task,
    permission_denied,
    unauthenticated,
    unavailable,
)
from runlane.processes.gateway.poll_recorder import PollRecorder
from runlane.processes.gateway.task_tokens import TaskTokenSigner
from runlane.processes.gateway.worker_cache import OpenPoll, WorkerCache, check_incarnation
from runlane.registry.fleet.polls import WorkerPoll
from runlane.registry.fleet.queries import WorkerState

log = structlog.get_logger(__name__)

POLL_TIMEOUT_S: Final = 75.0
"""Time limit of a long poll, slightly above the 70 s that the Temporal SDK requests."""

CALL_TIMEOUT_S: Final = 30.0
DEADLINE_MARGIN_S: Final = 1.0
"""How long before its deadline a poll that was not forwarded gets an empty response, as from Temporal."""

RESPONSE_CACHE_TTL_S: Final = 60.0

_MAX_LOGGED_REJECTIONS: Final = 1000
_CREDENTIAL_ERRORS: Final = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
_CREDENTIAL_REMEDY: Final = "Check RUNLANE_TEMPORAL_API_KEY and RUNLANE_TEMPORAL_TLS_CERT_FILE."
_CLIENT_KEYS: Final = ("client-name", "client-version")

_CALLS: Final = Counter("runlane_gateway_calls_total", "Calls from scan workers.", ["method", "code"])

type Context = aio.ServicerContext[bytes, bytes]


@dataclass(frozen=True, slots=True)
class _CachedResponse:
    response: bytes
    cached_at_s: float


@dataclass(frozen=True, slots=True)
class _Call:
    """A scan worker's gRPC call that has been authorized, with its request rewritten for Temporal."""

    method: str
    rule: MethodRule
    caller: GatewayCaller
    state: WorkerState
    request: bytes
    metadata: tuple[tuple[str, str], ...]
    timeout_s: float

    @property
    def polled(self) -> WorkerPoll | None:
        """The worker that is polling, and the toolset whose task queue it polls.

        None if this call is not a poll for an activity task.
        """
        queue, worker = polled_queue(self.method, self.request), self.state.worker
        toolset = next((toolset for toolset, name in worker.queues.items() if name == queue), None)
        return WorkerPoll(worker.worker_id, self.caller.signer.incarnation, toolset) if toolset else None


class Gateway(grpc.GenericRpcHandler):
    """The gRPC handler that authenticates scan workers' calls and forwards them to Temporal."""

    def __init__(
        self,
        upstream: aio.Channel,
        workers: WorkerCache,
        recorder: PollRecorder,
        key: bytes,
        config: TemporalConfig,
    ) -> None:
        self._upstream: dict[str, aio.UnaryUnaryMultiCallable[bytes, bytes]] = {
            method: upstream.unary_unary(method) for method in ALLOWED_METHODS
        }
        self._workers = workers
        self._recorder = recorder
        self._key = key
        self._namespace = config.namespace
        self._upstream_metadata = call_metadata(config)
        self._response_cache: dict[str, _CachedResponse] = {}
        self._logged_rejections: dict[tuple[object, ...], None] = {}

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        method = handler_call_details.method

        async def handle(request: bytes, context: Context) -> bytes:
            return await self._handle(method, request, context)

        return grpc.unary_unary_rpc_method_handler(handle)

    async def _handle(self, method: str, request: bytes, context: Context) -> bytes:
        label = method.rpartition("/")[2] if method in ALLOWED_METHODS else "other"
        try:
            call = await self._authorize(method, request, context)
            response = call.rule.outbound(await self._forward(call), call.caller)
        except GatewayError as rejection:
            _CALLS.labels(label, rejection.code.name).inc()
            await context.abort(rejection.code, scrub_text(rejection.detail))
        except aio.AioRpcError as error:
            _CALLS.labels(label, error.code().name).inc()
            detail = scrub_text(error.details() or "")
            if error.code() in _CREDENTIAL_ERRORS:
                # The worker's own credential is valid, so it must retry instead of giving up.
                log.warning("temporal_rejected_gateway", error=detail, remedy=_CREDENTIAL_REMEDY)
                await context.abort(
                    grpc.StatusCode.UNAVAILABLE, "Temporal rejected the gateway's credentials."
                )
            await context.abort(error.code(), detail, tuple(error.trailing_metadata() or ()))
        _CALLS.labels(label, "OK").inc()
        return response

    async def _authorize(self, method: str, request: bytes, context: Context) -> _Call:
        metadata = dict(context.invocation_metadata() or ())
        incarnation = _parse_uuid(str(metadata.get(names.GATEWAY_INCARNATION_KEY)))
        state = await self._workers.authenticate(_parse_bearer(metadata.get("authorization")), incarnation)
        try:
            rule = ALLOWED_METHODS.get(method)
            if rule is None:
                raise permission_denied(
                    f"Scan workers may not call the Temporal method {method[:200]!r} through the gateway."
                )
            caller = self._identify_caller(state, rule, incarnation)
            rewritten = rule.inbound(request, caller)
        except GatewayError as rejection:
            self._log_rejection(state, method, rejection)
            raise
        return _Call(
            method, rule, caller, state, rewritten, self._metadata(metadata), _call_timeout_s(rule, context)
        )

    def _identify_caller(
        self, state: WorkerState, rule: MethodRule, incarnation: UUID | None
    ) -> GatewayCaller:
        worker = state.worker
        if incarnation is None:
            raise unauthenticated(
                f"The gRPC metadata {names.GATEWAY_INCARNATION_KEY} must be a UUID that identifies the "
                "worker process."
            )
        if rejection := check_incarnation(state, incarnation):
            # A stale incarnation's tools must stop, and the SDK cancels an activity only on NOT_FOUND.
            raise no_such_task() if rule.kind is CallKind.TASK and not state.is_revoked else rejection
        signer = TaskTokenSigner(self._key, worker.worker_id, incarnation)
        return GatewayCaller(signer, self._namespace, frozenset(worker.queues.values()))

    async def _forward(self, call: _Call) -> bytes:
        match call.rule.kind:
            case CallKind.POLL:
                polling = self._workers.track_poll(call.state, call.caller.signer.incarnation)
                with polling as poll, self._recorder.track(call.polled):
                    return await self._poll(call, poll)
            case CallKind.CACHED:
                return await self._call_cached(call)
            case CallKind.TASK | CallKind.REPORT:
                return await self._call_upstream(call, call.timeout_s)

    async def _poll(self, call: _Call, poll: OpenPoll) -> bytes:
        """Forward a scan worker's task queue poll to Temporal, first waiting until the worker may take jobs.

        A worker may take jobs while it is online and has not been told to stop. If that changes while the
        poll is open, the poll is aborted.
        """
        loop = asyncio.get_running_loop()
        ends_at_s = loop.time() + call.timeout_s
        try:
            async with asyncio.timeout_at(ends_at_s - DEADLINE_MARGIN_S):
                await self._workers.wait_until_present(call.state.worker.worker_id, poll)
        except TimeoutError:
            return b""
        poll.upstream_call = loop.create_task(self._call_upstream(call, ends_at_s - loop.time()))
        try:
            return await poll.upstream_call
        except asyncio.CancelledError:
            if poll.error is None:
                raise  # The worker cancelled the call.
            raise poll.error from None
        finally:
            poll.upstream_call.cancel()

    async def _call_cached(self, call: _Call) -> bytes:
        now_s = asyncio.get_running_loop().time()
        cached = self._response_cache.get(call.method)
        if cached is None or now_s - cached.cached_at_s > RESPONSE_CACHE_TTL_S:
            cached = _CachedResponse(await self._call_upstream(call, call.timeout_s), now_s)
            self._response_cache[call.method] = cached
        return cached.response

    async def _call_upstream(self, call: _Call, timeout_s: float) -> bytes:
        method = self._upstream[call.method]
        try:
            return await method(call.request, timeout=timeout_s, metadata=call.metadata)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is not None and task.cancelling():
                raise
            # gRPC reports a server-side cancellation as CancelledError too.
            raise unavailable(
                "The Temporal server cancelled the call that the gateway forwarded. Try again."
            ) from None

    def _metadata(self, metadata: dict[str, Any]) -> tuple[tuple[str, str], ...]:
        """Build the gRPC metadata to forward to Temporal, which never includes the worker's token."""
        client_info = tuple((key, str(metadata[key])) for key in _CLIENT_KEYS if key in metadata)
        return (*client_info, *self._upstream_metadata)

    def _log_rejection(self, state: WorkerState, method: str, rejection: GatewayError) -> None:
        """Log a rejected call, but only once per worker, method and status, since workers keep retrying."""
        key = (state.worker.worker_id, method if method in ALLOWED_METHODS else None, rejection.code)
        if key in self._logged_rejections:
            return
        if len(self._logged_rejections) >= _MAX_LOGGED_REJECTIONS:
            self._logged_rejections.pop(next(iter(self._logged_rejections)))
        self._logged_rejections[key] = None
        log.warning(
            "call_refused",
            worker_id=str(state.worker.worker_id),
            method=method[-80:],
            code=rejection.code.name,
            reason=rejection.detail,
        )


def _parse_bearer(header: object) -> str:
    scheme, _, token = str(header or "").partition(" ")
    return token if scheme.lower() == "bearer" else ""


def _parse_uuid(text: str) -> UUID | None:
    try:
        return UUID(text)
    except ValueError:
        return None


def _call_timeout_s(rule: MethodRule, context: Context) -> float:
    max_s = POLL_TIMEOUT_S if rule.kind is CallKind.POLL else CALL_TIMEOUT_S
    remaining: float | None = context.time_remaining()
    return max_s if remaining is None else min(remaining, max_s)
