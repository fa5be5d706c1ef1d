"""Decides whether a value that one version of a type has written can be read with another version.

Types are given as the JSON Schemas that pydantic generates, and values as JSON values. This module does no
I/O. Its messages name fields and types, but never a value, which may be secret.

A value fits if the reader gets all that the writer meant, unchanged. JSON Schema cannot tell a `Decimal` from
`float | str`, so that union counts as a `Decimal`.

Source: `docs/guides/workflows/deploy.md`, "Change a model or a signature".
"""

import operator
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from decimal import Decimal
from functools import cached_property, lru_cache
from itertools import takewhile
from typing import Any, Final

import structlog

from runlane_sdk._values.annotations import KEY_TYPE, digest_models, digest_part
from runlane_sdk._values.json_schemas import FORMATS, compile_pattern

log = structlog.get_logger(__name__)

_JSON_TYPES: Final[dict[type, str]] = {
    type(None): "null",
    bool: "boolean",
    int: "integer",
    float: "number",
    str: "string",
    list: "array",
    dict: "object",
}
_TYPE_NAMES: Final = {
    "null": "None",
    "boolean": "bool",
    "integer": "int",
    "number": "float",
    "string": "str",
    "array": "list",
    "object": "dict",
    "binary": "bytes",
    "base64url": "bytes",
    "date-time": "datetime",
    "duration": "timedelta",
    "email": "str",
    "uuid": "UUID",
}
"""By a schema's `format` or `type`, the Python type that a reader gets."""
_BOUNDS: Final[dict[str, Callable[[Any, Any], bool]]] = {
    **dict.fromkeys(("minimum", "minLength", "minItems", "minProperties"), operator.ge),
    **dict.fromkeys(("maximum", "maxLength", "maxItems", "maxProperties"), operator.le),
    "exclusiveMinimum": operator.gt,
    "exclusiveMaximum": operator.lt,
}
_CONSTRAINTS: Final = (*_BOUNDS, "multipleOf", "pattern", "format", "enum")
_LITERAL_PAIRS: Final = [{"Literal", name} for name in ("None", "bool", "int", "str")]
"""A `Literal` with members of several types can become each of these types, and the reverse."""
_MAX_TRIALS: Final = 200_000
"""Members of unions that may be tried in vain for one value. Nested unions could otherwise take for ever."""


class Misfit(Exception):
    """Stored data, or data that is yet to come, does not fit a version of the code."""

    def __init__(self, path: str, problem: str) -> None:
        super().__init__(f"`{path}` {problem}" if path else problem)
        self.path = path
        """The parameter or field, such as `input.lines[].price`. Empty if the problem concerns no field."""
        self.problem = problem


@contextmanager
def distrusting_schemas() -> Iterator[None]:
    """Raise `Misfit` for a schema that makes no sense here, so that work waits instead of failing."""
    try:
        yield
    except (TypeError, LookupError, AttributeError, ValueError, RecursionError) as error:
        log.warning("types_not_compared", exc_info=True)
        raise Misfit("", f"Runlane cannot compare the declared types ({type(error).__name__}).") from error


