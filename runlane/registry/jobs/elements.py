# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The subjects of a fan-out over the elements of a field of the input, or of a step's result.

If that step is a fan-out too, each of its jobs gives one element: its return value. A job without a result
gives a job that is skipped, so that the results of both steps line up.

An element's job has its position as its subject's id, and is therefore listed in the same order. Its
idempotency key goes by its value instead, because a rerun may get the list in another order.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final
from uuid import UUID

import orjson

from runlane.core.offload import run_in_thread
from runlane.core.redaction.scrub import scrub
from runlane.db.connection import Connection, Record, encode_json
from runlane.registry.lifecycle.guards import is_rerun, lacks_jobs_sql
from runlane.registry.lifecycle.new_jobs import Subject
from runlane.registry.lifecycle.states import JobStatus, StepStatus
from runlane.work import large_values
from runlane.work.large_values import Holder
from runlane.work.model import keep_floats
from runlane_sdk._engine.arguments import get_input_key
from runlane_sdk._engine.job_specs import (
    FIRST_SUBJECT,
    NO_ELEMENT,
    NO_LIST,
    VALIDATED_BY,
    derive_key,
    identify_elements,
)
from runlane_sdk._values.large_values import Splitter, describe_references, is_reference
from runlane_sdk._values.round_trip import in_stored_order
from runlane_sdk._values.snapshots import describe_elements, find_field_snapshot
from runlane_sdk._values.text import shorten, shorten_middle
from runlane_sdk._values.untyped import TYPE_KEY, as_plain_json, list_members, unwrap, wrap

MAX_SOURCE_JOBS: Final = 200
"""The jobs of an earlier fan-out that one chunk reads. Each can have 256 KiB of its result in its row."""

_SOURCE: Final = f"""
SELECT h.id AS run_id, s.status, s.for_each IS NOT NULL AS is_fan_out,
  {lacks_jobs_sql("h.id", "s.step_id")} AS is_pruned
FROM run_steps s JOIN job_histories h ON h.id = coalesce(s.copied_from, s.run_id)
WHERE s.workspace_id = $1 AND s.run_id = $2 AND s.step_id = $3
"""

_INPUT_FIELD: Final = """
SELECT coalesce(validation -> 'values', input) -> $3::text, validation ->> 'snapshot', validation ->> 'by'
FROM job_histories
WHERE workspace_id = $1 AND id = $2
"""

LACKS_RESULT: Final = "lacks_result"
"""The mark in the `spec` of a job whose child has completed, but has skipped its `result` step."""

_JOBS: Final = f"""
SELECT subject_id, CASE WHEN spec ? '{LACKS_RESULT}' THEN '{JobStatus.SKIPPED}' ELSE status END AS status,
  result, snapshot, spec -> 'position' AS position,
  coalesce(spec ->> 'identity', subject_id::text) AS identity
FROM jobs j
WHERE workspace_id = $1 AND run_id = $2 AND step_id = $3 AND subject_id > $4 AND NOT {is_rerun("j")}
ORDER BY subject_id LIMIT $5
"""

# The stored identity of a wrapped element need not be the digest of its JSON values. A rerun keeps that
# identity, from which its idempotency keys derive, even if it gets the list anew.
_WRAPPED_ELEMENTS: Final = f"""
SELECT j.spec -> 'element', j.spec ->> 'identity' FROM job_histories h, jobs j
WHERE h.workspace_id = $1 AND h.id = $2 AND j.run_id = ANY (h.earlier_runs) AND j.step_id = $3
  AND j.spec ? 'identity' AND strpos(j.spec ->> 'element', '"{TYPE_KEY}"') > 0
"""

MAX_NAME_CHARS: Final = 80
_MAX_LOADED_CHARS: Final = 2_000

_NO_RECORDS: Final = dict.fromkeys(("target_id", "asset_id", "service_id", "network_id"))


@dataclass(frozen=True, slots=True)
class _List:
    """The elements of a fan-out, their stored snapshot, and what each job's spec gets besides."""

    elements: list[Any]
    snapshot: str | None
    extra: Mapping[str, object] = field(default_factory=dict)


async def fetch_elements(conn: Connection, step: Record, limit: int) -> tuple[list[Subject], bool]:
    """Return the subjects after the step's `admit_cursor`, and whether they are the last.

    A subject's `spec` has an `element`, or else the `reason` and `error` with which its job must end.
    """
    name, after = step["for_each"], step["admit_cursor"] or UUID(int=0)
    if key := get_input_key(name):
        ((given, snapshot, by),) = await conn.fetch(_INPUT_FIELD, step["workspace_id"], step["run_id"], key)
        extra = {}
        if is_reference(given):  # Each element gets its snapshot, so that its job need not load the list.
            extra = {VALIDATED_BY: by}
            snapshot = find_field_snapshot(snapshot, key)
        given = await large_values.load(conn, step["workspace_id"], given)
        if isinstance(given, list):
            elements = list_members(wrap(given)) or []
            return await _fetch_chunk(conn, step, _List(elements, snapshot if extra else None, extra), limit)
        error = f"`for_each` needs a list, but the input {key!r} is none. Start a run with a list."
        return [build_subject(FIRST_SUBJECT, reason=NO_LIST, error=error)], True
    (source,) = await conn.fetch(_SOURCE, step["workspace_id"], step["run_id"], name)
    if source["is_pruned"]:
        error = f"The results of step {name!r} are past their retention period. Rerun the whole run."
        return [build_subject(FIRST_SUBJECT, reason=NO_LIST, error=error)], True
    start = after if source["is_fan_out"] else UUID(int=0)
    jobs = await conn.fetch(_JOBS, step["workspace_id"], source["run_id"], name, start, MAX_SOURCE_JOBS)
    missing = {"reason": NO_ELEMENT, "error": f"Step {name!r} has no result for this job."}
    if source["is_fan_out"] and (jobs or after.int or source["status"] == StepStatus.COMPLETED):
        subjects = [
            build_subject(
                job["subject_id"],
                position=job["position"],
                identity=job["identity"],
                **(_describe_result(job) if job["status"] == JobStatus.COMPLETED else missing),
            )
            for job in jobs
        ]
        return subjects, len(jobs) < MAX_SOURCE_JOBS
    if not jobs or jobs[0]["status"] != JobStatus.COMPLETED:
        return [build_subject(FIRST_SUBJECT, **missing)], True
    result = await large_values.load(conn, step["workspace_id"], jobs[0]["result"])
    if (members := list_members(result)) is None:
        error = (
            f"`for_each` needs a list, but step {name!r} returned {type(unwrap(result)).__name__}. "
            f"Correct its task, and use `runlane run rerun --from {name}`."
        )
        return [build_subject(FIRST_SUBJECT, reason=NO_LIST, error=error)], True
    return await _fetch_chunk(conn, step, _List(members, jobs[0]["snapshot"]), limit)


