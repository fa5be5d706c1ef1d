# ruff: noqa: S608  # SQL interpolates only the names of tables.
"""Workflows whose runs wait for each other, and a driver that plays them on the server or in the fixture.

An order pays through a child with a key, and then ships. A cart is a loop that takes clicks.
"""

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from typing import Any, Final
from uuid import UUID

from lanes.tasks.triggers import start_triggered
from runlane.db.connection import Pool
from runlane.work.application_events import queue_runs
from runlane.work.chains import Chain
from runlane_sdk import ApiError
from tests.support.factories import insert_workspace
from tests.support.registry.inline_engines import InlineLinkedEngine
from tests.support.registry.linked_cases import LinkedEngine, StartedTask
from tests.support.registry.manual_runs import Flow
from tests.support.registry.server_engines import FlowLinkedEngine
from tests.support.registry.step_cases import Outcome
from tests.support.registry.task_steps import echo


def undo(step_id: str, **fields: object) -> dict[str, Any]:
    return {"run": "task:steps.echo", "undoes": step_id, "handles_unknown": True, **fields}


def call(workflow: str, *needs: str, **config: object) -> dict[str, Any]:
    return {
        "run": "child",
        "needs": list(needs),
        "config": {"workflow": workflow, "input": "$input", **config},
    }


PAYMENT: Final[dict[str, Any]] = {
    "key": {"input": "order"},
    "reuse": True,
    "inputs": {"order": "string", "shop": "string"},
    "jobs": {"charge": echo(), "void": undo("charge"), "verify": echo("charge")},
}
ORDER: Final[dict[str, Any]] = {
    "inputs": PAYMENT["inputs"],
    "jobs": {
        "paid": call("payment", result="charge"),
        "refund": undo("paid"),
        "pack": echo("paid"),
        "ship": echo("pack") | {"pivot": True},
    },
}
CART: Final[dict[str, Any]] = {
    "key": {"input": "customer"},
    "inputs": {"customer": "string"},
    "repeat": "add",
    "jobs": {
        "click": {"run": "receive"},
        "give_back": undo("click", handles_unknown=False, arguments={"value": "click"}),
        "add": echo("click") | {"arguments": {"value": "click"}},
    },
}

_RUNS: Final = """
SELECT id, definition ->> 'name' AS name, input, parent_id, chain_id, owed_undos, held_undos, unknown_pivots,
  CASE WHEN closed_at IS NOT NULL THEN status WHEN is_queued THEN 'accepted' ELSE 'running' END AS status,
  next_id IS NULL AND successor_id IS NULL AS is_last, rerun_of IS NOT NULL AS is_rerun,
  (SELECT jsonb_object_agg(step_id, status) FROM run_steps WHERE run_id = h.id) AS steps
FROM job_histories h ORDER BY id
"""
_COLUMNS: Final = """
SELECT c.relname, string_agg(quote_ident(attname), ', ') FROM pg_class c
JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
WHERE c.relkind = 'r' AND c.relnamespace = 'public'::regnamespace AND pg_relation_size(c.oid) > 0
  AND c.relname ~ '^(job|run_|work_(items|attempts)|sent_|message_|commands|pending_|schedule_f|outbox)'
GROUP BY 1
"""


@dataclass(frozen=True)
class ShopRun:
    id: UUID
    name: str
    input: dict[str, Any]
    parent_id: UUID | None
    chain_id: UUID | None
    owed_undos: list[str]
    held_undos: list[str]
    unknown_pivots: list[str]
    status: str
    is_last: bool
    is_rerun: bool
    steps: dict[str, str]

    @property
    def is_open(self) -> bool:
        return self.status in ("accepted", "running")


class Shop(ABC):
    """Acts as the application, its worker and its operator."""

    engine: LinkedEngine

    @abstractmethod
    async def request(self, path: str, **body: object) -> Any:
        """Return the JSON of a POST request's response, which has a `code` if the request was refused."""

    @abstractmethod
    async def get(self, run_id: UUID) -> Any:
        """Advance, and return a run's details."""

    @abstractmethod
    async def list_runs(self) -> list[ShopRun]:
        """Return all runs, oldest first."""

    @abstractmethod
    async def follow_up(self, name: str, **values: object) -> None: ...

    async def claim(self) -> list[StartedTask]:
        return await self.engine.claim()

    async def save(self, name: str, definition: dict[str, Any], **changes: Any) -> None:
        await self.engine.save(name, **definition | changes)

    async def start(self, name: str, **values: object) -> UUID:
        return _read_id(await self.request("runs", definition=name, input=values))

    async def order(self, order: str = "7", shop: str = "a") -> UUID:
        return await self.start("order", order=order, shop=shop)

    async def click(self, value: str, customer: str = "ada", key: str = "") -> Any:
        start = {"definition": "cart", "input": {"customer": customer}}
        signal = {"step_id": "click", "value": value, "key": key or value}
        return await self.request("runs/signal-with-start", start=start, signal=signal)

    async def post(self, run_id: UUID, verb: str, **body: object) -> Any:
        return await self.request(f"runs/{run_id}/{verb}", **body)

    async def rerun(self, run_id: UUID, **body: object) -> UUID:
        await self.claim()
        return _read_id(await self.post(run_id, "rerun", **body))

    async def find(self, step_id: str, run_id: UUID | None = None) -> list[StartedTask]:
        """Return the running tasks of a step."""
        return [t for t in await self.claim() if t.step_id == step_id and run_id in (None, t.run_id)]

    async def do(
        self, step_id: str, outcome: Outcome = "complete", result: object = None, run_id: UUID | None = None
    ) -> StartedTask:
        """End the one running task of a step."""
        (task,) = await self.find(step_id, run_id)
        await self.engine.finish(task.id, outcome, result)
        return task

    async def pay(self, receipt: str = "ch_1") -> StartedTask:
        """Complete the one open payment, and return its charge."""
        charge = await self.do("charge", result=receipt)
        await self.do("verify")
        return charge

    async def read_statuses(self, *run_ids: UUID) -> list[str]:
        return [(await self.get(run_id))["status"] for run_id in run_ids]