class DeclaredType:
    """A type, which is a union of `shapes`. One without any shape accepts every value."""

    def __init__(self, schema: object, root: DeclaredType | None = None) -> None:
        self._schema: Mapping[str, Any] = schema if isinstance(schema, Mapping) else {}
        self._root = root or self
        self._references: dict[str, DeclaredType] = {}
        self._parts: dict[int, DeclaredType] = {}

    def declare(self, schema: object) -> DeclaredType:
        """Return the type of a part of this type's schema, always the same one, so that cycles are found."""
        root = self._root
        if not isinstance(schema, Mapping):
            return DeclaredType(schema, root)
        if "$ref" not in schema:
            return root._parts.setdefault(id(schema), DeclaredType(schema, root))
        name = str(schema["$ref"]).removeprefix("#/$defs/")
        if name not in root._references:
            root._references[name] = DeclaredType(root._models.get(name), root)
        return root._references[name]

    @property
    def is_named(self) -> bool:
        """Whether it is a whole schema or one of its definitions, so that its title is that of a class."""
        return self is self._root or self in self._root._references.values()

    @property
    def _models(self) -> Mapping[str, Any]:
        models: Mapping[str, Any] = self._root._schema.get("$defs", {})
        return models

    @cached_property
    def digest(self) -> str:
        """Equal for types that have the same fields and constraints."""
        target = self.declare(self._schema)._schema
        is_enum = any(each.name == "Enum" for each in self.shapes)
        return f"{digest_part(target, self._root._model_digests)}/{is_enum}"

    @cached_property
    def nested_defaults(self) -> list[dict[str, object]]:
        """The defaults of all models in it, which the digest leaves out."""
        return list(self._list_defaults(set()))

    def _list_defaults(self, seen: set[DeclaredType]) -> Iterator[dict[str, object]]:
        seen.add(self)
        for shape in self.shapes:
            yield shape.defaults
            fields = (shape.fields[name] for name in sorted(shape.fields))
            for each in (*fields, *shape.positions, shape.element, shape.extra):
                if each and each not in seen:
                    yield from each._list_defaults(seen)

    @cached_property
    def _model_digests(self) -> dict[str, str]:
        return digest_models(self._schema)

    @cached_property
    def shapes(self) -> list[Shape]:
        members = list(self._list_members(set()))
        is_open = any(each is None for each in members)
        return [] if is_open else [each for each in members if each]

    def _list_members(self, seen: set[DeclaredType]) -> Iterator[Shape | None]:
        """Yield the members of nested unions. None stands for `Any`."""
        if self in seen:
            return
        seen.add(self)
        schema = self._schema
        members = list(schema.get("anyOf") or schema.get("oneOf") or ())
        if "$ref" in schema:
            members = [schema]
        elif not members:
            yield Shape(schema, self) if schema.keys() & {"type", "enum", "const"} else None
        while members:
            member = members.pop(0)
            # This is how pydantic declares a `Decimal`.
            if member.get("type") == "number" and members and members[0].get("type") == "string":
                yield Shape({**member, "format": "Decimal"}, self)
                del members[0]
            else:
                yield from self.declare(member)._list_members(seen)

    def __str__(self) -> str:
        return " | ".join(dict.fromkeys(each.title for each in self.shapes)) or "Any"

    @property
    def is_optional(self) -> bool:
        return not self.shapes or any(each.has_json_type(None) for each in self.shapes)

    @property
    def element(self) -> DeclaredType | None:
        """The type of its elements, or None if it is no list."""
        if not self.shapes:
            return self
        return next((each.element for each in self.shapes if each.has_json_type([])), None)

    @property
    def model(self) -> Shape:
        """Its fields, which are none unless it is a model."""
        return next((each for each in self.shapes if each.name == "model"), Shape({}, self))

    def find_shape(self, value: object) -> Shape | None:
        """Return the member of the union that has written a value, or None if that is not known."""
        if not self.shapes:
            is_number = type(value) in (int, float)
            return Shape({"type": _JSON_TYPES[type(value)]}, self) if is_number else None
        matches = [each for each in self.shapes if each.has_json_type(value)]
        if len(matches) > 1:
            matches.sort(key=lambda each: each.json_type != _JSON_TYPES[type(value)])
            if isinstance(value, dict):  # A model writes all its fields, also those with a default.
                matches.sort(key=lambda each: bool(each.fields.keys() - value.keys()))
            matches.sort(key=lambda each: not each.accepts(value))
        return matches[0] if matches else None

    def accepts(self, value: object) -> bool:
        """Return whether a value is valid, whichever type has written it."""
        return not self.shapes or any(each.accepts(value) for each in self.shapes)


ANY: Final = DeclaredType({})
_TEXT: Final = DeclaredType({"type": "string"})


