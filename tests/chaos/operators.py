"""Random operator actions. The seed picks the action and time; the current rows determine its subject."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime, timedelta
from typing import Final

from runlane.cli.client import Json
from runlane.cli.lab_scan import target_id
from tests.chaos.audit_checks import ChangeSignal, Exchange, Operator, Request
from tests.chaos.containers import Containers
from tests.chaos.load import ACTED, NOOP, SECRET, target_names
from tests.e2e.installation import DATABASE_ERRORS, Installation

HELD_S: Final = (0.5, 5.0)
"""How long a restriction stays in place."""

type Action = Callable[[], Awaitable[None]]

_OPEN_RUN: Final = "SELECT id FROM job_histories WHERE closed_at IS NULL ORDER BY id"
_ACTED_RUN: Final = "SELECT id FROM job_histories WHERE kind = $1 ORDER BY id DESC LIMIT 5"
_CLOSED_RUN: Final = (
    "SELECT id FROM job_histories WHERE kind = $1 AND closed_at IS NOT NULL ORDER BY id DESC LIMIT 5"
)
_ACTED_JOB: Final = """
SELECT j.id FROM jobs j JOIN job_histories h ON h.id = j.run_id
WHERE h.kind = $1 ORDER BY j.id DESC LIMIT 80
"""
_WORKER: Final = "SELECT id FROM workers ORDER BY id"

# The collections that restrict dispatch, and how a deletion reports a change.
_RESTRICTIONS: Final[Mapping[str, ChangeSignal]] = {
    "/v1/pauses": ChangeSignal.NONE,
    "/v1/blackouts": ChangeSignal.ALWAYS,
    "/v1/rate-limits": ChangeSignal.ALWAYS,
    "/v1/exclusions": ChangeSignal.ALWAYS,
}


class RandomOperator:
    def __init__(self, operator: Operator, containers: Containers | None, seed: int) -> None:
        self._operator = operator
        self._installation: Installation = operator.installation
        self._containers = containers
        self._rng = random.Random(seed)
        self._toolsets = ["probe"] if containers is None else ["probe", "container"]
        self._count = 0
        self._schedule = ""
        self._lab_target = ""

    async def prepare(self) -> None:
        """Create the resources that the actions and the load need."""
        operator = self._operator
        if self._containers is not None:
            for manifest in self._containers.manifests():
                await self._require(
                    Request("/v1/connectors", {"manifest": manifest}, change_signal=ChangeSignal.CHANGED)
                )
        await self._set_secret()
        target = await operator.create("/v1/targets", {"value": "fired.test"})
        run = {"name": "fired", "jobs": {"only": {"run": "noop", "config": {"sleep_ms": 50}}}}
        schedule: Json = {
            "name": "chaos",
            "definition": run,
            "scope": {"targets": [target["id"]]},
            "cron": "0 0 1 1 *",
        }
        self._schedule = str((await operator.create("/v1/schedules", schedule))["id"])
        installation = self._installation
        self._lab_target = await asyncio.to_thread(target_id, installation.api, installation.lab.manifest)

    async def run(self, gap_s: float, stop: asyncio.Event) -> None:
        """Perform random actions until `stop` is set, then remove all restrictions."""
        actions, weights = zip(*self._actions().items(), strict=True)
        async with asyncio.TaskGroup() as group:
            while not stop.is_set():
                await asyncio.sleep(self._rng.expovariate(1 / gap_s))
                group.create_task(_try_action(self._rng.choices(actions, weights)[0]))
        for path in _RESTRICTIONS:
            await self._delete_all(path)
        await self._enable_all()

    def _actions(self) -> dict[Action, int]:
        actions: dict[Action, int] = {
            self._pause_run: 2,
            self._pause_toolset: 2,
            self._pause_all: 1,
            self._add_blackout: 3,
            self._rate: 2,
            self._exclude: 1,
            self._set_secret: 2,
            self._retag: 1,
            self._rotate: 2,
            self._fire: 2,
            self._cancel_run: 1,
            self._cancel_step: 1,
            self._cancel_job: 3,
            self._cancel_many: 1,
            self._rerun_job: 2,
            self._rerun_run: 1,
        }
        return {**actions, self._disable: 1} if self._containers is not None else actions

    async def _pause_run(self) -> None:
        if (run_id := await self._pick(_OPEN_RUN)) is None:
            return
        await self._act(Request(f"/v1/runs/{run_id}/pause", change_signal=ChangeSignal.REASON))
        await self._hold()
        await self._retry(Request(f"/v1/runs/{run_id}/resume"))

    async def _pause_toolset(self) -> None:
        toolset = self._rng.choice(self._toolsets)
        await self._restrict_temporarily(
            "/v1/pauses", Request("/v1/pauses", {"toolset": toolset}, change_signal=ChangeSignal.REASON)
        )

    async def _pause_all(self) -> None:
        await self._restrict_temporarily(
            "/v1/pauses", Request("/v1/pauses", change_signal=ChangeSignal.REASON)
        )

    async def _add_blackout(self) -> None:
        """Create a temporary blackout window."""
        now = datetime.now(UTC)
        scope = self._rng.choice([{}, {"tags": [NOOP]}, {"targets": [self._lab_target]}])
        window = {
            "scope": scope,
            "starts_at": (now - timedelta(minutes=1)).isoformat(),
            "ends_at": (now + timedelta(hours=1)).isoformat(),
        }
        await self._restrict_temporarily("/v1/blackouts", Request("/v1/blackouts", window))

    async def _rate(self) -> None:
        rate = {"scope": {"targets": [self._lab_target]}, "per_second": self._unique_number}
        await self._restrict_temporarily("/v1/rate-limits", Request("/v1/rate-limits", rate, "PUT"))

    async def _exclude(self) -> None:
        host = self._rng.choice(target_names(ACTED))
        excluded = Request(
            "/v1/exclusions",
            {"scope": {"hosts": [host]}, "allow_unknown_hosts": True},
            change_signal=ChangeSignal.REASON,
        )
        await self._restrict_temporarily("/v1/exclusions", excluded)

    async def _set_secret(self) -> None:
        await self._act(Request(f"/v1/secrets/{SECRET}", {"value": f"value-{self._unique_number}"}, "PUT"))

    async def _retag(self) -> None:
        scope = {"targets": self._rng.sample(target_names(ACTED), 5)}
        body = {"scope": scope, self._rng.choice(["add", "remove"]): ["chaos"]}
        await self._act(Request("/v1/targets/tags", body, change_signal=ChangeSignal.CHANGED))

    async def _rotate(self) -> None:
        if (worker_id := await self._pick(_WORKER)) is not None:
            await self._act(Request(f"/v1/workers/{worker_id}/rotate", change_signal=ChangeSignal.NONE))

    async def _fire(self) -> None:
        await self._act(Request(f"/v1/schedules/{self._schedule}/run", is_keyed=True))

    async def _cancel_run(self) -> None:
        if (run_id := await self._pick(_ACTED_RUN, ACTED)) is not None:
            await self._act(Request(f"/v1/runs/{run_id}/cancel", change_signal=ChangeSignal.NONE))

    async def _cancel_step(self) -> None:
        if (run_id := await self._pick(_ACTED_RUN, ACTED)) is not None:
            step = self._rng.choice(["first", "second"])
            await self._act(
                Request(f"/v1/runs/{run_id}/steps/{step}/cancel", change_signal=ChangeSignal.NONE)
            )

    async def _cancel_job(self) -> None:
        if (job_id := await self._pick(_ACTED_JOB, ACTED)) is not None:
            await self._act(Request(f"/v1/jobs/{job_id}/cancel", change_signal=ChangeSignal.CHANGED))

    async def _cancel_many(self) -> None:
        if (run_id := await self._pick(_ACTED_RUN, ACTED)) is not None:
            status = self._rng.choice(["pending", "in_progress"])
            await self._act(Request("/v1/jobs/cancel", {"run": run_id, "status": status}, is_keyed=True))

    async def _rerun_job(self) -> None:
        if (job_id := await self._pick(_ACTED_JOB, ACTED)) is not None:
            await self._act(
                Request(f"/v1/jobs/{job_id}/rerun", change_signal=ChangeSignal.CHANGED, is_keyed=True)
            )

    async def _rerun_run(self) -> None:
        if (run_id := await self._pick(_CLOSED_RUN, ACTED)) is not None:
            await self._act(
                Request(f"/v1/runs/{run_id}/rerun", change_signal=ChangeSignal.CHANGED, is_keyed=True)
            )

    async def _disable(self) -> None:
        assert self._containers is not None
        slug = self._rng.choice([manifest["slug"] for manifest in self._containers.manifests()])
        await self._act(Request(f"/v1/connectors/{slug}/disable", change_signal=ChangeSignal.CHANGED))
        await self._hold()
        await self._enable_all()

    async def _restrict_temporarily(self, path: str, request: Request) -> None:
        await self._act(request)
        await self._hold()
        await self._delete_all(path)

    async def _delete_all(self, path: str) -> None:
        """Delete everything in a collection, including entries whose create response was lost."""
        change_signal = _RESTRICTIONS[path]
        for row in await self._operator.items(path):
            await self._retry(Request(f"{path}/{row['id']}", method="DELETE", change_signal=change_signal))

    async def _enable_all(self) -> None:
        for row in await self._operator.items("/v1/connectors"):
            if not row["enabled"]:
                await self._retry(
                    Request(f"/v1/connectors/{row['slug']}/enable", change_signal=ChangeSignal.CHANGED)
                )

    async def _hold(self) -> None:
        await asyncio.sleep(self._rng.uniform(*HELD_S))

    async def _act(self, request: Request) -> Exchange:
        return await self._operator.act(request)

    async def _retry(self, request: Request) -> Exchange:
        return await self._operator.retry(request)

    async def _require(self, request: Request) -> None:
        reply = await self._retry(request)
        assert reply.is_accepted, reply

    async def _pick(self, query: str, *arguments: object) -> str | None:
        rows = await self._installation.pool.fetch(query, *arguments)
        return str(self._rng.choice(rows)["id"]) if rows else None

    @property
    def _unique_number(self) -> int:
        """A unique number that is high enough not to slow the load when used as a limit."""
        self._count += 1
        return 2_000 + self._count


async def _try_action(action: Action) -> None:
    """Perform an action, or skip it if the database is down."""
    try:
        await action()
    except DATABASE_ERRORS:
        return
