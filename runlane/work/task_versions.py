"""The versions of a task, and whether a call that was made for one of them fits another. No I/O.

A call does not say which version has made it. The worker's own is assumed if that existed at the time and
accepts the arguments.

Source: `docs/guides/tasks/deploy.md`.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property, lru_cache
from typing import Any

from runlane.work.declared_types import NO_VALUE, DeclaredType, Misfit, Reader, Shape, build_rename_misfit
from runlane_sdk._transport.protocol import TaskTypes


@dataclass(frozen=True)
class TaskVersion:
    """A task, or a step's function, as one release declares it."""

    types: TaskTypes
    release: str
    released_at: datetime

    @cached_property
    def call(self) -> DeclaredType:
        """The type of a payload, which has one field for each parameter."""
        return DeclaredType(self.types.parameters)

    @property
    def parameters(self) -> Shape:
        return self.call.model

    @cached_property
    def result(self) -> DeclaredType:
        return DeclaredType(self.types.result)

    @cached_property
    def input(self) -> DeclaredType:
        return DeclaredType(self.types.input)


@lru_cache(maxsize=4096)
def parse_task_version(types: str, release: str, released_at: datetime) -> TaskVersion:
    """Parse the JSON text of stored `TaskTypes`. A version keeps what it has learnt about its types."""
    return TaskVersion(TaskTypes.model_validate_json(types), release, released_at)


def match_parameters(
    passed: Collection[str],
    defaulted: Collection[str],
    written: TaskVersion | None,
    wanted: TaskVersion,
    is_dispensable: Callable[[str], bool],
) -> list[str]:
    """Return the `passed` arguments that a function leaves out, or raise `Misfit`.

    Args:
        defaulted: Its new parameters that get a default, because the call has no value for them.
        written: The version for which the call was made, if that is known.
        is_dispensable: Whether nothing is lost if a function that never had this parameter ignores it.
    """
    parameters = wanted.parameters
    dropped = [name for name in passed if name not in parameters.fields]
    if dropped and defaulted:
        raise build_rename_misfit(dropped[0], min(defaulted))
    if missing := [name for name in parameters.required if name not in (*passed, *defaulted)]:
        raise Misfit(missing[0], NO_VALUE)
    if parameters.extra:  # It takes `**kwargs`.
        return []
    is_earlier = written is not None and wanted.released_at <= written.released_at
    for name in dropped:
        if is_earlier and not is_dispensable(name):
            raise Misfit(name, "has a value, but this earlier version has no such parameter.")
    return dropped


@dataclass(frozen=True, slots=True)
class Call:
    """An enqueued call of a task."""

    payload: Mapping[str, Any]
    provenance: Mapping[str, object]
    created_at: datetime

    def is_default(self, name: str) -> bool:
        """Return whether the caller has left an argument out, so that it holds the caller's default."""
        defaults = self.provenance.get("defaults")
        return isinstance(defaults, list) and name in defaults

    def drop_defaults(self, known: Collection[str]) -> Mapping[str, Any]:
        """Return the payload without the caller's defaults for parameters that are not `known`."""
        return {
            name: each for name, each in self.payload.items() if name in known or not self.is_default(name)
        }

    def find_writer(self, wanted: TaskVersion, versions: Sequence[TaskVersion]) -> TaskVersion | None:
        """Return the version for which it was made, or None if that is `wanted` or is not known.

        A call does not say so. It counts as made for `wanted` if those types existed at the time and accept
        it, and otherwise for the latest version of which that is true.
        """
        existing = [each for each in versions if each.released_at <= self.created_at]
        if all(each.call.digest == wanted.call.digest for each in existing):
            return None
        existing.sort(key=lambda each: (each.call.digest == wanted.call.digest, each.released_at))
        writer = next((each for each in reversed(existing) if each.call.accepts(self.payload)), None)
        return None if writer and writer.call.digest == wanted.call.digest else writer

    def read(self, written: TaskVersion | None, wanted: TaskVersion) -> Mapping[str, Any]:
        """Return the payload that `wanted` gets, or raise `Misfit`.

        If the version that has `written` it is not known, the handler's own validation decides.
        """
        fields = wanted.parameters.fields
        if written is None:
            return self.drop_defaults(fields)
        declared = written.parameters.fields
        new = fields.keys() - declared.keys() - self.payload.keys()
        defaulted = new.difference(wanted.parameters.required)
        dropped = match_parameters(self.payload, defaulted, written, wanted, self.is_default)
        reader = Reader()
        return {
            name: reader.read(each, declared.get(name), fields[name], name) if name in fields else each
            for name, each in self.payload.items()
            if name not in dropped
        }
