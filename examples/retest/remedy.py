"""Follows each exposed `.env` file from its discovery to its verified removal."""

from pathlib import Path

from runlane_sdk import EventFilter, Skip, Workflow
from runlane_sdk.events import VulnerabilityDetected

SERIOUS = EventFilter(types=("vulnerability.detected", "vulnerability.reopened"), min_severity="high")

remedy = Workflow("remedy", VulnerabilityDetected, on=SERIOUS, key="vulnerability_id")


@remedy.step
def plan(check_id: str) -> Path:
    if check_id != "exposed-env":
        raise Skip(f"There is no automatic fix for {check_id}.")
    return Path("www/.env")


review = remedy.approval("review", "Delete this file?", needs=[plan])


@remedy.step(needs=[review])
def remove(plan: Path) -> None:
    plan.unlink(missing_ok=True)


verify = remedy.retest("verify", needs=[remove])


@remedy.step(needs=[verify], when="failure")
def escalate(finding: VulnerabilityDetected) -> str:
    return f"Asked the owner of {finding.host} to fix {finding.check_id} by hand"
