"""Runs the advisory pipeline on the real queue, with its handlers in the test's process.

This lets a test stop between any two stages. `test_processes.py` uses real handler processes instead.
"""

import asyncio
import json
import random
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from uuid import UUID

from pydantic import TypeAdapter

from runlane.bridge.bus.audit import AuditContext
from runlane.core.config import ModelConfig
from runlane.db.connection import Pool
from runlane.db.pagination import PageRequest
from runlane.inventory.lists.queries import Finding, InventoryFilter, list_findings
from runlane.knowledge import handlers, service, worker
from runlane.knowledge.documents import patches, queries
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.feeds.loader import FeedLoader
from runlane.knowledge.session import Session, write_session
from runlane.work.completion import complete_items
from runlane.work.functions import CallContext, CommitContext, WorkerFunctions
from runlane.work.kinds import DOCUMENT_KINDS, SYNC_FEED
from runlane.work.model import AttemptSuccess, ClaimedItem, WorkClaimRequest
from runlane_sdk import Function, TransientError, Writer
from tests.support.bus.receivers import LOOPBACK
from tests.support.factories import insert_target
from tests.support.knowledge.advisories import CVE
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness


@dataclass
class _Context:
    item: SimpleNamespace
    functions: WorkerFunctions
    scope: CallContext
    writes: list[tuple[str, str]] = field(default_factory=list)
    usage: Counter[str] = field(default_factory=Counter)

    async def call(self, function: Function[Any, Any], args: object) -> Any:
        return function.result.decode(
            await self.functions.call(self.scope, function.name, function.args.encode(args))
        )

    def commit(self, writer: Writer[Any], args: object) -> None:
        self.writes.append((writer.name, writer.args.encode(args)))

    def use(self, **amounts: int) -> None:
        self.usage.update(amounts)


