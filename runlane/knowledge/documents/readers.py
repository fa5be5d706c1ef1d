"""Parsers for security advisories in JSON.

The formats are CVE JSON 5, OSV, CISA's catalog of exploited vulnerabilities and a plain list of claims. A
field of the wrong JSON type makes the document malformed. A value of the right type that cannot be
understood, such as an invalid version number, only produces a warning.
"""

import re
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from itertools import batched, pairwise
from typing import Any, Final

import orjson

from runlane.knowledge import cvss
from runlane.knowledge.exposures.software import describe_product, name_system
from runlane.knowledge.model import (
    AFFECTED,
    CVSS,
    EXPLOITATION,
    FIXED_IN,
    PLATFORM,
    SEVERITY,
    UNAFFECTED,
    Bundle,
    Candidate,
    DocumentFormat,
    MalformedDocument,
    Metadata,
    Node,
    PublisherRank,
    one_line,
)
from runlane.knowledge.pack import Pack, normalize_product
from runlane.knowledge.versions import WILDCARD, Scheme, VersionRange, next_branch, parse_version
from runlane.scanning.tools.products import Cpe, parse_cpe

ENTRIES_PER_NODE: Final = 100
MAX_ALIASES: Final = 100
MAX_NODE_TEXT: Final = 100_000

CVE_ID: Final = re.compile(r"CVE-\d{4}-\d{4,19}", re.ASCII)
_RECORD_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.:-]{0,99}")
_UNSPECIFIED: Final = frozenset({"", "-", "*", "n/a", "unspecified", "unknown"})
_BOUNDS: Final = {
    "versionStartIncluding": ">=",
    "versionStartExcluding": ">",
    "versionEndIncluding": "<=",
    "versionEndExcluding": "<",
}
_PACKAGE_ECOSYSTEM: Final = re.compile(
    "almalinux|alpaquita|alpine|android|azure|bellsoft|bioconductor|chainguard|cran|crates|debian|echo|github"
    "|go$|hackage|hex|julia|mageia|maven|minimos|npm|nuget|openeuler|opensuse|packagist|photon|pub$|pypi"
    "|red hat|rocky|rubygems|suse|swift|ubuntu|wolfi|.*:",
    re.IGNORECASE,
)
"""Ecosystems with their own names or version numbers. PyPI's `redis`, for example, is not the server."""


@dataclass(slots=True)
class Json:
    """A value in a JSON document, together with its location as a JSON Pointer.

    A missing value behaves like an empty one. Accessing a value as the wrong type, such as a list as text,
    raises `MalformedDocument`.
    """

    value: Any
    pointer: str = ""

    def __getitem__(self, key: str) -> Json:
        members = self.value if isinstance(self.value, dict) else self._as(dict, "an object")
        return Json(members.get(key), f"{self.pointer}/{key}")

    def __iter__(self) -> Iterator[Json]:
        return (Json(each, f"{self.pointer}/{index}") for index, each in enumerate(self._as(list, "a list")))

    def items(self) -> list[tuple[str, Json]]:
        return [(key, self[key]) for key in self._as(dict, "an object")]

    def __bool__(self) -> bool:
        return bool(self.value)

    @property
    def text(self) -> str:
        return self._as(str, "a string").strip().replace("\0", "\ufffd")  # PostgreSQL rejects NUL.

    @property
    def time(self) -> datetime | None:
        if not self.text:
            return None
        try:
            moment = datetime.fromisoformat(self.text)
            return moment.astimezone(UTC) if moment.tzinfo else moment.replace(tzinfo=UTC)
        except ValueError, OverflowError:
            raise self.error(expected="an ISO 8601 time") from None

    def identifier(self, pattern: re.Pattern[str]) -> str:
        if not pattern.fullmatch(self.text):
            raise self.error(expected="a valid ID")
        return self.text

    def error(self, expected: str) -> MalformedDocument:
        found = "missing" if self.value is None else f"{self.value!r:.80}"
        return MalformedDocument(f"{self.pointer or 'The document'} must be {expected}, but is {found}.")

    def _as[T](self, kind: type[T], expected: str) -> T:
        if self.value is None:
            return kind()
        if not isinstance(self.value, kind):
            raise self.error(expected)
        return self.value