class Shape:
    """One member of a union."""

    def __init__(self, schema: Mapping[str, Any], owner: DeclaredType) -> None:
        self._schema = {**schema, "enum": [schema["const"]]} if "const" in schema else schema
        self._owner = owner
        self.json_type: str | None = schema.get("type")
        self.constraints = {name: self._schema[name] for name in _CONSTRAINTS if name in self._schema}
        self.required: list[str] = schema.get("required", [])
        self.ignores_extra = "properties" in schema and "additionalProperties" not in schema

    @cached_property
    def name(self) -> str:
        """What a reader gets. Shapes with different names would convert a value."""
        if "properties" in self._schema:
            return "model"
        if {"enum", "title"} <= self._schema.keys() and self._owner.is_named:  # A `Literal` has no class.
            return "Enum"
        if self._schema.get("uniqueItems"):
            return "set"
        if "prefixItems" in self._schema:
            return "tuple"
        name = str(self._schema.get("format") or self.json_type or "Literal")
        return _TYPE_NAMES.get(name, name)

    @property
    def is_class(self) -> bool:
        """Whether it is one of the application's classes, which can be renamed."""
        return self.name in ("model", "Enum")

    @property
    def title(self) -> str:
        return str(self._schema.get("title", self.name)) if self.is_class else self.name

    @cached_property
    def fields(self) -> dict[str, DeclaredType]:
        return {name: self._owner.declare(each) for name, each in self._schema.get("properties", {}).items()}

    @cached_property
    def tags(self) -> set[str]:
        """The fields with fixed choices, which can tell the members of a union apart."""
        return {
            name for name, each in self.fields.items() if any("enum" in s.constraints for s in each.shapes)
        }

    @cached_property
    def defaults(self) -> dict[str, object]:
        declared = self._schema.get("properties", {}).items()
        return {name: each["default"] for name, each in declared if "default" in each}

    @cached_property
    def extra(self) -> DeclaredType | None:
        """The type of a `dict`'s values, or of the undeclared fields that a model keeps."""
        schema = self._schema.get("additionalProperties", "properties" not in self._schema)
        return None if schema is False else self._owner.declare(schema)

    @cached_property
    def key(self) -> DeclaredType:
        """The type of a `dict`'s keys. JSON Schema describes only those that are written as text."""
        if "propertyNames" not in self._schema:
            is_typed = self.name == "dict" and self.extra and self.extra.shapes
            return _TEXT if is_typed else ANY
        key = self._owner.declare({"type": "string", **self._schema["propertyNames"]})
        return key if all(each.json_type == "string" for each in key.shapes) else ANY

    def check_key_type(self, old: Shape, path: str) -> None:
        """Raise `Misfit` if both shapes name the type of their keys, and this one has another."""
        written, wanted = old._schema.get(KEY_TYPE), self._schema.get(KEY_TYPE)
        if written and wanted and written != wanted:
            raise Misfit(f"{path}.keys()", f"was stored as {written}, but is now {wanted}.")

    @cached_property
    def element(self) -> DeclaredType:
        return self._owner.declare(self._schema.get("items"))

    @cached_property
    def positions(self) -> list[DeclaredType]:
        """The types of a tuple's members."""
        return [self._owner.declare(each) for each in self._schema.get("prefixItems", ())]

    def get_member(self, index: int) -> DeclaredType:
        return self.positions[index] if index < len(self.positions) else self.element

    def has_json_type(self, value: object) -> bool:
        actual = _JSON_TYPES[type(value)]
        if self.json_type == "number":
            return actual in ("number", "integer") or (actual, self.name) == ("string", "Decimal")
        return self.json_type in (None, actual)

    def accepts(self, value: object) -> bool:
        try:
            Reader().read_shape(value, None, self, "")
        except Misfit:
            return False
        return True

    def find_violation(self, value: Any, passed: Mapping[str, object]) -> str | None:
        """Return a constraint that a value breaks, other than those that it has `passed`."""
        for name, limit in self.constraints.items():
            if passed.get(name) != limit and not self._satisfies(value, name, limit):
                return f"{name}: {limit!s:.200}"
        return None

    def _satisfies(self, value: Any, name: str, limit: Any) -> bool:
        if name == "enum":
            return value in limit
        if name in ("pattern", "format") and self.name != "Decimal":
            parser = compile_pattern(limit) if name == "pattern" else FORMATS.get(limit)
            return not (parser and isinstance(value, str)) or parser.isinstance_python(value)
        with suppress(ArithmeticError):
            size = Decimal(str(value) if self.json_type in ("number", "integer") else len(value))
            if name == "multipleOf":
                return not size % Decimal(str(limit))
            return name not in _BOUNDS or _BOUNDS[name](size, Decimal(str(limit)))
        return False


