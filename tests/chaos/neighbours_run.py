"""A hostile workspace makes every known attack on shared resources at once, beside a normal neighbour."""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, Final
from uuid import UUID, uuid4

import httpx2
import orjson
import psutil

from runlane.db.connection import open_connection
from runlane.processes.queue_worker import choose_slots
from runlane.workspaces.api_keys import NewKey, check_pepper, create_key
from runlane.workspaces.service import create_workspace
from tests.chaos import work_kinds
from tests.e2e.installation import Installation, open_installation
from tests.support import costly_requests
from tests.support.bus.receivers import Reply, receiver
from tests.support.paths import ROOT
from tests.support.scanner.scan_samples import NMAP_XML, json_lines, nuclei_result
from tests.support.tcp import serve_tcp
from tests.support.waiting import until

MAX_API_MIB: Final = 400
MAX_RESPONSE_S: Final = 1.0
"""The bound for 95% of the neighbour's requests."""
MIN_ATTACK_S: Final = 50.0
LIMIT_S: Final = 400.0
BURST: Final = 230
STALL_S: Final = 6.0

_POLL_S: Final = 0.25
_HANG_UP: Final = "hang-up"
_JSON: Final = {"Content-Type": "application/json"}
# The margins cover a claim that was already under way, and the other items of the neighbour's claim.
_OVERTAKERS: Final = """
SELECT own.claimed_at - $3::timestamptz, (
  SELECT count(*) FROM work_attempts other
  WHERE other.item_id = ANY($2)
    AND other.claimed_at BETWEEN $3 + interval '50 ms' AND own.claimed_at - interval '50 ms')
FROM work_attempts own WHERE own.item_id = $1 AND own.attempt = 1
"""


async def run_neighbours(folder: Path, report: Callable[[str], None]) -> bool:
    """Run the attacks, report one line for each check, and return whether all passed. Linux only."""
    settings = {
        "RUNLANE_WORK_APPS": work_kinds.__name__,
        "RUNLANE_WORK_APP_DIR": str(ROOT),
        "RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.0/8",
    }
    async with open_installation(folder / "state", settings) as installation:
        platform = installation.platform
        pepper = check_pepper(platform.settings.key_pepper.get_secret_value())
        async with installation.pool.acquire() as conn, conn.transaction():
            workspace_id = await create_workspace(conn, "hostile", ())
            key = await create_key(conn, NewKey("hostile", workspace_id, ["*"]), pepper)
            join_key = await create_key(conn, NewKey("workers", workspace_id, ["worker:join"]), pepper)
        async with (
            _client(installation, platform.profile.api_key) as neighbour,
            _client(installation, key.plaintext) as hostile,
            _client(installation, join_key.plaintext) as hosts,
        ):
            scenario = _Scenario(installation, neighbour, hostile, report)
            await scenario.run(hosts)
        await installation.assert_at_rest()
        report("ok   the invariants hold at rest")
    return scenario.has_passed


def _client(installation: Installation, key: str | None) -> httpx2.AsyncClient:
    return httpx2.AsyncClient(
        base_url=installation.platform.profile.api_url,
        headers={"Authorization": f"Bearer {key}"},
        limits=httpx2.Limits(max_keepalive_connections=0),  # Reuse would race with the server's idle timeout.
        trust_env=False,
        timeout=LIMIT_S,
    )


async def _post(http: httpx2.AsyncClient, path: str, **options: Any) -> Any:
    """Send a request that must succeed, and repeat it after 429, as the SDK does."""
    while (response := await http.post(path, **options)).status_code == 429:  # noqa: ASYNC110
        await asyncio.sleep(int(response.headers["Retry-After"]))
    assert response.is_success, response.text
    return response.json()


async def _enqueue(http: httpx2.AsyncClient, items: list[dict[str, object]]) -> list[UUID]:
    return [
        UUID(item["id"]) for item in (await _post(http, "/v1/work-items", json={"items": items}))["items"]
    ]


def _emit_item(number: int, **fields: object) -> dict[str, object]:
    return {"kind": work_kinds.EMIT.name, "payload": {"number": number}, **fields}


def _download_item(url: str, priority: int) -> dict[str, object]:
    return {
        "kind": "ingest_source_stub",
        "priority": priority,
        "payload": {"publication_id": str(uuid4()), "uri": url},
    }


async def _stall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.readuntil(b"\r\n\r\n")
    await asyncio.sleep(STALL_S)
    writer.write(Reply(404).wire())


