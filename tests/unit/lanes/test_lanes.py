"""The set of lanes, the independence of their sinks, and lazy decoding."""

import ast
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from lanes.consumer.entries import classify_entry
from lanes.consumer.sink import Sink
from lanes.runner import SINKS
from runlane.bridge.bus.stream import StreamEntry
from runlane.bridge.events import LEAVES, SUBSCRIPTIONS, Lane, is_subscribed

SPECIFIED_LANES = {"audit", "projection", "notifications", "integrations", "projects"}
MODULES = {type(sink).__module__ for sink in SINKS}


def test_each_specified_lane_has_exactly_one_sink() -> None:
    assert [sink.lane for sink in SINKS] == [*dict.fromkeys(sink.lane for sink in SINKS)]
    assert {sink.lane for sink in SINKS} == set(Lane) == SUBSCRIPTIONS.keys() == SPECIFIED_LANES


@pytest.mark.parametrize("sink", SINKS, ids=lambda sink: sink.lane)
def test_sink_accepts_some_subscribed_event(sink: Sink) -> None:
    accepted = {name for name in LEAVES if sink.accepts(name)}

    assert {name for name in accepted if is_subscribed(sink.lane, name)}


@pytest.mark.parametrize("sink", SINKS, ids=lambda sink: sink.lane)
def test_sinks_do_not_import_each_other(sink: Sink) -> None:
    module = type(sink).__module__
    source = Path(str(sys.modules[module].__file__)).read_text()
    imported = {
        node.module
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ImportFrom) and node.module
    }

    assert imported & (MODULES - {module}) == set()


def test_data_of_skipped_events_is_not_decoded() -> None:
    workspace = str(uuid4()).encode()
    fields = {b"type": b"job.created", b"sequence": b"7", b"workspaceid": workspace, b"data": b"{no JSON"}

    skipped = classify_entry(StreamEntry("1-0", fields), lambda _name: False)
    accepted = classify_entry(StreamEntry("1-0", fields), lambda _name: True)

    assert (skipped.sequence, skipped.event, skipped.error) == (7, None, None)
    assert accepted.error