@dataclass(slots=True)
class Reader:
    """Reads stored values with other types than those that have written them."""

    added: dict[str, object] = field(default_factory=dict)
    """By path, the defaults that readers get for fields which the values lack."""
    _trials: int = 0

    def read(self, value: Any, written: DeclaredType | None, wanted: DeclaredType, path: str) -> Any:
        """Return a value without the fields that `wanted` may drop, or raise `Misfit`.

        If the type that has `written` it is not known, the value only has to be valid.
        """
        if not wanted.shapes:
            return value
        # A value can leave a field out. It then means the writer's default, and not the reader's.
        if written and (written.digest, written.nested_defaults) == (wanted.digest, wanted.nested_defaults):
            return value
        old = written.find_shape(value) if written else None
        shapes = [each for each in wanted.shapes if each.has_json_type(value)]
        successors = _list_successors(old, written, shapes) if old and written else shapes
        if not successors:
            stored = old.title if old else _TYPE_NAMES[_JSON_TYPES[type(value)]]
            raise Misfit(path, f"was stored as {stored}, but is now {wanted}.")
        kept = self._read_first(value, old, successors, path)
        if old and written and isinstance(value, str | dict):
            _check_same_member(kept, old, written, shapes, path)
        return kept

    def _read_first(self, value: Any, old: Shape | None, shapes: list[Shape], path: str) -> Any:
        if len(shapes) == 1 or self._trials >= _MAX_TRIALS:
            return self.read_shape(value, old, shapes[0], path)
        before = dict(self.added)
        misfits = []
        for shape in shapes:
            try:
                return self.read_shape(value, old, shape, path)
            except Misfit as misfit:
                misfits.append(misfit)
            self.added = dict(before)
            self._trials += 1
        raise misfits[0]

    def read_shape(self, value: Any, old: Shape | None, new: Shape, path: str) -> Any:
        if not new.has_json_type(value):
            raise Misfit(path, f"is no {new.title}.")
        if violation := new.find_violation(value, old.constraints if old else {}):
            raise Misfit(path, f"has a value that is no longer allowed ({violation}).")
        if isinstance(value, dict):
            return self._read_object(value, old, new, path)
        if isinstance(value, list):
            return [
                self.read(each, old.get_member(index) if old else None, new.get_member(index), f"{path}[]")
                for index, each in enumerate(value)
            ]
        return value

    def _read_object(self, value: dict[str, Any], old: Shape | None, new: Shape, path: str) -> dict[str, Any]:
        declared = old.fields if old else {}
        defaults = old.defaults if old else {}
        if old and value:
            new.check_key_type(old, path)
        kept = {}
        # A tag comes first, or each member of a recursive union would read the whole tree before it fails.
        for name, each in sorted((defaults | value).items(), key=lambda item: item[0] not in new.tags):
            written = declared.get(name) or (old.extra if old else None)
            self.read(name, old.key if old else None, new.key, f"{path}.keys()")
            if wanted := new.fields.get(name) or new.extra:
                inner = join_path(path, name) if new.name == "model" else f"{path}[]"
                kept[name] = self.read(each, written, wanted, inner)
            elif old and not written:
                continue  # Its writer did not have that field either.
            elif not (new.ignores_extra or (name in defaults and defaults[name] == each)):
                raise Misfit(join_path(path, name), "has a value, but the field no longer exists.")
        removed = [name for name in declared if name not in new.fields]
        for name in new.fields:
            if name in kept or (old and name in old.required):  # A serializer can leave a field out.
                continue
            if name in new.required:
                raise Misfit(join_path(path, name), NO_VALUE)
            for former in removed:
                if not is_same_value((defaults | value).get(former), new.defaults.get(name)):
                    raise build_rename_misfit(join_path(path, former), name)
            self.added[join_path(path, name)] = new.defaults.get(name)
        return kept


NO_VALUE: Final = "has no stored value, and no default that is the same for every attempt."


def is_same_value(first: object, second: object) -> bool:
    """Unlike `==`, this tells 0 from 0.0 and False."""
    return type(first) is type(second) and first == second


def build_rename_misfit(path: str, added: str) -> Misfit:
    return Misfit(path, f"is gone and `{added}` is new, so it may have been renamed.")


