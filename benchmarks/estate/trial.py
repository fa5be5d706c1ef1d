"""Scans one estate with one new installation, and measures the scans."""

import asyncio
import os
import re
import statistics
import subprocess
import time
from collections import Counter
from collections.abc import Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import asyncpg
import psutil
import uvloop
from sqlalchemy import Table

from benchmarks import cpu
from benchmarks.estate.plan import DAYS, Change, choose_slow_names, plan_changes, plan_sites
from benchmarks.estate.replay import replay
from benchmarks.estate.servers import Estate
from benchmarks.installation import announce, describe_servers
from benchmarks.scan.hosts import ZONE, prepare_namespace
from benchmarks.scan.scanners import start_runlane
from runlane.cli.errors import ExitCode
from runlane.db.tables import inventory
from runlane.local.embedded.postgres import DATABASE, SUPERUSER
from runlane.local.embedded.state import LOOPBACK, StackState
from runlane.maintenance.model import DAY

Results = dict[str, Any]

_RETESTS: Final = 3
_AGING_TABLES: Final = sorted(
    {each.name for each in vars(inventory).values() if isinstance(each, Table)} - {"http_responses"}
)
_SHORT_LIVED_TABLES: Final = ("outbox", "outbox_default", "lane_inbox", "commands", "idempotency_keys")
"""Their rows last at most eight days, so they stop growing after the first week."""
_TIMESTAMP_COLUMNS: Final = """
SELECT table_name, array_agg(quote_ident(column_name)) FROM information_schema.columns
WHERE table_schema = 'public' AND table_name = ANY($1) AND udt_name = 'timestamptz' AND is_generated = 'NEVER'
GROUP BY 1
"""
_TABLES: Final = "SELECT relname FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace"
# A page counts whole if it has a live row. After autovacuum, new rows take the empty pages.
_TABLE_SIZE: Final = """
SELECT '{0}', pg_total_relation_size('{0}') - pg_relation_size('{0}')
  + count(DISTINCT (ctid::text::point)[0]) * current_setting('block_size')::int FROM {0}
"""
_OPEN_FINDINGS: Final = """
SELECT a.value, v.check_id, v.id FROM vulnerabilities v JOIN assets a ON a.id = v.asset_id
WHERE v.status IN ('open', 'confirmed')
"""
_LAST_JOB_END: Final = """
SELECT extract(epoch FROM max(j.completed_at))::float FROM jobs j JOIN assets a ON a.id = j.asset_id
WHERE a.value = ANY($1)
"""


def run_trial(folder: Path, program: str, site_count: int, slow_s: float, parts: Collection[str]) -> Results:
    """Measure a first scan with `program`, and then those of `first`, `changes` and `retest` in `parts`.

    If `slow_s` is not 0, 5% of the sites take that long for each response.
    """
    prepare_namespace(folder)
    sites = plan_sites(site_count)
    slow_names, changes = choose_slow_names(sites), plan_changes(sites)
    if slow_s:
        sites = [replace(site, delay_s=slow_s) if site.name in slow_names else site for site in sites]
    estate = Estate(folder, sites, changes)
    if "changes" in parts:  # Each day then shows what remains of its scan after the usual week.
        os.environ["RUNLANE_RETENTION_ROUTINE_JOBS_DAYS"] = "0"
    with start_runlane(folder, program):
        trial = _Trial(folder, program, estate)
        announce(
            f"Scanning {site_count:,} sites with {program} on {', '.join(describe_servers(trial.state_dir))}"
        )
        began, first = time.time(), trial.scan()
        requests = estate.read_requests(0)
        others = {site.name for site in sites} - slow_names
        ends = [each.ended_at for each in requests if each.host in others]
        first["others_done_s"] = max(*ends, trial.query(_LAST_JOB_END, list(others))[0][0]) - began
        results: Results = {"first": first}
        if "first" in parts:
            cpu_s, began = time.process_time(), time.time()
            count = uvloop.run(replay(requests))
            costs = {"cpu_s": time.process_time() - cpu_s, "wall_s": time.time() - began}
            results["bare"] = {"sites": site_count, "requests": count, **costs}
        if "changes" in parts:
            results["changes"] = trial.scan_for_a_week(changes)
        if "retest" in parts:
            results["retest"] = trial.time_retests(len(requests))
    return results


