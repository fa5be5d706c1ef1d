"""Random versions of an application that takes orders, described without pydantic or JSON Schema.

A version has the models `Line`, `Order` and `Quote`, and the functions in `STEPS`. Each function waits for an
approval, so that a test decides when it runs. `withdraw` compensates `quote`, and `renew` loops.
"""

from collections.abc import Callable, Mapping
from copy import deepcopy
from dataclasses import dataclass, field, replace
from enum import Enum
from random import Random
from typing import Any

STEPS = ("quote", "charge", "ship", "renew")
UNDO = "withdraw"
ROUNDS = "rounds"
"""The field of an `Order` that counts the runs that are still to follow. No change touches it."""

_FIELD_NAMES = ("a", "b", "c", "d", "e", "f")
_OPTION_NAMES = ("p", "q", "r")
_UNDO_OPTION_NAMES = ("u", "v", "w")
_MEMBERS = ("basic", "silver", "gold")
_VALUES: dict[str, list[Any]] = {
    "int": [0, 1, 3, 8, 20],
    "float": [0.0, 1.0, 2.5],
    "bool": [False, True],
    "str": ["", "1", "gold", "a long text"],
    "Decimal": ["0", "1", "2.50"],
    "UUID": ["00000000-0000-4000-8000-000000000001"],
}
"""By type, its values as JSON. They are alike, so that pydantic could convert many of them."""


class Default(Enum):
    NONE = "none"
    GENERATED = "generated"


@dataclass(frozen=True)
class Type:
    name: str
    """A key of `_VALUES`, the enum `Tier`, a model or `list`."""
    element: Type | None = None
    limit: int | None = None
    """The maximum of an `int`, or the maximum length of a `str`."""
    is_nullable: bool = False

    def allows(self, value: Any) -> bool:
        return self.limit is None or (len(value) if self.name == "str" else value) <= self.limit


@dataclass(frozen=True)
class Field:
    type: Type
    default: Any = Default.NONE
    has_factory: bool = False
    """Whether a `lambda` makes its fixed default. Whoever starts a run then has to send the value."""

    @property
    def has_fixed_default(self) -> bool:
        return not isinstance(self.default, Default)


@dataclass
class Model:
    fields: dict[str, Field]
    ignores_extra: bool = False


@dataclass
class Function:
    takes: list[str]
    """Its parameters with data of the run: `order`, a field of the order, or a step.

    The undo can also take `result`, and the options of `quote`.
    """
    options: dict[str, Field] = field(default_factory=dict)
    """Its other parameters, which have defaults."""
    result: Type | None = None
    returns: Any = None
    """Its result, without the fields that it leaves unset. `renew` copies those from its order."""


@dataclass
class Version:
    number: int
    """A later version has a higher number."""
    models: dict[str, Model]
    functions: dict[str, Function]
    members: list[str]
    """Those of `Tier`."""
    changes: list[str] = field(default_factory=list)
    """The kinds of change that have led to it."""

    @property
    def order(self) -> dict[str, Field]:
        return self.models["Order"].fields

    def get_parameter_type(self, name: str) -> Type | None:
        if name == "order":
            return Type("Order")
        if name in self.order:
            return self.order[name].type
        if option := self.functions["quote"].options.get(name):
            return option.type
        writer = self.functions.get("quote" if name == "result" else name)
        return writer.result if writer else None


def draw_value(random: Random, version: Version, kind: Type) -> Any:
    """Return JSON values, which leave out some of the fields that have a default."""
    if kind.is_nullable and random.random() < 0.4:
        return None
    if kind.element:
        return [draw_value(random, version, kind.element) for _ in range(random.randint(0, 2))]
    if model := version.models.get(kind.name):
        return {name: each.default for name, each in model.fields.items() if each.has_factory} | {
            name: draw_value(random, version, each.type)
            for name, each in model.fields.items()
            if not each.has_fixed_default or random.random() < 0.4
        }
    return random.choice(
        version.members if kind.name == "Tier" else [*filter(kind.allows, _VALUES[kind.name])]
    )


def _draw_scalar(random: Random) -> Type:
    name = random.choice(["int", "int", "str", "str", "float", "bool", "Decimal", "Tier"])
    limit = random.choice([None, 3, 9]) if name in ("int", "str") else None
    return Type(name, limit=limit, is_nullable=random.random() < 0.2)


