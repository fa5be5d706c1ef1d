from collections.abc import Sequence
from datetime import timedelta

from api.dependencies import Access
from api.work_items.schemas import NewWork, WorkKind
from runlane.core.errors import Invalid
from runlane.work import Registry
from runlane.work.kinds import Limits
from runlane.work.model import NewItem


def new_items(registry: Registry, items: Sequence[NewWork], access: Access) -> list[NewItem]:
    """Validate requested items against the registry and convert them for enqueuing.

    Raises:
        Invalid: With the code of the first invalid item, and the errors of all items in `fields`.
    """
    made: list[NewItem] = []
    first: Invalid | None = None
    faults: dict[str, str] = {}
    for place, item in enumerate(items):
        try:
            made.append(_new_item(registry, item, access))
        except Invalid as error:
            first = first or error
            faults |= _faults_at(place, error)
    if first is not None:
        raise Invalid(first.detail, code=first.code, fields=faults)
    return made


def kinds_of(registry: Registry, defaults: Limits) -> list[WorkKind]:
    done_here = registry.leases
    return [
        WorkKind(
            name=kind.name,
            lane=kind.lane,
            priority=kind.priority,
            lease_s=kind.lease.total_seconds(),
            timeout_s=kind.limits(defaults).timeout.total_seconds(),
            max_attempts=kind.limits(defaults).max_attempts,
            has_handler=kind.name in done_here,
            payload=kind.payload.model_json_schema(),
        )
        for kind in registry.kinds
    ]


def _new_item(registry: Registry, item: NewWork, access: Access) -> NewItem:
    work = registry.check(item.kind, item.payload)
    return NewItem(
        kind=work.kind.name,
        lane=work.kind.lane,
        priority=work.kind.priority if item.priority is None else item.priority,
        payload=work.payload,
        key=item.key,
        source=item.source,
        run_after=item.run_after,
        delay=timedelta(seconds=item.delay_s),
        after=tuple(item.after),
        provenance={"api_key": str(access.principal.key_id)},
    )


def _faults_at(place: int, error: Invalid) -> dict[str, str]:
    if not error.fields:
        return {f"items.{place}.kind": error.detail}
    where = f"items.{place}.payload"
    return {f"{where}.{path}" if path else where: fault for path, fault in error.fields.items()}
