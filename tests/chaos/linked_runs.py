"""A load of parents and chains. A *family* is a parent with its children, or all runs of a chain.

A child charges, and a chain's run receives a value. Each then ships, once it has its own approval.
"""

import asyncio
import random
from dataclasses import dataclass, field
from itertools import cycle, islice
from typing import Any, Final, Literal
from uuid import UUID

from temporalio.service import RPCError, RPCStatusCode

from runlane.core import names
from tests.chaos.audit_checks import RETRY_S, ChangeSignal, Exchange, Operator, Request
from tests.chaos.linked_tasks import PARTS
from tests.chaos.payments import PaymentServer
from tests.e2e.installation import until
from tests.support.scanner.probe_servers import serve_http

REFUSED_PART: Final = 1
"""The child whose approval is refused. Its parent tolerates that."""
CANCELLED_PART: Final = 2
"""The run of a chain whose end a cancellation races."""

_POLL_S: Final = 0.5
_RACE_S: Final = 0.3
"""About the time from a task's effect to the transaction that ends its run."""
_PAUSE_S: Final = 2.0

_ASKING: Final = """
SELECT h.id::text FROM job_histories h JOIN run_steps s ON s.run_id = h.id
WHERE h.closed_at IS NULL AND h.input ->> 'family' = $1 AND (h.input ->> 'part')::int = $2
  AND s.step_id = 'gate' AND s.status = 'running'
"""
_IS_OPEN: Final = "SELECT count(*) > 0 FROM job_histories WHERE closed_at IS NULL AND input ->> 'family' = $1"
_IS_HELD: Final = """
SELECT blocked_reasons @> '[{"code": "next_run"}]' OR closed_at IS NOT NULL FROM job_histories WHERE id = $1
"""

CHILD: Final = {
    "name": "parcel",
    "jobs": {
        "charge": {"run": "task:chaos.charge_part"},
        "refund": {"run": "task:chaos.refund_part", "undoes": "charge", "handles_unknown": True},
        "gate": {"run": "approval", "needs": ["charge"]},
        "ship": {"run": "task:chaos.ship_part", "needs": ["gate"], "pivot": True},
    },
}
PARENT: Final = {
    "name": "mailing",
    "jobs": {
        "split": {"run": "task:chaos.split"},
        "parcels": {
            "run": "child",
            "for_each": "split",
            "tolerance": 1,
            "config": {"workflow": "parcel", "concurrency": PARTS - 1},
        },
    },
}

Interruption = Literal["none", "cancel", "pause", "terminate", "deploy"]
KINDS: Final[tuple[tuple[bool, Interruption], ...]] = (
    (False, "terminate"),  # It comes first, because the recovery sweep can take a minute.
    (True, "deploy"),
    (False, "cancel"),
    (True, "cancel"),
    (False, "pause"),
    (True, "pause"),
    (False, "none"),
    (True, "none"),
)


@dataclass
class Family:
    """What was planned for a family, and what its operator has done and was told."""

    name: str
    is_chain: bool
    interruption: Interruption
    approved: set[str] = field(default_factory=set)
    """The runs that were approved, and had not shipped before."""
    sent: list[str] = field(default_factory=list)
    """The values that its chain has accepted."""
    unread: list[str] = field(default_factory=list)
    """Those that it lists as unread at the end, oldest first."""
    unfit_version: int | None = None
    """The version of its chain whose input has another type."""

    def build_chain(self, part_type: str) -> dict[str, Any]:
        """Each chain has a definition of its own, so that a deploy holds no other."""
        return {
            "name": self.name,
            "inputs": {"family": "string", "server": "string", "part": part_type},
            "repeat": "ship",
            "jobs": {
                "inbox": {"run": "receive"},
                "gate": {"run": "approval", "needs": ["inbox"]},
                "ship": {"run": "task:chaos.ship_value", "needs": ["gate"], "arguments": {"value": "inbox"}},
            },
        }


