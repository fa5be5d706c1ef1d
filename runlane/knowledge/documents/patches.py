"""Patches: manual corrections to the advisory store, such as overriding the severity of a CVE.

A batch of patches is applied in order, in one transaction. To validate a batch, it is applied and then rolled
back, which also finds patches that conflict with each other. All checks run again when it is committed.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Literal
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field
from sqlalchemy import delete, select

from runlane.bridge.bus.audit import AuditAction, AuditContext, AuditEntry, record_audit
from runlane.core.errors import Conflict, Invalid
from runlane.core.names import workspace_subject
from runlane.db import query
from runlane.db.crud import not_found
from runlane.db.tables import knowledge_claims, knowledge_names
from runlane.db.tables import knowledge_slots as slots
from runlane.knowledge.documents import claims, maintenance, truth
from runlane.knowledge.documents.policies import Claim
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.model import MAX_NAME_LENGTH, ClaimStatus
from runlane.knowledge.pack import normalize_product
from runlane.knowledge.session import Artifact, ArtifactStatus, ArtifactType, Session
from runlane.work import kinds, payloads

_Name = Annotated[str, Field(max_length=MAX_NAME_LENGTH, pattern=r"^\P{C}+$")]


class _PatchModel(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)


class ReviewPatch(_PatchModel):
    """A patch that accepts or retracts one claim."""

    action: Literal["accept", "retract"]
    claim_id: UUID


class PinPatch(_PatchModel):
    """A patch that overrides a fact's value, whatever the documents say.

    A null value removes the override.
    """

    action: Literal["pin"]
    subject: _Name
    predicate: _Name
    product: _Name | None = None
    value: Annotated[str, Field(max_length=2_000, pattern=r"^\P{C}+$")] | None


class BindPatch(_PatchModel):
    """A patch that makes a name an alias of an advisory or product. A null target removes the alias."""

    action: Literal["bind"]
    type: claims.NameType
    name: _Name
    target: _Name | None


Patch = Annotated[ReviewPatch | PinPatch | BindPatch, Field(discriminator="action")]


@dataclass(frozen=True, slots=True)
class _StagedPatch:
    patch: Patch
    audit: AuditContext


async def submit(session: Session, patches: Sequence[Patch], audit: AuditContext) -> UUID:
    """Store an analyst's patches and queue their validation. Return the ID of that work item.

    Raises:
        Invalid, NotFound, Conflict: A patch cannot be applied at the moment.
    """
    await _try_out(session, patches)
    audit = replace(audit, reason=audit.clean_reason)
    ids = [str(await session.stage(ArtifactType.PATCH, _StagedPatch(patch, audit))) for patch in patches]
    payload = payloads.ResolutionPatches(patch_ids=tuple(ids))
    return (await session.enqueue(kinds.VALIDATE_RESOLUTION_PATCHES, [payload]))[0]


async def _load_open(session: Session, payload: payloads.ResolutionPatches) -> list[Artifact]:
    found = [await session.get_artifact(ArtifactType.PATCH, ref) for ref in dict.fromkeys(payload.patch_ids)]
    return [artifact for artifact in found if artifact.status is not ArtifactStatus.COMMITTED]


async def validate(session: Session, payload: payloads.ResolutionPatches) -> None:
    if artifacts := await _load_open(session, payload):
        await _try_out(session, [artifact.read(_StagedPatch).patch for artifact in artifacts])
        for artifact in artifacts:
            await session.advance(artifact, ArtifactStatus.VALID)
        await session.enqueue(kinds.COMMIT_RESOLUTION_PATCHES, [payload])


async def commit(session: Session, payload: payloads.ResolutionPatches) -> None:
    changed: set[UUID] = set()
    for artifact in await _load_open(session, payload):
        if artifact.status is ArtifactStatus.STAGED:
            detail = (
                f"Patch {artifact.id} has not been validated. Run a validate_resolution_patches work item "
                "first."
            )
            raise Conflict(detail, code="advisory.not_validated")
        staged = artifact.read(_StagedPatch)
        changed |= await _apply(session, staged.patch)
        await session.advance(artifact, ArtifactStatus.COMMITTED)
        await audit_change(session, staged.audit, AuditAction.ADVISORY_PATCH, staged.patch.model_dump_json())
    await truth.request_recompute(session, changed)


async def audit_change(session: Session, audit: AuditContext, action: AuditAction, value: str) -> None:
    subject = workspace_subject(session.workspace_id)
    await record_audit(
        session.conn, audit, AuditEntry(action, session.workspace_id, subject, None, value=value)
    )


async def _try_out(session: Session, patches: Sequence[Patch]) -> None:
    savepoint = session.conn.transaction()
    await savepoint.start()
    try:
        for patch in patches:
            await _apply(session, patch)
    finally:
        await savepoint.rollback()


async def _apply(session: Session, patch: Patch) -> set[UUID]:
    """Apply one analyst's patch, and return the IDs of the slots that must be recomputed."""
    if isinstance(patch, PinPatch):
        return await _pin(session, patch)
    if isinstance(patch, BindPatch):
        return await _bind(session, patch)
    table = knowledge_claims
    claim = await session.get(table, Claim, "claim", patch.claim_id)
    if await session.find(table, Claim, table.c.id == claim.id, table.c.superseded_at.is_not(None)):
        detail = f"Claim {claim.id} was superseded by a newer document. Review the current claims instead."
        raise Conflict(detail, code="advisory.superseded")
    status = ClaimStatus.ACTIVE if patch.action == "accept" else ClaimStatus.RETRACTED
    await session.update(table, table.c.id == claim.id, status=status)
    return {claim.slot_id}


