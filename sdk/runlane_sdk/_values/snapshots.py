"""Exact copies of Python values, which are stored beside their JSON where that is not enough.

JSON in PostgreSQL loses the order of a `dict`, the name of a time zone and most classes, and parsing it runs
validators again. A snapshot keeps all that, and restoring it calls no validator. It is JSON text in which a
part that JSON lacks is written as `{"$": [kind, ...]}`.

Unlike a pickle, it can name only models, dataclasses, enums, named tuples and some standard types.

Source: `docs/guides/workflows/values.md`.
"""

import dataclasses
import json
import re
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from types import NoneType
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from pydantic import BaseModel
from pydantic_core import TzInfo

from runlane_sdk._values.codec import Codec
from runlane_sdk._values.plain_data import has_hidden_state
from runlane_sdk._values.round_trip import get_attributes
from runlane_sdk.outcomes import CancelOutcome

MAX_SNAPSHOT_BYTES: Final = 32 * 1024 * 1024
JSON_SCALARS: Final = (str, int, float, bool, NoneType)

FindModule = Callable[[str], object]
"""Returns the module in which a snapshot's class may be looked up, or None."""

_TAG: Final = "$"
SNAPSHOT_KEY: Final = "__runlane_snapshot__"
_STORED_NAMES: Final[dict[type, str]] = {CancelOutcome: "runlane_sdk.step_graph:CancelOutcome"}
"""The SDK's classes that have moved. Stored snapshots have these names."""
_SEQUENCES: Final = {each.__name__: each for each in (tuple, set, frozenset)}
_MAPPINGS: Final = {each.__name__: each for each in (dict, OrderedDict, Counter)}
_FACTORIES: Final = {
    each.__name__: each for each in (int, float, str, bool, list, set, dict, Decimal, Counter)
}
_SCALAR_CLASS: Final = re.compile(
    r"builtins:(bytes|complex)|(datetime|decimal|fractions|ipaddress|pathlib[\w.]*|pydantic\.networks|uuid):\w+"
)
_UNNAMED_ZONE: Final = re.compile(r"(UTC)?([+-][\d:.]+)?")
_get_codec: Final = lru_cache(Codec[Any])


def take_snapshot(value: object, *, with_hidden: bool = False, with_attributes: bool = False) -> str | None:
    """Return a value's snapshot, or None if it has a part that none can hold, such as a secret.

    Private attributes and excluded fields count as such parts, unless `with_hidden` is set. So do the
    other attributes of a dataclass, unless that or `with_attributes` is set.
    """
    try:
        return json.dumps(_Writer(with_hidden, with_attributes).write(value), separators=(",", ":"))
    except (TypeError, ValueError, RuntimeError):
        return None


def restore_snapshot(snapshot: str, classes: Collection[type], find_module: FindModule) -> Any:
    """Return the value of a snapshot. Its classes are looked up in `classes` first, so those may have moved.

    Raises:
        ValueError: A class is missing or has gained a required field, or the text is no snapshot.
    """
    try:
        return _Reader(classes, find_module).read(json.loads(snapshot))
    except (
        TypeError,
        LookupError,
        AttributeError,
        ArithmeticError,
        ImportError,
        OSError,
        RuntimeError,
        re.error,
    ) as error:
        raise ValueError(f"Cannot restore the value: {error!s:.200}") from error


def describe_elements(elements: list[Any], snapshot: str | None) -> list[dict[str, Any]]:
    """Return each `element` of a stored list, with its part of the list's `snapshot` if that has one."""
    with suppress(ValueError, RecursionError):
        match json.loads(snapshot or "null"):
            case (
                {"$": ["tuple" | "set" | "frozenset" | "deque", list(parts), *_]}
                | {"$": ["namedtuple", _, list(parts)]}
                | list(parts)
            ):
                pairs = zip(elements, parts, strict=True)
                return [{"element": each, "snapshot": json.dumps(part)} for each, part in pairs]
    return [{"element": each} for each in elements]


def drop_private(snapshot: str) -> str:
    """Return a snapshot without the private attributes that `with_hidden` has added."""

    def drop(part: dict[str, Any]) -> dict[str, Any]:
        match part:
            case {"$": ["model", name, fields, unset, extra, _]}:
                return {"$": ["model", name, fields, unset, extra, {}]}
            case {"$": ["dataclass", name, dict(fields)]}:
                return {"$": ["dataclass", name, {k: None if k[:1] == "_" else v for k, v in fields.items()}]}
        return part

    return json.dumps(json.loads(snapshot, object_hook=drop))


