"""Model-based test: any sequence of queue operations gives the same results in PostgreSQL and in memory.

Set `WORK_MODEL_STEPS=10000` for a long run, as `./dev chaos --model` does.
"""

import asyncio
import os
from collections import Counter
from collections.abc import Coroutine, Iterator, Sequence
from dataclasses import replace
from itertools import product
from typing import Any, Final
from unittest import mock
from uuid import UUID

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from runlane.core.errors import Conflict, Invalid
from runlane.db.connection import Connection, Pool, encode_json, open_pool
from runlane.maintenance.invariants import INVARIANTS, InvariantTiming
from runlane.work import lines
from runlane.work.claims import PLANNER_SETTINGS, claim
from runlane.work.limits import build_rules
from runlane.work.model import ClaimedItem, NewItem, WorkClaimRequest, queue_key
from runlane.work.states import GRACE
from runlane_sdk import Limit, Payload, WorkKind
from tests.support.databases import Database
from tests.support.work.work_model import IssuedClaim, QueueModel
from tests.support.work.work_overlaps import (
    QueueOperation,
    claim_operations,
    item_operations,
    matching_models,
    overlap,
)
from tests.support.work.work_queue_harness import KIND, LEASES, OTHER_KIND, QueueHarness

pytestmark = [pytest.mark.integration, pytest.mark.slow, pytest.mark.invariant]


STEPS: Final = int(os.environ.get("WORK_MODEL_STEPS", "300"))
STEPS_PER_EXAMPLE: Final = 50

WORKERS: Final = st.sampled_from(["a", "b", "c", "d"])
DRAFTS: Final = st.lists(
    st.tuples(
        st.sampled_from([(KIND, "general"), (OTHER_KIND, "extraction")]),
        st.integers(0, 2),  # priority
        st.sampled_from([None, None, None, "k1", "k2"]),
        st.lists(st.integers(0, 9), max_size=3),  # dependencies: earlier in the batch, or existing
    ),
    min_size=1,
    max_size=5,
)
PICK: Final = st.integers(0, 10_000)

_ROWS: Final = """
SELECT id, status, open_deps, attempt, failures, losses, epoch, lease_token, archived_at IS NOT NULL
FROM work_items
"""
_EMPTY: Final = "DELETE FROM work_items; DELETE FROM work_starts; DELETE FROM outbox_batches"


SHORT: Final = GRACE / 2
LONG: Final = GRACE * 2
"""Times past lease expiry: within the grace period, and beyond it."""


