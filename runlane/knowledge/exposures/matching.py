"""The verdict of advisories on one version of a product.

A workspace's own ranges replace the public ones. The distribution that built the package then has the last
word, unless an analyst has pinned the range.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, Literal, NamedTuple, TypedDict

from runlane.knowledge.exposures.software import SYSTEMS, Software, find_edition, upstream_version
from runlane.knowledge.feeds.model import Range
from runlane.knowledge.versions import Scheme, VersionRange, debian_key, is_prerelease, parse_version

Verdict = Literal["confirmed", "affected", "possible", "disputed", "fixed"]

_DEBIAN_RELEASES: Final = {"10": "buster", "11": "bullseye", "12": "bookworm", "13": "trixie", "14": "forky"}
_UNNAMED_BUILDS: Final[dict[str, dict[str, tuple[str, ...]]]] = {
    "debian": {
        "exim": ("4.96", "4.98.2"),
        "nginx": ("1.22.1", "1.26.3"),
        "redis": ("7.0.15", "8.0.2"),
    },
    "enterprise Linux": {
        "apache-httpd": ("2.4.6", "2.4.37"),
        "nginx": ("1.14.1", "1.20.1"),
        "openssh": ("5.3", "6.6.1", "7.4", "8.0", "8.7", "9.9"),
        "openssl": ("1.0.2k", "1.1.1k", "3.0.7"),
        "php": ("5.4.16", "7.2.24", "8.0.30"),
        "python": ("2.7.5", "3.6.8"),
    },
}
"""Versions that Debian 12 and 13, and Red Hat's releases and their rebuilds, patch without naming themselves.

They would otherwise pass for upstream builds.
"""
_UNTRACKED_DEBIAN_VERSIONS: Final = {
    "apache-httpd": ("2.2.22", "2.4.10", "2.4.25", "2.4.38"),
    "tomcat": ("8.5.14", "8.5.54", "9.0.31"),
}
"""Servers that name Debian, in the releases up to 10. Its feed no longer lists their fixes."""
_USUAL_EDITIONS: Final = ("", "lts", "community", "open_source", "oss")

LIFECYCLE: Final = ("supported", "retired")
"""The statuses of statements about release lines, which are not advisories."""


class Statement(NamedTuple):
    """A range and its publisher. `method` is how a workspace obtained it, and is empty for a public feed."""

    subject: str
    uri: str
    range: Range
    method: str = ""
    feed: str = ""


class Citation(TypedDict):
    """One publisher's range of vulnerable versions, and whether a scanned service's version is in it."""

    publisher: str
    uri: str
    range: str
    is_affected: bool


@dataclass(frozen=True, slots=True)
class Assessment:
    """Whether an advisory affects a version, why, and which version fixes it."""

    verdict: Verdict
    citations: list[Citation]
    fixed_in: str | None = None
    reason: str = ""
    is_packaged: bool = False  # `fixed_in` is a package version.
    is_minor: bool = False  # The distribution sees no security impact.


def assess(
    software: Software, statements: Sequence[Statement], scheme: Scheme
) -> dict[str, Assessment | None]:
    """Return an entry for each advisory about the product. It is None if the version was never affected."""
    upstream = _group_upstream(software, statements)
    by_subject: dict[str, list[Statement]] = defaultdict(list)
    for each in _select_release(software, statements):
        by_subject[each.subject].append(each)
    builder, found = find_builder(software, statements), {}
    for subject in sorted({*upstream, *by_subject}):
        result = _assess_upstream(software, upstream[subject], scheme)
        if builder and not any(_is_pinned(software, each, scheme) for each in upstream[subject]):
            has_say = result or software.build.revision or not upstream[subject]
            result = _assess_package(software, builder, by_subject[subject] if has_say else [], result)
        found[subject] = result
    return found


def find_builder(software: Software, statements: Sequence[Statement]) -> str:
    """Return the distribution that has or may have built the software, or empty text for its vendor."""
    vendors = {each.range.vendor for each in _select_release(software, statements)}
    builder = software.build.distribution or " or ".join(sorted(vendors))
    for name, builds in _UNNAMED_BUILDS.items() if software.system in ("", "linux") else ():
        if software.version in builds.get(software.product, ()):
            builder = builder or name
    return builder


def assess_release(
    software: Software, statements: Sequence[Statement], scheme: Scheme
) -> dict[str, Assessment]:
    """Return the advisories that affect the vendor's own build of a version."""
    groups = _group_upstream(software, statements).items()
    return {subject: each for subject, group in groups if (each := _assess_upstream(software, group, scheme))}


