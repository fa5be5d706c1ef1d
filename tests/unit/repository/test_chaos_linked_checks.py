"""The chaos check of parents and chains notices each kind of fault."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import pytest

from runlane.registry.definitions.model import parse_definition
from tests.chaos.linked_checks import LinkedRun, check_families, count_families
from tests.chaos.linked_runs import CHILD, PARENT, Family
from tests.chaos.payments import Entry, PaymentServer


@dataclass
class History:
    """A parent `p0` with the children `p1` to `p3`, and a chain of `c1` to `c3`, which went as planned."""

    parent: Family = field(default_factory=lambda: Family("p", False, "none", {"p2", "p3"}))
    chain: Family = field(
        default_factory=lambda: Family("c", True, "deploy", {"c1", "c2", "c3"}, [*"1234"], ["4"], 2)
    )
    payments: PaymentServer = field(default_factory=PaymentServer)
    runs: dict[str, LinkedRun] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.runs["p0"] = LinkedRun("p0", "p", 0, "completed")
        for part in (1, 2, 3):
            child = LinkedRun(f"p{part}", "p", part, "completed" if part > 1 else "failed", "p0")
            run = LinkedRun(f"c{part}", "c", part, "completed", f"c{part - 1}", str(part), 3)
            self.runs |= {child.id: child, run.id: run}
            self.charge(child.id)
            self.ship(run.id)
        self.change("c1", origin=None, version=1)
        self.refund("p1")
        self.ship("p2")
        self.ship("p3")

    def change(self, run_id: str, **changes: Any) -> None:
        changed = replace(self.runs[run_id], **changes)
        self.runs[changed.id] = changed

    def charge(self, run_id: str, key: str = "") -> None:
        self.payments.charges[key or run_id] = Entry(key or run_id, run_id[0], run_id[1], run_id, "item")

    def refund(self, run_id: str, sender: str = "item") -> None:
        self.payments.refunds.add(Entry(run_id, run_id[0], run_id[1], run_id, sender))

    def ship(self, run_id: str, key: str = "") -> None:
        self.payments.shipments[key or run_id] = Entry(key or run_id, run_id[0], run_id[1], run_id, "item")

    def check(self) -> list[str]:
        runs = sorted(self.runs.values(), key=lambda run: run.part)
        return check_families(runs, [self.parent, self.chain], self.payments)


def test_definitions_are_valid() -> None:
    for document in (CHILD, PARENT, History().chain.build_chain("integer")):
        parse_definition(document)


def test_families_that_went_as_planned_pass() -> None:
    history = History()

    assert history.check() == []
    totals = count_families([*history.runs.values()], [history.parent, history.chain])
    links = {"parents": 1, "children": 3, "chains": 1, "successors": 2}
    assert totals == links | {"values": 4, "received": 3, "unread": 1}


@pytest.mark.parametrize("has_next_run", [True, False])
def test_cancellation_may_stop_the_run_that_it_races_or_the_next(*, has_next_run: bool) -> None:
    history = History()
    history.chain.interruption = "cancel"
    assert history.check()

    del history.payments.shipments["c3"]
    history.chain.unread = ["3", "4"]
    history.change("c3", status="cancelled", received=None)
    if not has_next_run:
        del history.runs["c3"]
        history.change("c2", status="cancelled")

    assert history.check() == []


@pytest.mark.parametrize(
    ("fault", "words"),
    [
        (lambda h: h.runs.pop("p3"), "p: its parts have ended as"),
        (lambda h: h.runs.pop("c3"), "c: its parts have ended as"),
        (lambda h: h.change("p3", id="twin"), "p: its parts have ended as"),
        (lambda h: h.change("c3", id="twin"), "c: its parts have ended as"),
        (lambda h: h.change("p2", status="running"), "p: its parts have ended as"),
        (lambda h: h.change("p2", origin="other"), "belongs to other"),
        (lambda h: h.change("c3", origin="c1"), "follows c1 instead of c2"),
        (lambda h: h.change("c2", version=2), "has not waited for a version"),
        (lambda h: h.chain.approved.remove("c2"), "c2 has shipped without its approval"),
        (lambda h: h.ship("p1"), "p1 has shipped without its approval"),
        (lambda h: h.ship("c2", "new key"), "has shipped 2 times"),
        (lambda h: h.payments.shipments.pop("p2"), "has shipped 0 times"),
        (lambda h: h.charge("p2", "new key"), "have [0, 0] refunds"),
        (lambda h: h.charge("p9"), "unknown run p9"),
        (lambda h: h.payments.refunds.clear(), "failed child p1 have [0] refunds"),
        (lambda h: h.refund("p1", "another item"), "have [2] refunds"),
        (lambda h: h.refund("p2"), "completed child p2 have [1] refunds"),
        (lambda h: h.refund("p9"), "nothing was charged"),
        (lambda h: h.chain.unread.clear(), "of the values"),
        (lambda h: h.chain.unread.insert(0, "3"), "of the values"),
        (lambda h: h.change("c3", received="2"), "of the values"),
        (lambda h: h.change("c3", received="4"), "has shipped 3, which it has not received"),
    ],
)
def test_fault_is_noticed(fault: Callable[[History], object], words: str) -> None:
    history = History()

    fault(history)

    assert words in "\n".join(history.check())