def parse_json(text: str) -> Json:
    try:
        return Json(orjson.loads(text))
    except orjson.JSONDecodeError as error:
        raise MalformedDocument(f"The document is not valid JSON: {error}.") from None


def detect_format(root: Json) -> DocumentFormat | None:
    """Recognize a JSON document's format by its top-level keys. Return None if it is not recognized."""
    is_list = isinstance(root.value, list) and bool(root)
    first = root.value[0] if is_list else root.value
    keys = set(first) if isinstance(first, dict) else set()
    if "cveMetadata" in keys:
        return DocumentFormat.CVE
    if "catalogVersion" in keys:
        return DocumentFormat.KEV
    if "vulns" in keys or ("id" in keys and keys & {"modified", "affected"}):
        return DocumentFormat.OSV
    return DocumentFormat.CLAIMS if "claims" in keys or {"subject", "predicate"} <= keys else None


def _entries(root: Json, kind: DocumentFormat) -> list[Json]:
    if isinstance(root.value, list):
        return list(root)
    key = {"kev": "vulnerabilities", "osv": "vulns", "claims": "claims"}.get(kind, "")
    if key and root[key].value is not None:
        return list(root[key])
    if kind is DocumentFormat.KEV:
        raise root[key].error(expected="a list")
    return [root]


def read_metadata(root: Json, kind: DocumentFormat) -> Metadata:
    """Read the ID, title, modification time and withdrawal status of a JSON advisory or catalog."""
    if isinstance(root.value, list) or root["vulns"].value is not None:
        return Metadata("")
    if kind is DocumentFormat.CVE:
        header, cna = root["cveMetadata"], root["containers"]["cna"]
        is_rejected = header["state"].text == "REJECTED"
        if not cna and not is_rejected:
            raise cna.error(expected="an object")
        modified_at = header["dateUpdated"].time or header["datePublished"].time
        title = one_line(cna["title"].text or _description(root, kind))
        return Metadata(title, header["cveId"].identifier(CVE_ID), modified_at, is_rejected)
    if kind is DocumentFormat.OSV:
        title = one_line(root["summary"].text or root["details"].text)
        is_withdrawn = root["withdrawn"].time is not None
        return Metadata(title, root["id"].identifier(_RECORD_ID), root["modified"].time, is_withdrawn)
    title = one_line(root["title"].text)
    if kind is DocumentFormat.KEV:
        return Metadata(title, title or "KEV", root["dateReleased"].time)
    return Metadata(title, None, root["modified"].time)


def _description(entry: Json, kind: DocumentFormat) -> str:
    if kind is DocumentFormat.CVE:
        descriptions = entry["containers"]["cna"]["descriptions"]
        return "\n\n".join(each["value"].text for each in descriptions if each["lang"].text.startswith("en"))
    if kind is DocumentFormat.OSV:
        return entry["details"].text
    keys = ("cveID", "subject", "product", "vulnerabilityName", "shortDescription", "predicate", "value")
    return " ".join(entry[key].text for key in keys if entry[key])


def split_nodes(root: Json, kind: DocumentFormat) -> list[Node]:
    """Split a JSON advisory into sections that are processed separately.

    A CVE or OSV record is one section. A catalog of vulnerabilities has one section per 100 entries.
    """
    entries = _entries(root, kind)
    size = 1 if kind in (DocumentFormat.CVE, DocumentFormat.OSV) else ENTRIES_PER_NODE
    nodes = []
    for group in batched(entries, size, strict=False):
        headings: tuple[str, ...] = ()
        if size == 1:
            metadata = read_metadata(group[0], kind)
            ids = " ".join([metadata.record_id or "", *(alias.text for alias in group[0]["aliases"])])
            headings = (metadata.title, one_line(ids))
        text = "\n\n".join(_description(entry, kind) for entry in group)
        data = orjson.dumps({entry.pointer: entry.value for entry in group}).decode()
        nodes.append(Node(text[:MAX_NODE_TEXT], headings, data=data))
    return nodes