class WorkQueue(RuleBasedStateMachine):
    """A state machine that applies each operation to both the database and the model."""

    runner: asyncio.Runner
    pool: Pool
    queues: tuple[QueueHarness, QueueHarness]
    counts: Counter[str]

    def __init__(self) -> None:
        super().__init__()
        self.model = QueueModel()
        self.keys: dict[tuple[UUID, str], UUID] = {}
        self.run(self.pool.execute(_EMPTY))

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        # `Runner.run` would replace and restore the SIGINT handler, which takes longer than most statements.
        return self.runner.get_loop().run_until_complete(coroutine)

    def owning_queue(self, item_id: UUID) -> QueueHarness:
        (owner,) = [h for h in self.queues if h.workspace_id == self.model.items[item_id].workspace_id]
        return owner

    def picked(self, pick: int) -> IssuedClaim:
        return self.model.issued[-1 - pick % min(len(self.model.issued), 12)]

    @rule(owner=st.sampled_from([0, 0, 1]), drafts=DRAFTS)
    def enqueue(self, owner: int, drafts: list[tuple[Any, ...]]) -> None:
        queue = self.queues[owner]
        known = [i.id for i in self.model.items.values() if i.workspace_id == queue.workspace_id][-10:]
        items = [self.draft(index, draft, known) for index, draft in enumerate(drafts)]
        error_code, created = None, []
        try:
            created = self.run(queue.enqueue(*items))
        except Invalid as error:
            error_code = error.code
        keys = [entry.key for entry in items if entry.key]
        is_known = any((queue.workspace_id, key) in self.keys for key in keys)
        if error_code is not None:  # Items with the same key can draw different dependencies.
            assert error_code == "idempotency.body_mismatch"
            assert is_known or len(set(keys)) < len(keys)
            return
        for item, enqueued in zip(items, created, strict=True):
            if not enqueued.is_new:
                assert item.key is not None
                assert self.keys[queue.workspace_id, item.key] == enqueued.id
                continue
            assert (queue.workspace_id, item.key) not in self.keys
            after = [created[dep].id if isinstance(dep, int) else dep for dep in item.after]
            self.model.add(enqueued.id, queue.workspace_id, item, after)
            assert enqueued.status == self.model.items[enqueued.id].status
            if item.key:
                self.keys[queue.workspace_id, item.key] = enqueued.id

    def draft(self, index: int, draft: tuple[Any, ...], known: list[UUID]) -> NewItem:
        (kind, queue_name), priority, key, picks = draft
        choices: list[UUID | int] = [*range(index), *known]
        after = tuple(dict.fromkeys(choices[pick] for pick in picks if pick < len(choices)))
        return NewItem(kind, queue_name, priority, encode_json({}), key=key, after=after)

    @rule(owner=st.sampled_from([0, 1]), count=st.integers(2, 6))
    def enqueue_alike(self, owner: int, count: int) -> None:
        """Enqueue identical items, so that only workspace and age determine their order."""
        queue = self.queues[owner]
        item = NewItem(KIND, "general", 1, "{}")
        for entry in self.run(queue.enqueue(*[item] * count)):
            self.model.add(entry.id, queue.workspace_id, item, ())

    @rule(worker=WORKERS, capacity=st.integers(2, 6))
    def claim_more(self, worker: str, capacity: int) -> None:
        self.claim(worker, capacity, 0)

    @rule(worker=WORKERS)
    def die(self, worker: str) -> None:
        """Claim items, lose the worker, and recover its leases."""
        self.claim(worker, 2, 0)
        self.expire_leases(is_long=True)
        self.claim(worker, 0, 0)

    @precondition(lambda self: self.model.issued)
    @rule(pick=PICK)
    def fail_and_retry(self, pick: int) -> None:
        """Fail and manually retry an item. Later steps may still use its old claim."""
        issued = self.picked(pick)
        self.fail(pick, is_transient=False, max_attempts=1)
        if self.model.items[issued.ref.id].status == "failed":
            self.run(self.owning_queue(issued.ref.id).retry(issued.ref.id))
            assert self.model.retry(issued.ref.id)

    @rule(
        worker=WORKERS,
        capacity=st.integers(0, 4),
        reserved=st.integers(0, 2),
        served=st.sampled_from([(), (0,), (1,), (0, 1), (1, 0)]),
        served_queues=st.lists(
            st.tuples(st.integers(0, 1), st.sampled_from(["general", "extraction"])), unique=True
        ),
    )
    def claim(
        self,
        worker: str,
        capacity: int,
        reserved: int,
        served: tuple[int, ...] = (),
        served_queues: Sequence[tuple[int, str]] = (),
    ) -> None:
        recent = [self.queues[index].workspace_id for index in served]
        queues = [queue_key(self.queues[index].workspace_id, name) for index, name in served_queues]
        self.model.recover(self.model.items)
        claimed = self.run(self.queues[0].claim(capacity, worker, recent, queues, extraction=reserved))
        rows = self.run(self.pool.fetch("SELECT id, run_after FROM work_items WHERE run_after <= now()"))
        run_after = {row["id"]: row["run_after"] for row in rows}
        of_extraction = self.model.expected_claims(worker, reserved, "extraction", run_after, recent, queues)
        for entry in claimed[: len(of_extraction)]:
            self.model.claim(entry.ref, worker)
        of_all = self.model.expected_claims(worker, capacity, None, run_after, recent, queues)
        for entry in claimed[len(of_extraction) :]:
            self.model.claim(entry.ref, worker)
        assert [claim.ref.id for claim in claimed] == of_extraction + of_all
        for entry in claimed:
            item = self.model.items[entry.ref.id]
            assert (entry.attempt, entry.failures, entry.epoch) == (item.attempt, item.failures, item.epoch)

    @rule(is_long=st.booleans())
    def expire_leases(self, is_long: bool) -> None:
        by = LONG if is_long else SHORT
        self.run(self.queues[0].expire_leases(by))
        self.model.expire_leases(is_long=is_long)

    @precondition(lambda self: self.model.issued)
    @rule(pick=PICK)
    def renew(self, pick: int) -> None:
        issued = self.picked(pick)
        still = self.run(self.queues[0].renew(issued.ref))
        assert still == ({issued.ref.id} if self.model.renew(issued) else set())

    @precondition(lambda self: self.model.issued)
    @rule(picks=st.lists(PICK, min_size=1, max_size=3))
    def complete(self, picks: list[int]) -> None:
        chosen = list({self.picked(pick).ref: self.picked(pick) for pick in picks}.values())
        in_force_first = sorted(chosen, key=lambda entry: not self.model.may_complete(entry))
        expected = {entry.ref: self.model.complete(entry) for entry in in_force_first}
        results = self.run(self.queues[0].complete(*(entry.ref for entry in chosen)))
        assert [(entry.outcome, entry.rejection) for entry in results] == [
            expected[entry.ref] for entry in chosen
        ]

    @precondition(lambda self: self.model.issued)
    @rule(pick=PICK, is_transient=st.booleans(), max_attempts=st.integers(1, 3))
    def fail(self, pick: int, is_transient: bool, max_attempts: int) -> None:
        issued = self.picked(pick)
        expected = self.model.fail(issued, is_transient=is_transient, max_attempts=max_attempts)
        (result,) = self.run(
            self.queues[0].fail(issued.ref, transient=is_transient, max_attempts=max_attempts)
        )
        assert (result.outcome, result.rejection) == expected

    @precondition(lambda self: self.model.issued)
    @rule(pick=PICK)
    def release(self, pick: int) -> None:
        issued = self.picked(pick)
        released = self.run(self.queues[0].release(issued.ref))
        assert released == ({issued.ref.id} if self.model.release(issued) else set())

    @precondition(lambda self: self.model.items)
    @rule(pick=PICK)
    def cancel(self, pick: int) -> None:
        item_id = self.any_item(pick)
        cancelled = self.run(self.owning_queue(item_id).cancel(item_id))
        assert cancelled == ([item_id] if self.model.cancel(item_id) else [])

    @precondition(lambda self: any(each.is_stopping for each in self.model.items.values()))
    @rule(pick=PICK)
    def confirm_stop(self, pick: int) -> None:
        issued = self.picked(pick)
        self.run(self.queues[0].confirm_stop(issued.ref))
        self.model.confirm_stop(issued)

    @precondition(lambda self: self.model.items)
    @rule(pick=PICK)
    def retry(self, pick: int) -> None:
        item_id = self.any_item(pick)
        try:
            self.run(self.owning_queue(item_id).retry(item_id))
            is_retried = True
        except Conflict:
            is_retried = False
        assert is_retried == self.model.retry(item_id)

    @precondition(lambda self: self.model.with_status("failed"))
    @rule()
    def retry_one_that_failed(self) -> None:
        item = self.model.with_status("failed")[-1]
        self.run(self.owning_queue(item.id).retry(item.id))
        assert self.model.retry(item.id)

    @rule()
    def archive(self) -> None:
        assert self.run(self.queues[0].archive()) == self.model.archive(self.model.items)

    def any_item(self, pick: int) -> UUID:
        ids = list(self.model.items)
        return ids[-1 - pick % min(len(ids), 12)]

    @precondition(lambda self: self.model.items)
    @rule(pick=PICK, worker=WORKERS, first=PICK, second=PICK, roll_back=st.booleans())
    def race_for_one(self, pick: int, worker: str, first: int, second: int, roll_back: bool) -> None:
        operations = list(self.operations(self.any_item(pick), worker).values())
        self.race(
            operations[first % len(operations)], operations[second % len(operations)], roll_back=roll_back
        )

    @precondition(lambda self: self.model.issued)
    @rule(picks=st.tuples(PICK, PICK), verbs=st.tuples(PICK, PICK), worker=WORKERS)
    def race_for_two(self, picks: tuple[int, int], verbs: tuple[int, int], worker: str) -> None:
        """Race operations on two claimed items, which may share dependents."""
        operations = [list(self.operations(self.picked(pick).ref.id, worker).values()) for pick in picks]
        self.race(*(entry[verb % len(entry)] for entry, verb in zip(operations, verbs, strict=True)))

    def operations(self, item_id: UUID, worker: str) -> dict[str, QueueOperation[Any]]:
        claims = [entry for entry in self.model.issued if entry.ref.id == item_id]
        return item_operations(self.model.items[item_id], worker) | (
            claim_operations(claims[-1]) if claims else {}
        )

    def race(
        self, first: QueueOperation[Any], second: QueueOperation[Any], *, roll_back: bool = False
    ) -> None:
        """Assert that two overlapping operations are equivalent to one of their serial orders."""
        expected = self.run(overlap(self.pool, first, second, roll_back=roll_back))
        rows = self.rows()
        fitting = [model for model in matching_models(self.model, expected) if model.snapshot == rows]
        assert fitting
        self.model = fitting[0]
        self.counts["overlaps"] += 1

    def rows(self) -> dict[UUID, tuple[object, ...]]:
        return {row["id"]: tuple(row.values())[1:] for row in self.run(self.pool.fetch(_ROWS))}

    def violations(self, when: InvariantTiming) -> list[str]:
        invariants = [entry for entry in INVARIANTS if entry.name.startswith("I10.") and entry.when is when]
        assert invariants
        return [entry.name for entry in invariants if self.run(self.pool.fetch(entry.sql))]

    @invariant()
    def rows_match_model(self) -> None:
        assert self.rows() == self.model.snapshot
        assert self.violations(InvariantTiming.ALWAYS) == []
        self.counts["steps"] += bool(self.model.items)

    def teardown(self) -> None:
        """Assert that one worker can finish all remaining work."""
        queue = self.queues[0]
        self.run(queue.expire_leases())
        while claimed := self.run(queue.claim(100, "last")):
            self.run(queue.complete(*(claim.ref for claim in claimed)))
        assert self.violations(InvariantTiming.ALWAYS) + self.violations(InvariantTiming.AT_REST) == []


