"""Conversion of each feed's entries to records. An entry of the wrong shape raises `MalformedDocument`.

Each reader also takes the time to use if the entry has none.
"""

import hashlib
import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from datetime import datetime
from typing import Final

import orjson

from runlane.knowledge import model
from runlane.knowledge.documents import readers
from runlane.knowledge.documents.readers import CVE_ID, Json
from runlane.knowledge.feeds.model import Range, RangeStatus, Record, split_product
from runlane.knowledge.model import Bundle, DocumentFormat, PublisherRank, one_line
from runlane.knowledge.pack import load_pack, normalize_product
from runlane.knowledge.versions import VersionRange
from runlane.scanning.tools import products
from runlane.scanning.tools.fingerprints import gitleaks, recog, retirejs
from runlane.scanning.tools.products import parse_cpe

_UBUNTU_RELEASE: Final = re.compile(r"Ubuntu:(?:Pro:)?(\d\d\.\d\d)(?::LTS)?")
_RULE_NAME: Final = re.compile(r"[\w@./ -]{1,100}", re.ASCII)
_KERNEL: Final = re.compile(r"linux(?:-.*)?")  # Most of the distributions' data, and no service reveals it.


def _severity(label: str) -> str | None:
    return label.lower() if label.lower() in ("none", "low", "medium", "high", "critical") else None


def _read_nvd(entry: Json, time: datetime) -> Iterator[Record]:
    """Source: NVD, CVE API 2.0 schema."""
    cve = entry["cve"] or entry
    subject = cve["id"].identifier(CVE_ID)
    metrics = [each for name in ("V31", "V40", "V30", "V2") for each in cve["metrics"][f"cvssMetric{name}"]]
    metric = metrics[0] if metrics else Json(None)
    versions: dict[Range, list[str]] = defaultdict(list)
    for cpe, bounds, platforms in readers.find_vulnerable(cve["configurations"]):
        text = " ".join(bounds)
        status: RangeStatus = "affected"
        if not _is_range(text):
            if text.startswith("="):  # A name such as `R32`, which no scanned version can equal.
                continue
            readable = [each for each in bounds if _is_range(each)]
            text, status = readable[0] if len(readable) == 1 else ">=0", "undetermined"
        names = normalize_product(cpe.vendor), normalize_product(cpe.product)
        edition = one_line(cpe.sw_edition.strip("-"))
        versions[Range(*names, "NVD", status, "", platforms=platforms, edition=edition)].append(text)
    joined = {key: " | ".join(dict.fromkeys(texts)) for key, texts in versions.items()}
    yield Record(
        subject,
        subject,
        cve["lastModified"].time or time,
        one_line(next((each["value"].text for each in cve["descriptions"]), "")),
        _severity((metric["cvssData"]["baseSeverity"] or metric["baseSeverity"]).text),
        metric["cvssData"]["vectorString"].text[:200] or None,
        is_rejected=cve["vulnStatus"].text == "Rejected",
        ranges=tuple(key._replace(versions=text, fixes=_find_fixes(text)) for key, text in joined.items()),
    )


def _is_range(text: str) -> bool:
    try:
        VersionRange.parse(text, "server")
    except ValueError:
        return False
    return True


def _find_fixes(versions: str) -> str:
    """Return the excluded upper bounds, except those that are also listed, as in `<9.3 | =9.3p1`."""
    listed = re.findall(r"(?<!<)=([\d.]+)(?:p\d+)?(?!\S)", versions)
    return " ".join(fix for fix in re.findall(r"<(\d\S*)", versions) if fix not in listed)


def _read_document(entry: Json, time: datetime) -> Iterator[Record]:
    """Read a CVE JSON 5 or OSV record with the readers of a workspace's documents."""
    kind = DocumentFormat.CVE if entry["cveMetadata"] else DocumentFormat.OSV
    metadata, bundle = readers.read_metadata(entry, kind), Bundle()
    (readers.read_cve if kind is DocumentFormat.CVE else readers.read_osv)(
        entry, metadata, load_pack(), bundle
    )
    key = metadata.record_id or ""
    for subject in sorted({each.subject for each in bundle.candidates}) or [key]:
        claims = [each for each in bundle.candidates if each.subject == subject and not metadata.is_withdrawn]
        values: dict[tuple[str, ...], list[str]] = defaultdict(list)
        for each in claims:
            values[
                (each.predicate, each.product, each.publisher) if each.product else (each.predicate,)
            ].append(each.value)
        unread = {product for _, product in bundle.unreadable_ranges if not metadata.is_withdrawn}
        unread -= {each.product for each in claims}
        ranges = [Range(*split_product(product), key, "approximate", ">=0") for product in sorted(unread)]
        for each in claims:
            if each.predicate in (model.AFFECTED, model.UNAFFECTED):
                is_rough = each.rank is PublisherRank.ANALYST or re.fullmatch(r">=(\S+) <=\1", each.value)
                status: RangeStatus = "approximate" if is_rough else "affected"
                ranges.append(
                    Range(
                        *split_product(each.product),
                        one_line(each.publisher),
                        "unaffected" if each.predicate == model.UNAFFECTED else status,
                        each.value,
                        " ".join(values[model.FIXED_IN, each.product, each.publisher]),
                        " ".join(values[model.PLATFORM, each.product, each.publisher]),
                    )
                )
        yield Record(
            key,
            subject,
            metadata.modified_at or time,
            metadata.title,
            next(iter(values[model.SEVERITY,]), None),
            next((vector[:200] for vector in values[model.CVSS,]), None),
            is_exploited="active" in values[model.EXPLOITATION,],
            is_rejected=metadata.is_withdrawn and kind is DocumentFormat.CVE,
            ranges=tuple(ranges),
        )