def resolve_pointer(entries: dict[str, Any], pointer: str) -> object:
    """Return the value at a JSON Pointer, or None if there is none.

    `entries` holds only parts of the JSON document, each keyed by its own pointer. For example, `/items/3/id`
    is looked up as `entries["/items/3"]["id"]`.
    """
    for prefix, entry in entries.items():
        if f"{pointer}/".startswith(f"{prefix}/"):
            value = entry
            try:
                for key in pointer[len(prefix) :].split("/")[1:]:
                    value = value[int(key) if isinstance(value, list) else key]
            except LookupError, TypeError, ValueError:
                return None
            return value
    return None


@dataclass(slots=True)
class _Statements:
    """A collector of the claims that one publisher makes about one subject."""

    pack: Pack
    bundle: Bundle
    subject: str
    title: str
    publisher: str
    rank: PublisherRank
    ranges: dict[str, list[VersionRange]] = field(default_factory=lambda: defaultdict(list))
    fixes: dict[str, list[Json]] = field(default_factory=lambda: defaultdict(list))
    denials: dict[str, list[VersionRange]] = field(default_factory=lambda: defaultdict(list))
    platforms: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))  # Empty text is "any".

    def add(self, predicate: str, at: Json, value: str | None = None, product: str = "") -> None:
        self.bundle.candidates.append(
            Candidate(
                subject=self.subject,
                predicate=predicate,
                value=at.text if value is None else value,
                locator=at.pointer,
                quote=one_line(at.value) if isinstance(at.value, str) else "",
                product=product,
                title=self.title,
                publisher=self.publisher,
                rank=self.rank,
            )
        )

    def reject_range(self, product: str, at: Json, reason: object) -> None:
        self.bundle.warnings.append(f"Ignored a range of {product} at {at.pointer}: {reason}.")
        self.bundle.unreadable_ranges.append((self.subject, product))

    def add_ranges(self, at: Json) -> None:
        """Add claims that give each product's vulnerable versions and fixed versions.

        The values come from `self.ranges` and `self.fixes`. A version that is listed as both fixed and
        vulnerable is treated as vulnerable. `at` is the place in the JSON document that lists the vulnerable
        versions.
        """
        for product, ranges in self.ranges.items():
            merged = VersionRange.union(self.pack.scheme(product), ranges)
            if merged.intervals:
                self.add(AFFECTED, at, str(merged), product)
                if self.platforms[product] and all(self.platforms[product]):
                    self.add(PLATFORM, at, " ".join(sorted(self.platforms[product])), product)
            elif denials := self.denials[product]:
                self.add(UNAFFECTED, at, str(VersionRange.union(merged.scheme, denials)), product)
            for fix in self.fixes[product]:
                if fix.text not in merged:
                    self.add(FIXED_IN, fix, product=product)

    def add_severity(self, labels: list[Json], vectors: list[Json]) -> None:
        """Record an advisory's CVSS vectors and its severity.

        The severity is the first valid value in `labels`, such as `high`. If there is none, the severity is
        computed from a CVSS vector.
        """
        for vector in vectors:
            self.add(CVSS, vector, re.sub(r"/[A-Z]+:X\b", "", vector.text))  # X means "not defined".
        for label in labels:
            if isinstance(label.value, str):
                try:
                    self.add(SEVERITY, label, self.pack.normalize_value(SEVERITY, "", label.text))
                except ValueError as error:
                    self.bundle.warnings.append(f"Ignored the severity at {label.pointer}: {error}.")
                else:
                    return
        for vector in vectors:
            if rating := cvss.severity(vector.text):
                self.add(SEVERITY, vector, rating)
                return
        if vectors:
            self.bundle.warnings.append(
                f"No severity for {vectors[0].pointer}: only CVSS 3 and 4 are scored."
            )


