"""The results of `dnscheck` and `netcheck`."""

from collections.abc import Collection, Iterable, Mapping

from runlane.scanning.probes.job import Emit
from runlane.scanning.tools.checks.model import Check, Proof

CheckResults = dict[str, str | None]
"""The evidence by check ID, or None if the check passed. Inconclusive checks have no entry."""


async def emit_findings(
    checks: Iterable[Check],
    results: CheckResults,
    proofs: Mapping[str, Proof],
    location: Mapping[str, object],
    emit: Emit,
    claimable: Mapping[str, Collection[str]] | None = None,
) -> dict[str, object]:
    """Emit a finding for each of `checks` that has evidence in `results`.

    `location` has the `host`, and optionally the `port`, that was checked. `claimable` has the names that
    anyone could claim, by check ID. Returns a summary of what was checked, in the form
    `{"host": ..., "port": ..., "checks": [check ids]}`.
    """
    finished = [check for check in checks if check.id in results]
    for check in finished:
        if evidence := results[check.id]:
            finding = check.finding(evidence, proofs.get(check.id), **location)
            if claimable and claimable.get(check.id):
                finding["claimable"] = sorted(claimable[check.id])
            await emit(finding)
    return {**location, "checks": sorted(check.id for check in finished)}
