"""Detection of wildcard DNS records, such as `*.example.com`, by looking up random subdomains.

Several names are tried, because some wildcards give different answers to different queries.
"""

import asyncio
import secrets
import string
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from runlane.scanning.tools.records import RECORD_TYPES

type Records = Mapping[str, tuple[str, ...]]
"""The values of one name by record type."""

type Query = Callable[[str, Sequence[str]], Awaitable[Records | None]]
"""Looks up some record types of a name. Returns None if the lookup failed."""

MAX_ANSWERS: Final = 40
"""A wildcard that keeps returning new values this many times is assumed to return any value."""

_SAMPLES_PER_ANSWER: Final = 16
"""Random queries per distinct wildcard answer.

An equally likely answer is missed with a chance of about 2^-16.
"""


@dataclass(frozen=True, slots=True)
class Wildcard:
    """The DNS answers that a server gives for nonexistent subdomains of one domain.

    `values` is empty if the domain has no wildcard record.
    """

    values: frozenset[tuple[str, str]]
    is_unbounded: bool = False

    def matches(self, records: Records) -> bool:
        """Return whether a subdomain's DNS records could come from this wildcard record."""
        if self.is_unbounded:
            return records.keys() <= {kind for kind, _ in self.values}
        return flatten(records) <= self.values


def flatten(records: Records) -> frozenset[tuple[str, str]]:
    """Convert a mapping of DNS record types to values into a set of `(type, value)` pairs."""
    return frozenset((kind, value) for kind, values in records.items() for value in values)


async def detect_wildcard(parent: str, query: Query) -> Wildcard:
    """Detect a DNS wildcard under `parent` by querying random subdomains until no new answers appear."""
    values: frozenset[tuple[str, str]] = frozenset()
    answers = repeats = 0
    while answers < MAX_ANSWERS:
        kinds = sorted({kind for kind, _ in values}) or RECORD_TYPES
        samples = await asyncio.gather(*(query(f"{label}.{parent}", kinds) for label in _random_labels()))
        for sample in map(flatten, filter(None, samples)):
            answers, repeats = (answers, repeats + 1) if sample <= values else (answers + 1, 0)
            values |= sample
        if not any(samples) or repeats >= answers * _SAMPLES_PER_ANSWER:
            return Wildcard(values)
    return Wildcard(values, is_unbounded=True)


def _random_labels() -> list[str]:
    """Return random DNS labels of several shapes, because some wildcards match only certain patterns."""
    alphabets = {"a": string.ascii_lowercase, "0": string.digits, "-": "-"}
    shapes = ("aaaaaaa", "aaaaaaaa", "aaaaaaaaaaaa", "aaaaaaa0", "aaaa-aaaa", "000000000")
    return ["".join(secrets.choice(alphabets[kind]) for kind in shape) for shape in shapes]