def _describe_result(job: Record) -> dict[str, object]:
    return {"element": job["result"]} | ({"snapshot": job["snapshot"]} if job["snapshot"] else {})


async def _fetch_chunk(
    conn: Connection, step: Record, source: _List, limit: int
) -> tuple[list[Subject], bool]:
    """Return the subjects of the next elements, and store those that are large."""
    workspace_id = step["workspace_id"]
    start = step["admit_cursor"].int if step["admit_cursor"] else 0
    end = min(start + limit, len(source.elements))
    source = replace(source, snapshot=await large_values.load_snapshot(conn, workspace_id, source.snapshot))
    wrapped = await conn.fetch(_WRAPPED_ELEMENTS, workspace_id, step["run_id"], step["step_id"])
    splitter = Splitter()
    build = partial(_build_subjects, source, range(start, end), _map_earlier_digests(wrapped), splitter)
    subjects = await run_in_thread(workspace_id, build, size_chars=len(source.elements))
    await large_values.store(conn, Holder(workspace_id, step["run_id"]), splitter.texts)
    return subjects, end == len(source.elements)


def _map_earlier_digests(wrapped: Sequence[Record]) -> dict[str, str]:
    """Return the first part of the identity of each wrapped element, by the one that it would have now."""
    digests = {}
    for element, identity in wrapped:
        with suppress(ValueError):
            (current,) = identify_elements([encode_json(in_stored_order(as_plain_json(element)))])
            digests[current.partition("/")[0]] = identity.partition("/")[0]
    return digests


def _build_subjects(
    source: _List, places: range, earlier_digests: Mapping[str, str], splitter: Splitter
) -> list[Subject]:
    identities = identify_elements(map(_encode_element, source.elements[: places.stop]))
    specs = describe_elements(source.elements, source.snapshot)
    subjects = []
    for at in places:
        digest, _, number = identities[at].partition("/")
        spec = {"element": splitter.split(specs[at]["element"]), **source.extra}
        if "snapshot" in specs[at]:
            spec["snapshot"] = splitter.split_snapshot(specs[at]["snapshot"])
        identity = f"{earlier_digests.get(digest, digest)}/{number}"
        subjects.append(build_subject(UUID(int=at + 1), position=at + 1, identity=identity, **spec))
    return subjects


def _encode_element(element: object) -> str:
    return encode_json(unwrap(element))


def derive_job_key(seed: UUID, job: Record) -> str:
    """Return the idempotency key of a row of `jobs`. `seed` is its step's `key_seed`, or its run's id."""
    identity = "" if job["subject_id"] == job["run_id"] else job["spec"].get("identity", job["subject_id"])
    return derive_key(seed, job["step_id"], str(identity))


def build_subject(subject_id: UUID, **spec: object) -> Subject:
    """Build the subject of a task's job that concerns no host."""
    exact = {name: orjson.Fragment(keep_floats(encode_json(value))) for name, value in spec.items()}
    return {"subject_id": subject_id, "spec": exact, **_NO_RECORDS}


def is_placeholder_sql(job: str) -> str:
    """Build the condition that `job`, an alias of `jobs`, stands for a missing list and not an element."""
    return f"""(
  {job}.subject_id = '{FIRST_SUBJECT}' AND {job}.spec ? 'reason' AND {job}.spec ->> 'position' IS NULL)"""


def element_sql(job: str) -> str:
    """Build the JSON value for `name_element`: the element of `job`, or of the job that it undoes.

    `job` is an alias of `jobs`. Of a large element, this is the start of its text.
    """
    return f"""(
  SELECT CASE WHEN length(value::text) <= {_MAX_LOADED_CHARS} THEN value
    ELSE to_jsonb(left(value::text, {_MAX_LOADED_CHARS})) END
  FROM coalesce({job}.spec -> 'undone' -> 'element', {job}.spec -> 'element') AS value)"""


def name_element(element: object, position: int | None) -> str | None:
    """Name an element by its value, in one line of at most `MAX_NAME_CHARS`, with credentials masked.

    An empty one goes by its position. Return None for a job that has neither.
    """
    with suppress(ValueError):
        element = as_plain_json(element)
    if element is None or element == "":
        return f"element {position}" if position else None
    masked = scrub(describe_references(element))
    text = " ".join((masked if isinstance(masked, str) else encode_json(masked)).split())
    is_whole_text = isinstance(element, str) and len(element) < _MAX_LOADED_CHARS
    return (shorten_middle if is_whole_text else shorten)(text, MAX_NAME_CHARS)
