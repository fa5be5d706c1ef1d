"""The public feeds and the records that they are converted to."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Final, Literal, NamedTuple


@dataclass(frozen=True, slots=True)
class Feed:
    title: str
    url: str
    link: str  # The publisher's page about a record.
    interval_hours: int = 24
    is_snapshot: bool = False  # One file has all records, so those that it omits are deleted.
    has_fingerprints: bool = False  # Scan workers get its patterns.


FEEDS: Final = {
    "debian": Feed(
        "Debian",
        "https://security-tracker.debian.org/tracker/data/json",
        "https://security-tracker.debian.org/tracker/{subject}",
        is_snapshot=True,
    ),
    "ubuntu": Feed(
        "Ubuntu",
        "https://security-metadata.canonical.com/osv/osv-all.tar.xz",
        "https://ubuntu.com/security/{subject}",
    ),
    "kev": Feed(
        "KEV",
        "https://www.cisa.gov/sites/default/files/feeds/known_exploited_vulnerabilities.json",
        "",
        interval_hours=2,
        is_snapshot=True,
    ),
    "epss": Feed(
        "EPSS", "https://epss.empiricalsecurity.com/epss_scores-current.csv.gz", "", is_snapshot=True
    ),
    "recog": Feed(
        "Recog",
        "https://github.com/rapid7/recog/archive/refs/heads/main.tar.gz",
        "",
        is_snapshot=True,
        has_fingerprints=True,
    ),
    "retirejs": Feed(
        "retire.js",
        "https://raw.githubusercontent.com/RetireJS/retire.js/master/repository/jsrepository.json",
        "https://retirejs.github.io/retire.js/",
        is_snapshot=True,
        has_fingerprints=True,
    ),
    "gitleaks": Feed(
        "gitleaks",
        "https://raw.githubusercontent.com/gitleaks/gitleaks/master/config/gitleaks.toml",
        "",
        is_snapshot=True,
        has_fingerprints=True,
    ),
    "eol": Feed("endoflife.date", "https://endoflife.date/api/v1/products/full", "", is_snapshot=True),
    "nvd": Feed(
        "NVD",
        "https://nvd.nist.gov/feeds/json/cve/2.0",
        "https://nvd.nist.gov/vuln/detail/{subject}",
        interval_hours=2,
    ),
    "cve": Feed(
        "CVE list",
        "https://api.github.com/repos/CVEProject/cvelistV5/releases?per_page=100",
        "https://www.cve.org/CVERecord?id={subject}",
        interval_hours=2,
    ),
    "osv": Feed("OSV", "", "https://osv.dev/vulnerability/{key}"),
}
"""In the order of loading. Distributions come first, so that a fixed package never causes an alert."""

RangeStatus = Literal[
    "affected", "approximate", "unaffected", "unimportant", "undetermined", "supported", "retired"
]


class Range(NamedTuple):
    """What one publisher says about a product's versions. Lists are separated by spaces.

    If `release` is set, `vendor` is a distribution and `versions` lists the packages that the release ships.
    If `status` is `supported` or `retired`, `versions` names a release line and `fixes` its latest version.
    """

    vendor: str
    product: str
    publisher: str
    status: RangeStatus
    versions: str
    fixes: str = ""
    platforms: str = ""  # Operating systems or products, of which one is required.
    release: str = ""
    edition: str = ""  # A CPE's `sw_edition`, such as `lts`.


class Record(NamedTuple):
    """One feed's record about a subject. It replaces an older one with the same `key` and `subject`."""

    key: str
    subject: str
    modified_at: datetime
    title: str = ""
    severity: str | None = None
    cvss_vector: str | None = None
    is_exploited: bool = False
    epss_score: float | None = None
    is_rejected: bool = False
    fingerprint: str | None = None  # As JSON, for scan workers.
    ranges: tuple[Range, ...] = ()


@dataclass(frozen=True, slots=True)
class FeedFiles:
    """The file or folder to read, and the number of entries that an earlier attempt has saved."""

    path: str
    scratch: str  # A folder for temporary files.
    position: int = 0
    is_download: bool = False  # Every file belongs to the feed.


@dataclass(slots=True)
class Batch:
    """The records of a feed's entries from `start` up to `end`, and why any entries were skipped."""

    start: int
    end: int
    records: list[Record] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)


def split_product(name: str) -> tuple[str, str]:
    """Split `vendor/product`. The vendor of a plain name is empty."""
    return name.partition("/")[::2] if "/" in name else ("", name)
