"""What a release is, and to which release a worker belongs. This module does no I/O.

A revision names a release, because a digest of its workflows could not tell a revert from a restart. One
revision can yield other workflows, which make the release `APPLICATION@REVISION~2`. Releases are never
deleted, because a worker of a forgotten one would deploy it again.

Source: `docs/guides/workflows/deploy.md`.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import datetime
from typing import Any, NotRequired, Self, TypedDict
from uuid import UUID

from runlane.core.errors import Invalid
from runlane.work.registry import encode_canonical
from runlane_sdk._engine.definitions.parser import get_raw_steps
from runlane_sdk._transport.protocol import WorkflowSpec


class Declaration(TypedDict):
    """A workflow as an application's code declares it."""

    application: str
    modules: list[str]
    """The `--app` modules that lead to it. A release that loads them all without finding it removes it."""
    spec: dict[str, Any]
    """The fields of a `WorkflowSpec`."""
    digest: str
    digests: NotRequired[dict[str, str]]
    """Those of its `WorkflowSpec`. They depend on pydantic's version, so they do not identify a release."""
    is_unnamed: NotRequired[bool]
    """Set if the application's name only derives from its directory."""


def declare(
    application: str, modules: Sequence[str], spec: WorkflowSpec, *, is_unnamed: bool = False
) -> Declaration:
    fields = {name: value for name, value in spec if name not in ("refusals", "digests")}
    if not spec.conversions:
        del fields["conversions"]
    digest = hashlib.sha256(encode_canonical([application, fields]).encode()).hexdigest()[:32]
    declaration = Declaration(application=application, modules=sorted(modules), spec=fields, digest=digest)
    if spec.digests:
        declaration["digests"] = spec.digests
    return {**declaration, "is_unnamed": True} if is_unnamed else declaration


def describe_behavior(declaration: Declaration) -> str:
    """Return a text that is equal for code that differs at most in the titles of its steps."""
    definition = declaration["spec"]["definition"]
    steps = {
        step_id: {key: value for key, value in step.items() if key != "name"}
        for step_id, step in get_raw_steps(definition).items()
    }
    return encode_canonical(declaration["spec"] | {"definition": definition | {"jobs": steps}})


def require_accepted(
    specs: Iterable[WorkflowSpec], loaded: Mapping[str, Declaration], saved: Mapping[str, Declaration]
) -> None:
    """Raise `Invalid` if a `loaded` workflow has `refusals`, unless it is already deployed like that."""
    for spec in specs:
        name = spec.definition["name"]
        if not (spec.refusals and name in loaded):
            continue
        if name not in saved or describe_behavior(saved[name]) != describe_behavior(loaded[name]):
            detail = f"Workflow {name} cannot be registered. {spec.refusals[0]:.1000}"
            raise Invalid(detail, code="kind.application")


@dataclass(frozen=True, slots=True)
class Release:
    """One version of an application, with its workflows in one workspace."""

    workspace_id: UUID
    name: str
    """`APPLICATION@REVISION`, and a number if that revision has had other workflows before."""
    application: str
    revision: str
    modules: list[str]
    """All modules that its workers have loaded so far."""
    workflows: dict[str, Declaration]
    """By name. The workflows of other modules are carried over from the previous release."""
    previous: str | None = None
    """The release that was current when this one was first deployed."""
    current_since: datetime | None = None

    def agrees_with(self, modules: Sequence[str], loaded: dict[str, Declaration]) -> bool:
        """Return whether a worker has found the same workflows in its modules as this release's workers."""
        own = {name: each for name, each in self.workflows.items() if _is_within(each, self.modules)}
        has_changed = any(own[name]["digest"] != loaded[name]["digest"] for name in own.keys() & loaded)
        has_lost = any(_is_within(own[name], modules) for name in own.keys() - loaded)
        has_gained = set(modules) <= set(self.modules) and bool(loaded.keys() - own)
        return not (has_changed or has_lost or has_gained)

    def including(self, modules: Sequence[str], loaded: dict[str, Declaration]) -> Self:
        """Return the release with a worker's workflows in place of those that were carried over."""
        all_modules = sorted({*self.modules, *modules})
        workflows = dict(loaded)
        for name, each in self.workflows.items():
            if _is_within(each, self.modules):
                sources = _combine_sources(each["modules"], loaded.get(name, each)["modules"])
                workflows[name] = {**each, "modules": sources}
            elif not _is_within(each, all_modules):
                workflows.setdefault(name, each)
        return replace(self, modules=all_modules, workflows=workflows)


def _is_within(declaration: Declaration, modules: Sequence[str]) -> bool:
    return set(declaration["modules"]) <= set(modules)


def _combine_sources(first: list[str], second: list[str]) -> list[str]:
    """Return the modules of a workflow that two workers have loaded."""
    smaller, larger = sorted((set(first), set(second)), key=len)
    return sorted(smaller if smaller <= larger else smaller | larger)
