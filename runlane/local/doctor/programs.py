"""Verification of the external scanner programs: each runs a real job against the lab."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from uuid import uuid4

import orjson

from runlane.local.lab.server import Lab
from runlane.scanning.protocol import AttemptResult, ClaimedJob
from runlane.scanning.tools import TOOLS, parse_records
from runlane.scanning.tools.adapters import ADAPTERS, required_programs, subfinder
from runlane.scanning.tools.adapters.adapter import PerJob
from runlane.scanning.tools.outcomes import JobReason, Outcome
from runlane.scanning.worker.batch import BatchSpec
from runlane.scanning.worker.children import Launcher
from runlane.scanning.worker.programs import ProgramHost
from runlane.scanning.worker.tool_detection import detect_tools, find_executables
from runlane.scanning.worker.tool_runners import create_program_batch

TOOLSETS: Final = sorted({TOOLS[name].toolset.value for name in ADAPTERS})

_TIMEOUT_S: Final = 120
_HOST, _PORT = "www.lab.test", 18080
_URL: Final = f"http://{_HOST}:{_PORT}/"
_TEMPLATE: Final = """\
id: runlane-verify
info: {name: The lab's start page, author: runlane, severity: info}
http:
  - method: GET
    path: ["{{RootURL}}/"]
    matchers: [{type: word, words: [Small lab]}]
"""


@dataclass(frozen=True, slots=True)
class _Expectation:
    description: str
    record: Mapping[str, object]
    """Fields that one of the job's records must have."""
    options: Mapping[str, object] = field(default_factory=dict)
    target: Mapping[str, object] = field(default_factory=dict)
    """The fields in which the job's target differs from the lab's website."""


_OPEN_PORT: Final = _Expectation("the open port", {"port": _PORT}, {"ports": [_PORT]})
EXPECTATIONS: Final = {
    "httpx": _Expectation("the site and its title", {"url": _URL, "status": 200, "title": "Small lab"}),
    "katana": _Expectation("a linked page", {"url": f"{_URL}page-1"}),
    "naabu": _OPEN_PORT,
    "nmap": _OPEN_PORT,
    # The website refuses nmap's version probes, which have no Host header.
    "nmapprobe": _Expectation(
        "the port's protocol",
        {"service": "smtp"},
        target={"host": "mail.lab.test", "open_ports": [12525], "url": None},
    ),
    "nmapcheck": _Expectation("the Git repository", {"check": "exposed-git"}),
    "nuclei": _Expectation(
        "the match of a test template",
        {"check": "runlane-verify"},
        {"templates": [_TEMPLATE], "community": "none", "intrusive": True},
    ),
    "subfinder": _Expectation(
        "a name with dnsx (subfinder needs third parties, so it was not run)", {"name": _HOST}
    ),
}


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
            results = [await _verify(tool, host, lab) for tool in found.versions]
    for toolset, reason in found.disabled.items():
        programs = required_programs(toolset)
        if all(find_executables([program.name]) for program in programs):
            results.append(Verification(toolset, Verdict.FAILED, None, reason))
        else:
            results.append(
                Verification(toolset, Verdict.MISSING, None, " && ".join(each.install for each in programs))
            )
    return results


async def _verify(tool: str, host: ProgramHost, lab: Lab) -> Verification:
    expected, result = EXPECTATIONS[tool], await _run_job(tool, host, lab)
    records = parse_records(TOOLS[tool].category, map(orjson.loads, result.records)).records
    is_found = any(
        all(getattr(record, name) == value for name, value in expected.record.items()) for record in records
    )
    if is_found and result.outcome is Outcome.COMPLETED and result.reason in (None, JobReason.WITHHELD):
        return Verification(tool, Verdict.OK, host.versions[tool], f"Found {expected.description}.")
    problem = result.error or f"The program exited normally with {len(records)} other results."
    return Verification(
        tool, Verdict.FAILED, host.versions[tool], f"Expected {expected.description}. {problem}"
    )


async def _run_job(tool: str, host: ProgramHost, lab: Lab) -> AttemptResult:
    adapter = ADAPTERS[tool]
    if adapter is subfinder.ADAPTER:
        adapter = replace(adapter, execution=PerJob((subfinder.resolve_names,)))
    target = {
        "host": _HOST,
        "port": _PORT,
        "service": "http",
        "tls": False,
        "url": _URL,
        **EXPECTATIONS[tool].target,
    }
    options = {
        "allow": list(lab.manifest.networks),
        "resolver": lab.resolver,
        "timeout_s": _TIMEOUT_S,
        **EXPECTATIONS[tool].options,
    }
    spec = BatchSpec(TOOLS[tool], (ClaimedJob(tool, 1, target),), options, f"verify/{uuid4()}")
    batch = create_program_batch(host, adapter, spec)
    await batch.run()
    return next(iter(batch.take_finished()), AttemptResult(tool, 1, Outcome.LOST, "The launcher crashed."))