def _draw_type(random: Random, model: str) -> Type:
    kind = _draw_scalar(random)
    if model != "Line" and random.random() < 0.3:
        kind = Type("Line", is_nullable=kind.is_nullable)
    return Type("list", kind) if random.random() < 0.2 else kind


def _draw_optional(random: Random, kind: Type) -> Field:
    if kind.is_nullable or kind.name == "Line":
        return Field(replace(kind, is_nullable=True), None)
    if kind.element:
        return Field(kind, [])
    return Field(kind, _MEMBERS[0] if kind.name == "Tier" else random.choice(_VALUES[kind.name][:2]))


def _draw_field(random: Random, model: str) -> Field:
    kind = _draw_type(random, model)
    return _draw_optional(random, kind) if random.random() < 0.6 else Field(kind)


def _list_sources(version: Version, step: str) -> list[str]:
    earlier = ["result", *version.functions["quote"].options] if step == UNDO else STEPS[: STEPS.index(step)]
    return [each for each in ("order", *version.order, *earlier) if version.get_parameter_type(each)]


def draw_first_version(random: Random) -> Version:
    models = {
        name: Model({each: _draw_field(random, name) for each in _FIELD_NAMES[:2]}, random.random() < 0.15)
        for name in ("Line", "Order", "Quote")
    }
    models[random.choice(["Order", "Quote"])].fields["c"] = Field(Type("list", Type("Line")))
    models["Order"].fields[ROUNDS] = Field(Type("int"))
    functions = {
        "quote": Function(["order"], result=Type("Quote")),
        UNDO: Function(["result"]),
        "charge": Function(["quote"], result=_draw_type(random, "")),
        "ship": Function(["charge"]),
    }
    if random.random() < 0.5:
        functions["renew"] = Function(["order"], result=Type("Order", is_nullable=True))
    version = Version(1, models, functions, list(_MEMBERS[:2]))
    for step, function in functions.items():
        others = [each for each in _list_sources(version, step) if each not in function.takes]
        function.takes += [each for each in others if random.random() < 0.25]
        if random.random() < 0.5:
            function.options["u" if step == UNDO else "p"] = _draw_optional(random, _draw_scalar(random))
    _draw_results(random, version)
    return version


def draw_next_version(random: Random, current: Version, number: int) -> Version:
    version = replace(deepcopy(current), number=number, changes=[])
    for _ in range(random.choice([1, 1, 2, 3])):
        (name,) = random.choices(list(CHANGES), [weight for weight, _ in CHANGES.values()])
        before = deepcopy(version)
        CHANGES[name][1](_Editor(random, version))
        version.changes += [name] if version != before else []
    for function in version.functions.values():
        function.takes = [each for each in function.takes if version.get_parameter_type(each)]
    _draw_results(random, version)
    return version


def _draw_results(random: Random, version: Version) -> None:
    for step, function in version.functions.items():
        if step == "renew":
            drawn = draw_value(random, version, Type("Order")).items()
            function.returns = {name: each for name, each in drawn if random.random() < 0.5}
        elif function.result:
            function.returns = draw_value(random, version, function.result)