def is_object_snapshot(snapshot: str | None) -> bool:
    """Return whether a snapshot is that of a model or a dataclass."""
    return _read_fields(snapshot) is not None


def find_object_class(snapshot: str | None, classes: Collection[Any]) -> type | None:
    """Return which of some classes the snapshot of a model or a dataclass names, even if it has moved."""
    with suppress(ValueError, RecursionError):
        match json.loads(snapshot or "null"):
            case {"$": ["model" | "dataclass", str(name), *_]}:
                known = [each for each in classes if isinstance(each, type)]
                namesakes = [each for each in known if each.__qualname__ == name.partition(":")[2]]
                return next(iter([each for each in known if _name(each) == name] or namesakes), None)
    return None


def find_field_snapshot(snapshot: str | None, name: str) -> str | None:
    """Return the snapshot of one field, given that of its model or dataclass."""
    fields = _read_fields(snapshot) or {}
    return json.dumps(fields[name]) if name in fields else None


def _read_fields(snapshot: str | None) -> dict[str, Any] | None:
    with suppress(ValueError, RecursionError):
        parsed = json.loads(snapshot or "null")
        return find_fields(parsed) if isinstance(parsed, dict) and _TAG in parsed else None
    return None


def find_fields(parsed: object) -> dict[str, Any] | None:
    """Return the fields in the parsed snapshot of a model, a dataclass or a `dict` with text keys."""
    match parsed:
        case {"$": ["model" | "dataclass", _, dict(fields), *_]}:
            return fields
        case dict() if _TAG not in parsed:
            return parsed
    return None


def attach_snapshot(stored: Any, snapshot: str | None) -> Any:
    """Join JSON values and their snapshot for the way to their job, where `detach_snapshot` parts them."""
    looks_attached = isinstance(stored, dict) and SNAPSHOT_KEY in stored  # Data from outside can imitate it.
    return {"value": stored, SNAPSHOT_KEY: snapshot} if snapshot or looks_attached else stored


def detach_snapshot(attached: Any) -> tuple[Any, str | None]:
    if isinstance(attached, dict) and attached.keys() == {"value", SNAPSHOT_KEY}:
        snapshot = attached[SNAPSHOT_KEY]
        return attached["value"], snapshot if isinstance(snapshot, str) else None
    return attached, None


def build_object(cls: Any, values: Mapping[str, Any]) -> Any:
    """Create a model or dataclass without its validators. A missing field gets its default."""
    if has_hidden_state(cls) and issubclass(cls, BaseModel):  # Only its own code can set that state.
        return cls(**values)
    built = object.__new__(cls)
    if issubclass(cls, BaseModel):
        fields: dict[str, Any] = {}
        for name, info in cls.__pydantic_fields__.items():
            if name in values:
                fields[name] = values[name]
            elif not info.is_required():
                fields[name] = info.get_default(call_default_factory=True, validated_data=fields)
        state = {
            "__dict__": fields,
            "__pydantic_fields_set__": fields.keys() & values.keys(),
            "__pydantic_extra__": {} if cls.model_config.get("extra") == "allow" else None,
            "__pydantic_private__": _get_private_defaults(cls) if cls.__private_attributes__ else None,
        }
        if cls.__pydantic_root_model__:
            del state["__pydantic_extra__"]
        if cls.__pydantic_root_model__ and not cls.__private_attributes__:
            del state["__pydantic_private__"]
    else:
        state = dict(values)
        for field in dataclasses.fields(cls):
            if field.default is not dataclasses.MISSING:
                state.setdefault(field.name, field.default)
            elif field.name not in state and field.default_factory is not dataclasses.MISSING:
                state[field.name] = field.default_factory()
        fields = state
    if missing := _list_field_names(cls) - fields.keys():
        raise ValueError(f"The stored {cls.__name__} lacks the field {min(missing)!r}. Give it a default.")
    for name, value in state.items():
        object.__setattr__(built, name, value)
    return built


def _get_private_defaults(cls: Any) -> dict[str, Any]:
    defaults = {}
    for name, attribute in cls.__private_attributes__.items():
        if attribute.default_factory in (list, dict, set):
            defaults[name] = attribute.default_factory()
        elif type(attribute.default) in JSON_SCALARS:
            defaults[name] = attribute.default
    return defaults


