"""The ways in which a test starts runs: by a request, by a signal, as a follow-up and in a backfill."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import date, datetime
from functools import partial
from pathlib import Path
from typing import Any

from runlane_sdk._engine.child_keys import Compensation
from runlane_sdk._engine.cron import find_next_time, list_backfill_times, parse_cron, parse_time_zone
from runlane_sdk._engine.definitions.children import (
    check_children,
    list_called,
    list_unplanned,
    require_plans,
)
from runlane_sdk._engine.definitions.environment import Environment
from runlane_sdk._engine.definitions.model import Definition, check_options_size
from runlane_sdk._engine.definitions.parser import parse_definition
from runlane_sdk._engine.input_types import InputValidation
from runlane_sdk._engine.key_waits import REPLACED, IfRunning, KeyClaim, check_start, list_replaced
from runlane_sdk._engine.linked_runs import SIGNAL_NEEDS_KEY, describe_ended_key
from runlane_sdk._engine.refusals import build_conflict, build_invalid
from runlane_sdk._values.round_trip import store as as_stored
from runlane_sdk._values.untyped import wrap
from runlane_sdk.errors import ApiError, InvalidInput
from runlane_sdk.testing._chains import InlineChain, SentValue
from runlane_sdk.testing._child_keys import find_compensation
from runlane_sdk.testing._runs import InlineRun, Program, RunLinks, Stop
from runlane_sdk.testing._stops import stop_run
from runlane_sdk.testing._store import KeyTaken, RunStore
from runlane_sdk.testing._waits import send_value
from runlane_sdk.workflows import DECLARED


def read_definition(source: Path | str | Mapping[str, Any]) -> Definition:
    """Validate a definition, or the one in a YAML file. Raises `InvalidInput` (`definition.invalid`)."""
    if isinstance(source, Mapping):
        document: object = dict(source)
    else:
        from runlane_sdk._values.strict_yaml import load_yaml

        document = load_yaml(Path(source).read_text())
    return parse_definition(json.loads(json.dumps(document)), Environment())


def _override_options(definition: Definition, config: Mapping[str, Mapping[str, object]]) -> Definition:
    """Apply a request's `config`. Its `*` concerns only scan tools, which do not run in a test."""
    document = definition.as_json()
    for step_id in config.keys() - {"*"}:
        if step_id not in document["jobs"]:
            detail = f"`config` has the unknown step {step_id!r}. Use one of: {', '.join(document['jobs'])}."
            raise InvalidInput(detail, code="definition.invalid", fields={f"config.{step_id}": detail})
        document["jobs"][step_id].setdefault("config", {}).update(config[step_id])
    return read_definition(document) if config else definition


def _check_children(store: RunStore, definition: Definition) -> None:
    known: dict[str, Definition] = {}
    wanted = list_called(definition)
    while wanted:
        name = wanted.pop()
        known[name] = store.get_definition(name)
        wanted |= list_called(known[name]) - known.keys()
    check_children(definition, known)
    for each in (definition, *known.values()):
        require_plans(list_unplanned(each, known))
        workflow = None if each.name in store.definitions else DECLARED.get(each.name)
        for refusal in workflow.list_refusals() if workflow else ():
            raise InvalidInput(refusal, code="definition.invalid")


def _resolve(store: RunStore, body: Mapping[str, Any]) -> tuple[Definition, dict[str, object], str | None]:
    """Return the definition, the input and the key of the run that the body of a request asks for."""
    source = body["definition"]
    try:
        definition = store.get_definition(source) if isinstance(source, str) else read_definition(source)
        definition = _override_options(definition, body.get("config", {}))
        check_options_size(definition.steps)
        _check_children(store, definition)
        values, key = definition.prepare_start(body.get("input", {}), body.get("key"))
    except InvalidInput as error:
        raise ApiError(error.detail, status=422, code=error.code, fields=error.fields) from None
    if "timeout_s" in body:
        definition = replace(definition, timeout=f"{body['timeout_s']}s")
    return definition, values, key


def _is_compensated(store: RunStore, definition: Definition, key: str) -> bool:
    """Return whether a parent has taken back the key's latest run, or raise `KeyTaken` while it does so."""
    latest = store.find_by_key(definition.name, key)
    if not (latest and latest.status == "completed"):
        return False
    compensation, compensating = find_compensation(store, latest)
    if compensating:
        raise KeyTaken(compensating, key)
    return compensation is Compensation.DONE


