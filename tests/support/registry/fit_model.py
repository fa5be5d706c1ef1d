"""What a run's steps should get after a deployment, and which of them should wait.

This restates `docs/guides/workflows/deploy.md`, over the types in `drawn_versions`.
It must not use Runlane's code. A value is JSON in which every default is filled in.
"""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from tests.support.registry.drawn_versions import ROUNDS, STEPS, UNDO, Type, Version


class DoesNotFit(Exception):
    pass


def require(condition: object) -> None:
    if not condition:
        raise DoesNotFit


def is_same(first: object, second: object) -> bool:
    """Unlike `==`, this tells 1 from 1.0 and True."""
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)


def fill_defaults(value: Any, version: Version, kind: Type) -> Any:
    if isinstance(value, list) and kind.element:
        return [fill_defaults(each, version, kind.element) for each in value]
    if isinstance(value, dict):
        fields = version.models[kind.name].fields.items()
        return {
            name: fill_defaults(value.get(name, each.default), version, each.type) for name, each in fields
        }
    return value


@dataclass
class Reading:
    """The code of `reader` takes values that the code of `writer` has made."""

    writer: Version
    reader: Version
    added: dict[str, Any] = field(default_factory=dict)
    """By path, the defaults that the reader has added."""

    def read(self, value: Any, old: Type, new: Type, path: str) -> Any:
        if value is None:
            require(new.is_nullable)
            return None
        require(old.name == new.name and new.allows(value))
        require(new.name != "Tier" or value in self.reader.members)
        if old.element and new.element:
            return [self.read(each, old.element, new.element, f"{path}[]") for each in value]
        if new.name not in self.reader.models:
            return value
        model = self.reader.models[new.name]
        for name, removed in self.writer.models[old.name].fields.items():
            is_unset = removed.has_fixed_default and is_same(value[name], removed.default)
            require(name in model.fields or model.ignores_extra or is_unset)
        return {name: self.read_field(value, new.name, name, path) for name in model.fields}

    def read_field(self, value: dict[str, Any], model: str, name: str, path: str) -> Any:
        old = self.writer.models[model].fields
        new = self.reader.models[model].fields
        if name in old:
            return self.read(value[name], old[name].type, new[name].type, f"{path}.{name}")
        require(new[name].has_fixed_default)
        # Any removed field may be the former name of this one.
        require(all(is_same(value[each], new[name].default) for each in old if each not in new))
        self.added[f"{path}.{name}"] = new[name].default
        return new[name].default

    def covers(self, old: Type | None, new: Type | None) -> bool:
        """Return whether every value of a type can be read."""
        if old is None or new is None:
            return old == new
        if old.name != new.name or old.is_nullable > new.is_nullable:
            return False
        if new.name == "Tier":
            return set(self.writer.members) <= set(self.reader.members)
        if old.name not in self.writer.models:
            is_within = new.limit is None or (old.limit is not None and old.limit <= new.limit)
            return is_within and self.covers(old.element, new.element)
        written = self.writer.models[old.name].fields
        model = self.reader.models[new.name]
        added = [each for name, each in model.fields.items() if name not in written]
        if written.keys() - model.fields.keys() and (added or not model.ignores_extra):
            return False
        shared = written.keys() & model.fields.keys()
        return all(each.has_fixed_default for each in added) and all(
            self.covers(written[name].type, model.fields[name].type) for name in shared
        )