def read_claims(node: Node, kind: DocumentFormat, pack: Pack) -> Bundle:
    """Extract candidates from one node of a JSON document."""
    bundle = Bundle()
    for pointer, value in orjson.loads(node.data or "{}").items():
        entry = Json(value, pointer)
        if kind is DocumentFormat.KEV:
            subject, title = entry["cveID"].identifier(CVE_ID), entry["vulnerabilityName"].text
            out = _Statements(pack, bundle, subject, title, "KEV", PublisherRank.ANALYST)
            out.add(EXPLOITATION, entry["cveID"], "active")
        elif kind is DocumentFormat.CLAIMS:
            subject, title, publisher = (entry[key].text for key in ("subject", "title", "publisher"))
            out = _Statements(pack, bundle, subject, title, publisher, PublisherRank.DATABASE)
            out.add(entry["predicate"].text, entry, entry["value"].text, entry["product"].text)
        elif not (metadata := read_metadata(entry, kind)).is_withdrawn:
            (read_cve if kind is DocumentFormat.CVE else read_osv)(entry, metadata, pack, bundle)
    return bundle


def read_cve(record: Json, metadata: Metadata, pack: Pack, bundle: Bundle) -> None:
    """Add the claims of a CVE JSON 5 record to `bundle`."""
    containers = record["containers"]
    for index, container in enumerate([containers["cna"], *containers["adp"]]):
        publisher = container["providerMetadata"]["shortName"].text or ("ADP" if index else "CNA")
        rank = PublisherRank.ANALYST if index else PublisherRank.VENDOR
        out = _Statements(pack, bundle, metadata.record_id or "", metadata.title, publisher, rank)
        for affected in container["affected"]:
            _read_cve_product(affected, out)
        _read_applicability(container["cpeApplicability"], out)
        out.add_ranges(container["affected"] or container["cpeApplicability"])
        labels, scores = [], []
        for metric in container["metrics"]:
            scores += [metric[key] for key in ("cvssV4_0", "cvssV3_1", "cvssV3_0", "cvssV2_0") if metric[key]]
            kind, content = metric["other"]["type"].text.lower(), metric["other"]["content"]
            if "severity" in kind:
                labels += [content["text"], content["value"]]
            elif kind == "kev":
                out.add(EXPLOITATION, metric["other"], "active")
            elif kind == "ssvc":
                for option in content["options"]:
                    if option["Exploitation"]:
                        out.add(EXPLOITATION, option["Exploitation"])
        labels += [score["baseSeverity"] for score in scores]
        out.add_severity(labels, [score["vectorString"] for score in scores if score["vectorString"]])


def find_vulnerable(configurations: Json) -> Iterator[tuple[Cpe, list[str], str]]:
    """Yield each vulnerable CPE, its version bounds and the platforms that it must run on or with."""
    for configuration in configurations:
        nodes = [
            node for node in configuration["nodes"] if not node["negate"] and not configuration["negate"]
        ]
        matches = [(parse_cpe(each["criteria"].text), each) for node in nodes for each in node["cpeMatch"]]
        is_joint = any(each["operator"].text == "AND" for each in (configuration, *nodes))
        required = [cpe for cpe, match in matches if is_joint and not match["vulnerable"]]
        names = {(each.part == "o" and name_system(each.product)) or each.product for each in required}
        platforms = " ".join(sorted(names)[:20])
        is_hardware = all(each.part == "h" for each in required)
        for cpe, match in matches:
            if match["vulnerable"]:
                # Firmware implies its hardware.
                own = "" if is_hardware and cpe.part == "o" else platforms
                bounds = [sign + match[key].text for key, sign in _BOUNDS.items() if match.value.get(key)]
                bounds = bounds or [f"={cpe.release}" if cpe.version else ">=0"]
                yield cpe, bounds, own or (cpe.target_sw and name_system(cpe.target_sw))