class _Scenario:
    def __init__(
        self,
        installation: Installation,
        neighbour: httpx2.AsyncClient,
        hostile: httpx2.AsyncClient,
        report: Callable[[str], None],
    ) -> None:
        self.has_passed = True
        self._installation = installation
        self._pool = installation.pool
        self._neighbour = neighbour
        self._hostile = hostile
        self._report = report
        self._is_over = False

    async def run(self, hosts: httpx2.AsyncClient) -> None:
        stack = self._installation.platform.stack
        pids = [status.pid for status in stack.status()]
        worker = costly_requests.worker_headers(await costly_requests.enroll(hosts))
        findings = (
            nuclei_result(f"http://h{n % 50}.hostile.test/{n}", response="x" * 12_000) for n in range(5000)
        )
        large_file = json_lines(*findings)
        async with (
            self._stalled_downloads() as stalled,
            self._locked_item() as locked,
            asyncio.TaskGroup() as attacks,
        ):
            attacks.create_task(self._poll_as_neighbour())
            self._start_attacks(attacks, worker, locked)
            async with asyncio.timeout(LIMIT_S), asyncio.TaskGroup() as tasks:
                tasks.create_task(asyncio.sleep(MIN_ATTACK_S))
                tasks.create_task(self._enroll_workers(hosts))
                tasks.create_task(self._import(self._hostile, "hostile", large_file))
                tasks.create_task(
                    self._import(self._neighbour, "neighbour", NMAP_XML.replace(b"lab.test", b"old.test"))
                )
                tasks.create_task(self._scan())
                await self._run_work_item(stalled)
                await self._burst()
            self._is_over = True
        peak_mib = _peak_memory_mib(stack.pid("api"))
        self._check(peak_mib < MAX_API_MIB, f"API: peak memory {peak_mib} MiB < {MAX_API_MIB}")
        self._check(pids == [status.pid for status in stack.status()], "no process restarted")

    def _start_attacks(self, tasks: asyncio.TaskGroup, worker: Mapping[str, str], locked: UUID) -> None:
        def attack(name: str, path: str, body: object, expected: int | str, **options: Any) -> None:
            content = body if isinstance(body, bytes) else orjson.dumps(body)
            tasks.create_task(
                self._repeat(name, path, expected, content=content, **{"headers": _JSON, **options})
            )

        wide = _emit_item(0, payload={"number": "invalid", "amounts": [1] * 100_000})
        long_key = {"definition": {"k" * 500_000: [1] * 250_000}}
        attack("costly patterns", "/v1/advisories/settings", {"pack": costly_requests.costly_pack(20)}, 422)
        attack("XML bomb", "/v1/imports", costly_requests.ATTRIBUTE_BOMB, 422)
        attack(
            "invented results", "/v1/worker/results", costly_requests.invented_results(), 200, headers=worker
        )
        attack("costly payloads", "/v1/work-items", {"items": [wide]}, 422)
        attack("costly JSON", "/v1/runs", long_key, 422)
        attack("countless errors", "/v1/work-items", costly_requests.INVALID_ITEMS, 422)
        attack("locked row", f"/v1/work-items/{locked}/cancel", {}, 429)
        attack("abandoned requests", f"/v1/work-items/{locked}/cancel", {}, _HANG_UP, clients=12, timeout=1)

    async def _repeat(
        self, name: str, path: str, expected: int | str, clients: int = 1, **options: Any
    ) -> None:
        outcomes: Counter[int | str] = Counter()
        while not self._is_over:
            outcomes.update(await asyncio.gather(*(self._send(path, options) for _ in range(clients))))
            await asyncio.sleep(_POLL_S)
        self._check(
            expected in outcomes and set(outcomes) <= {expected, 429}, f"hostile: {name} {dict(outcomes)}"
        )

    async def _send(self, path: str, options: Mapping[str, Any]) -> int | str:
        with suppress(httpx2.TimeoutException):
            return (await self._hostile.post(path, **options)).status_code
        return _HANG_UP

    @asynccontextmanager
    async def _locked_item(self) -> AsyncIterator[UUID]:
        (item,) = await _enqueue(self._hostile, [_emit_item(-1, delay_s=86_400)])
        async with (
            open_connection(self._installation.platform.settings.database_system_url) as conn,
            conn.transaction(),
        ):
            await conn.execute("SET LOCAL idle_in_transaction_session_timeout = 0")
            await conn.execute("SELECT FROM work_items WHERE id = $1 FOR UPDATE", item)
            yield item

    @asynccontextmanager
    async def _stalled_downloads(self) -> AsyncIterator[list[UUID]]:
        """Fill the queue worker with slow items of a high priority."""
        async with serve_tcp(_stall) as port:
            items = await _enqueue(
                self._hostile, [_download_item(f"http://127.0.0.1:{port}/{n}", 999) for n in range(200)]
            )
            yield items
            for item in items:
                await self._hostile.post(f"/v1/work-items/{item}/cancel")

    async def _enroll_workers(self, hosts: httpx2.AsyncClient) -> None:
        statuses = Counter([(await costly_requests.enroll(hosts)).status_code for _ in range(59)])
        self._check(statuses == {200: 49, 409: 10}, f"hostile: {statuses[200] + 1} of 60 workers enrolled")

    async def _import(self, http: httpx2.AsyncClient, name: str, content: bytes) -> None:
        started = await _post(http, "/v1/imports", content=content)
        status = await self._installation.wait_closed(UUID(started["run_id"]), LIMIT_S)
        self._check(status == "completed", f"{name}: import of {len(content):,} bytes {status}")

    async def _burst(self) -> None:
        async with receiver(lambda _: Reply()) as server:
            hook = {"kind": "webhook", "name": "burst", "config": {"url": f"http://127.0.0.1:{server.port}/"}}
            await _post(self._hostile, "/v1/integrations", json=hook | {"types": ["application.emitted"]})
            await _enqueue(self._hostile, [_emit_item(n, priority=1000) for n in range(BURST)])

            def count_events() -> int:
                return len({n for each in server.received for n in re.findall(rb'"number": ?\d+', each.body)})

            with suppress(TimeoutError):
                await until(lambda: count_events() == BURST, LIMIT_S / 2, _POLL_S)
        self._check(count_events() == BURST, f"hostile: webhook got {count_events()} of {BURST} events")

    async def _poll_as_neighbour(self) -> None:
        statuses: Counter[int] = Counter()
        seconds, cpu_seconds, headers = [], [], set()
        api = psutil.Process(self._installation.platform.stack.pid("api"))
        while not self._is_over:
            for path in ("/v1/targets", "/v1/work-items", "/readyz"):
                cpu_before = sum(api.cpu_times()[:2])
                response = await self._neighbour.get(path)
                cpu_seconds.append(sum(api.cpu_times()[:2]) - cpu_before)
                statuses[response.status_code] += 1
                seconds.append(response.elapsed.total_seconds())
                headers.add(
                    (response.headers.get("cache-control"), response.headers.get("x-content-type-options"))
                )
                await asyncio.sleep(_POLL_S)
        p95 = sorted(seconds)[int(0.95 * len(seconds))]
        self._check(set(statuses) == {200}, f"neighbour: responses {dict(statuses)}")
        self._check(
            p95 <= MAX_RESPONSE_S,
            f"neighbour: 95% answered in {p95:.2f} s ≤ {MAX_RESPONSE_S:g}, slowest {max(seconds):.2f} s; "
            f"the API used up to {max(cpu_seconds):.2f} CPU seconds during one",
        )
        self._check(headers == {("no-store", "nosniff")}, "neighbour: security headers")

    async def _scan(self) -> None:
        run_id = await self._installation.begin_scan("neighbour")
        await self._installation.wait_closed(run_id, LIMIT_S)
        await self._installation.assert_matches_lab(run_id)
        attempts = await self._installation.outcomes(run_id)
        self._check(
            set(attempts) == {"completed"}, f"neighbour: scan matches the lab, attempts {dict(attempts)}"
        )

    async def _run_work_item(self, stalled: list[UUID]) -> None:
        """Check that no hostile item is claimed between the neighbour's request and its item's claim."""
        running = "SELECT count(*) >= $2 FROM work_items WHERE id = ANY($1) AND status = 'running'"
        slots = choose_slots(self._installation.platform.settings)
        await until(
            lambda: self._pool.fetchval(running, stalled, slots.total - slots.extraction), poll_s=_POLL_S
        )
        (item,) = await _enqueue(self._neighbour, [_emit_item(0, priority=10)])
        enqueued_at = await self._pool.fetchval("SELECT clock_timestamp()")
        is_done = "SELECT status = 'done' FROM work_items WHERE id = $1"
        await until(lambda: self._pool.fetchval(is_done, item), LIMIT_S, _POLL_S)
        ((wait, overtakers),) = await self._pool.fetch(_OVERTAKERS, item, stalled, enqueued_at)
        self._check(
            not overtakers,
            f"neighbour: work item started after {wait.total_seconds():.1f} s, overtaken by {overtakers}",
        )

    def _check(self, holds: bool, line: str) -> None:
        self.has_passed &= holds
        self._report(f"{'ok  ' if holds else 'MISS'} {line}")


def _peak_memory_mib(pid: int) -> int:
    """Return the kernel's record of a process's largest resident size, which no short peak escapes."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) // 1024