def _group_upstream(software: Software, statements: Sequence[Statement]) -> dict[str, list[Statement]]:
    upstream: dict[str, list[Statement]] = defaultdict(list)
    for each in statements:
        is_advisory = not each.range.release and each.range.status not in LIFECYCLE
        if is_advisory and (is_same_product(software, each.range) or not software.is_known):
            upstream[each.subject].append(each)
    return upstream


def is_same_product(software: Software, entry: Range) -> bool:
    return software.is_made_by(entry.vendor) if entry.vendor else entry.product in software.names


def _is_pinned(software: Software, statement: Statement, scheme: Scheme) -> bool:
    entry = statement.range
    return statement.method == "pin" and (
        entry.status == "affected" or contains(entry.versions, software.version, scheme)
    )


def _cite(statement: Statement, text: str, is_affected: bool) -> Citation:
    return Citation(
        publisher=statement.range.publisher, uri=statement.uri, range=text[:500], is_affected=is_affected
    )


def _runs_on(software: Software, platforms: str) -> bool | None:
    """Return whether a service runs on one of the platforms, or None if a scan cannot tell."""
    if not (wanted := set(platforms.split())):
        # Microsoft's OpenSSH is a fork, which has the original's version numbers but not all of its code.
        return None if (software.product, software.system) == ("openssh", "windows") else True
    if software.system in wanted or wanted >= {"windows", "linux"}:
        return True
    if not software.system or not wanted <= SYSTEMS.keys():
        return None
    is_unix = software.system != "windows" and wanted != {"windows"} and "unix" in {software.system, *wanted}
    return None if is_unix else False


def _select_edition(software: Software, statements: list[Statement]) -> list[Statement]:
    """If the version shows its edition, prefer the ranges for that edition to a database's general ones."""
    if software.edition is None:
        return statements
    is_listed = bool(software.edition) and any(each.range.edition == software.edition for each in statements)
    wanted = software.edition if is_listed else ""
    return [each for each in statements if each.range.edition == wanted or each.method or each.feed == "cve"]


def _is_fixed_by_vendor(software: Software, statements: list[Statement], scheme: Scheme) -> bool:
    """Return whether the CVE record excludes the version and names an earlier fix on the version's branch.

    Mere absence from its range shows nothing, because vendors leave out unsupported releases.
    """
    own = [
        each.range
        for each in statements
        if each.feed == "cve" and each.range.status == "affected" and is_same_product(software, each.range)
    ]
    return not any(contains(each.versions, software.version, scheme) for each in own) and any(
        "." in fix
        and software.version.startswith(fix[: fix.rindex(".") + 1])
        and contains(f">={fix}", software.version, scheme)
        for each in own
        for fix in each.fixes.split()
    )


