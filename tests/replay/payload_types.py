"""Discovery of the dataclasses in Temporal inputs and results.

For each release, `make freeze` records their required fields as a baseline.
"""

import inspect
import json
from collections.abc import Iterator
from dataclasses import MISSING, fields, is_dataclass
from datetime import UTC, datetime
from enum import Enum
from pathlib import Path
from types import NoneType, UnionType
from typing import Final, Union, get_args, get_origin, get_type_hints
from uuid import UUID

from temporalio import activity, workflow
from temporalio.common import RawValue

from activities.deliveries import DeliveryActivities
from activities.results import ResultActivities
from activities.runs import RunActivities
from activities.schedules import ScheduleActivities
from activities.sweeps import SweepActivities
from runlane.scanning.worker.activity import ScanActivities
from workflows.registration import WORKFLOWS

BASELINE: Final = Path(__file__).parent / "payload_baseline.json"
ACTIVITIES: Final = (
    RunActivities,
    ResultActivities,
    SweepActivities,
    ScheduleActivities,
    ScanActivities,
    DeliveryActivities,
)


def find_payload_types() -> dict[str, type]:
    """Return the payload dataclasses by qualified name."""
    found: dict[str, type] = {}
    for hint in _hints():
        _collect(hint, found)
    return dict(sorted(found.items()))


def required_fields(cls: type) -> list[str]:
    """Return the fields without a default, which every sender must provide."""
    return [
        field.name for field in fields(cls) if field.default is MISSING and field.default_factory is MISSING
    ]


def build_sample(hint: object) -> object:
    """Build a JSON value of a type. For a dataclass, include only the required fields."""
    origin, arguments = get_origin(hint), get_args(hint)
    if isinstance(hint, type) and is_dataclass(hint):
        hints = get_type_hints(hint)
        return {name: build_sample(hints[name]) for name in required_fields(hint)}
    if origin in (Union, UnionType):
        return None if NoneType in arguments else build_sample(arguments[0])
    if origin in (list, tuple, set, frozenset) or (origin is not None and "Sequence" in str(origin)):
        return [build_sample(arguments[0])] if arguments else []
    if origin is not None or hint is object:
        return {}
    if isinstance(hint, type) and issubclass(hint, Enum):
        return next(iter(hint)).value
    return _PLAIN[hint]


_PLAIN: Final[dict[object, object]] = {
    str: "x",
    int: 1,
    float: 1.5,
    bool: True,
    NoneType: None,
    UUID: str(UUID(int=1)),
    datetime: datetime(2026, 1, 1, tzinfo=UTC).isoformat(),
}


def _hints() -> Iterator[object]:
    for holder in ACTIVITIES:
        for _, function in inspect.getmembers(holder, inspect.isfunction):
            if defined := activity._Definition.from_callable(function):
                yield from [*(defined.arg_types or []), defined.ret_type]
    for cls in WORKFLOWS:
        known = workflow._Definition.must_from_class(cls)
        yield from [*(known.arg_types or []), known.ret_type]


def _collect(hint: object, found: dict[str, type]) -> None:
    for inner in get_args(hint):
        _collect(inner, found)
    if isinstance(hint, type) and is_dataclass(hint) and hint is not RawValue:  # That is any payload.
        name = f"{hint.__module__}.{hint.__qualname__}"
        if name not in found:
            found[name] = hint
            for inner in get_type_hints(hint).values():
                _collect(inner, found)


def record_baseline() -> None:
    baseline = {name: required_fields(cls) for name, cls in find_payload_types().items()}
    BASELINE.write_text(json.dumps(baseline, indent=1) + "\n")
