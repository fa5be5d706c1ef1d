"""The grammar and the matching of event filters."""

from uuid import uuid4

import pytest

from runlane.bridge.events import LEAVES, Envelope
from runlane.bridge.events.filters import EventFacts, check_filter, list_types, matches
from runlane.core.errors import Invalid
from runlane_sdk import EventFilter, Scope


def make_facts(event_type: str, **data: object) -> EventFacts:
    return EventFacts.of(Envelope(uuid4(), event_type, uuid4(), "", data))


@pytest.mark.parametrize("pattern", ["job.*", "workflow.run.*", "worker.*", "asset.port.opened"])
@pytest.mark.parametrize("minimum", [None, "info", "low"])
def test_validator_and_matcher_select_the_same_types(pattern: str, minimum: str | None) -> None:
    wanted = EventFilter.model_validate({"types": [pattern], "min_severity": minimum})

    assert list_types(wanted) == [name for name in LEAVES if matches(wanted, make_facts(name))] != []


def test_event_without_a_severity_meets_no_minimum() -> None:
    assert matches(EventFilter(), make_facts("job.completed"))
    assert not matches(EventFilter(min_severity="info"), make_facts("job.completed"))


def test_emitted_events_are_selected_by_name() -> None:
    wanted = EventFilter(types=("emitted:invoice.paid",))

    assert matches(wanted, make_facts("application.emitted", name="invoice.paid"))
    assert not matches(wanted, make_facts("application.emitted", name="invoice.sent"))
    assert not matches(wanted, make_facts("project.created", name="invoice.paid"))


def test_every_entry_that_cannot_match_is_reported() -> None:
    types = ("job.*", "*", "job*", "JOB.FAILED", "worker.*", "project.created", "emitted:*", "work.*")

    with pytest.raises(Invalid) as refused:
        check_filter(EventFilter(types=types, scope=Scope(tags=["shop"])))

    assert list(refused.value.fields) == [f"types.{number}" for number in range(1, len(types))]
