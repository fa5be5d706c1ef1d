"""The chaos run's audit expectations, container log and fault plan."""

from collections.abc import Mapping

import pytest

from runlane.core import names
from tests.chaos.audit_checks import ChangeSignal, Exchange, Request
from tests.chaos.containers import ContainerLog, JobContainer
from tests.chaos.plan import CONTAINER, WATCHDOG, WEIGHTS, WITH_CONTAINERS, plan


@pytest.mark.parametrize(
    ("change_signal", "status", "result", "events"),
    [
        (ChangeSignal.ALWAYS, 200, {}, (1,)),
        (ChangeSignal.ALWAYS, 409, {"code": "run.closed"}, (0,)),
        (ChangeSignal.ALWAYS, 503, {}, (0, 1)),  # It may have committed before the response was lost.
        (ChangeSignal.ALWAYS, None, {}, (0, 1)),
        (ChangeSignal.CHANGED, 200, {"changed": True}, (1,)),
        (ChangeSignal.CHANGED, 200, {"changed": 0}, (0,)),
        (ChangeSignal.CHANGED, 200, {"is_changed": False}, (0,)),
        (ChangeSignal.REASON, 200, {"reason": "mine"}, (1,)),
        (ChangeSignal.REASON, 200, {"reason": "somebody else's"}, (0,)),
        (ChangeSignal.NONE, 200, {}, (0, 1)),
    ],
)
def test_response_determines_the_expected_event_count(
    change_signal: ChangeSignal, status: int | None, result: Mapping[str, object], events: tuple[int, ...]
) -> None:
    assert (
        Exchange(
            Request("/v1/x", change_signal=change_signal), "mine", status, dict(result)
        ).allowed_event_counts
        == events
    )


def event(action: str, container_id: str, **labels: str) -> dict[str, object]:
    return {"Action": action, "Actor": {"ID": container_id, "Attributes": labels}}


def test_container_log_tracks_created_and_removed_containers() -> None:
    ours = {names.CONTAINER_HOME: "home", names.CONTAINER_JOB: "job", names.CONTAINER_ATTEMPT: "2"}
    history = ContainerLog()

    history.listen(iter([event("create", "a", **ours), event("create", "b"), event("destroy", "a")]))

    assert history.for_workers(["home"]) == [JobContainer("a", "home", "job", 2)]
    assert history.for_workers(["other"]) == []
    assert history.removed == {"a"}


def test_container_faults_require_an_engine() -> None:
    without = {injection.process for injection in plan(7, 500, weights=WEIGHTS)}
    with_engine = {injection.process for injection in plan(7, 500, weights=WITH_CONTAINERS)}

    assert with_engine - without == {WATCHDOG, CONTAINER}


def test_watchdog_receives_only_sigkill() -> None:
    signals = {injection.signal.name for injection in plan(7, 500, weights={WATCHDOG: 1})}

    assert signals == {"SIGKILL"}