class Account(Payload):
    account: int


SHARED: Final = (
    Limit(name="vendor", concurrency=3),
    Limit(name="quota", rate="8/day"),
    Limit(name="account", concurrency=2, per_key=True),
)
LIMITED: Final[dict[str, WorkKind[Payload]]] = {
    KIND: WorkKind(name=KIND, payload=Account, per="account", ordered=True, limits=SHARED),
    OTHER_KIND: WorkKind(name=OTHER_KIND, payload=Account, per="account", rate="3/hour", limits=SHARED),
}
LOADED: Final = {"a": [KIND, OTHER_KIND], "b": [KIND, OTHER_KIND], "c": [KIND], "d": [OTHER_KIND]}
"""The kinds of each worker. Those that have only one must still count the other's items."""


class LimitedWorkQueue(WorkQueue):
    """The same operations on an ordered kind and a rate-limited one, which share three limits."""

    def draft(self, index: int, draft: tuple[Any, ...], known: list[UUID]) -> NewItem:
        return replace(super().draft(index, draft, known), limit_key=str(index % 2))

    @rule(owner=st.sampled_from([0, 1]), count=st.integers(2, 6))
    def enqueue_alike(self, owner: int, count: int) -> None:
        """Enqueue items for two keys, the later ones with a higher priority."""
        queue = self.queues[owner]
        items = [NewItem(KIND, "general", n, "{}", limit_key=str(n % 2)) for n in range(count)]
        for item, entry in zip(items, self.run(queue.enqueue(*items)), strict=True):
            self.model.add(entry.id, queue.workspace_id, item, ())

    @rule()
    def end_rate_periods(self) -> None:
        self.run(self.pool.execute("UPDATE work_starts SET expires_at = now()"))
        self.model.expired_starts = len(self.model.issued)

    @rule(worker=WORKERS, capacity=st.integers(0, 4), reserved=st.integers(0, 2))
    def claim(self, worker: str, capacity: int, reserved: int, served: tuple[int, ...] = ()) -> None:
        """Claim only items that the limits allow, and at least one if there is any."""
        operation = self.claim_operation(worker, {"extraction": reserved, "general": capacity})

        async def commit() -> list[ClaimedItem]:
            async with self.pool.acquire() as conn, conn.transaction():
                return await operation.run(conn)

        claimed = self.run(commit())
        assert operation.agrees(self.model, claimed, set(self.model.items))
        if capacity and not claimed:
            waiting = [each for each in self.model.items.values() if each.item.kind in LOADED[worker]]
            assert not any(self.model.may_start(each, LIMITED) and not each.is_suspect for each in waiting)

    def claim_operation(self, worker: str, capacity: dict[str, int]) -> QueueOperation[list[ClaimedItem]]:
        async def run(conn: Connection) -> list[ClaimedItem]:
            leases = {name: LEASES[name] for name in LOADED[worker]}
            rules = build_rules([LIMITED[name] for name in leases])
            with mock.patch.object(lines, "MIN_SET_ASIDE", 1):
                found = await claim(conn, WorkClaimRequest(worker, capacity, leases, limits=rules))
                await lines.set_aside(conn, found.obstructed, rules)
            return found.items

        def agrees(model: QueueModel, claimed: list[ClaimedItem], free: set[UUID]) -> bool:
            model.recover(free)
            for entry in claimed:
                if entry.id not in model.items or not model.may_start(model.items[entry.id], LIMITED):
                    return False
                model.claim(entry.ref, worker)
            return True

        return QueueOperation(run, agrees)

    def operations(self, item_id: UUID, worker: str) -> dict[str, QueueOperation[Any]]:
        return super().operations(item_id, worker) | {"claim": self.claim_operation(worker, {"general": 9})}