async def _resolve(session: Session, kind: claims.NameType, name: str) -> str:
    """Return the canonical name of a product or subject. Raise `NotFound` if unknown."""
    normal = name.upper() if kind == "subject" else session.pack.find_product(name) or normalize_product(name)
    resolved = (await claims.resolve_names(session, kind, [normal]))[normal]
    is_in_pack = kind == "product" and resolved in session.pack.products
    if not is_in_pack and not await query.exists(
        session.conn, slots, session.owns(slots), slots.c[kind] == resolved
    ):
        raise not_found(
            kind,
            name,
            f"No document in the advisory store has information about this {kind}. Check the spelling, or "
            "add such a document with `runlane advisory add`.",
        )
    return resolved


async def _pin(session: Session, patch: PinPatch) -> set[UUID]:
    subject = await _resolve(session, "subject", patch.subject)
    product = await _resolve(session, "product", patch.product) if patch.product else ""
    key = (subject, patch.predicate, product)
    slot_id = (await claims.ensure_slots(session, [key]))[key]
    if patch.value is None and (await session.get(slots, truth.Slot, "slot", slot_id)).pin is None:
        raise not_found(
            "pin",
            " ".join(key).strip(),
            "This fact has no manually set (pinned) value to remove. Check the advisory ID (`subject`), the "
            "kind of fact (`predicate`) and the product.",
        )
    try:
        value = patch.value and session.pack.normalize_value(patch.predicate, product, patch.value)
    except ValueError as error:
        raise Invalid(
            f"Cannot manually set {patch.predicate} for {subject}: {error}.", code="advisory.patch"
        ) from error
    await session.update(slots, slots.c.id == slot_id, pin=value)
    return {slot_id}


async def _bind(session: Session, patch: BindPatch) -> set[UUID]:
    kind, table = patch.type, knowledge_names
    name = patch.name.upper() if kind == "subject" else normalize_product(patch.name)
    if patch.target is None:
        binding = delete(table).where(session.owns(table), table.c.type == kind, table.c.name == name)
        if not await query.execute(session.conn, binding):
            raise not_found(
                "binding",
                patch.name,
                f"This name is not an alias of any {kind}, so there is no alias to remove.",
            )
        # Only reprocessing the documents can show which claims belong to the former alias.
        await maintenance.request_reprocessing(session)
        return set()
    target = await _resolve(session, kind, patch.target)
    bound_to = (await claims.resolve_names(session, kind, [name]))[name]
    problem = None
    if name == target:
        problem = "a name cannot be an alias of itself"
    elif bound_to == target:
        return set()
    elif bound_to != name:
        problem = f"{name} is already an alias of {bound_to}. Remove that alias first"
    elif kind == "product" and (name in session.pack.aliases or target not in session.pack.products):
        problem = f"the advisory pack must list {target!r} as a product and must not define the name {name!r}"
    if problem:
        raise Invalid(
            f"Cannot make {patch.name} an alias of {patch.target}: {problem}.", code="advisory.patch"
        )
    # The target's articles list the new name, and services may report the product under it.
    of_target = select(slots.c.id).where(session.owns(slots), slots.c[kind] == target)
    await exposures.request_matches(session.conn, session.workspace_id)
    moved = await claims.bind_name(session, kind, name, target)
    return moved | set(await query.fetch_values(session.conn, of_target))
