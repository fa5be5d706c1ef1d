"""The signals that a test sends to a child through its parent. See `runlane_sdk._engine.child_signals`."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import Any

from runlane_sdk._engine import child_signals as rules
from runlane_sdk._engine.refusals import build_conflict
from runlane_sdk._values.untyped import as_plain_json
from runlane_sdk.errors import ApiError
from runlane_sdk.testing._chains import SentValue, is_same_json
from runlane_sdk.testing._runs import InlineRun, InlineStep
from runlane_sdk.testing._store import RunStore
from runlane_sdk.testing._waits import read_signal, require_key, send_value


def send_to_child(store: RunStore, parent: InlineRun, step_id: str, body: Mapping[str, Any]) -> bool:
    """Give the signal in a request to the child that it names, or keep it. Return False for a repetition."""
    step = parent.get_step(body["child"])
    definition = store.get_definition(rules.require_single_child(step.id, step.options))
    signal = read_signal(step_id, rules.require_receiver(definition, step_id), body)
    sent = replace(signal, step_id=rules.name_signal(step.id, step_id))
    loop = parent.links.chain
    if loop or definition.repeat:
        require_key(sent)
    if sent.key and parent.queue.has_message(sent):
        return False
    has_next_child = parent.is_open and bool(loop)
    if child := _find_child(step):
        if _has_received(store, parent, child, signal):
            return False
        try:
            is_new = _forward(store, parent, child, signal)
        except ApiError as error:
            if not (has_next_child and error.code in ("step.closed", "step.received")):
                raise
        else:
            parent.queue.record(sent)
            return is_new
    kept = [each for each in parent.queue.unread if each.step_id == sent.step_id]
    if kept and not (loop or definition.repeat):
        if is_same_json(kept[0].value, sent.value):
            return False
        raise build_conflict(rules.describe_second_value(step_id), "step.received")
    if not (has_next_child or (parent.is_open and step.is_open)):
        raise build_conflict(rules.describe_no_child(step.id), "step.closed")
    parent.queue.add_value(sent)
    return True


def deliver(store: RunStore, parent: InlineRun, step: InlineStep) -> None:
    """Give a step's child what its parent has kept for it. What the child refuses stays unread."""
    prefix = rules.name_signal(step.id, "")
    for sent in [each for each in parent.queue.unread if each.step_id.startswith(prefix)]:
        signal = replace(sent, step_id=sent.step_id.removeprefix(prefix))
        if child := _find_child(step):
            with suppress(ApiError):
                if not _has_received(store, parent, child, signal):
                    _forward(store, parent, child, signal)
                parent.queue.remove([sent])


def _find_child(step: InlineStep) -> InlineRun | None:
    return next((job.child.latest for job in step.jobs if job.child), None)


def _has_received(store: RunStore, parent: InlineRun, child: InlineRun, signal: SentValue) -> bool:
    earlier = [
        run
        for run in store.runs.values()
        if child.key and run.key == child.key and run.links.parent and parent.links.chain
        if run.links.parent.links.chain is parent.links.chain
    ]
    return bool(signal.key) and any(run.queue.has_message(signal) for run in (child, *earlier))


def _forward(store: RunStore, parent: InlineRun, child: InlineRun, signal: SentValue) -> bool:
    body = {"value": as_plain_json(signal.value), "snapshot": signal.snapshot, "key": signal.key}
    is_new = send_value(store, child, child.get_step(signal.step_id), body)
    if parent.links.chain and not is_new:  # Another message has brought an equal value.
        raise build_conflict(rules.describe_second_value(signal.step_id), "step.received")
    return is_new