class LinkedLoad:
    """A load of `count` families, which take turns among `KINDS`."""

    def __init__(self, operator: Operator, seed: int, count: int) -> None:
        self._operator = operator
        self._pool = operator.installation.pool
        self._rng = random.Random(seed)
        self.payments = PaymentServer()
        self.families = [
            Family(f"{'chain' if is_chain else 'parent'}_{interruption}_{number}", is_chain, interruption)
            for number, (is_chain, interruption) in enumerate(islice(cycle(KINDS), count))
        ]

    async def prepare(self) -> None:
        chains = [family.build_chain("integer") for family in self.families if family.is_chain]
        for definition in (CHILD, PARENT, *chains):
            await self._operator.create("/v1/definitions", {"definition": definition}, "PUT")

    async def run(self, duration_s: float) -> None:
        """Start the families evenly over `duration_s`, and wait until all their runs have closed."""
        async with serve_http(self.payments.respond) as web, asyncio.TaskGroup() as group:
            for family in self.families:
                group.create_task(self._play(family, f"{web.host}:{web.port}"))
                await asyncio.sleep(duration_s / len(self.families))

    async def _play(self, family: Family, server: str) -> None:
        body = {
            "definition": family.name if family.is_chain else PARENT["name"],
            "input": {"family": family.name, "server": server, "part": int(family.is_chain)},
        }
        reply = await self._operator.act(Request("/v1/runs", body, is_keyed=True, has_reason=False))
        assert reply.is_accepted, reply
        play = self._play_chain if family.is_chain else self._play_parent
        await play(family, UUID(str(reply.result["run_id"])))

    async def _play_parent(self, family: Family, run_id: UUID) -> None:
        """Interrupt the parent while its first child ends, which makes room for the last one."""
        await self._decide(family, REFUSED_PART, "refuse")
        await asyncio.sleep(self._rng.uniform(0, 3 * _RACE_S))
        await self._interrupt(family, run_id)
        for part in range(REFUSED_PART + 1, PARTS + 1) if family.interruption != "cancel" else ():
            await self._decide(family, part, "approve")
        await until(lambda: self._has_ended(family), None, _POLL_S)

    async def _play_chain(self, family: Family, first_id: UUID) -> None:
        """Make each request when a run has just shipped, so that it races the start of the next run."""
        await self._send(family, first_id)
        if family.interruption == "deploy":
            family.unfit_version = await self._deploy(family, "string")
        for part in range(1, PARTS + 1):
            await self._decide(family, part, "approve")
            await self._wait_for_shipment(family, part)
            await asyncio.sleep(self._rng.uniform(0, _RACE_S))
            async with asyncio.TaskGroup() as group:
                group.create_task(self._send(family, first_id))
                if part == (CANCELLED_PART if family.interruption == "cancel" else 1):
                    group.create_task(self._interrupt(family, first_id))
            if (family.interruption, part) == ("cancel", CANCELLED_PART):
                break
        await until(lambda: self._has_ended(family), None, _POLL_S)
        unread = await self._operator.items(f"/v1/runs/{first_id}/unread-values?sort=created_at")
        family.unread = [str(each["value"]) for each in unread]

    async def _interrupt(self, family: Family, run_id: UUID) -> None:
        match family.interruption:
            case "cancel":
                await self._post(run_id, "cancel")
            case "pause":
                await self._post(run_id, "pause")
                await asyncio.sleep(self._rng.uniform(0, _PAUSE_S))
                await self._post(run_id, "resume")
            case "terminate":
                await until(lambda: self._terminate(run_id), None, RETRY_S)
            case "deploy":
                await until(lambda: self._pool.fetchval(_IS_HELD, run_id), None, _POLL_S)
                await self._deploy(family, "number")
            case "none":
                pass

    async def _terminate(self, run_id: UUID) -> bool:
        """Terminate a run's workflow, and return whether it is gone. Replacing it is left to recovery."""
        workflow = self._operator.installation.temporal.get_workflow_handle(names.run_workflow_id(run_id))
        try:
            await workflow.terminate("Terminated as planned.")
        except RPCError as error:
            return error.status is RPCStatusCode.NOT_FOUND  # The response to an earlier try was lost.
        return True

    async def _deploy(self, family: Family, part_type: str) -> int:
        body = {"definition": family.build_chain(part_type)}
        reply = await self._operator.retry(Request("/v1/definitions", body, "PUT", has_reason=False))
        assert reply.is_accepted, reply
        return int(str(reply.result["version"]))

    async def _decide(self, family: Family, part: int, verb: str) -> None:
        """Wait until a part asks for its approval, and decide it. Give up if the family ends before."""
        asking: list[str] = []

        async def is_asking() -> bool:
            asking.extend(row[0] for row in await self._pool.fetch(_ASKING, family.name, part))
            return bool(asking) or await self._has_ended(family)

        await until(is_asking, None, _POLL_S)
        for run_id in asking:
            shipped = {each.run_id for each in self.payments.list_shipments(family.name)}
            if verb == "approve" and run_id not in shipped:
                family.approved.add(run_id)
            await self._post(UUID(run_id), f"steps/gate/{verb}")

    async def _send(self, family: Family, first_id: UUID) -> None:
        """Send a new value twice, like a webhook that is delivered again."""
        value = f"value-{len(family.sent) + 1}"
        body = {"value": value, "key": value}
        request = Request(f"/v1/runs/{first_id}/steps/inbox/send", body, has_reason=False)
        if any([(await self._operator.retry(request)).is_accepted for _ in range(2)]):
            family.sent.append(value)

    async def _wait_for_shipment(self, family: Family, count: int) -> None:
        async def has_shipped() -> bool:
            return len(self.payments.list_shipments(family.name)) >= count or await self._has_ended(family)

        await until(has_shipped, None, _RACE_S / 3)

    async def _post(self, run_id: UUID, verb: str) -> Exchange:
        return await self._operator.retry(
            Request(f"/v1/runs/{run_id}/{verb}", change_signal=ChangeSignal.NONE)
        )

    async def _has_ended(self, family: Family) -> bool:
        return not await self._pool.fetchval(_IS_OPEN, family.name)
