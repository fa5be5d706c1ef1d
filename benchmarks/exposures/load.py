"""The time, memory and space that loading the CVE list takes, with the queue worker killed halfway."""

import asyncio
import time
import zipfile
from contextlib import suppress
from itertools import cycle, islice
from pathlib import Path
from typing import Final

import psutil

from benchmarks import cpu
from benchmarks.installation import announce
from runlane.cli.platform import Platform
from runlane.db.connection import Pool
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.feeds import files, service
from runlane.knowledge.feeds.model import FeedFiles
from tests.support.factories import insert_workspace
from tests.support.knowledge.pipeline import Pipeline

MAX_TIME_RATIO: Final = 3
MAX_MEMORY_MIB: Final = 500
MAX_DATABASE_MB: Final = 2_000

_ROWS: Final = "SELECT (SELECT count(*) FROM advisories) + (SELECT count(*) FROM advisory_ranges)"


def _build_archive(data: Path, path: Path, records: int) -> None:
    """Write real CVE records under new IDs, repeating them as needed."""
    real = [each for each in files.list_files(data / "feeds") if each.match("CVE-*.json")]
    if not real:
        raise SystemExit(f"{data}/feeds has no CVE-*.json files. See 'Exposures' in benchmarks/README.md.")
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
        for number, each in enumerate(islice(cycle(real), records)):
            name = f"CVE-2099-{number:07}"
            archive.writestr(
                f"cves/{name}.json", each.read_bytes().replace(each.stem.encode(), name.encode())
            )


def _worker_processes(platform: Platform) -> list[psutil.Process]:
    roots = [psutil.Process(each.pid) for each in platform.stack.status() if each.name == "work" and each.pid]
    return [each for root in roots for each in (root, *root.children(recursive=True))]


async def measure(platform: Platform, pool: Pool, data: Path, scratch: Path, records: int) -> bool:
    """Print the results, and return whether the targets were met."""
    archive = scratch / "cves.zip"
    await asyncio.to_thread(_build_archive, data, archive, records)
    announce(f"Parsing {records} records without storing them")
    began, cpu_began = time.monotonic(), time.process_time()
    await asyncio.to_thread(all, files.read_batches("cve", FeedFiles(str(archive), str(scratch))))
    parse_s, parse_cpu_s = time.monotonic() - began, time.process_time() - cpu_began
    announce(f"Parsed in {parse_s:.0f} s ({parse_cpu_s:.0f} CPU s). Loading them")

    began, cpu_s = time.monotonic(), -sum(cpu.spent(platform.stack).values())
    async with pool.acquire() as conn, conn.transaction():
        await service.request_sync(conn, {"cve": str(archive)})
    memory_mib, killed_at, positions = 0.0, 0, []
    while True:
        async with pool.acquire() as conn, conn.transaction():
            (feed,) = await service.advance(conn)
        if feed.status != "running":
            break
        positions.append(feed.position)
        with suppress(psutil.NoSuchProcess):
            processes = _worker_processes(platform)
            memory_mib = max(memory_mib, sum(each.memory_info().rss for each in processes) / 1024**2)
            if not killed_at and feed.position >= records / 2:
                killed_at, cpu_s = feed.position, cpu_s + cpu.spent(platform.stack)["work"]
                for each in processes:
                    each.kill()
        await asyncio.sleep(0.5)
    load_s, cpu_s = time.monotonic() - began, cpu_s + sum(cpu.spent(platform.stack).values())
    size_mb = await pool.fetchval("SELECT pg_database_size(current_database())") / 1e6

    rows, second = await pool.fetchval(_ROWS), Pipeline(pool, await insert_workspace(pool, "second"))
    await second.add_service("second.test", "Apache/2.4.58 (Unix)")
    async with second.session() as session:
        await exposures.match(session)
    added, found = await pool.fetchval(_ROWS) - rows, len(await second.rows("id", "vulnerabilities"))
    checks = {
        f"Loaded {feed.records} records, skipped {feed.skipped}. {feed.error or ''}": feed.records
        + feed.skipped
        == records,
        f"Time: {load_s:.0f} s, {load_s / parse_s:.2f} times that of parsing": load_s
        <= MAX_TIME_RATIO * parse_s,
        f"CPU of all processes: {cpu_s:.0f} s, {cpu_s / parse_cpu_s:.2f} times": cpu_s
        <= MAX_TIME_RATIO * parse_cpu_s,
        f"Peak memory of the queue worker and its handlers: {memory_mib:.0f} MiB": memory_mib
        < MAX_MEMORY_MIB,
        f"Database: {size_mb:.0f} MB": size_mb < MAX_DATABASE_MB,
        f"Resumed after a kill at record {killed_at}": killed_at and positions == sorted(positions),
        f"A second workspace got {found} exposures and added {added} advisory rows": not added,
    }
    for text, is_met in checks.items():
        print("ok    " if is_met else "MISSED", text)
    return all(checks.values())