def _read_id(answer: Any) -> UUID:
    assert "run_id" in answer, answer
    return UUID(str(answer["run_id"]))


class InlineShop(Shop):
    def __init__(self) -> None:
        self.engine = engine = InlineLinkedEngine()
        self._api = engine.held.api
        self._store = engine.held.store

    async def request(self, path: str, **body: object) -> Any:
        try:
            return self._api.change(f"/v1/{path}", body)
        except ApiError as error:
            return {"code": error.code, "detail": str(error)}

    async def get(self, run_id: UUID) -> Any:
        await self.claim()
        return self._api.read(f"/v1/runs/{run_id}", {})

    async def list_runs(self) -> list[ShopRun]:
        return [
            ShopRun(
                run.id,
                run.name,
                run.program.input,
                run.links.parent.id if run.links.parent else None,
                run.links.chain.id if run.links.chain else None,
                run.loose_ends.owed_undos,
                run.loose_ends.held_undos,
                run.loose_ends.unknown_pivots,
                run.status,
                is_last=not (run.next or run.successor),
                is_rerun=bool(run.earlier_runs),
                steps={step.id: step.status.value for step in run.steps.values()},
            )
            for run in self._store.runs.values()
        ]

    async def follow_up(self, name: str, **values: object) -> None:
        self._api.waiting.follow_ups.append({"definition": name, "input": values})


class ServerShop(Shop):
    """It needs a database without other runs. `loader` may change any table."""

    def __init__(self, flow: Flow, loader: Pool) -> None:
        self.engine = FlowLinkedEngine(flow)
        self.flow = flow
        self.pool = flow.runs.api.pool
        self._loader = loader
        self._backup: dict[str, str] = {}
        self._other_id: UUID | None = None

    @asynccontextmanager
    async def in_other_workspace(self) -> AsyncIterator[None]:
        """Send the block's requests to a second workspace, always the same. The runs of both go on."""
        own = self.flow.runs
        self._other_id = self._other_id or await insert_workspace(self.pool, "theirs")
        async with own.api.caller_in(self._other_id) as caller:
            self.flow.runs = replace(own, caller=caller)
            try:
                yield
            finally:
                self.flow.runs = own

    async def request(self, path: str, **body: object) -> Any:
        response = await self.flow.runs.caller.http.post(f"/v1/{path}", json=body)
        assert response.status_code < 500, response.text
        return response.json()

    async def claim(self) -> list[StartedTask]:
        """Also start what the lanes process would, until no further run starts."""
        tasks: list[StartedTask] = []
        known = None
        while True:
            await self.pool.execute("UPDATE commands SET due_at = now() WHERE kind = 'event_runs'")
            await start_triggered(self.pool)
            run_ids = await self.pool.fetchval("SELECT ARRAY(SELECT id::text FROM job_histories ORDER BY 1)")
            if not run_ids or run_ids == known:
                return tasks
            known = self.flow.others = run_ids
            self.flow.id = run_ids[0]
            tasks = await self.engine.claim()

    async def get(self, run_id: UUID) -> Any:
        await self.claim()
        return await self.flow.runs.get(str(run_id))

    async def list_runs(self) -> list[ShopRun]:
        return [ShopRun(**row) for row in await self.pool.fetch(_RUNS)]

    async def follow_up(self, name: str, **values: object) -> None:
        start = {"origin": values.pop("origin", ""), "input": values}
        async with self.pool.acquire() as conn, conn.transaction():
            await queue_runs(conn, self.flow.runs.caller.workspace_id, [(name, start)], Chain())

    async def back_up(self) -> None:
        """Copy the tables of runs and work items."""
        self._backup = dict(map(tuple, await self._loader.fetch(_COLUMNS)))
        for table, columns in self._backup.items():
            await self._loader.execute(
                f"DROP TABLE IF EXISTS pg_temp.old_{table}; "
                f"CREATE TEMPORARY TABLE old_{table} AS SELECT {columns} FROM {table}"
            )

    async def restore(self) -> None:
        """Go back to the backup. As after a real restore, new workflows adopt the open runs."""
        for run in await self.list_runs():
            self.flow.replace_workflow(run.id)
        statements = [f"DELETE FROM {table}" for table, _ in await self._loader.fetch(_COLUMNS)]
        statements += [
            f"INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE SELECT * FROM old_{table}"
            for table, columns in self._backup.items()
        ]
        await self._loader.execute(";".join(statements))
