from collections.abc import Sequence
from datetime import timedelta

from api.dependencies import Access
from api.work_items.schemas import NewWorkItem, WorkKindInfo
from runlane.core.errors import Invalid
from runlane.work import KindRegistry
from runlane.work.kinds import AttemptLimits
from runlane.work.model import NewItem


def _validate_items(registry: KindRegistry, items: Sequence[NewWorkItem], access: Access) -> list[NewItem]:
    """Validate requested items against the registry and convert them for enqueuing.

    Raises:
        Invalid: With the code of the first invalid item, and the errors of all items in `fields`.
    """
    validated: list[NewItem] = []
    first: Invalid | None = None
    errors: dict[str, str] = {}
    for index, item in enumerate(items):
        try:
            validated.append(_new_item(registry, item, access))
        except Invalid as error:
            first = first or error
            errors |= _item_errors(index, error)
    if first is not None:
        raise Invalid(first.detail, code=first.code, fields=errors)
    return validated


def _describe_kinds(registry: KindRegistry, defaults: AttemptLimits) -> list[WorkKindInfo]:
    handled = registry.leases
    return [
        WorkKindInfo(
            name=kind.name,
            lane=kind.lane,
            priority=kind.priority,
            lease_s=kind.lease.total_seconds(),
            timeout_s=kind.limits(defaults).timeout.total_seconds(),
            max_attempts=kind.limits(defaults).max_attempts,
            has_handler=kind.name in handled,
            payload=kind.payload.model_json_schema(),
        )
        for kind in registry.kinds
    ]


def _new_item(registry: KindRegistry, item: NewWorkItem, access: Access) -> NewItem:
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


def _item_errors(index: int, error: Invalid) -> dict[str, str]:
    if not error.fields:
        return {f"items.{index}.kind": error.detail}
    prefix = f"items.{index}.payload"
    return {f"{prefix}.{path}" if path else prefix: message for path, message in error.fields.items()}
