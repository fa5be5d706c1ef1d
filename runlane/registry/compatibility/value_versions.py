"""Decides which versions of a stored value fit some code: the original, and its conversions. No I/O."""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from uuid import UUID

from runlane.work.declared_types import DeclaredType, Misfit, Reader
from runlane_sdk._values.untyped import as_plain_json, wrap
from runlane_sdk.steps import Convertible, ValueVersion


@dataclass(frozen=True, slots=True)
class Output:
    """What a release's conversion has made of a stored value."""

    id: UUID
    value: object
    snapshot: str | None
    release: str
    is_used: bool


def name_result_value(step_id: str, element_id: UUID | None, value: object) -> str:
    """Return a name that a result keeps in a rerun, unless its step is repeated with another outcome."""
    digest = hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]
    return f"{step_id}/{element_id.int if element_id else ''}/{digest}"


def list_versions(
    source: str,
    name: str,
    original: tuple[ValueVersion, DeclaredType | None],
    outputs: Sequence[tuple[Output, DeclaredType | None]],
    known: Sequence[Output],
    wanted: DeclaredType,
) -> Convertible:
    """Keep the versions that `wanted` can read. Each comes with the type that has written it."""

    def fit(version: ValueVersion, written: DeclaredType | None) -> ValueVersion | None:
        plain = as_plain_json(version.value)
        try:
            kept = Reader().read(plain, written, wanted, source)
        except Misfit:
            return None
        return version if kept == plain else version.model_copy(update={"value": wrap(kept)})

    versions = (
        fit(ValueVersion(id=each.id, value=each.value, snapshot=each.snapshot), written)
        for each, written in outputs
    )
    used = [original[0].value, *(each.value for each in known if each.is_used)]
    return Convertible(
        source=source,
        name=name,
        original=fit(*original),
        outputs=list(filter(None, versions)),
        latest=as_plain_json(used[-1]),
        known=[each.id for each in known],
    )
