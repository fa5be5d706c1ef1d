"""The one way to select hosts, for runs, schedules, triggers, policies, alerts, lists and reports."""

from typing import Annotated, Final
from uuid import UUID

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, StringConstraints

MAX_ENTRIES: Final = 1_000
"""Entries of each kind in one scope."""


def _check_printable(text: str) -> str:
    if not text.isprintable():
        raise ValueError("The text must not contain control characters.")
    return text


def _as_texts(value: object) -> object:
    values = [value] if isinstance(value, str | UUID) else value
    is_list = isinstance(values, list | tuple)
    return [str(each) if isinstance(each, UUID) else each for each in values] if is_list else values  # type: ignore[attr-defined]


Entry = Annotated[str, StringConstraints(min_length=1, max_length=255), AfterValidator(_check_printable)]
Entries = Annotated[list[Entry], Field(max_length=MAX_ENTRIES), BeforeValidator(_as_texts)]


class Scope(BaseModel):
    """A selection of hosts. A host is in it if any entry matches. An empty scope restricts nothing."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    targets: Entries = Field(default=[], description="Targets, by value or ID, with all of their hosts.")
    hosts: Entries = Field(default=[], description="Host names, addresses, `*.DOMAIN` or CIDR ranges.")
    tags: Entries = Field(default=[], description="The targets and hosts that have any of these tags.")
    projects: Entries = Field(default=[], description="The current hosts of these projects, by name or ID.")

    def __bool__(self) -> bool:
        return bool(self.targets or self.hosts or self.tags or self.projects)

    def __hash__(self) -> int:
        return hash((*self.targets, *self.hosts, *self.tags, *self.projects))

    def __str__(self) -> str:
        """Return the scope in words, such as `target example.com, tag shop`."""
        words = (f"{kind} {entry}" for kind, entries in self.as_query().items() for entry in entries)
        return ", ".join(words) or "all hosts"

    def as_json(self) -> dict[str, list[str]]:
        """Return the form that request bodies and the database use, without the empty lists."""
        return {kind: list(entries) for kind, entries in self if entries}

    def as_query(self) -> dict[str, list[str]]:
        """Return the query parameters `target`, `host`, `tag` and `project`."""
        return {kind.removesuffix("s"): entries for kind, entries in self.as_json().items()}


class RunScope(Scope):
    """The hosts that one run scans. It is evaluated once, so it may list as many targets as fit a request."""

    targets: Annotated[list[Entry], BeforeValidator(_as_texts)] = Field(
        default=[], description="Targets, by value or ID, with all of their hosts."
    )