def _assess_upstream(software: Software, statements: list[Statement], scheme: Scheme) -> Assessment | None:
    if any(each.method not in ("", "model") and each.range.status == "affected" for each in statements):
        statements = [each for each in statements if each.method]
    statements = _select_edition(software, statements)
    if _is_fixed_by_vendor(software, statements, scheme):
        statements = [each for each in statements if each.method or each.feed == "cve"]
    unreadable = [each for each in statements if each.range.status == "undetermined"]
    statements = [each for each in statements if each.range.status != "undetermined"]
    # CVE records often give the fix as the only version, and third parties add rough ranges to them.
    precise = [
        each
        for each in statements
        if each.range.status == "affected" and (each.method or each.range.versions != ">=0")
    ]
    denials = [each for each in statements if each.range.status == "unaffected"]
    statements = [*precise, *denials] if precise else statements
    inside = [each for each in statements if contains(each.range.versions, software.version, scheme)]
    if not inside:
        inside = [each for each in unreadable if contains(each.range.versions, software.version, scheme)]
        statements = inside
    affirming = [each for each in inside if each not in denials]
    if not affirming or any(each.method == "pin" and each in denials for each in inside):
        return None
    # A model classifies single versions, and a denial names some. Neither says anything about the others.
    silent = [
        each for each in statements if each not in inside and (each in denials or each.method == "model")
    ]
    by_publication: dict[tuple[str, str], list[Statement]] = defaultdict(list)
    for each in sorted(set(statements) - set(silent)):
        by_publication[each.range.publisher, each.uri].append(each)

    citations, doubt = [], ""
    for _, group in sorted(by_publication.items()):
        hits = [each for each in group if each in affirming]
        fits = {_runs_on(software, each.range.platforms) for each in hits}
        if fits == {False}:
            return None
        if hits and True not in fits:
            platforms = hits[0].range.platforms
            doubt = (
                f"It applies only on or with: {platforms}." if platforms else "It may not affect this fork."
            )
        first = (hits or group)[0]
        citations.append(_cite(first, f"{'not ' * (first in denials)}{first.range.versions}", bool(hits)))
    if not any(each.method or is_same_product(software, each.range) for each in affirming):
        doubt = (
            f"The advisory is about the product of {affirming[0].range.vendor}, but the vendor is unknown."
        )
    elif affirming[0] in unreadable or (
        not precise and all(each.range.versions == ">=0" for each in affirming)
    ):
        doubt = "The advisory gives no readable range of versions."
    elif all(each.range.edition not in _USUAL_EDITIONS for each in affirming):
        doubt = f"It applies only to the edition {affirming[0].range.edition}."
    ranges = [each.range.versions for each in statements if each not in denials]
    # Another edition's fix may be lower than this one's.
    usual = [each for each in statements if each in affirming or each.range.edition in _USUAL_EDITIONS]
    fixes = [fix for each in usual for fix in each.range.fixes.split()]
    fixes = [fix for fix in fixes if find_edition(software.product, fix) == software.edition] or fixes
    fix = nearest_fix(software.version, fixes, ranges, scheme)
    is_agreed = all(citation["is_affected"] for citation in citations)
    return Assessment("possible" if doubt else "affected" if is_agreed else "disputed", citations, fix, doubt)


def _select_release(software: Software, statements: Sequence[Statement]) -> list[Statement]:
    """Keep the statements about the distribution releases that the service's package may come from."""
    distribution, revision = software.build
    if not distribution and software.system not in ("", "linux"):
        return []
    statements = [each for each in statements if each.range.release and each.range.product in software.names]
    statements = [each for each in statements if distribution in ("", each.range.vendor)]
    numbered = re.search(r"deb(\d+)u|ubuntu0\.(\d\d\.\d\d)\.", revision)
    if numbered and (release := numbered[2] or _DEBIAN_RELEASES.get(numbered[1])):
        return [each for each in statements if each.range.release == release]
    shipped = {
        (each.range.release, version)
        for each in statements
        for version in each.range.versions.split()
        if upstream_version(version) == _package_version(software)
    }
    # Two releases may ship the same upstream version. Updates keep the start of the revision.
    stem = re.compile(rf"-{re.escape(re.split('[.+~]', revision)[0])}(?:[.+~]|$|ubuntu0)")
    releases = {release for release, version in shipped if not revision or stem.search(version)}
    is_untracked = software.version in _UNTRACKED_DEBIAN_VERSIONS.get(software.product, ())
    if distribution == "debian" and not (releases or revision or is_untracked):
        # Debian has since moved to a newer version, so it may come from any release that has.
        installed = debian_key(software.version)
        releases = {
            each.range.release
            for each in statements
            if any(package_key(version)[0] > installed for version in each.range.versions.split())
        }
    return [each for each in statements if each.range.release in releases]