def _list_field_names(cls: type) -> set[str]:
    if issubclass(cls, BaseModel):
        return set(cls.__pydantic_fields__)
    return {each.name for each in dataclasses.fields(cls)} if dataclasses.is_dataclass(cls) else set()


def _check_names(cls: type, stored: Collection[str], unset: Collection[str]) -> None:
    """Raise `ValueError` if a field may have been renamed. Its alias may still find it in the JSON values."""
    names = _list_field_names(cls)
    if (gone := set(stored).difference(names, unset)) and names.difference(stored):
        raise ValueError(f"{cls.__name__} no longer has the field {min(gone)!r}.")


def _name(cls: type) -> str:
    return _STORED_NAMES.get(cls) or f"{cls.__module__}:{cls.__qualname__}"


@dataclasses.dataclass(frozen=True)
class _Writer:
    with_hidden: bool
    with_attributes: bool

    def write(self, value: Any) -> Any:
        if type(value) in JSON_SCALARS:
            return value
        if type(value) in (Decimal, UUID, date):  # The most frequent ones need no codec.
            return {_TAG: ["scalar", _name(type(value)), str(value)]}
        if isinstance(value, list):
            return [self.write(each) for each in value]
        if type(value) is dict and _TAG not in value and all(type(key) is str for key in value):
            return {key: self.write(each) for key, each in value.items()}
        if isinstance(value, BaseModel):
            described = self._describe_model(value)
        else:
            described = self._describe_collection(value) or self._describe(value)
        return {_TAG: [self.write(each) for each in described]}

    def _describe_collection(self, value: Any) -> list[Any] | None:
        cls = type(value)
        if cls in _SEQUENCES.values():
            return [cls.__name__, list(value) if cls is tuple else sorted(value, key=repr)]
        if cls is deque:
            return ["deque", list(value), value.maxlen]
        if isinstance(value, tuple) and hasattr(cls, "_fields"):
            return ["namedtuple", _name(cls), list(value)]
        if not isinstance(value, Mapping):
            return None
        pairs = [[key, each] for key, each in value.items()]
        factory: Any = value.default_factory if isinstance(value, defaultdict) else None
        if factory in _FACTORIES.values():
            return ["defaultdict", pairs, factory.__name__]
        return [cls.__name__ if cls in _MAPPINGS.values() else "dict", pairs]

    def _describe(self, value: Any) -> list[Any]:
        cls: Any = type(value)
        if isinstance(value, Enum):
            return ["enum", _name(cls), value.value]
        if cls in (datetime, time) and isinstance(value.tzinfo, ZoneInfo) and value.tzinfo.key:
            return ["zoned", value.isoformat(), value.tzinfo.key, value.fold]
        if cls is datetime and not isinstance(value.tzinfo, TzInfo):
            name = value.tzname() or ""
            return ["datetime", value.isoformat(), None if _UNNAMED_ZONE.fullmatch(name) else name]
        if cls is re.Pattern:
            return ["pattern", value.pattern, value.flags]
        if _SCALAR_CLASS.fullmatch(_name(cls)):
            return ["scalar", _name(cls), json.loads(_get_codec(cls).encode(value))]
        if isinstance(value, JSON_SCALARS):  # A subclass, such as NumPy's float.
            return ["json", json.dumps(value)]
        return self._describe_dataclass(value)

    def _describe_model(self, model: BaseModel) -> list[Any]:
        cls = type(model)
        if get_attributes(model) and not has_hidden_state(cls):
            raise TypeError("Only the model's own code can set its other attributes.")
        private = model.__pydantic_private__ or {}
        self._check_hidden(model, has_private=private != _get_private_defaults(cls))
        fields = {name: each for name, each in vars(model).items() if name in cls.__pydantic_fields__}
        unset = sorted(fields.keys() - model.model_fields_set)
        return ["model", _name(cls), fields, unset, model.model_extra, private]

    def _describe_dataclass(self, value: Any) -> list[Any]:
        """Raises `TypeError` for an object of any other class."""
        fields = {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
        private = get_attributes(value)
        hidden = [name for name in private if name.startswith("_") or not self.with_attributes]
        self._check_hidden(value, has_private=bool(hidden))
        return ["dataclass", _name(type(value)), fields | private]

    def _check_hidden(self, value: object, *, has_private: bool) -> None:
        fields = getattr(type(value), "__pydantic_fields__", {})
        has_excluded = any(
            each.exclude and getattr(value, name) != each.default for name, each in fields.items()
        )
        if (has_private or has_excluded) and not self.with_hidden:
            raise TypeError("A snapshot must not show what the class keeps out of its JSON.")


@dataclasses.dataclass(frozen=True)
class _Reader:
    classes: Collection[type]
    find_module: FindModule

    def read(self, part: Any) -> Any:
        if isinstance(part, list):
            return [self.read(each) for each in part]
        if not isinstance(part, dict):
            return part
        if _TAG not in part:
            return {key: self.read(each) for key, each in part.items()}
        kind, *details = self.read(part[_TAG])
        if kind in _SEQUENCES:
            return _SEQUENCES[kind](details[0])
        if kind in _MAPPINGS:
            return _MAPPINGS[kind](dict(details[0]))
        return getattr(self, f"_read_{kind}")(*details)

    def _read_json(self, text: str) -> object:
        return json.loads(text)

    def _read_deque(self, members: list[Any], max_length: int | None) -> object:
        return deque(members, max_length)

    def _read_defaultdict(self, pairs: list[Any], factory: str) -> object:
        return defaultdict(_FACTORIES[factory], pairs)

    def _read_namedtuple(self, name: str, members: list[Any]) -> object:
        return self._find_class(name, tuple)._make(members)

    def _read_enum(self, name: str, value: object) -> object:
        return self._find_class(name, Enum)(value)

    def _read_zoned(self, text: str, zone: str, fold: int) -> object:
        parsed = datetime.fromisoformat(text) if "T" in text else time.fromisoformat(text)
        return parsed.replace(tzinfo=ZoneInfo(zone), fold=fold)

    def _read_datetime(self, text: str, zone_name: str | None) -> datetime:
        parsed = datetime.fromisoformat(text)
        if not zone_name:
            return parsed
        return parsed.replace(tzinfo=timezone(parsed.utcoffset() or timedelta(), zone_name))

    def _read_pattern(self, pattern: str | bytes, flags: int) -> object:
        return re.compile(pattern, flags & ~re.DEBUG)

    def _read_scalar(self, name: str, plain: object) -> object:
        if not _SCALAR_CLASS.fullmatch(name):
            raise TypeError(name)
        module, _, attribute = name.partition(":")
        cls = getattr(sys.modules.get(module) or self.find_module(module), attribute)
        if not isinstance(cls, type):  # pydantic would call a function.
            raise TypeError(name)
        return _get_codec(cls).decode(json.dumps(plain))

    def _read_dataclass(self, name: str, fields: dict[str, Any]) -> object:
        cls = self._find_class(name, object, fields)
        _check_names(cls, fields, ())
        return build_object(cls, fields)

    def _read_model(
        self, name: str, fields: dict[str, Any], unset: list[str], extra: Any, private: Any
    ) -> object:
        cls = self._find_class(name, BaseModel, fields)
        _check_names(cls, fields, unset)
        model = build_object(cls, fields)
        model.model_fields_set.difference_update(unset)
        if extra:
            model.model_extra.update(extra)
            model.model_fields_set.update(extra)
        if private:
            model.__pydantic_private__.update(private)
        return model

    def _find_class(self, name: str, base: type, fields: Collection[str] = ()) -> Any:
        module, _, path = name.partition(":")
        candidates = (
            [each for each in self.classes if _name(each) == name]
            or [each for each in _STORED_NAMES if _name(each) == name]
            or self._find_in_module(module, path)
            or [each for each in self.classes if each.__qualname__ == path]
            or [each for each in self.classes if fields and _list_field_names(each) == set(fields)]
        )
        if len(candidates) != 1 or not issubclass(candidates[0], base):
            raise ValueError(
                f"Cannot find the class {name:.200}. Name it in the annotation, or define it at the top of "
                "an imported module."
            )
        return candidates[0]

    def _find_in_module(self, module: str, path: str) -> list[type]:
        try:
            found = self.find_module(module)
        except ImportError:
            return []
        for part in path.partition("[")[0].split("."):  # A generic model has its arguments in its name.
            found = getattr(found, part, None)
        return [found] if isinstance(found, type) else []