def _read_applicability(configurations: Json, out: _Statements) -> None:
    """Read the CPE ranges of the products to which a record's `affected` list has given none."""
    listed = {product for product, ranges in out.ranges.items() if any(each.intervals for each in ranges)}
    for cpe, bounds, platforms in find_vulnerable(configurations):
        if (product := _name_product(cpe.vendor, cpe.product, out.pack)) in listed:
            continue
        try:
            out.ranges[product].append(VersionRange.parse(" ".join(bounds), out.pack.scheme(product)))
        except ValueError as error:
            out.reject_range(product, configurations, error)
        out.fixes[product] += [replace(configurations, value=e[1:]) for e in bounds if re.match(r"<\d", e)]
        out.platforms[product].add(platforms)


def _read_cve_product(affected: Json, out: _Statements) -> None:
    names = [affected[key].text for key in ("product", "packageName")]
    name = next((name for name in names if name.lower() not in _UNSPECIFIED), None)
    if name is None:
        out.bundle.warnings.append(f"{affected.pointer} names no product, so it cannot be matched.")
        return
    pack = out.pack
    product = _name_product(_find_vendor(affected, name), name, pack)
    scheme = pack.scheme(product)
    covered, is_complete, has_affected = VersionRange(scheme), True, False
    for entry in _separate_branches(_join_split_ranges(affected["versions"]), scheme):
        if entry["versionType"].text in ("git", "rpm"):
            continue
        try:
            whole, vulnerable, fixes = _read_cve_versions(entry, product, pack)
        except ValueError as error:
            is_complete = False
            if entry["status"].text == "affected" or product in pack.products:
                out.reject_range(product, entry, error)
            continue
        # The first entry that contains a version decides its status.
        out.ranges[product].append(vulnerable - covered)
        out.fixes[product] += fixes
        if entry["status"].text == "unaffected":
            out.denials[product].append(whole)
        has_affected |= bool(vulnerable.intervals)
        if vulnerable is not whole:  # Otherwise this would be quadratic in long lists of affected versions.
            covered = VersionRange.union(scheme, [covered, whole])
    if affected["defaultStatus"].text == "affected" and not has_affected:
        # Publishers often set this default although later releases are fixed, so a range must exempt those.
        if has_affected := covered.is_open and is_complete:
            rest = VersionRange.parse(">=0", scheme) - covered
            out.ranges[product].append(rest)
            ends = re.findall(r"<(\d\S*)", str(rest))
            out.fixes[product] += [
                each["version"] for each in affected["versions"] if each["version"].text in ends
            ]
        elif product in pack.products:
            out.reject_range(product, affected["defaultStatus"], "it lists no affected versions")
    if has_affected:
        out.platforms[product] |= {name_system(each.text) for each in affected["platforms"]} - {""} or {""}


def _find_vendor(affected: Json, name: str) -> str:
    """Return whose product a name means. A package's name holds only in its index or its owner's account."""
    index = affected["collectionURL"].text or affected["packageURL"].text
    if registry := re.search("pypi|npm|rubygems|crates|nuget|packagist", index):
        return registry[0]
    owner = re.match(r"(?:\w+://git(?:hub|lab)[^/]*|pkg:git\w+)/?([^/]*)|\w+:/*([^/]+)", index)
    is_package = name.lower() == affected["packageName"].text.lower() and not name_system(index)
    if is_package and owner and any(owner.groups()):
        return (owner[1] or owner[2]).replace(".", "-")
    return affected["vendor"].text


def _name_product(vendor: str, name: str, pack: Pack) -> str:
    """Return the pack's name for a product, or else `vendor/name`. Other vendors may use the same name."""
    vendor, known = normalize_product(vendor), pack.find_product(name)
    if vendor in _UNSPECIFIED or (known and describe_product(known, pack).is_made_by(vendor)):
        return known or normalize_product(name)
    qualified = normalize_product(f"{vendor.replace('/', '-')}/{name}")
    return pack.find_product(qualified) or qualified