@dataclass
class Pipeline:
    """One workspace's advisory store."""

    pool: Pool
    workspace_id: UUID
    model: ModelConfig | None = None
    folder: Path | None = None  # For downloads of feeds.

    @property
    def functions(self) -> WorkerFunctions:
        functions = WorkerFunctions()
        worker.register(functions, LOOPBACK, self.model)
        if self.folder:
            FeedLoader(self.folder, LOOPBACK).register(functions)
        return functions

    @property
    def queue(self) -> QueueHarness:
        return QueueHarness(self.pool, self.workspace_id)

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Session]:
        async with self.pool.acquire() as conn, conn.transaction():
            yield await write_session(conn, self.workspace_id)

    async def drain(self, *, hold: Collection[str] = (), seed: int | None = None) -> None:
        """Run items of all but the `hold` kinds until none is left. Retries are immediate."""
        leases = {kind.name: kind.lease for kind in (*DOCUMENT_KINDS, SYNC_FEED) if kind.name not in hold}
        functions = self.functions
        while True:
            async with self.pool.acquire() as conn, conn.transaction():
                claimed = await claim_items(conn, WorkClaimRequest("test", {"general": 50}, leases))
            if not claimed:
                return
            if seed is not None:
                random.Random(seed).shuffle(claimed)
            for item in claimed:
                await self._run(item, functions)

    async def _run(self, item: ClaimedItem, functions: WorkerFunctions) -> None:
        handler = getattr(handlers, item.kind)
        current = SimpleNamespace(payload=handler.kind.payload.model_validate_json(json.dumps(item.payload)))
        context = _Context(current, functions, CallContext(self.pool, item.workspace_id, item.id))
        try:
            await handler.run(context)
            async with self.pool.acquire() as conn, conn.transaction():
                await complete_items(conn, [AttemptSuccess(item.ref, usage=context.usage)])
                for write in context.writes:
                    await functions.write(
                        CommitContext(conn, item.workspace_id, item.id, cast("Any", None)), *write
                    )
        except Exception as error:
            if not hasattr(error, "code"):  # A defect, not a reported failure.
                raise
            is_transient = isinstance(error, TransientError)
            await self.queue.fail(item.ref, transient=is_transient, error=str(error), usage=context.usage)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Process items in the background."""
        is_stopping = False

        async def work() -> None:
            while not is_stopping:
                await self.drain()
                await asyncio.sleep(0.1)

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(work())
            yield
            is_stopping = True

    async def submit(self, uri: str, content: bytes | None = None, **options: Any) -> UUID:
        async with self.session() as session:
            return await service.add_publication(
                session, service.NewPublication(uri, content, **options), AuditContext()
            )

    async def publication(self, publication_id: UUID) -> queries.PublicationRow:
        async with self.pool.acquire() as conn:
            return await queries.get_publication(conn, self.workspace_id, publication_id)

    async def add(self, uri: str, content: bytes | None = None, **options: Any) -> queries.PublicationRow:
        publication_id = await self.submit(uri, content, **options)
        await self.drain()
        return await self.publication(publication_id)

    async def add_all(
        self, files: Mapping[str, bytes], seed: int | None = None
    ) -> dict[str, queries.PublicationRow]:
        ids = {name: await self.submit(name, content) for name, content in files.items()}
        await self.drain(seed=seed)
        return {name: await self.publication(publication_id) for name, publication_id in ids.items()}

    async def submit_patches(self, *changes: Mapping[str, object]) -> None:
        async with self.session() as session:
            await patches.submit(
                session, TypeAdapter(list[patches.Patch]).validate_python(changes), AuditContext()
            )

    async def patch(self, **change: object) -> None:
        await self.submit_patches(change)
        await self.drain()

    async def configure(self, **changes: object) -> None:
        async with self.session() as session:
            await service.configure(session, changes, AuditContext())
        await self.drain()

    async def maintain(self, task: Any) -> None:
        async with self.session() as session:
            await service.start_maintenance(session, task, AuditContext())
        await self.drain()

    async def subject(self, name: str = CVE) -> queries.SubjectDetail:
        async with self.pool.acquire() as conn:
            return await queries.get_subject(conn, self.workspace_id, name)

    async def fact(self, predicate: str = "severity", name: str = CVE) -> queries.FactRow:
        (fact,) = [each for each in (await self.subject(name)).facts if each.predicate == predicate]
        return fact

    async def rows(self, columns: str, table: str, where: str = "true") -> list[tuple[Any, ...]]:
        """Return sorted rows of this workspace."""
        sql = f"SELECT {columns} FROM {table} WHERE workspace_id = $1 AND {where} ORDER BY {columns}"  # noqa: S608
        return [tuple(row) for row in await self.pool.fetch(sql, self.workspace_id)]

    async def truth(self) -> list[tuple[Any, ...]]:
        columns = "subject, predicate, product, accepted, dissent, state, is_pending"
        return await self.rows(columns, "knowledge_slots", "(state <> 'empty' OR is_pending)")

    async def snapshot(self) -> list[object]:
        """Return what repeating an operation must not change."""
        return [
            await self.truth(),
            await self.rows("id, status, superseded_at", "knowledge_claims"),
            await self.rows("subject, revision", "knowledge_articles"),
        ]

    async def add_service(self, host: str, server: str) -> UUID:
        """Add a target with one service, as if it had been scanned, and return the target's ID."""
        target_id = await insert_target(self.pool, self.workspace_id, "domain", host)
        await self.pool.execute(
            """WITH asset AS (
                 INSERT INTO assets (workspace_id, target_id, value, first_seen, last_seen)
                 VALUES ($1, $2, $3, now(), now()) RETURNING id
               )
               INSERT INTO asset_services (workspace_id, asset_id, port, protocol, server, banner,
                                           first_seen, last_seen)
               SELECT $1, id, 80, 'tcp', $4, $5, now(), now() FROM asset""",
            *(self.workspace_id, target_id, host),
            *((None, server) if server.startswith(("SSH-", "220")) else (server, None)),
        )
        return target_id

    async def exposed(self) -> list[Finding]:
        async with self.pool.acquire() as conn:
            page = await list_findings(conn, self.workspace_id, InventoryFilter(), PageRequest(200))
        return [each for each in page.items if each.verdict and each.status == "open"]

    async def rescan(self, change: str = "port = port") -> None:
        """Apply an SQL assignment to all services, as a scan would."""
        async with self.session() as session:
            await session.conn.execute(f"UPDATE asset_services SET last_seen = clock_timestamp(), {change}")  # noqa: S608
            await exposures.match(session)

    async def alerts(self) -> list[tuple[str, str]]:
        """Return the verb and subject of each event about a finding."""
        events = await self.rows("id, type, data", "outbox", "type LIKE 'vulnerability.%'")
        return [(name.partition(".")[2], data["check_id"]) for _, name, data in events]
