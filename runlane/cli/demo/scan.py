"""The demo's scan of the lab, whose results must be exactly the expected ones."""

import asyncio
import time
from dataclasses import dataclass
from itertools import islice
from typing import Final

from runlane.cli.client import ApiClient, Json, get_field
from runlane.cli.commands.advisories import add_publications
from runlane.cli.demo.polling import TIMEOUT_S, wait_for
from runlane.cli.lab_scan import has_browser, read_inventory, start_scan
from runlane.cli.output import note
from runlane.local.lab.advisory_files import ADVISORIES, EXPECTED_EXPOSURES
from runlane.local.lab.manifest import compare
from runlane.local.lab.server import Lab
from runlane.registry.lifecycle.states import RunStatus
from runlane.scanning.tools.records import SEVERITIES

WORST_FINDINGS: Final = 3


@dataclass(frozen=True, slots=True)
class ScanResult:
    run_id: str
    status: str
    seconds: float
    """Time from the start request to the end of the run."""
    jobs: dict[str, int]
    hosts: int
    services: int
    urls: int
    findings: int
    screenshots: int
    """Zero if no browser is available."""
    missing: list[str]
    unexpected: list[str]
    exposures: list[Json]

    @property
    def problems(self) -> list[str]:
        problems = [] if self.status == RunStatus.COMPLETED else [f"The scan ended as {self.status}."]
        problems += [f"Expected, but not found: {each}" for each in self.missing]
        return problems + [f"Found, but not expected: {each}" for each in self.unexpected]


async def scan_lab(client: ApiClient, lab: Lab) -> ScanResult:
    """Load the sample advisories, scan the lab and print its worst findings."""
    manifest = lab.manifest
    if has_browser(client):
        manifest = manifest.with_screenshots()
    else:
        note("  No usable browser, so screenshots are skipped. `runlane doctor` gives the reason.")
    await asyncio.to_thread(add_publications, client, [str(ADVISORIES)], {}, TIMEOUT_S)
    started_at = time.monotonic()
    run_id = start_scan(client, manifest, lab.resolver)
    await wait_for("the scan", lambda: client.get(f"/v1/runs/{run_id}")["closed_at"])
    seconds = time.monotonic() - started_at

    run = client.get(f"/v1/runs/{run_id}")
    found = read_inventory(client, manifest)
    note(f"  {len(found.hosts)} hosts and {len(found.services)} services in {seconds:.0f} s.")
    _print_findings(client)
    for each in sorted(manifest.inventory().screenshots - found.screenshots):
        note(f"  warning: The {each} is missing. The machine may be busy, or the page asks for a login.")

    difference = compare(manifest, found, require_screenshots=False)
    exposures = [each for each in client.items("/v1/findings") if each["upgrade"]]
    exposed = {
        f"{each['check_id']} on {host}:{each['port']}"
        for each in exposures
        for host in get_field(each, "hosts", list[str])
    }
    return ScanResult(
        run_id=run_id,
        status=str(run["status"]),
        seconds=round(seconds, 2),
        jobs={status: count for status, count in get_field(run, "jobs", dict[str, int]).items() if count},
        hosts=len(found.hosts),
        services=len(found.services),
        urls=len(found.urls),
        findings=len(found.findings),
        screenshots=len(found.screenshots),
        missing=difference.missing + sorted(EXPECTED_EXPOSURES - exposed),
        unexpected=difference.unexpected + sorted(exposed - EXPECTED_EXPOSURES),
        exposures=exposures,
    )


def _print_findings(client: ApiClient) -> None:
    """Print the totals and the worst findings, from the same queries as the console's pages."""
    severities = get_field(client.get("/v1/findings/counts"), "severity", dict[str, int])
    counts = [f"{severities[name]} {name}" for name in SEVERITIES if name in severities]
    note(f"  {sum(severities.values())} open findings: {', '.join(counts)}. Fix first:")
    for group in islice(client.items("/v1/findings/groups"), WORST_FINDINGS):
        worst, others = get_field(group, "worst", Json), get_field(group, "findings", int) - 1
        notes = f"{f' and {others} more' if others else ''}{', exploited' if group['exploited'] else ''}"
        note(f"    {worst['severity']:<8} {group['title']}: {worst['location']}{notes}")