@pytest.fixture(params=[WorkQueue, LimitedWorkQueue])
def machine(database: Database, request: pytest.FixtureRequest) -> Iterator[type[WorkQueue]]:
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        pool = runner.run(open_pool(database.system, size=2, name="model", planner=PLANNER_SETTINGS))
        created = runner.run(pool.fetch("INSERT INTO workspaces (name) VALUES ('one'), ('two') RETURNING id"))
        queues = tuple(QueueHarness(pool, row["id"]) for row in created)
        yield type(
            "OnServer",
            (request.param,),
            {"runner": runner, "pool": pool, "queues": queues, "counts": Counter()},
        )
        runner.run(pool.close())


def test_queue_matches_the_reference_model(machine: type[WorkQueue]) -> None:
    enough = settings(
        max_examples=2 * STEPS // STEPS_PER_EXAMPLE,
        stateful_step_count=STEPS_PER_EXAMPLE,
        suppress_health_check=list(HealthCheck),
    )

    while machine.counts["steps"] < STEPS:
        run_state_machine_as_test(machine, settings=enough)

    print(dict(machine.counts))  # noqa: T201  # for the long run


@pytest.mark.parametrize("machine", [WorkQueue], indirect=True)
@pytest.mark.parametrize("state", ["running", "expired", "recovered", "failed", "archived"])
def test_every_pair_of_concurrent_operations_is_serializable(machine: type[WorkQueue], state: str) -> None:
    def arrange() -> tuple[WorkQueue, dict[str, QueueOperation[Any]]]:
        queue = machine()
        queue.enqueue(0, [((KIND, "general"), 0, None, []), ((KIND, "general"), 0, None, [0])])
        queue.claim("a", 1, 0)
        if state in {"expired", "recovered"}:
            queue.expire_leases(is_long=True)
        if state == "recovered":
            queue.claim("a", 0, 0)
        if state in {"failed", "archived"}:
            queue.fail(0, is_transient=False, max_attempts=1)
        if state == "archived":
            queue.archive()
        return queue, queue.operations(queue.picked(0).ref.id, "b")

    for first, second in product(arrange()[1], repeat=2):
        print(first, "|", second)  # noqa: T201  # the last line of a failure names the pair
        queue, operations = arrange()
        queue.race(operations[first], operations[second])
        queue.rows_match_model()
