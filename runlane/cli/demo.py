"""The `runlane demo` command, which scans the lab and checks the results.

The demo also uses security advisories to find vulnerable software on that network.
"""

import asyncio
import os
import shlex
import shutil
import sys
import time
from collections import Counter
from contextlib import suppress
from dataclasses import asdict, dataclass
from itertools import islice
from pathlib import Path
from typing import Final

from runlane.bridge.bus.queries import count_events, count_unpublished
from runlane.cli.client import ApiClient, Json, get_field
from runlane.cli.commands.advisories import add_publications
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.interrupts import until_interrupted
from runlane.cli.lab_scan import has_browser, read_inventory, start_scan
from runlane.cli.output import note, print_json
from runlane.cli.platform import Platform, PlatformOptions, open_platform
from runlane.cli.up import print_console_link
from runlane.cli.watch import Show, open_view
from runlane.db.connection import Connection, open_pool
from runlane.local.embedded.shutdown import down
from runlane.local.lab.advisory_files import ADVISORIES, EXPECTED_EXPOSURES
from runlane.local.lab.manifest import Inventory, compare
from runlane.local.lab.network import parse_base
from runlane.local.lab.server import Lab
from runlane.registry.lifecycle.states import RUNS, RunStatus
from runlane.scanning.tools.records import SEVERITIES
from runlane.telemetry.logs import configure

POLL_S: Final = 0.25
RUN_TIMEOUT_S: Final = 600.0
DRAIN_TIMEOUT_S: Final = 15.0
WORST_FINDINGS: Final = 5
SHOWN_EVENTS: Final = ("asset.discovered", "vulnerability.detected")
DEFAULT_SETTINGS: Final = {"RUNLANE_DISPATCH_MIN_BATCH_SIZE": "5"}
"""The lab has so few hosts that each job would otherwise be a batch of its own."""


@dataclass(frozen=True, slots=True)
class DemoOptions:
    """Options of `runlane demo`."""

    state_dir: Path
    """Emptied on startup, so that earlier results cannot hide a failed scan."""
    base: str
    keep_running: bool = False
    is_json: bool = False


@dataclass(frozen=True, slots=True)
class DemoResult:
    """The demo's JSON output."""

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
    events: dict[str, int]
    work_items: dict[str, int]
    """Completed items by kind."""
    exposures: list[Json]

    @property
    def succeeded(self) -> bool:
        """Whether the demo's scan completed and found exactly the expected results."""
        return self.status == RunStatus.COMPLETED and not self.missing and not self.unexpected


async def run_demo(options: DemoOptions) -> bool:
    """Run the demo, stop its processes and return whether it succeeded.

    Raises:
        CommandError: The demo was interrupted, or its state directory contains unrelated files.
    """
    configure("console", "warning")
    succeeded = await until_interrupted(_run(options))
    if succeeded is None:
        raise CommandError("The demo was interrupted.", ExitCode.INTERRUPTED)
    return succeeded


async def _run(options: DemoOptions) -> bool:
    started_at = time.monotonic()
    await _reset_state_dir(options.state_dir)
    platform_options = PlatformOptions(options.state_dir, parse_base(options.base).networks)
    env = {**DEFAULT_SETTINGS, **os.environ}
    note("Starting the lab (a simulated network to scan), the servers and the Runlane processes…")
    async with Lab.open(options.base) as lab, open_platform(platform_options, env) as platform:
        note(f"Ready after {time.monotonic() - started_at:.1f} s.")
        with ApiClient(platform.profile) as client:
            demo = _Demo(client, lab, platform)
            result = await demo.run(is_json=options.is_json)
            _print_report(result, demo.manifest.inventory().screenshots - demo.found.screenshots)
            _print_findings(client)
        if options.is_json:
            print_json(asdict(result))
        if options.keep_running:
            await print_console_link(platform)
            if platform.profile.temporal_ui_url:
                note(f"Temporal Web UI: {platform.profile.temporal_ui_url}")
            note(f"Running until Ctrl-C. To use the CLI, set RUNLANE_STATE_DIR={options.state_dir}")
            with suppress(asyncio.CancelledError):  # Ctrl-C is now the normal end.
                await asyncio.Event().wait()
    if not options.keep_running:
        command = ["runlane" if shutil.which("runlane") else sys.argv[0], "up", "--state-dir"]
        note(f"Open them in the console, until Ctrl-C: {shlex.join([*command, str(options.state_dir)])}")
    return result.succeeded


async def _reset_state_dir(folder: Path) -> None:
    """Stop processes left by an earlier demo and delete its directory.

    Raises:
        CommandError: The directory was not created by a demo.
    """
    if await asyncio.to_thread(_is_used, folder):
        await down(folder)
        await asyncio.to_thread(shutil.rmtree, folder)


def _is_used(folder: Path) -> bool:
    if not folder.exists() or not any(folder.iterdir()):
        return False
    if not (folder / "state.json").exists():
        raise CommandError(
            f"{folder} is not empty and is not from an earlier demo. Choose an empty --state-dir.",
            ExitCode.USAGE,
        )
    return True