def _name_package(name: str) -> str:
    """Return the product of a source package such as `exim4`, `mysql-8.0` or `proftpd-dfsg`."""
    return normalize_product(re.sub(r"-dfsg$|-?[\d.]+$", "", name[:100]))


def _read_debian(entry: Json, time: datetime) -> Iterator[Record]:
    """Read one issue of one package. Source: the Debian security tracker's JSON export."""
    package, issue, ranges = entry["package"].text[:100], entry["issue"], []
    if _KERNEL.fullmatch(package) or entry["id"].text.startswith("TEMP-"):
        return
    for release, state in issue["releases"].items() if issue["releases"] else ():
        fix = state["fixed_version"].text[:100]
        status: RangeStatus = "unimportant" if state["urgency"].text == "unimportant" else "affected"
        if fix == "0":
            fix, status = "", "unaffected"
        elif not fix and state["status"].text != "open":
            status = "undetermined"
        if release != "sid":  # It ships every new version, which would then all seem to be Debian's.
            shipped = " ".join(sorted({each.text for _, each in state["repositories"].items()}))
            ranges.append(
                Range(
                    "debian",
                    _name_package(package),
                    "Debian",
                    status,
                    shipped,
                    fix,
                    release=one_line(release),
                )
            )
    yield Record(
        package,
        entry["id"].identifier(CVE_ID),
        time,
        one_line(issue["description"].text),
        ranges=tuple(ranges),
    )


def _read_ubuntu(entry: Json, time: datetime) -> Iterator[Record]:
    """Read one of Canonical's OSV records. Its security notices only repeat the records about CVEs."""
    metadata, ranges = readers.read_metadata(entry, DocumentFormat.OSV), []
    key = metadata.record_id or ""
    if key.startswith(("USN-", "LSN-")):
        return
    priority = next((each["score"].text for each in entry["severity"] if each["type"].text == "Ubuntu"), "")
    status: RangeStatus = "unimportant" if priority == "negligible" else "affected"
    for affected in () if metadata.is_withdrawn else entry["affected"]:
        package = affected["package"]["name"].text
        if not _KERNEL.fullmatch(package) and (
            release := _UBUNTU_RELEASE.fullmatch(affected["package"]["ecosystem"].text)
        ):
            fixes = [
                event["fixed"] for each in affected["ranges"] for event in each["events"] if event["fixed"]
            ]
            fix = fixes[-1].text[:100] if fixes else ""
            shipped = fix or " ".join(each.text for each in list(affected["versions"])[-1:])
            ranges.append(
                Range("ubuntu", _name_package(package), "Ubuntu", status, shipped, fix, release=release[1])
            )
    ids = {key.removeprefix("UBUNTU-"), *(each.text for each in entry["upstream"])}
    for subject in sorted(filter(CVE_ID.fullmatch, ids))[: readers.MAX_ALIASES]:
        yield Record(
            key,
            subject,
            metadata.modified_at or time,
            metadata.title,
            _severity(priority),
            ranges=tuple(ranges),
        )


def _read_kev(entry: Json, time: datetime) -> Iterator[Record]:
    """Read an entry, whose product may be a list such as `Connect Secure and Policy Secure`."""
    vendor, listed = (
        re.sub(r" ?\(.*?\)", "", one_line(entry[key].text)).strip() for key in ("vendorProject", "product")
    )
    parts = (each.strip() for each in re.split(r",? and |[,/]", listed))
    names = {normalize_product(name) for each in parts for name in (each, each.removeprefix(f"{vendor} "))}
    yield Record(
        "",
        entry["cveID"].identifier(CVE_ID),
        entry["dateAdded"].time or time,
        one_line(entry["vulnerabilityName"].text),
        is_exploited=True,
        ranges=tuple(
            Range(normalize_product(vendor), name, "KEV", "undetermined", "")
            for name in sorted(names)
            if name
        ),
    )


def _read_recog(entry: Json, time: datetime) -> Iterator[Record]:
    recog.compile_fingerprint(entry.value)
    yield Record(
        entry["pattern"].text, entry["place"].text, time, fingerprint=orjson.dumps(entry.value).decode()
    )