def _package_version(software: Software) -> str:
    """Return the upstream part of the package's version. OpenSSH 10.0p1 calls itself 10.0p2 by mistake."""
    return "10.0p1" if (software.product, software.version) == ("openssh", "10.0p2") else software.version


def package_key(version: str) -> tuple[tuple[int, ...], ...]:
    """Order package versions without their epochs and repack suffixes, which banners omit."""
    return debian_key(upstream_version(version)), debian_key(
        version.rpartition("-")[2] if "-" in version else ""
    )


def _assess_package(
    software: Software, builder: str, statements: list[Statement], upstream: Assessment | None
) -> Assessment | None:
    revision = software.build.revision
    installed = package_key(f"{_package_version(software)}-{revision.partition('~bpo')[0]}")
    # Ubuntu lists a release twice if only its extended support has the fix.
    statements = sorted([each for each in statements if each.range.fixes] or statements)
    citations, fix = [], None
    for each in statements:
        entry = each.range
        is_affected = installed < package_key(entry.fixes) if entry.fixes else entry.status != "unaffected"
        text = f"fixed in {entry.fixes}" if entry.fixes else f"no fix, {entry.status}"
        citations.append(_cite(each, f"{entry.release}: {text}", is_affected))
        fix = fix or entry.fixes or None
    votes, statuses = {each["is_affected"] for each in citations}, {each.range.status for each in statements}
    if upstream is None and True not in votes:
        return None
    cited = citations + (upstream.citations if upstream else [])
    result = Assessment("possible", cited, fix, is_packaged=True, is_minor=statuses == {"unimportant"})
    # Only a fix in a later upstream version, or none at all, holds whatever the revision is.
    is_unfixable = all(
        package_key(entry.fixes)[0] > installed[0]
        if entry.fixes
        else entry.status in ("affected", "unimportant")
        for entry in (each.range for each in statements)
    )
    is_open = not fix and (software.build.distribution or not upstream)
    is_certain = is_open or (upstream and upstream.verdict != "possible")
    if not revision and statements and is_unfixable and is_certain:
        reason = f"No {builder} package of version {software.version} has the fix."
        return replace(result, verdict="affected", reason=reason)
    if not revision:
        return replace(result, reason=f"The {builder} package may have the fix, but its revision is unknown.")
    if len(votes) != 1 or "undetermined" in statuses:
        return replace(result, reason=f"The {builder} data does not say whether {revision} has the fix.")
    verdict: Verdict = "affected" if True in votes else "fixed"
    return replace(result, verdict=verdict, reason=f"The {builder} package revision is {revision}.")


_parse_range: Final = lru_cache(maxsize=20_000)(VersionRange.parse)


def contains(range_text: str, version: str, scheme: Scheme) -> bool:
    """Return whether a version is in a range such as `>=1.2 <1.4`, or False if either cannot be parsed."""
    try:
        return version in _parse_range(range_text, scheme)
    except ValueError:
        return False


def nearest_fix(version: str, fixes: Sequence[str], ranges: Sequence[str], scheme: Scheme) -> str | None:
    """Return the version to upgrade to: the lowest final release in `fixes` above `version`, or None.

    One advisory may list a version as fixed while another lists it as vulnerable. Fixes that are outside all
    of the vulnerable `ranges` are therefore preferred.
    """
    options = []
    for fix in (each for each in fixes if not is_prerelease(each)):
        with suppress(ValueError):  # The product's scheme has changed, and reprocessing is under way.
            if (parsed := parse_version(fix, scheme)) > parse_version(version, scheme):
                options.append((any(contains(text, fix, scheme) for text in ranges), parsed, fix))
    return min(options)[2] if options else None
