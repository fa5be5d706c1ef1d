# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""Recomputation of slots when their claims change.

Each fact is stored in a row called a slot. A document's value for a fact is called a claim. A transaction
that changes a slot's claims also marks the slot as pending and queues its recomputation.

If the claims conflict, a separate work item chooses a value. That choice is discarded if the claims have
changed in the meantime.

Source: work queue specification, "Truth Maintenance".
"""

from collections import defaultdict
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from itertools import batched
from typing import Final
from uuid import UUID, uuid4

from runlane.bridge.bus import outbox
from runlane.bridge.events import EVENT_CATALOG, envelope
from runlane.bridge.events.payloads.knowledge import FactChanged
from runlane.core.errors import Invalid
from runlane.db import query
from runlane.db.crud import require_found
from runlane.db.lookups import lookup_sql
from runlane.db.tables import knowledge_claims as claims
from runlane.db.tables import knowledge_slots as slots
from runlane.knowledge import operations as ops
from runlane.knowledge.documents import policies, wiki
from runlane.knowledge.documents.policies import Claim, Decision
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.model import PublisherRank, SlotState, digest, one_line
from runlane.knowledge.pack import Predicate
from runlane.knowledge.session import PAGE_SIZE, ArtifactStatus, ArtifactType, Session, parse_ref
from runlane.work import kinds, payloads

STALE_ABOVE: Final = 0.7


@dataclass(frozen=True, slots=True)
class Slot:
    id: UUID
    subject: str
    predicate: str
    product: str
    accepted: list[str]
    state: SlotState
    pin: str | None
    input_hash: str | None


@dataclass(frozen=True, slots=True)
class _Inputs:
    slot: Slot
    predicate: Predicate | None  # None if the pack no longer defines it.
    claims: list[Claim]
    hash: str

    @property
    def claim_ids(self) -> tuple[str, ...]:
        return tuple(str(claim.id) for claim in self.claims[: payloads.MAX_REFS])

    def decide_uncontested(self) -> Decision | None:
        if self.predicate is None:
            return Decision(SlotState.EMPTY, [])
        return policies.decide_uncontested(self.predicate, self.claims, self.slot.pin)

    def is_conflict_of(self, claim_refs: Sequence[str]) -> bool:
        same_claims = {str(parse_ref(ref, "claim")) for ref in claim_refs} == set(self.claim_ids)
        return same_claims and self.decide_uncontested() is None


@dataclass(frozen=True, slots=True)
class _Resolution:
    slot_id: UUID
    input_hash: str
    decision: Decision
    is_provisional: bool  # The model failed, so the next recomputation asks it again.


async def _load(session: Session, slot_ids: Collection[UUID]) -> list[_Inputs]:
    by_slot = defaultdict(list)
    in_slots = query.any_of(claims.c.slot_id, slot_ids)
    for claim in await session.find(claims, Claim, in_slots, session.claim_counts):
        by_slot[claim.slot_id].append(claim)
    rules = (session.pack.digest, session.settings.trust_model, session.environment.model)
    return [
        _Inputs(
            slot,
            session.pack.predicates.get(slot.predicate),
            by_slot[slot.id],
            digest(slot.id, slot.pin, by_slot[slot.id], rules),
        )
        for slot in await session.find(slots, Slot, query.any_of(slots.c.id, slot_ids))
    ]


async def _load_one(session: Session, ref: str) -> _Inputs:
    return require_found(next(iter(await _load(session, [parse_ref(ref, "slot")])), None), "slot", ref)


async def request_recompute(session: Session, slot_ids: Collection[UUID]) -> None:
    """Mark slots as out of date, and queue the work items that recompute their values."""
    if refs := tuple(sorted(map(str, slot_ids))):
        await session.update(slots, query.any_of(slots.c.id, slot_ids), is_pending=True)
        pages = batched(refs, PAGE_SIZE, strict=False)
        await session.enqueue(kinds.TM_RECOMPUTE, [payloads.StaleSlots(slot_ids=page) for page in pages])


async def detect_conflicts(session: Session, payload: payloads.OutboxEvents) -> None:
    slot_ids: list[UUID] = []
    for ref in payload.event_ids:
        found = await session.find_artifact(ArtifactType.EVENT, str(parse_ref(ref, "event")))
        event = require_found(found, "event", ref, "Pass the ID of an advisory.committed event.")
        await session.advance(event, ArtifactStatus.COMMITTED)
        slot_ids += map(UUID, event.body)
    await request_recompute(session, slot_ids[PAGE_SIZE:])
    await _regroup(session, slot_ids[:PAGE_SIZE])


async def recompute(session: Session, payload: payloads.StaleSlots) -> None:
    """Recompute the values of slots from their claims. Skip deleted facts."""
    await _regroup(session, [parse_ref(ref, "slot") for ref in payload.slot_ids])


async def _regroup(session: Session, slot_ids: Collection[UUID]) -> None:
    decided, unchanged, conflicts = [], [], []
    loaded = await _load(session, slot_ids)
    for inputs in loaded:
        if inputs.hash == inputs.slot.input_hash:
            unchanged.append(inputs.slot.id)
        elif decision := inputs.decide_uncontested():
            decided.append((inputs, decision))
        else:
            conflicts.append(payloads.ClaimSet(slot_id=str(inputs.slot.id), claim_ids=inputs.claim_ids))
    await session.update(slots, query.any_of(slots.c.id, unchanged), is_pending=False)
    await session.enqueue(kinds.TM_RESOLVE_SLOT, conflicts)
    await _write(session, decided)
    await _propagate(session, [inputs.slot for inputs in loaded])


async def load_conflict(session: Session, payload: payloads.ClaimSet) -> ops.Conflict:
    inputs = await _load_one(session, payload.slot_id)
    questions = []
    if session.model and inputs.predicate and inputs.is_conflict_of(payload.claim_ids):
        memo = await session.find_artifact(ArtifactType.RESOLUTION, inputs.hash)
        if memo is None:
            questions = policies.build_questions(inputs.slot.subject, inputs.predicate, inputs.claims)
    return ops.Conflict(inputs.hash, questions)


async def save_resolution(session: Session, verdict: ops.Verdict) -> None:
    """Choose a value for a fact that documents disagree on, and queue a work item that stores the value.

    The language model's choice in `verdict` is used if there is one and the workspace setting `trust_model`
    is on. Otherwise a configured rule decides, such as "the newest document wins".
    """
    inputs = await _load_one(session, verdict.claims.slot_id)
    is_current = inputs.hash == verdict.input_hash and inputs.is_conflict_of(verdict.claims.claim_ids)
    if inputs.predicate is None or not is_current:
        return
    decision = policies.apply_policy(inputs.predicate, inputs.claims)
    if verdict.error:
        decision = replace(decision, reason=f"{decision.reason} No model verdict: {one_line(verdict.error)}")
    elif verdict.choice and verdict.choice in policies.distinct_values(inputs.claims):
        if session.settings.trust_model:
            decision = Decision(SlotState.RESOLVED, [verdict.choice], "Chosen by the model.")
        else:
            decision = replace(decision, reason=f"{decision.reason} The model suggests {verdict.choice}.")
    resolution = _Resolution(inputs.slot.id, inputs.hash, decision, bool(verdict.error))
    memo = await session.find_artifact(ArtifactType.RESOLUTION, inputs.hash)
    key = None if verdict.error else inputs.hash
    resolution_id = memo.id if memo else await session.stage(ArtifactType.RESOLUTION, resolution, key)
    commit = payloads.ResolvedSlot(
        slot_id=str(inputs.slot.id), claim_ids=inputs.claim_ids, resolution_id=str(resolution_id)
    )
    await session.enqueue(kinds.TM_COMMIT, [commit])


async def commit_resolution(session: Session, payload: payloads.ResolvedSlot) -> None:
    inputs = await _load_one(session, payload.slot_id)
    artifact = await session.get_artifact(ArtifactType.RESOLUTION, payload.resolution_id)
    resolution = artifact.read(_Resolution)
    if resolution.slot_id != inputs.slot.id:
        detail = (
            f"Conflict resolution {artifact.id} was made for the fact with slot ID {resolution.slot_id}, "
            f"not {inputs.slot.id}."
        )
        raise Invalid(detail, code="advisory.resolution")
    if resolution.input_hash == inputs.hash and inputs.is_conflict_of(payload.claim_ids):
        inputs = replace(inputs, hash="") if resolution.is_provisional else inputs
        await _write(session, [(inputs, resolution.decision)])
        await _propagate(session, [inputs.slot])


_WRITE_SLOT: Final = """
WITH marked AS (
  UPDATE knowledge_claims SET is_dissent = NOT is_dissent
  WHERE workspace_id = $1 AND slot_id = $2 AND is_dissent <> (value = ANY($4::text[]))
)
UPDATE knowledge_slots
SET accepted = $3, dissent = $4, state = $5, reason = $6, input_hash = nullif($7, ''), is_pending = false
WHERE workspace_id = $1 AND id = $2
"""


async def _write(session: Session, decided: Sequence[tuple[_Inputs, Decision]]) -> None:
    rows, events, workspace_id = [], [], session.workspace_id
    for inputs, decision in decided:
        slot, accepted = inputs.slot, decision.accepted
        dissent = [value for value in policies.distinct_values(inputs.claims) if value not in accepted]
        rows.append((workspace_id, slot.id, accepted, dissent, decision.state, decision.reason, inputs.hash))
        if (slot.accepted, slot.state) != (accepted, decision.state):
            payload = FactChanged(
                name=slot.subject,
                predicate=slot.predicate,
                product=slot.product,
                state=decision.state,
                value=", ".join(accepted),
                previous=", ".join(slot.accepted),
            )
            leaf, subject = EVENT_CATALOG.advisory.changed, f"slot/{slot.id}"
            events.append(
                envelope(leaf, payload, workspace_id=workspace_id, subject=subject, ordinal=str(uuid4()))
            )
    await session.conn.executemany(_WRITE_SLOT, rows)
    await outbox.insert(session.conn, events)


_UPDATE_SUBJECTS: Final = """
INSERT INTO knowledge_subjects (workspace_id, subject, title, needs_article)
SELECT DISTINCT ON (s.subject) $1::uuid, s.subject, coalesce(c.title, ''), true
FROM knowledge_slots AS s
LEFT JOIN knowledge_claims AS c ON c.workspace_id = $1 AND c.slot_id = s.id AND c.title <> ''
WHERE s.workspace_id = $1 AND s.subject = ANY($2::text[])
ORDER BY s.subject, c.id IS NULL, c.superseded_at DESC, array_position($3::text[], c.rank), c.title
ON CONFLICT (workspace_id, subject) DO UPDATE SET title = excluded.title, needs_article = true
"""


async def _propagate(session: Session, changed: Sequence[Slot]) -> None:
    """Update the data that depends on slots after their values have changed.

    That data is each slot's staleness, each advisory's summary, and the list of vulnerable services. An
    update of the wiki articles is also queued.
    """
    if subjects := sorted({slot.subject for slot in changed}):
        await update_staleness(session, [slot.id for slot in changed])
        await session.conn.execute(_UPDATE_SUBJECTS, session.workspace_id, subjects, list(PublisherRank))
        await exposures.match(session)
        await wiki.request_reconciliation(session)


_UPDATE_STALENESS: Final = f"""
WITH scored AS (
  SELECT s.id, round(1 - power(2, -least(50, greatest(0,
    extract(epoch FROM clock_timestamp() - max(d.confirmed_at)) / 86400 / ($3::jsonb ->> s.predicate)::int
  ))), 3)::float8 AS staleness
  FROM unnest($2::uuid[]) AS wanted (id)
  CROSS JOIN {lookup_sql("knowledge_slots", "id = wanted.id")} AS s
  LEFT JOIN {lookup_sql("knowledge_claims", "workspace_id = s.workspace_id AND slot_id = s.id")} AS c
    ON s.pin IS NULL AND c.superseded_at IS NULL AND c.status <> 'retracted' AND c.value = ANY(s.accepted)
  LEFT JOIN {lookup_sql("knowledge_docs", "id = c.doc_id")} AS d ON d.workspace_id = $1
  WHERE s.workspace_id = $1
  GROUP BY s.id, s.predicate
)
UPDATE knowledge_slots AS s SET staleness = scored.staleness, is_stale = scored.staleness > $4
FROM scored WHERE s.id = scored.id AND s.staleness <> scored.staleness
RETURNING s.id, old.is_stale <> new.is_stale AS is_flipped
"""


async def update_staleness(session: Session, slot_ids: Sequence[UUID]) -> list[UUID]:
    """Update how outdated each fact is. Return the IDs of the facts that became stale or stopped being stale.

    The score is 1 - 2^(-age / half-life), and a fact is stale if it exceeds `STALE_ABOVE`. The age is the
    time since a document that gives the fact's value was last uploaded or downloaded.
    """
    half_lives = {name: predicate.half_life_days for name, predicate in session.pack.predicates.items()}
    rows = await session.conn.fetch(
        _UPDATE_STALENESS, session.workspace_id, slot_ids, half_lives, STALE_ABOVE
    )
    return [row["id"] for row in rows if row["is_flipped"]]