class _Trial:
    def __init__(self, folder: Path, program: str, estate: Estate) -> None:
        self.state_dir = folder / ".runlane"
        self._folder, self._program, self._estate = folder, program, estate
        self._expected = {(site.name, site.weakness.check_id) for site in estate.sites if site.weakness}

    def scan(self, *options: str) -> Results:
        """Scan the zone, and return the totals of its costs and the planted weaknesses that are not open."""
        offset, sizes, cpu_s = self._estate.log.stat().st_size, self._read_table_sizes(), self._read_cpu()
        # Slow sites can make jobs fail. What counts is whether the weaknesses were found.
        wall_s = self._run("scan", ZONE, "--no-external", *options, exit_codes=(0, ExitCode.RUN_FAILED))
        time.sleep(3)  # The scan's last events are still being handled.
        groups = {name: spent_s - cpu_s.get(name, 0) for name, spent_s in self._read_cpu().items()}
        missed = sorted(self._expected - {(host, check) for host, check, _ in self.query(_OPEN_FINDINGS)})
        requests = len(self._estate.read_requests(offset))
        announce(f"{requests:,} requests in {wall_s:.0f} s. Missed: {missed or 'nothing'}")
        return {
            "sites": len(self._estate.sites),
            "requests": requests,
            "cpu_s": sum(groups.values()),
            "cpu_s_by_group": groups,
            "wall_s": wall_s,
            "growth_bytes": self._read_table_sizes().total() - sizes.total(),
            "planted": len(self._expected),
            "missed": missed,
        }

    def scan_for_a_week(self, changes: Sequence[Change]) -> Results:
        sizes, scans = [self._measure_lasting_sizes()], []
        for day in range(1, DAYS + 1):
            self._age(1)
            for change in changes:
                if change.day == day:
                    self._estate.apply(change)
                if change.due_day == day and change.weakness:
                    self._expected.add((change.site.name, change.weakness.check_id))
            scans.append(self.scan("--changed"))
            sizes.append(self._measure_lasting_sizes())
        growth = sizes[-1]
        growth.subtract(sizes[0])
        return {"scans": scans, "growth_bytes_by_table": {name: n for name, n in growth.most_common() if n}}

    def time_retests(self, requests_per_scan: int) -> Results:
        """Return the median seconds of a retest when idle, and from the first tenth of a complete scan on."""
        findings = [str(row[2]) for row in self.query(_OPEN_FINDINGS) if row[:2] in self._expected]
        if not findings:
            raise RuntimeError("The scan found no planted weakness, so there is nothing to retest.")

        def retest() -> float:
            return self._run("finding", "retest", findings[0], exit_codes=(ExitCode.CHECK_FAILED,))

        idle, busy = [retest() for _ in range(_RETESTS)], list[float]()
        offset = self._estate.log.stat().st_size
        with ThreadPoolExecutor() as pool:
            scan = pool.submit(self.scan)
            while not scan.done() and len(self._estate.read_requests(offset)) < requests_per_scan / 10:
                time.sleep(0.5)
            while len(busy) < _RETESTS and self.query("SELECT FROM job_histories WHERE closed_at IS NULL"):
                busy.append(retest())
        if not busy:
            raise RuntimeError("The scan ended before a retest could start. Raise --sites.")
        announce(
            f"Retests in seconds: {[round(s, 1) for s in idle]} idle, {[round(s, 1) for s in busy]} busy"
        )
        return {"idle_s": statistics.median(idle), "busy_s": statistics.median(busy), "scan": scan.result()}

    def query(self, statement: str, *arguments: object) -> list[tuple[Any, ...]]:
        """Run a statement as the superuser, without firing triggers."""
        state = StackState.load(self.state_dir)
        url = f"postgresql://{SUPERUSER}:{state.secret('postgres')}@{LOOPBACK}:{state.port('postgres')}/{DATABASE}"

        async def fetch() -> list[tuple[Any, ...]]:
            conn = await asyncpg.connect(url, server_settings={"session_replication_role": "replica"})
            try:
                return [tuple(row) for row in await conn.fetch(statement, *arguments)]
            finally:
                await conn.close()

        return asyncio.run(fetch())

    def _run(self, *arguments: str, exit_codes: Collection[int] = (0,)) -> float:
        """Run a command of Runlane, and return its duration in seconds."""
        command, began = [self._program, *arguments], time.monotonic()
        done = subprocess.run(
            command, cwd=self._folder, input="", capture_output=True, text=True, check=False
        )
        problem = (
            f"{' '.join(command)} exited with {done.returncode}:\n{(done.stdout + done.stderr)[-2_000:]}"
        )
        if done.returncode not in exit_codes:
            raise RuntimeError(problem)
        if done.returncode == ExitCode.RUN_FAILED:
            announce(problem)
        return time.monotonic() - began

    def _age(self, days: int) -> None:
        """Move the timestamps of the inventory into the past."""
        for table, columns in self.query(_TIMESTAMP_COLUMNS, _AGING_TABLES):
            assignments = ", ".join(f"{column} = {column} - $1::interval" for column in columns)
            self.query(f"UPDATE {table} SET {assignments}", days * DAY)  # noqa: S608

    def _measure_lasting_sizes(self) -> Counter[str]:
        """Run the nightly sweeps, and return the bytes of each table that keeps rows beyond a week."""
        for sweep in ("frequent", "jobs", "rows"):  # Only a run whose outcome is saved can be compacted.
            self._run("admin", "sweep", "run", sweep)
        self.query(f"VACUUM FULL {', '.join(_AGING_TABLES)}")  # Aging rewrites them, which real days do not.
        self.query("VACUUM")  # As autovacuum would during the day.
        sizes = self._read_table_sizes()
        return Counter({name: sizes[name] for name in sizes if name not in _SHORT_LIVED_TABLES})

    def _read_table_sizes(self) -> Counter[str]:
        sizes, statement = (
            Counter[str](),
            "UNION ALL".join(_TABLE_SIZE.format(*row) for row in self.query(_TABLES)),
        )
        for name, size_bytes in self.query(statement):
            sizes[re.sub(r"_\d{8}$", "", name)] += size_bytes  # Daily partitions count as one table.
        return sizes

    def _read_cpu(self) -> dict[str, float]:
        """Return the CPU seconds so far of everything in the namespace but the estate and this process."""
        pids = {name: record.pid for name, record in StackState.load(self.state_dir).processes.items()}
        groups = {name: cpu.spent_by([pid]) for name, pid in pids.items()}
        worker_s, times = sum(psutil.Process(pids["scan"]).cpu_times()[:2]), os.times()
        groups |= {"probes": groups.pop("scan") - worker_s, "scan worker": worker_s}
        groups["command"] = times.children_user + times.children_system
        total_s = cpu.spent_by([os.getpid()]) - cpu.spent_by(self._estate.pids) - times.user - times.system
        return groups | {"other": total_s - sum(groups.values())}
