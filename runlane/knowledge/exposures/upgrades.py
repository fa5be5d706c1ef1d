"""The release to upgrade to: the nearest supported one that the advisories have least against."""

import re
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, Final

from runlane.knowledge.exposures import matching
from runlane.knowledge.exposures.matching import Assessment, Statement
from runlane.knowledge.exposures.software import Software, find_edition
from runlane.knowledge.feeds.model import Range
from runlane.knowledge.versions import Scheme, is_prerelease, parse_version

_MAX_STEPS: Final = 20
"""How often a target moves on to the fixes of its own exposures. What remains then is reported."""


@dataclass(frozen=True, slots=True)
class Upgrade:
    target: str | None = None
    closed: Collection[str] = ()
    """The subjects of the exposures that it closes."""
    remaining: int = 0
    """The number of advisories that affect the target."""


def list_lines(software: Software, statements: Sequence[Statement]) -> list[Range]:
    """Return the release lines of a product, such as PHP's 7.4 and 8.3."""
    lines = (each.range for each in statements if each.range.status in matching.LIFECYCLE)
    return [each for each in lines if matching.is_same_product(software, each)]


def is_retired(release: str, lines: Sequence[Range]) -> bool:
    """Return whether a version's line is out of support. A part of one, such as `9`, may mean several."""
    own = [each for each in lines if re.match(rf"{re.escape(each.versions)}(?!\d)", release)]
    meant = [each for each in lines if each.versions.startswith(f"{release}.")]
    meant += sorted(own, key=lambda each: len(each.versions))[-1:]
    return {each.status for each in meant} == {"retired"}


def plan_upgrade(
    software: Software, assessed: Mapping[str, Assessment], statements: Sequence[Statement], scheme: Scheme
) -> Upgrade:
    """Choose one upgrade for all exposures of a product. A distribution's package stays with its packages."""
    exposed = {subject: each for subject, each in assessed.items() if each.verdict != "fixed"}
    if any(each.is_packaged for each in assessed.values()):
        fixes = {subject: each.fixed_in for subject, each in exposed.items() if each.fixed_in}
        return Upgrade(max(fixes.values(), key=matching.package_key, default=None), set(fixes))
    lines = list_lines(software, statements)

    def order(version: str) -> Any:
        return parse_version(version, scheme)

    starts = []
    for latest in {each.fixes for each in lines if each.status == "supported"} if exposed else ():
        with suppress(ValueError):
            is_same_edition = find_edition(software.product, latest) == software.edition
            if order(latest) > order(software.version) and is_same_edition and not is_prerelease(latest):
                starts.append(latest)
    options = []
    for version in starts or [software.version][: len(exposed)]:
        for step in range(_MAX_STEPS + 1):
            found = matching.assess_release(replace(software, version=version), statements, scheme)
            later = {each.fixed_in for each in found.values() if each.fixed_in}
            if not later or step == _MAX_STEPS:
                break
            version = max(later, key=order)  # noqa: PLW2901
        if exposed.keys() - found.keys() and not is_retired(version, lines):
            certain = sum(each.verdict != "possible" for each in found.values())
            options.append((certain, order(version), version, exposed.keys() - found.keys()))
    remaining, _, target, closed = min(options, default=(0, None, None, set[str]()))
    return Upgrade(target, closed, remaining)
