"""Version comparison and ranges. A range is written as `>=0 <2.3.8 | >=3.0.0 <=3.0.1`.

Everything here raises `ValueError` for text that is not a version or a range.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import lru_cache
from itertools import pairwise
from typing import Any, Final, Literal, Self

Scheme = Literal["server", "openssh", "semver", "pypi", "maven", "gem"]

MAX_INTERVALS: Final = 2_000

_SYNTAX: Final = re.compile(r"v?(\d+(?:\.\d+)*)([A-Za-z0-9.+~_-]*)", re.ASCII)
_NOT_A_RELEASE: Final = re.compile(r".*\.x+|\d+\.[\d.]+-\d+\.\d+.*|(?=.*[a-f])[0-9a-f]{7,}", re.IGNORECASE)
_RELEASE_AND_BUILD: Final = re.compile(r"(\d+)\.\d+-(?!\1\.)\d+\.\d+")  # As in NetScaler's 13.1-49.15.
_PRERELEASE: Final = (
    r"[._~-]?(?:(a)(?:lpha|(?=\d))|(b)(?:eta|(?=\d))|(m)(?:ilestone|(?=\d))|(rc|pre|dev))[._-]?"
)
"""The stage of a pre-release. Its groups give one spelling to `milestone9`, `-milestone.9` and `.M9`."""
WILDCARD: Final = re.compile(r"(?:\.[x*]+)+$", re.IGNORECASE)
"""The end of a release line, such as `7.4.x` or `7.*.*`."""
_BUILD_LABEL: Final = re.compile(r"^\.(?:v\d{8}|final|release|ga)$")  # 9.4.44.v20210927 is release 9.4.44.
_CONSTRAINT: Final = re.compile(r"(<=|>=|==|<|>|=)\s*([^\s,<>=]+)[\s,]*(?:and )?")

# English phrases for bounds, which the patterns of a pack also use.
FROM: Final = "(?:from|since|starting (?:with|from|in|at))"
BEFORE: Final = (
    "(?:before|below|prior to|(?:earlier|older|lower|less) than|up to,? but (?:not including|excluding),?)"
)
THROUGH: Final = "(?:through|thru|up to(?: and including)?|less than or equal to)"
AND_EARLIER: Final = "(?:and|or) (?:all )?(?:earlier|older|below|lower|prior|before|previous)"
AND_LATER: Final = "(?:(?:and|or) (?:all )?(?:later|newer|above|higher)|onwards?)"
DASH: Final = r" ?(?:[-–—]|\.\.) ?"
PROPER_NAME: Final = r"(?-i:(?:[A-Z][A-Za-z.]+ ){1,3})"

_FIX_SEPARATOR: Final = f"(?:,? and|,) (?:{BEFORE} )?"
_FIX_LIST: Final = re.compile(
    rf"{BEFORE} {PROPER_NAME}?([^\s,]+(?>{_FIX_SEPARATOR}[^\s,]+)*+)", re.IGNORECASE
)
_PHRASES: Final = (
    (rf"{THROUGH} (\S+)", r"<=\1"),
    (rf"(?:{FROM} )?(\S+?)(?:{DASH}(?=v?\d+\.)| to | {THROUGH} )(\S+)", r">=\1 <=\2"),
    (rf"(?:{FROM} )?(\S+) (?:and )?{BEFORE} (\S+)", r">=\1 <\2"),
    (r"between (\S+) and (\S+)", r">=\1 <=\2"),
    (rf"(\S+) {AND_EARLIER}", r"<=\1"),
    (rf"(\S+)(?: {AND_LATER}|\+)|{FROM} (\S+)", r">=\1\2"),
    (r"([^\s<>=]+)", r"=\1"),
)


@lru_cache(maxsize=10_000)
def parse_version(text: str, scheme: Scheme) -> Any:
    """Parse a version number into an object that supports comparison. `scheme` selects the ordering rules."""
    match = _SYNTAX.fullmatch(text) if len(text) <= 64 else None
    if match is None or (_NOT_A_RELEASE.fullmatch(text) and not _RELEASE_AND_BUILD.fullmatch(text)):
        raise ValueError(f"{text[:80]!r} is not a version number such as 1.2.3")
    if scheme not in ("server", "openssh"):
        from univers import versions

        return {
            "semver": versions.SemverVersion,
            "pypi": versions.PypiVersion,
            "maven": versions.MavenVersion,
            "gem": versions.RubygemsVersion,
        }[scheme](text)
    # Debian's ordering handles 2.4.10, 9.3p2 and 1.1.1w. It sorts `~` before the release itself.
    suffix = re.sub(f"^{_PRERELEASE}", r"~\1\2\3\4", _BUILD_LABEL.sub("", match[2].lower()))
    suffix = re.sub("[_-]", "+", suffix)
    suffix = re.sub(r"^\+(?=[a-z]{1,2}\d)", "", suffix)  # A CPE writes 10.2.9-h1 without the hyphen.
    if scheme == "openssh" and suffix == "p1":  # The portable edition of the same release.
        suffix = ""
    numbers = ".".join(str(int(number)) for number in match[1].split("."))
    return debian_key(re.sub(r"(\.0)+$", "", numbers) + suffix)


def is_prerelease(version: str) -> bool:
    """Return whether a version is an alpha, beta, milestone or release candidate, such as 3.15.0a6."""
    return re.search(rf"\d{_PRERELEASE}", version, re.IGNORECASE) is not None


def debian_key(text: str) -> tuple[int, ...]:
    """Return a sort key for a Debian upstream version or revision.

    Feeds need millions of comparisons, for which `univers` is too slow. Source: deb-version(7).
    """
    key: list[int] = []
    for letters, digits in re.findall(r"([^0-9]*)([0-9]*)", text):
        key += [-1 if each == "~" else ord(each) + (0 if each.isalpha() else 256) for each in letters]
        key += (0, int(digits or 0))
    return tuple(key)


def natural_key(text: str) -> list[str]:
    """Return a sort key for display, under which 2.4.9 precedes 2.4.10. Accepts any text."""
    return [part.zfill(20) if part.isdigit() else part for part in re.split(r"(\d+)", text)]


def next_release(version: str) -> str:
    """Increment the last number: 2.4.59 becomes 2.4.60."""
    return re.sub(r"\d+$", lambda number: str(int(number[0]) + 1), version)


def grouping_key(range_text: str) -> str:
    """Normalize a version range so that equivalent ranges compare equal: `<=2.4.59` becomes `<2.4.60`.

    The result is used only to detect conflicts between advisories, never to match a service's version.
    """
    return re.sub(r"<=([\d.]+)(?!\S)", lambda bound: f"<{next_release(bound[1])}", range_text)


@dataclass(frozen=True, slots=True, order=True)
class _Bound:
    """One end of a version interval: a point just before or just after a version, or infinity."""

    infinity: int
    version: Any = None
    is_after: bool = False
    text: str = field(default="0", compare=False)


_MIN: Final = _Bound(-1)
_MAX: Final = _Bound(1)


def _bound(text: str, scheme: Scheme, *, is_after: bool) -> _Bound:
    text = text.removeprefix("v")
    if (line := WILDCARD.sub("", text)) != text:
        text, is_after = f"{next_release(line) if is_after else line}.0", False
    if text == "0" and not is_after:
        return _MIN
    return _Bound(0, parse_version(text, scheme), is_after, text)


def _parse_interval(text: str, scheme: Scheme) -> tuple[_Bound, _Bound]:
    constraints = text.replace("≤", "<=").replace("≥", ">=")
    for phrase, template in _PHRASES:
        if constraints[0] not in "<>=" and (match := re.fullmatch(phrase, constraints, re.IGNORECASE)):
            constraints = match.expand(template)
    if _CONSTRAINT.sub("", constraints):
        raise ValueError(f"{text[:80]!r} is not a version range such as '>=1.2 <1.4'")
    low, high = _MIN, _MAX
    for operator, version in _CONSTRAINT.findall(constraints):
        if operator[0] != "<":
            low = max(low, _bound(version, scheme, is_after=operator == ">"))
        if operator[0] != ">":
            high = min(high, _bound(version, scheme, is_after=operator != "<"))
    if low >= high:
        raise ValueError(
            f"the range {text[:80]!r} is empty: no version satisfies both its lower and upper bound"
        )
    return low, high


@lru_cache(maxsize=10_000)
def _parse_intervals(text: str, scheme: Scheme) -> list[tuple[_Bound, _Bound]]:
    """Parse text into version intervals, each a pair of lower and upper bound.

    Most texts give one interval. A text such as `before 9.1.6, 8.5.13 and 7.5.2` gives one per release
    branch.
    """
    phrase = " ".join(word for word in text.split() if word.lower() not in ("version", "versions"))
    if not 0 < len(phrase) <= 200:
        raise ValueError(f"{text[:80]!r} is not a version range such as '>=1.2 <1.4'")
    if (match := _FIX_LIST.fullmatch(phrase)) is None:
        return [_parse_interval(phrase, scheme)]
    fixes = re.split(_FIX_SEPARATOR, match[1], flags=re.IGNORECASE)
    ends = sorted(_parse_interval(f"<{fix}", scheme)[1] for fix in fixes)
    starts = [_bound(next_branch(a.text, b.text), scheme, is_after=False) for a, b in pairwise(ends)]
    return [(low, high) for low, high in zip([_MIN, *starts], ends, strict=True) if low < high]


def next_branch(fix: str, next_fix: str) -> str:
    """Return the version at which the release branch of `fix` ends and the next branch begins.

    Branches are inferred by comparing `fix` with the later version `next_fix`. For example, 8.5.13 and 9.1.6
    differ in the major version, so the branch is 8.x and the result is 9.0. 8.5.13 and 8.7.2 differ in the
    minor version, so the branch is 8.5.x and the result is 8.6.0.
    """
    numbers, next_numbers = (re.findall(r"\d+", each) for each in (fix, next_fix))
    for index, (number, next_number) in enumerate(zip(numbers, next_numbers, strict=False)):
        if number != next_number:
            return f"{next_release('.'.join(numbers[: index + 1]))}.0"
    return next_fix


@dataclass(frozen=True, slots=True)
class VersionRange:
    """A set of versions, as sorted intervals that neither overlap nor touch."""

    scheme: Scheme
    intervals: tuple[tuple[_Bound, _Bound], ...] = ()

    @classmethod
    def parse(cls, text: str, scheme: Scheme) -> Self:
        """Parse a version range: one or more intervals separated by `|`.

        An interval is written as constraints (`>=1.2 <1.4`), as one version or as a phrase such as `1.2
        through 1.4`.
        """
        parts = re.split(r"\|+", text)
        if len(parts) > MAX_INTERVALS:
            raise ValueError(f"a version range may have at most {MAX_INTERVALS} intervals, not {len(parts)}")
        return cls.union(scheme, (cls(scheme, tuple(_parse_intervals(part, scheme))) for part in parts))

    @classmethod
    def union(cls, scheme: Scheme, ranges: Iterable[VersionRange]) -> Self:
        merged: list[tuple[_Bound, _Bound]] = []
        for low, high in sorted(interval for each in ranges for interval in each.intervals):
            if merged and low <= merged[-1][1]:
                merged[-1] = (merged[-1][0], max(high, merged[-1][1]))
            else:
                merged.append((low, high))
        return cls(scheme, tuple(merged))

    @property
    def is_open(self) -> bool:
        """Whether the range has no upper bound."""
        return any(high == _MAX for _, high in self.intervals)

    def __sub__(self, other: VersionRange) -> VersionRange:
        rest = self.intervals
        for start, end in other.intervals:
            pieces = [each for low, high in rest for each in ((low, min(high, start)), (max(low, end), high))]
            rest = tuple((low, high) for low, high in pieces if low < high)
        return VersionRange(self.scheme, rest)

    def __contains__(self, version: str) -> bool:
        point = _bound(version, self.scheme, is_after=False)
        return any(low <= point < high for low, high in self.intervals)

    def __str__(self) -> str:
        return " | ".join(
            f"{'>' if low.is_after else '>='}{low.text}"
            + ("" if high == _MAX else f" {'<=' if high.is_after else '<'}{high.text}")
            for low, high in self.intervals
        )