@dataclass
class ModelRun:
    """One run. In a loop, the next run is another one."""

    own: Version
    input: dict[str, Any]
    results: dict[str, tuple[Any, Version]] = field(default_factory=dict)
    """By completed step, its result and the version that wrote it."""
    quote_defaults: dict[str, Any] = field(default_factory=dict)
    """The defaults that `quote` was given for what the run lacks. Its compensation must get the same."""
    is_cancelled: bool = False

    @property
    def next_step(self) -> str | None:
        steps: tuple[str, ...] = STEPS
        if self.is_cancelled:
            steps = (UNDO,) if "quote" in self.results else ()
        return next((each for each in steps if each in self.own.functions and each not in self.results), None)

    @property
    def remaining(self) -> list[str]:
        if not self.next_step:
            return []
        return (
            [UNDO] if self.is_cancelled else [each for each in self.own.functions if each not in self.results]
        )

    def fits(self, step: str, code: Version) -> bool:
        if not self._can_call(step, code):
            return False
        if Reading(code, self.own).covers(code.functions[step].result, self.own.functions[step].result):
            return True
        names = {step, "result"} if step == "quote" else {step}
        readers = [each for each in self.remaining if names & set(self.own.functions[each].takes)]
        return all(self.fits(each, code) for each in readers)

    def execute(self, step: str, code: Version) -> dict[str, Any]:
        """Complete a step that fits, and return the arguments that its function gets."""
        arguments, added = self._bind(step, code)
        function = code.functions[step]
        value = function.returns
        if step == "quote":
            self.quote_defaults = added
        if step == "renew":
            order = arguments["order"]
            value = order | value | {ROUNDS: order[ROUNDS] - 1} if order[ROUNDS] else None
        self.results[step] = (function.result and fill_defaults(value, code, function.result), code)
        return arguments

    def _can_call(self, step: str, code: Version) -> bool:
        with suppress(DoesNotFit):
            self._bind(step, code)
            return True
        return False

    def _bind(self, step: str, code: Version) -> tuple[dict[str, Any], dict[str, Any]]:
        require(step in code.functions)
        old = self.own.functions[step]
        new = code.functions[step]
        added: dict[str, Any] = {}
        arguments = {name: self._take(name, code, added) for name in new.takes}
        arguments |= {name: self._take_option(step, name, code, added) for name in new.options}
        dropped = {*old.takes, *old.options} - arguments.keys()
        known = {*self.input, *old.options, *self.own.functions["quote"].options.keys() & new.takes}
        defaulted = arguments.keys() - known - {"order", "result", *STEPS}
        require(not (dropped and defaulted))
        if code.number < self.own.number:  # It never had these parameters, so nobody chose to drop them.
            for name in dropped.intersection(old.takes).difference(self.own.functions["quote"].options):
                if name in self.input and name not in code.order:
                    require(self.own.order[name].has_fixed_default)
                    require(is_same(self.input[name], self.own.order[name].default))
                else:
                    self._take(name, code, {})
        if step == UNDO:
            require(all(is_same(added.get(path, each), each) for path, each in self.quote_defaults.items()))
        return arguments, added

    def _take_option(self, step: str, name: str, code: Version, added: dict[str, Any]) -> Any:
        """A run keeps the options that it began with."""
        option = code.functions[step].options[name]
        if given := self.own.functions[step].options.get(name):
            return Reading(self.own, code).read(given.default, given.type, option.type, name)
        added[name] = option.default
        return option.default

    def _take(self, name: str, code: Version, added: dict[str, Any]) -> Any:
        """Return the value of a parameter, or None if its step has yet to run."""
        if name == "order":
            return Reading(self.own, code, added).read(self.input, Type("Order"), Type("Order"), "input")
        if name in code.order:
            return Reading(self.own, code, added).read_field(self.input, "Order", name, "input")
        if name in code.functions["quote"].options:
            return self._take_option("quote", name, code, added)
        step = "quote" if name == "result" else name
        require(step in self.own.functions and step in code.functions)
        wanted = code.functions[step].result
        if step not in self.results:
            is_covered = Reading(self.own, code).covers(self.own.functions[step].result, wanted)
            require(is_covered or self._can_call(step, code))
            return None
        value, writer = self.results[step]
        written = writer.functions[step].result
        assert written
        assert wanted
        return Reading(writer, code, added).read(value, written, wanted, step)