def _separate_branches(entries: list[Json], scheme: Scheme) -> list[Json]:
    """Limit each of several ranges without a start, such as `* to 8.0.36` and `* to 8.3.0`, to its branch."""
    ends = []
    for index, entry in enumerate(entries if len(entries) > 1 else ()):
        end = _upper_bound(entry).text
        if (
            end
            and entry["version"].text.lower() in {*_UNSPECIFIED, "0"}
            and entry["status"].text == "affected"
        ):
            with suppress(ValueError):  # Reported when the entry is read.
                ends.append((parse_version(end, scheme), end, index))
    for (_, earlier, _), (version, end, index) in pairwise(sorted(ends)):
        start = next_branch(earlier, end)
        is_branch = start.count(".") <= earlier.count(".") and parse_version(start, scheme) <= version
        if is_branch and (start != end or entries[index]["lessThanOrEqual"]):
            entries[index] = replace(entries[index], value=entries[index].value | {"version": start})
    return entries


def _upper_bound(entry: Json) -> Json:
    return entry["lessThan"] or entry["lessThanOrEqual"]


def _join_split_ranges(entries: Json) -> list[Json]:
    """Join version ranges that were split in two.

    For example, `1.2 to unspecified` followed by `unspecified to 1.4` becomes `1.2 to 1.4`. Such pairs occur
    in CVE records that were converted from the CVE JSON 4 format.
    """
    joined: list[Json] = []
    for entry in entries:
        if (
            joined
            and _upper_bound(joined[-1]).text == entry["version"].text == "unspecified"
            and joined[-1]["status"].text == entry["status"].text
            and _upper_bound(entry)
        ):
            joined[-1] = replace(entry, value=entry.value | {"version": joined[-1]["version"].text})
        else:
            joined.append(entry)
    return joined


def _without_product_name(text: str, product: str, pack: Pack) -> str:
    """Remove a leading product name from `text`: `Apache HTTP Server 2.4.49` becomes `2.4.49`."""
    words = text.split()
    for count in range(min(len(words), 5), 0, -1):
        if pack.find_product(" ".join(words[:count])) == product:
            return " ".join(words[count:])
    return text


def _read_cve_versions(
    entry: Json, product: str, pack: Pack
) -> tuple[VersionRange, VersionRange, list[Json]]:
    """Parse one `versions` entry of a CVE record.

    Returns:
        `(all versions in the entry, the vulnerable versions among them, the versions that contain a fix)`.
        The first two are ranges, and the last is a list of JSON values.
    """
    text, end = _without_product_name(entry["version"].text, product, pack), _upper_bound(entry)
    scheme = pack.scheme(product)
    if prose := re.fullmatch(r"Fixed in \w+ (\S+) \(Affected (.+)\)", text):  # OpenSSL's records until 2022.
        whole = VersionRange.parse(prose[2].replace(",", "|"), scheme)
        return whole, whole, [replace(entry["version"], value=prose[1])]
    if "/netscaler" in f"/{product}" and re.fullmatch(r"\d+\.\d+\S* \d+\.\d+", f"{text} {end.text}"):
        end = replace(end, value=f"{text}-{end.text}")  # Its records give a release, and then a build of it.
    is_fix = bool(entry["lessThan"]) and not (end.text.endswith("*") or WILDCARD.search(end.text))
    if end.text:
        is_open = text.lower() in _UNSPECIFIED or (is_fix and text == end.text)
        text = ">=0" if is_open else f">={text.split()[-1]}"  # Drops a label, such as a branch's name.
        text += "" if end.text == "*" else f" {'<' if is_fix else '<='}{end.text}"
    whole = VersionRange.parse(text, scheme)
    is_affected = entry["status"].text == "affected"
    vulnerable, fixes = whole if is_affected else VersionRange(scheme), []
    for change in sorted(entry["changes"], key=lambda each: parse_version(each["at"].text, scheme)):
        rest = VersionRange.parse(f">={change['at'].text}", scheme)
        if is_affected and change["status"].text == "unaffected":
            fixes.append(change["at"])
        is_affected = change["status"].text == "affected"
        vulnerable -= rest
        if is_affected:
            vulnerable = VersionRange.union(scheme, [vulnerable, whole - (whole - rest)])
    if is_affected and is_fix:
        parse_version(end.text, scheme)
        fixes.append(end)
    elif is_affected and not end and (bound := re.search(r"<(\d\S*)$", str(whole))) and bound[1] in text:
        fixes.append(replace(entry["version"], value=bound[1]))  # As in GitHub's `>= 3.0.0, < 3.0.1`.
    return whole, vulnerable, fixes