def join_path(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def _list_successors(old: Shape, written: DeclaredType, shapes: list[Shape]) -> list[Shape]:
    """Return the shapes that stand for the same Python type as `old`, which is a member of `written`.

    A class that kept its name stays that class, so it is never the renamed version of another member.
    """
    same = [each for each in shapes if each.name == old.name or {each.name, old.name} in _LITERAL_PAIRS]
    others = {each.title for each in written.shapes if each.is_class}
    return [each for each in same if each.title == old.title] or [
        each for each in same if each.title not in others
    ]


def _check_same_member(
    value: object, old: Shape, written: DeclaredType, shapes: list[Shape], path: str
) -> None:
    """Raise `Misfit` if a value would be restored as another member of a union than the one that wrote it.

    JSON does not name the member, and pydantic takes the first that accepts the value. Where the writer
    would already have taken another one, the value has a snapshot, which names its class.
    """
    for twin in written.shapes:
        is_twin = twin is not old and twin.is_class and twin.fields.keys() == old.fields.keys()
        if is_twin and not _list_successors(twin, written, shapes) and twin.accepts(value):
            raise Misfit(path, f"may have been stored as {twin.title}, which is no longer allowed.")
    earlier = takewhile(lambda each: each is not old, written.shapes)
    known = {shape for each in earlier for shape in _list_successors(each, written, shapes)}
    successors = _list_successors(old, written, shapes)
    for rival in takewhile(lambda each: each not in successors, shapes):
        if rival not in known and rival.accepts(value):
            raise Misfit(path, f"was stored as {old.title}, but would now be read as {rival.title}.")


def check_covers(wanted: DeclaredType, written: DeclaredType, path: str) -> None:
    """Raise `Misfit` unless `wanted` can read every value that `written` allows."""
    _Comparison().check(wanted, written, path)


@lru_cache(maxsize=1024)
def covers(wanted: DeclaredType, written: DeclaredType) -> bool:
    try:
        check_covers(wanted, written, "")
    except Misfit:
        return False
    return True


class _Comparison:
    def __init__(self) -> None:
        self._outcomes: dict[tuple[DeclaredType, DeclaredType], Misfit | None] = {}

    def check(self, wanted: DeclaredType, written: DeclaredType, path: str) -> None:
        pair = (wanted, written)
        if pair not in self._outcomes and wanted.shapes and wanted.digest != written.digest:
            self._outcomes[pair] = None  # A recursive model meets itself again.
            try:
                self._check_union(wanted, written, path)
            except Misfit as misfit:
                self._outcomes[pair] = misfit
        if outcome := self._outcomes.get(pair):
            raise outcome

    def _check_union(self, wanted: DeclaredType, written: DeclaredType, path: str) -> None:
        if not written.shapes:
            raise Misfit(path, f"can be anything, but is read as {wanted}.")
        for old in written.shapes:
            if not (shapes := _list_successors(old, written, wanted.shapes)):
                raise Misfit(path, f"can be {old.title}, but is read as {wanted}.")
            for shape in shapes[1:]:
                with suppress(Misfit):
                    self._check_shape(shape, old, path)
                    break
            else:
                self._check_shape(shapes[0], old, path)

    def _check_shape(self, new: Shape, old: Shape, path: str) -> None:
        if "enum" in old.constraints:
            if not all(map(new.accepts, old.constraints["enum"])):
                raise Misfit(path, "can have a value that its reader does not allow.")
            return
        for name, limit in new.constraints.items():
            own = old.constraints.get(name)
            if own != limit and not (own is not None and name in _BOUNDS and _BOUNDS[name](own, limit)):
                raise Misfit(path, f"can have a value that its reader refuses ({name}: {limit!s:.200}).")
        if old.json_type == "array":
            for index in range(len(old.positions) or 1):
                self.check(new.get_member(index), old.get_member(index), f"{path}[]")
        elif old.json_type == "object":
            self._check_fields(new, old, path)

    def _check_fields(self, new: Shape, old: Shape, path: str) -> None:
        lacking = [name for name in new.fields if name not in old.fields]
        for name, written in old.fields.items():
            if wanted := new.fields.get(name):
                self.check(wanted, written, join_path(path, name))
            elif lacking:
                raise build_rename_misfit(join_path(path, name), lacking[0])
            elif not (new.extra or new.ignores_extra):
                raise Misfit(join_path(path, name), "can have a value, but its reader has no such field.")
        if missing := [name for name in lacking if name in new.required]:
            raise Misfit(join_path(path, missing[0]), "is required, but its writer has no such field.")
        if old.extra and new.extra:
            new.check_key_type(old, path)
            self.check(new.key, old.key if old.key.shapes else _TEXT, f"{path}.keys()")
            self.check(new.extra, old.extra, f"{path}[]")
        elif old.extra and not new.ignores_extra:
            raise Misfit(path, "can have extra fields, but its reader has none.")