def start_run(
    store: RunStore,
    body: Mapping[str, Any],
    *,
    reuse: bool | None = None,
    if_running: IfRunning | None = None,
) -> InlineRun:
    """Answer `POST /v1/runs`."""
    definition, values, key = _resolve(store, body)
    if if_running:
        check_start(definition, key, if_running, reuse=reuse)
    if reuse is None:
        reuse = definition.reuse
    may_reuse = key and reuse and not _is_compensated(store, definition, key)
    if key and may_reuse and (same := store.find_reused(definition, values, key)):
        return same
    validation = InputValidation(
        by="caller" if body.get("is_input_validated") else None, snapshot=body.get("input_snapshot")
    )
    program = Program(definition, values)
    given_time = body.get("scheduled_at")
    scheduled_at = datetime.fromisoformat(given_time) if given_time else None
    if scheduled_at and definition.name in DECLARED and (spec := DECLARED[definition.name].spec).cron:
        scheduled_at = scheduled_at.astimezone(parse_time_zone(spec.time_zone))
    if key and if_running == "replace":
        claims = [
            KeyClaim(
                run.id, run.name, bool(run.links.parent), bool(run.program.definition.reuse), run.key_wait
            )
            for run in store.list_claims(key)
        ]
        for run_id in list_replaced(definition.name, key, claims):
            stop_run(store, store.get_run(run_id), Stop(reason=REPLACED))
    links = RunLinks(program.input, scheduled_at=scheduled_at)
    return store.start_run(program, key, links, validation, if_running)


def send_or_start(store: RunStore, start: Mapping[str, Any], signal: Mapping[str, Any]) -> dict[str, Any]:
    """Answer `POST /v1/runs/signal-with-start`."""
    definition, _, key = _resolve(store, start)
    if not key:
        raise build_invalid(SIGNAL_NEEDS_KEY, "run.key", "key")
    step_id = signal["step_id"]
    if earlier := store.messages.get((key, step_id, signal["key"])):
        SentValue(step_id, signal["key"], as_stored(wrap(signal["value"])), None).require_same(earlier[0])
        return {"run_id": earlier[1].id, "is_started": False, "changed": False}
    failed = store.find_failed_loop(key)
    if holder := store.find_holder(key) or (failed if failed and failed.name == definition.name else None):
        if holder.name != definition.name:
            raise KeyTaken(holder, key)
        is_new = send_value(
            store,
            holder,
            holder.get_step(step_id),
            signal,
            None if definition.reuse else start,
            is_for_key=True,
        )
        return {"run_id": holder.id, "is_started": False, "changed": is_new}
    if definition.reuse and (ended := store.find_by_key(definition.name, key)):
        raise build_conflict(describe_ended_key(ended.id, key), "step.closed")
    run = start_run(store, start)
    try:
        send_value(store, run, run.get_step(step_id), signal)
    except ApiError:
        store.forget(run)
        raise
    return {"run_id": run.id, "is_started": True, "changed": True}


def restart_chain(store: RunStore, chain: InlineChain) -> None:
    """Start a new chain for the values that a completed one has not read, and that were sent with a start."""
    moved = chain.remove([each for each in chain.unread if each.start_request])
    if not (moved and (start := moved[0].start_request)):
        return
    moved[0].start_request = None  # Each value starts only one chain.
    run = start_run(store, start)
    for sent in moved:
        if run.links.chain and run.key:
            run.links.chain.add_value(sent)
            store.messages[run.key, sent.step_id, sent.key] = (sent, run)


@dataclass
class WaitingStarts:
    """The runs that wait for the end of others: follow-ups whose key is taken, and the times of backfills."""

    store: RunStore
    follow_ups: list[Mapping[str, Any]] = field(default_factory=list)
    backfills: list[tuple[str, datetime]] = field(default_factory=list)

    def add_backfill(self, name: str, start: str, end: str) -> dict[str, Any]:
        """Answer `POST /v1/schedules/{name}/backfill`."""
        spec = DECLARED[name].spec
        zone = parse_time_zone(spec.time_zone)
        find_next = partial(find_next_time, parse_cron(spec.cron or ""), zone)
        try:
            times = list_backfill_times(
                find_next, zone, _parse_bound(start), _parse_bound(end), self.store.world.now
            )
        except ValueError as error:
            raise build_invalid(str(error), "schedule.range", "start") from None
        taken = {(run.name, run.links.scheduled_at) for run in self.store.runs.values()} | {*self.backfills}
        queued = [each for each in times if (name, each) not in taken]
        self.backfills = sorted([*self.backfills, *((name, each) for each in queued)])
        existing = [each for each in times if each not in queued]
        return {
            "queued": [each.isoformat() for each in queued],
            "existing": [each.isoformat() for each in existing],
        }

    def start_due(self) -> None:
        for body in list(self.follow_ups):
            self._try_start(body, self.follow_ups, body)
        for name, due_at in list(self.backfills):
            if not any(run.name == name and run.links.scheduled_at for run in self.store.open_runs):
                self._try_start(
                    {"definition": name, "scheduled_at": due_at.isoformat()}, self.backfills, (name, due_at)
                )

    def _try_start(self, body: Mapping[str, Any], line: list[Any], entry: object) -> None:
        """Start a run, and remove its `entry`, unless its key is taken. Any other refusal fails the test."""
        place = line.index(entry)
        del line[place]
        try:
            start_run(self.store, body)
        except KeyTaken:
            line.insert(place, entry)


def _parse_bound(text: str) -> date:
    return datetime.fromisoformat(text) if "T" in text else date.fromisoformat(text)