class _Editor:
    """Makes one change to a random field or function of a version."""

    def __init__(self, random: Random, version: Version) -> None:
        self._random = random
        self._version = version
        self._model = random.choice(["Order", *version.models])
        self._fields = version.models[self._model].fields
        names = [each for each in self._fields if each != ROUNDS]
        self._name = random.choice([*names, names[-1], names[-1]])  # Changes often meet in the newest field.
        self._free_name = self._draw_free_name(_FIELD_NAMES, self._fields)
        self._step = random.choice(list(version.functions))
        self._function = version.functions[self._step]
        self._option_names = _UNDO_OPTION_NAMES if self._step == UNDO else _OPTION_NAMES

    def _draw_free_name(self, names: tuple[str, ...], taken: Mapping[str, Field]) -> str:
        return self._random.choice([each for each in names if each not in taken][:2] or names)

    def _add(self, added: Field) -> None:
        self._fields[self._free_name] = added
        if self._model == "Order" and self._random.random() < 0.4:
            self._take(self._step, self._free_name)

    def _take(self, step: str, name: str) -> None:
        if (function := self._version.functions.get(step)) and name not in function.takes:
            function.takes.append(name)

    def add_optional_field(self) -> None:
        self._add(_draw_optional(self._random, _draw_type(self._random, self._model)))

    def add_field_with_factory(self) -> None:
        self._add(Field(Type("list", Type("str")), [self._random.choice(_MEMBERS)], has_factory=True))

    def add_required_field(self) -> None:
        self._add(Field(_draw_type(self._random, self._model)))

    def add_generated_field(self) -> None:
        self._add(Field(Type("UUID"), Default.GENERATED))

    def remove_field(self) -> None:
        if len(self._fields.keys() - {ROUNDS}) > 1:
            del self._fields[self._name]

    def rename_field(self) -> None:
        self._add(self._fields.pop(self._name))

    def retype_field(self) -> None:
        kind = _draw_type(self._random, self._model)
        is_optional = self._fields[self._name].has_fixed_default
        self._fields[self._name] = _draw_optional(self._random, kind) if is_optional else Field(kind)

    def change_default(self) -> None:
        kind = self._fields[self._name].type
        is_optional = kind.name != "UUID" and self._random.random() < 0.8
        self._fields[self._name] = _draw_optional(self._random, kind) if is_optional else Field(kind)

    def change_constraint(self) -> None:
        old = self._fields[self._name]
        if old.type.name in ("int", "str"):
            kind = replace(old.type, limit=self._random.choice([None, 3, 9]))
            self._fields[self._name] = replace(old, type=kind)

    def toggle_none(self) -> None:
        old = self._fields[self._name]
        if old.default is not None:
            self._fields[self._name] = replace(
                old, type=replace(old.type, is_nullable=not old.type.is_nullable)
            )

    def toggle_enum_member(self) -> None:
        toggled = {self._random.choice(_MEMBERS[1:])}.symmetric_difference(self._version.members)
        self._version.members = sorted(toggled)

    def toggle_ignoring(self) -> None:
        self._version.models[self._model].ignores_extra ^= True

    def ignore_removed_field(self) -> None:
        self._version.models[self._model].ignores_extra = True
        self.remove_field()

    def add_option(self) -> None:
        name = self._draw_free_name(self._option_names, self._function.options)
        self._function.options[name] = _draw_optional(self._random, _draw_scalar(self._random))
        if self._step == "quote":
            self._take(UNDO, name)

    def change_shared_option(self) -> None:
        options = self._version.functions["quote"].options
        for name in list(options)[-1:]:
            options[name] = _draw_optional(self._random, options[name].type)
            self._take(UNDO, name)

    def change_shared_default(self) -> None:
        name, old = list(self._version.order.items())[-1]
        if old.has_fixed_default:
            self._version.order[name] = _draw_optional(self._random, old.type)
            self._take(UNDO, self._random.choice([name, "order"]))

    def retype_option(self) -> None:
        for name in list(self._function.options)[:1]:
            self._function.options[name] = _draw_optional(self._random, _draw_scalar(self._random))

    def take_data(self) -> None:
        self._take(self._step, self._random.choice(_list_sources(self._version, self._step)))

    def drop_parameter(self) -> None:
        function = self._function
        name = self._random.choice([*function.takes, *function.options] or [""])
        if (self._step, name) != ("renew", "order"):
            function.takes = [each for each in function.takes if each != name]
            function.options.pop(name, None)

    def rename_parameter(self) -> None:
        options = self._function.options
        for name in list(options)[:1]:
            renamed = self._draw_free_name(self._option_names, options)
            options[renamed] = options.pop(name)

    def remove_step(self) -> None:
        if self._step not in ("quote", "renew"):
            del self._version.functions[self._step]
        self._option_names = _UNDO_OPTION_NAMES if self._step == UNDO else _OPTION_NAMES

    def change_result(self) -> None:
        if charge := self._version.functions.get("charge"):
            charge.result = _draw_type(self._random, "")


