"""Precision and recall on upstream banners, and false alarms on this machine's Debian packages."""

import json
import re
import subprocess
from collections import Counter, defaultdict
from pathlib import Path
from typing import Final
from uuid import UUID

from benchmarks.exposures import truth
from benchmarks.installation import announce
from runlane.cli.feed_sync import choose_uris, follow
from runlane.cli.platform import Platform
from runlane.db.connection import Pool
from runlane.knowledge.feeds import service
from tests.support.knowledge.pipeline import Pipeline

MIN_PRECISION: Final = 0.98
MIN_RECALL: Final = 0.95

BANNERS: Final = (
    *(f"nginx/1.{each}" for each in ("14.0", "16.1", "18.0", "20.1", "24.0", "25.3", "26.1")),
    *(f"Apache/2.4.{each} (Unix)" for each in (29, 41, 49, 50, 54, 58, 62)),
    *(f"nodejs/{each}" for each in ("14.21.1", "16.20.1", "18.16.0", "18.20.4", "20.11.1", "22.13.1")),
    *(f"PHP/{each}" for each in ("7.3.20", "7.4.30", "8.0.28", "8.1.29", "8.2.7", "8.3.12")),
    *(f"OpenSSL/{each}" for each in ("1.0.2u", "1.1.1g", "1.1.1w", "3.0.8", "3.1.3", "3.3.2")),
    *(f"Jenkins/2.{each}" for each in ("346.3", "401.1", "426.2", "426.3", "440.3", "462.3")),
)
PACKAGES: Final = {
    "openssh-server": ("/usr/bin/ssh -V", r"(OpenSSH_[^,]+)", r"SSH-2.0-\1"),
    "nginx": ("/usr/sbin/nginx -v", r"(nginx/.+)", r"\1"),
    "apache2-bin": ("/usr/sbin/apache2 -v", r"(Apache/.+)", r"\1"),
    "exim4-base": ("/usr/sbin/exim4 -bV", r"Exim version (\S+)", r"220 mail.test ESMTP Exim \1"),
}
"""The command that prints a package's version, a pattern for that, and the server's banner."""

_VERDICTS: Final = (
    "SELECT check_id, verdict FROM vulnerabilities v JOIN assets a ON a.id = asset_id WHERE target_id = $1"
)
_RECORDED: Final = "SELECT DISTINCT subject FROM advisories WHERE feed IN ('nvd', 'cve', 'osv')"


def _run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    return result.stdout + result.stderr


def _read_banners() -> dict[str, str]:
    banners = {}
    for package, (command, pattern, template) in PACKAGES.items():
        is_installed = Path("/usr/share/doc", package, "changelog.Debian.gz").exists()
        if is_installed and (match := re.search(pattern, _run(*command.split()))):
            banners[package] = match.expand(template)
        else:
            print(f"Not measured: {package} or its changelog is not installed.")
    return banners


def _choose_uris(data: Path, scratch: Path) -> dict[str, str]:
    uris = choose_uris((), data / "feeds")
    if "nvd" not in uris and (overrides := sorted(data.glob("nvd-data-overrides/data/*/CVE-*.json"))):
        print("Stand-in for NVD: Anchore's CPE configurations, in NVD's format.")
        entries = [{"cve": {"id": path.stem} | json.loads(path.read_text())["cve"]} for path in overrides]
        (scratch / "nvd.json").write_text(json.dumps({"format": "NVD_CVE", "vulnerabilities": entries}))
        uris["nvd"] = str(scratch / "nvd.json")
    if "debian" not in uris:
        print("Without Debian's data, its packages can only be `possible`. Revisions are not compared.")
    return uris


async def measure(platform: Platform, pool: Pool, data: Path, scratch: Path) -> bool:
    """Load the data, print the results with every error, and return whether the targets were met."""
    installed, workspace = _read_banners(), Pipeline(pool, platform.workspace_id)
    targets: dict[str, UUID] = {}
    for number, banner in enumerate((*BANNERS, *installed.values())):
        targets[banner] = await workspace.add_service(f"host{number}.test", banner)
    uris = _choose_uris(data, scratch)
    async with pool.acquire() as conn, conn.transaction():
        await service.request_sync(conn, uris)
    feeds = await follow(pool, uris)
    for feed in feeds:
        announce(
            f"{feed.name}: {feed.records} records, {feed.skipped} skipped. {feed.error or feed.warning or ''}"
        )
    verdicts = {
        banner: {row[0]: row[1] for row in await pool.fetch(_VERDICTS, each)}
        for banner, each in targets.items()
    }

    is_met = _score(data, verdicts, {row[0] for row in await pool.fetch(_RECORDED)})
    for package, banner in installed.items():
        alarms = {cve for cve, verdict in verdicts[banner].items() if verdict not in ("possible", "fixed")}
        wrong = sorted(alarms & truth.read_changelog(package))
        print(
            f"{banner}: {dict(Counter(verdicts[banner].values()))}; affected although fixed: {len(wrong)}",
            *wrong,
        )
        is_met &= not wrong
    return is_met and len(installed) == len(PACKAGES) and not any(feed.error for feed in feeds)


def _score(data: Path, verdicts: dict[str, dict[str, str]], recorded: set[str]) -> bool:
    by_product: dict[str, Counter[str]] = defaultdict(Counter)
    for banner in BANNERS:
        product, version = banner.split()[0].split("/")
        counts = by_product[product]
        expected = truth.READERS[product](data, version)
        affected, found = {cve for cve, value in expected.items() if value}, set(verdicts[banner])
        errors = {"false": (found & expected.keys()) - affected, "missed": (affected & recorded) - found}
        for kind, cves in errors.items():
            counts[kind] += len(cves)
            if cves:
                print(f"{banner}, {kind}:", *sorted(cves))
        counts.update(
            right=len(found & affected),
            unrecorded=len(affected - recorded),
            unscored=len(found - expected.keys()),
        )
        counts.update(verdicts[banner][cve] for cve in found & affected)
    for product, counts in by_product.items():
        print(f"{product}: {counts['right']} right, {counts['false']} false, {counts['missed']} missed.")
    counts = sum(by_product.values(), Counter())
    right = counts["right"]
    precision, recall = (right / max(1, right + counts[kind]) for kind in ("false", "missed"))
    print(f"Precision: {precision:.1%} ({right} of {right + counts['false']}; target {MIN_PRECISION:.0%})")
    print(
        f"Recall: {recall:.1%} ({right} of {right + counts['missed']} with a record; target {MIN_RECALL:.0%})"
    )
    print("Right matches: {affected} affected, {disputed} disputed, {possible} possible.".format_map(counts))
    print("Not scored: {unrecorded} without a record, {unscored} that the pages omit.".format_map(counts))
    return precision >= MIN_PRECISION and recall >= MIN_RECALL