def read_osv(record: Json, metadata: Metadata, pack: Pack, bundle: Bundle) -> None:
    """Add the claims of an OSV record to `bundle`."""
    ids = [metadata.record_id or "", *(alias.text for alias in record["aliases"])]
    if len(ids) - 1 > MAX_ALIASES:
        raise record["aliases"].error(expected=f"a list of at most {MAX_ALIASES} IDs")
    subjects = sorted(set(filter(CVE_ID.fullmatch, ids))) or ids[:1]
    if len(subjects) == 1 and CVE_ID.fullmatch(subjects[0]):
        bundle.aliases |= {name: subjects[0] for name in ids if not CVE_ID.fullmatch(name.upper())}
    for subject in subjects:
        out = _Statements(pack, bundle, subject, metadata.title, ids[0].split("-")[0], PublisherRank.DATABASE)
        scores = list(record["severity"])
        stated = [record["database_specific"]["severity"]]
        for affected in record["affected"]:
            stated += [affected[key]["severity"] for key in ("database_specific", "ecosystem_specific")]
            _read_osv_package(affected, out)
            scores += affected["severity"]
        out.add_ranges(record["affected"])
        vectors = [score["score"] for score in scores if score["type"].text.startswith("CVSS")]
        labels = [score["score"] for score in scores if not score["type"].text.startswith("CVSS")]
        out.add_severity([*stated, *labels], vectors)


def _read_osv_package(affected: Json, out: _Statements) -> None:
    ecosystem, name = affected["package"]["ecosystem"].text, affected["package"]["name"].text
    if not name:
        out.bundle.warnings.append(f"{affected.pointer} names no package, so it cannot be matched.")
        return
    if ecosystem.startswith(("Debian", "Ubuntu")):
        out.bundle.warnings.append(f"To match {ecosystem} packages, load them with `runlane advisory sync`.")
    name = f"{ecosystem}/{name}" if _PACKAGE_ECOSYSTEM.match(ecosystem) else name
    product = out.pack.find_product(name) or normalize_product(name)
    scheme = out.pack.scheme(product)
    ranges = [each for each in affected["ranges"] if each["type"].text != "GIT"]
    if not ranges and not affected["versions"]:
        out.reject_range(product, affected, "it gives no version numbers")
    for each in ranges:
        try:
            out.ranges[product].append(_read_osv_events(each["events"], scheme))
            out.fixes[product] += [event["fixed"] for event in each["events"] if event["fixed"]]
        except ValueError as error:
            out.reject_range(product, each, error)
    for version in affected["versions"]:
        try:
            out.ranges[product].append(VersionRange.parse(f"={version.text}", scheme))
        except ValueError as error:
            out.reject_range(product, version, error)


def _read_osv_events(events: Json, scheme: Scheme) -> VersionRange:
    """Convert the `introduced`, `fixed` and similar events of an OSV advisory to a version range.

    The events may be in any order.

    Source: OSV schema, "Evaluation".
    """
    operators = {"fixed": "<", "introduced": ">=", "last_affected": "<="}  # In order for equal versions.
    timeline = sorted(
        (event[key].text != "0", parse_version(event[key].text, scheme), order, operator + event[key].text)
        for event in events
        for order, (key, operator) in enumerate(operators.items())
        if event[key]
    )
    intervals, start = [], ""
    for *_, constraint in timeline:
        if constraint.startswith(">"):
            start = start or constraint
        elif start:
            intervals.append(f"{start} {constraint}")
            start = ""
        elif not intervals:
            raise ValueError(
                f"the version range has the upper bound {constraint} but no lower bound (an 'introduced' "
                "version) before it"
            )
    found = VersionRange.parse("|".join(filter(None, [*intervals, start])), scheme)
    limits = [event["limit"].text for event in events if event["limit"]]
    if limits and "*" not in limits:
        found -= VersionRange.parse(" ".join(f">={limit}" for limit in limits), scheme)
    return found