def _read_gitleaks(entry: Json, time: datetime) -> Iterator[Record]:
    name = entry["id"].identifier(_RULE_NAME)
    if entry["path"]:  # It applies only to certain files of a repository.
        return
    if not entry["regex"].text:
        raise entry["regex"].error(expected="a pattern")
    if not isinstance(entropy := entry["entropy"].value or 0, int | float) or not 0 <= entropy <= 8:
        raise entry["entropy"].error(expected="a number from 0 to 8")
    keywords = [each.text for each in entry["keywords"]]
    if rule := gitleaks.convert_rule(name, entry["regex"].text, keywords, entropy):
        yield Record(name, gitleaks.PLACE, time, fingerprint=orjson.dumps(rule).decode())


def _read_retirejs(entry: Json, time: datetime) -> Iterator[Record]:
    """Read the patterns and advisories of one library. Source: retire.js, `repository/README.md`."""
    key = entry["name"].identifier(_RULE_NAME)
    library = entry["library"]
    if not library["extractors"]:
        raise library["extractors"].error(expected="an object with patterns")
    if key == "retire-example" or not library["vulnerabilities"]:
        return
    package = library["npmname"].text  # A part, such as jquery-ui-dialog, is upgraded with its package.
    name = products.normalize_product(package if package and key.startswith(f"{package}-") else key)
    for kind in retirejs.PLACES:
        for each in library["extractors"][kind]:
            if each.text and (pattern := retirejs.convert_extractor(name, kind, each.value)):
                yield Record(key + each.pointer, kind, time, fingerprint=orjson.dumps(pattern).decode())
    by_subject: dict[str, list[Json]] = defaultdict(list)
    for advisory in library["vulnerabilities"]:
        for subject in _name_library_advisory(key, advisory):
            by_subject[subject].append(advisory)
    for subject, group in by_subject.items():
        yield Record(
            key,
            subject,
            time,
            one_line(group[0]["identifiers"]["summary"].text),
            _severity(group[0]["severity"].text),
            ranges=tuple(_read_library_range(name, each) for each in group),
        )


def _name_library_advisory(library: str, advisory: Json) -> list[str]:
    """Return an advisory's CVE IDs, or else its GitHub ID, or else an ID that outlasts a new wording."""
    identifiers = advisory["identifiers"]
    if cves := [each.text for each in identifiers["CVE"] if CVE_ID.fullmatch(each.text)]:
        return cves
    if identifiers["githubID"]:
        return [identifiers["githubID"].identifier(_RULE_NAME)]
    numbers = sorted((name, str(each.value)) for name, each in identifiers.items() if name != "summary")
    identity = orjson.dumps([library, numbers or identifiers["summary"].text])
    return [f"RETIREJS-{hashlib.sha256(identity).hexdigest()[:8].upper()}"]


def _read_library_range(name: str, advisory: Json) -> Range:
    if not advisory["below"]:
        raise advisory["below"].error(expected="a version")
    first = one_line(advisory["atOrAbove"].text) or "0"
    fix = one_line(advisory["below"].text)
    if re.match(rf"(?i){re.escape(first)}[.0-]*(?:beta|rc)", fix):  # From 1.4.0 to 1.4.0-beta.2
        first += "-alpha"
    versions = re.sub("canary|next", "dev", f">={first} <{fix}")
    product = normalize_product(name)
    if not _is_range(versions):
        return Range("", product, "retire.js", "undetermined", ">=0")
    is_release = not re.search("999|canary|next", fix)  # 2.999.999 stands for the end of a release line.
    return Range("", product, "retire.js", "affected", versions, fix if is_release else "")


def _read_eol(entry: Json, time: datetime) -> Iterator[Record]:
    """Read a product's release lines. Source: endoflife.date, API v1, `/products/full`."""
    cpes = [parse_cpe(each["id"].text) for each in entry["identifiers"] if each["type"].text == "cpe"]
    names = {(normalize_product(cpe.vendor), normalize_product(cpe.product)) for cpe in cpes}
    name = one_line(entry["name"].text)
    ranges = (
        Range(
            *each,
            "endoflife.date",
            "retired" if line["isEol"].value else "supported",
            one_line(line["name"].text),
            one_line(line["latest"]["name"].text),
        )
        for each in sorted(names) or [("", normalize_product(name))]
        for line in entry["releases"]
    )
    yield Record(name, name, time, ranges=tuple(ranges))


def _read_epss(entry: Json, time: datetime) -> Iterator[Record]:
    if not entry["percentile"] or not 0 <= (score := float(entry["epss"].text)) <= 1:
        raise entry.error(expected="a CVE ID, a probability and a percentile")
    yield Record("", entry["cve"].identifier(CVE_ID), entry["date"].time or time, epss_score=score)


READERS: Final[dict[str, Callable[[Json, datetime], Iterator[Record]]]] = {
    "debian": _read_debian,
    "ubuntu": _read_ubuntu,
    "kev": _read_kev,
    "epss": _read_epss,
    "recog": _read_recog,
    "retirejs": _read_retirejs,
    "gitleaks": _read_gitleaks,
    "eol": _read_eol,
    "nvd": _read_nvd,
    "cve": _read_document,
    "osv": _read_document,
}
