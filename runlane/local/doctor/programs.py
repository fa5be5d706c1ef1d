"""Verification of the scan tools: each runs a real job against the lab."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from uuid import uuid4

import orjson

from runlane.core.outcomes import Outcome
from runlane.inventory.merging.observations import check_coverage
from runlane.local.lab.server import Lab
from runlane.scanning.catalog import TOOLS, required_programs
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools import LAB_HOST, LAB_PORT, LAB_URL, Expectation, Tool, parse_records
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.worker.batch import BatchSpec
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_detection import detect_tools, find_executables
from runlane.scanning.worker.tool_runners import create_builtin_batch

_TIMEOUT_S: Final = 120


class Verdict(StrEnum):
    OK = "ok"
    FAILED = "failed"
    MISSING = "missing"


@dataclass(frozen=True, slots=True)
class Verification:
    tool: str
    verdict: Verdict
    version: str | None
    detail: str


async def verify_programs(toolsets: Sequence[str], base: str) -> list[Verification]:
    """Verify the tools of `toolsets` against a lab on the loopback network `base`.

    Raises:
        Invalid: `base` is not a loopback network.
        Unavailable: The lab cannot listen on it.
    """
    with TemporaryDirectory() as folder:
        async with Launcher() as launcher, Lab.open(base, "small") as lab:
            found = await detect_tools(dict.fromkeys(toolsets, 1), launcher, Path(folder))
            host = ProgramHost(launcher, Path(folder), found.paths, found.versions)
            results = [
                await _verify(tool, tool.lab, host, lab)
                for tool in TOOLS.values()
                if tool.lab and tool.toolset in found.slots
            ]
    for toolset, reason in found.disabled.items():
        programs = required_programs(toolset)
        if all(find_executables([program.name, *program.aliases]) for program in programs):
            results.append(Verification(toolset, Verdict.FAILED, None, reason))
        else:
            results.append(
                Verification(toolset, Verdict.MISSING, None, " && ".join(each.install for each in programs))
            )
    return results


async def _verify(tool: Tool, expected: Expectation, host: ProgramHost, lab: Lab) -> Verification:
    result, version = await _run_job(tool, expected, host, lab), host.versions.get(tool.name, tool.version)
    records = parse_records(tool.category, map(orjson.loads, result.records)).records
    if isinstance(expected.result, str):
        coverage = check_coverage(result.coverage)
        is_found = not records and coverage and expected.result in (*coverage.checks, *coverage.ruled_out)
    else:
        fields = expected.result.items()
        is_found = any(all(getattr(record, name) == value for name, value in fields) for record in records)
    if is_found and result.outcome is Outcome.COMPLETED and result.reason in (None, JobReason.WITHHELD):
        return Verification(tool.name, Verdict.OK, version, f"Found {expected.description}.")
    problem = result.error or f"The tool ended normally with {len(records)} other results."
    return Verification(tool.name, Verdict.FAILED, version, f"Expected {expected.description}. {problem}")


async def _run_job(tool: Tool, expected: Expectation, host: ProgramHost, lab: Lab) -> AttemptResult:
    site = {"host": LAB_HOST, "port": LAB_PORT, "service": "http", "tls": False, "url": LAB_URL}
    job = ClaimedJob(tool.name, 1, {**site, **expected.target})
    options = {"allow": list(lab.manifest.networks), "resolver": lab.resolver, "timeout_s": _TIMEOUT_S}
    tool = replace(tool, runner=expected.runner or tool.runner)
    spec = BatchSpec(tool, (job,), {**options, **expected.options}, f"verify/{uuid4()}")
    batch = create_builtin_batch(host, spec, lambda: None)
    await batch.run()
    lost = AttemptResult(tool.name, 1, Outcome.LOST, "The launcher crashed.")
    return next(iter(batch.take_finished()), lost)