CHANGES: dict[str, tuple[int, Callable[[_Editor], None]]] = {
    edit.__name__: (weight, edit)
    for weight, edit in (
        (8, _Editor.add_optional_field),
        (3, _Editor.add_field_with_factory),
        (1, _Editor.add_required_field),
        (1, _Editor.add_generated_field),
        (2, _Editor.remove_field),
        (2, _Editor.rename_field),
        (2, _Editor.retype_field),
        (4, _Editor.change_default),
        (4, _Editor.change_constraint),
        (2, _Editor.toggle_none),
        (2, _Editor.toggle_enum_member),
        (1, _Editor.toggle_ignoring),
        (2, _Editor.ignore_removed_field),
        (3, _Editor.add_option),
        (1, _Editor.retype_option),
        (2, _Editor.change_shared_option),
        (4, _Editor.change_shared_default),
        (3, _Editor.take_data),
        (3, _Editor.drop_parameter),
        (2, _Editor.rename_parameter),
        (1, _Editor.remove_step),
        (2, _Editor.change_result),
    )
}
"""By name, each kind of change with its weight."""

IMPORTS = """
from decimal import Decimal
from enum import StrEnum
from typing import Annotated
from uuid import UUID, uuid4
from pydantic import BaseModel, ConfigDict, Field, TypeAdapter
from pydantic_core import to_jsonable_python
from runlane_sdk import Workflow
"""


def write_source(version: Version, workflow: str) -> str:
    """Return the code of a workflow, which needs `IMPORTS`. Its functions call `record(step, arguments)`."""
    return _Writer(version, workflow).write()


@dataclass(frozen=True)
class _Writer:
    version: Version
    workflow: str
    """It is also part of each class's name, so that one module can have many workflows."""

    def write(self) -> str:
        lines = [f"class Tier_{self.workflow}(StrEnum):"]
        lines += [f"    {each} = {each!r}" for each in self.version.members]
        for name, model in self.version.models.items():
            lines.append(f"class {name}_{self.workflow}(BaseModel):")
            lines += ['    model_config = ConfigDict(extra="ignore")'] if model.ignores_extra else []
            lines += [f"    {self._declare(*each)}" for each in model.fields.items()]
        lines.append(f"{self.workflow} = Workflow({self.workflow!r}, Order_{self.workflow})")
        previous = ""
        for step in filter(self.version.functions.__contains__, STEPS):
            lines.append(f"gate = {self.workflow}.approval('before_{step}', needs=[{previous}])")
            lines.append(f"@{self.workflow}.{'repeat' if step == 'renew' else 'step'}(needs=[gate])")
            lines += self._define(step)
            previous = step
        if UNDO in self.version.functions:
            lines += [f"@{self.workflow}.undo(quote)", *self._define(UNDO)]
        return "\n".join(["", *lines, ""])

    def _annotate(self, kind: Type | None) -> str:
        if kind is None:
            return "None"
        text = kind.name if kind.name in _VALUES else f"{kind.name}_{self.workflow}"
        if kind.element:
            text = f"list[{self._annotate(kind.element)}]"
        if kind.limit is not None:
            text = f"Annotated[{text}, Field({'le' if kind.name == 'int' else 'max_length'}={kind.limit})]"
        return f"{text} | None" if kind.is_nullable else text

    def _declare(self, name: str, declared: Field) -> str:
        text = f"{name}: {self._annotate(declared.type)}"
        if declared.default is Default.GENERATED:
            return f"{text} = Field(default_factory=uuid4)"
        if declared.has_factory:
            return f"{text} = Field(default_factory=lambda: {declared.default!r})"
        if (
            declared.default is not None
            and declared.has_fixed_default
            and declared.type.name in ("Decimal", "Tier")
        ):
            return f"{text} = {self._annotate(Type(declared.type.name))}({declared.default!r})"
        return f"{text} = {declared.default!r}" if declared.has_fixed_default else text

    def _define(self, step: str) -> list[str]:
        function = self.version.functions[step]
        parameters = [
            f"{each}: {self._annotate(self.version.get_parameter_type(each))}" for each in function.takes
        ]
        parameters += [self._declare(*each) for each in function.options.items()]
        result = self._annotate(function.result)
        value = repr(function.returns)
        if step == "renew":
            value = f"order.model_dump() | {value} | dict(rounds=order.rounds - 1) if order.rounds else None"
        return [
            f"def {step}({', '.join(parameters)}) -> {result}:",
            f"    record({step!r}, to_jsonable_python(locals()))",
            f"    return TypeAdapter({result}).validate_python({value})",
        ]
