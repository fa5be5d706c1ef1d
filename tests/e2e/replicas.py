"""A load balancer for replicas of the API, and clients that keep calling while processes are replaced."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

import httpx2

from runlane.db.connection import Pool
from tests.support.tcp import forward, serve_tcp

RETRYABLE = frozenset({409, 429, 503})
"""409 means that another replica is handling the same request."""

RETRY_TIMEOUT_S = 60.0
"""The retry limit for one request."""

MAX_OPEN_RUNS = 24
"""Four times the worker's concurrency. Without a limit, a slow machine falls ever further behind."""
_OPEN_JOBS = """SELECT count(*) FROM jobs j JOIN job_histories r ON r.id = j.run_id
WHERE r.name = 'upgrade' AND j.completed_at IS NULL"""

SHORT_HEARTBEATS = {"TEST_HEARTBEAT_TIMEOUT_S": "10"}
"""A batch that Temporal hands to a stopping worker or gateway is recovered only by this timeout."""

PAUSE_S = 0.05
RUN_PAUSE_S = 0.6
"""The time between runs. More runs would saturate a small machine and delay every restart."""
STARTUP_TIMEOUT_S = 90.0
"""The startup time limit."""


@asynccontextmanager
async def load_balancer(port: int, backends: Sequence[int]) -> AsyncIterator[None]:
    """Run a round-robin TCP load balancer that skips unreachable backends."""
    turn = 0

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal turn
        turn += 1
        for offset in range(len(backends)):
            with suppress(OSError):
                await forward(reader, writer, "127.0.0.1", backends[(turn + offset) % len(backends)])
                return

    async with serve_tcp(serve, port=port):
        yield


@dataclass
class Callers:
    """Two clients that list and start runs until `stop` is set."""

    url: str
    key: str
    target: str
    pool: Pool
    stop: asyncio.Event = field(default_factory=asyncio.Event)
    statuses: Counter[int] = field(default_factory=Counter)
    refused: list[str] = field(default_factory=list)
    """Non-retryable error responses."""
    runs: set[str] = field(default_factory=set)
    started: int = 0

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._read())
            group.create_task(self._start())

    async def _read(self) -> None:
        while not self.stop.is_set():
            await self._send("GET", "/v1/runs?limit=5", None, {})
            await asyncio.sleep(PAUSE_S)

    async def _start(self) -> None:
        definition = {"name": "upgrade", "jobs": {"only": {"run": "noop", "config": {"sleep_ms": 300}}}}
        body = {"definition": definition, "scope": {"targets": [self.target]}}
        while not self.stop.is_set():
            result = await self._send("POST", "/v1/runs", body, {"Idempotency-Key": uuid4().hex})
            self.started += 1
            if result is not None:
                self.runs.add(str(result["run_id"]))
            await asyncio.sleep(RUN_PAUSE_S)
            while not self.stop.is_set() and await self.pool.fetchval(_OPEN_JOBS) >= MAX_OPEN_RUNS:  # noqa: ASYNC110
                await asyncio.sleep(RUN_PAUSE_S)

    async def _send(
        self, method: str, path: str, body: object, headers: dict[str, str]
    ) -> dict[str, object] | None:
        """Send an idempotent request, retrying transient failures."""
        headers = {"Authorization": f"Bearer {self.key}", **headers}
        async with asyncio.timeout(RETRY_TIMEOUT_S):
            while True:
                try:
                    async with httpx2.AsyncClient(base_url=self.url, trust_env=False, timeout=10) as http:
                        result = await http.request(method, path, json=body, headers=headers)
                except httpx2.TransportError:
                    self.statuses[0] += 1
                else:
                    self.statuses[result.status_code] += 1
                    if result.is_success:
                        document: dict[str, object] = result.json()
                        return document
                    if (
                        result.status_code not in RETRYABLE
                        and result.json().get("code") != "idempotency.in_flight"
                    ):
                        self.refused.append(f"{method} {path}: {result.status_code} {result.text[:200]}")
                        return None
                await asyncio.sleep(PAUSE_S)


STARTED = {
    "core": ("worker_started", "worker=core"),
    "results": ("worker_started", "worker=results"),
    "api": ("Application startup complete",),
    "gateway": ("gateway_started",),
    "work": ("worker_started", "worker=work"),
    "lanes": ("lanes_started",),
    "scan": ("worker_joined",),
}
"""Fragments of each process's startup log line."""


def count_startups(log_path: Path, process: str) -> int:
    lines = log_path.read_text(errors="replace").splitlines()
    return sum(all(word in line for word in STARTED[process]) for line in lines)