class _Demo:
    def __init__(self, client: ApiClient, lab: Lab, platform: Platform) -> None:
        self._client = client
        self._lab = lab
        self._platform = platform
        self.manifest = lab.manifest.with_screenshots() if has_browser(client) else lab.manifest
        self.found = Inventory()

    async def run(self, *, is_json: bool) -> DemoResult:
        note("Loading sample security advisories through the work queue…")
        publications = await asyncio.to_thread(
            add_publications, self._client, [str(ADVISORIES)], {}, RUN_TIMEOUT_S
        )
        for name, publication in publications.items():
            note(f"  {publication['status']} {Path(name).name} {publication['reason'] or ''}".rstrip())
        started_at = time.monotonic()
        if self.manifest is self._lab.manifest:
            note("No usable browser, so screenshots are skipped. Run `make doctor` for the reason.")
        run_id = await asyncio.to_thread(start_scan, self._client, self.manifest, self._lab.resolver)
        # Progress goes to stderr, so that --json prints a single line on stdout.
        with open_view(is_json=False) as show:
            state = await self._watch(run_id, show)
        seconds = time.monotonic() - started_at
        self.found = await asyncio.to_thread(read_inventory, self._client, self.manifest)
        difference = compare(self.manifest, self.found, require_screenshots=False)
        exposures = [each for each in await self._list("/v1/findings") if each["upgrade"]]
        items = await self._list("/v1/work-items")
        exposed = {
            f"{each['check_id']} on {host}:{each['port']}"
            for each in exposures
            for host in get_field(each, "hosts", list[str])
        }
        return DemoResult(
            run_id=run_id,
            status=str(state["status"]),
            seconds=round(seconds, 2),
            jobs={
                status: count for status, count in get_field(state, "jobs", dict[str, int]).items() if count
            },
            hosts=len(self.found.hosts),
            services=len(self.found.services),
            urls=len(self.found.urls),
            findings=len(self.found.findings),
            screenshots=len(self.found.screenshots),
            missing=difference.missing + sorted(EXPECTED_EXPOSURES - exposed),
            unexpected=difference.unexpected + sorted(exposed - EXPECTED_EXPOSURES),
            events=await self._events(),
            work_items=dict(Counter(str(item["kind"]) for item in items if item["status"] == "done")),
            exposures=exposures,
        )

    async def _list(self, path: str) -> list[Json]:
        return await asyncio.to_thread(lambda: list(self._client.items(path)))

    async def _watch(self, run_id: str, show: Show) -> Json:
        deadline = time.monotonic() + RUN_TIMEOUT_S
        while True:
            # Use a thread because the lab serves requests on this event loop.
            state = await asyncio.to_thread(self._client.get, f"/v1/runs/{run_id}")
            show(state)
            if state["status"] in RUNS.terminal or time.monotonic() > deadline:
                return state
            await asyncio.sleep(POLL_S)

    async def _events(self) -> dict[str, int]:
        pool = await open_pool(self._platform.settings.database_system_url, size=1, name="runlane-demo")
        try:
            async with pool.acquire() as conn:
                await _wait_for_outbox(conn)
                return await count_events(conn, self._platform.workspace_id)
        finally:
            await pool.close()


async def _wait_for_outbox(conn: Connection) -> None:
    """Wait until all events in the outbox have been published. Print a warning on timeout."""
    deadline = time.monotonic() + DRAIN_TIMEOUT_S
    while waiting := await count_unpublished(conn):
        if time.monotonic() > deadline:
            note(f"warning: {waiting} events have not been published to the event bus yet.")
            return
        await asyncio.sleep(POLL_S)


def _print_report(result: DemoResult, missed_screenshots: set[str]) -> None:
    note(f"Run {result.run_id} {result.status} after {result.seconds} s.")
    note(f"Job registry: {', '.join(f'{n} jobs {status}' for status, n in result.jobs.items())}")
    note(f"Event bridge: {sum(result.events.values())} events of {len(result.events)} types, including")
    note(f"  {', '.join(f'{result.events.get(name, 0)} {name}' for name in SHOWN_EVENTS)}")
    note(f"Work queue: {sum(result.work_items.values())} items of {len(result.work_items)} kinds")
    for each in result.missing:
        note(f"  Expected, but not found: {each}")
    for each in result.unexpected:
        note(f"  Found, but not expected: {each}")
    for each in sorted(missed_screenshots):
        note(f"warning: The {each} is missing. The machine may be busy, or the page asks for a login.")
    note(f"The inventory {'matches' if result.succeeded else 'differs from'} the expected results.")


def _print_findings(client: ApiClient) -> None:
    """Print the totals and the worst findings, from the same queries as the console's pages."""
    severities = get_field(client.get("/v1/findings/counts"), "severity", dict[str, int])
    counts = [f"{severities[name]} {name}" for name in SEVERITIES if name in severities]
    note(f"{sum(severities.values())} open findings: {', '.join(counts)}. Fix first:")
    for group in islice(client.items("/v1/findings/groups"), WORST_FINDINGS):
        worst, others = get_field(group, "worst", Json), get_field(group, "findings", int) - 1
        notes = f"{f' and {others} more' if others else ''}{', exploited' if group['exploited'] else ''}"
        note(f"  {worst['severity']:<8} {group['title']}: {worst['location']}{notes}")
