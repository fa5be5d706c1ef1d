# ruff: noqa: S608  # SQL interpolates only constants; values are bound parameters.
"""The queue worker's part of loading a feed: download it, stage its records, and activate them all at once.

Any workspace can enqueue a `sync_feed` item, but only the one in `feeds.item_id` gets past `_lock_feed`.
"""

import asyncio
import hashlib
import re
import shutil
import sys
from dataclasses import dataclass, replace
from datetime import timedelta
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit
from uuid import UUID

from sqlalchemy import func, select

from runlane.clients import downloads
from runlane.clients.egress_policy import EgressPolicy
from runlane.core.errors import Conflict, Forbidden
from runlane.db import locks, query
from runlane.db.connection import Connection
from runlane.db.tables import advisories, feeds
from runlane.knowledge import operations as ops
from runlane.knowledge.documents import maintenance, readers
from runlane.knowledge.exposures import service as exposures
from runlane.knowledge.feeds import files, service
from runlane.knowledge.feeds.model import FEEDS, Batch, FeedFiles, Range, Record
from runlane.knowledge.feeds.service import FeedRow
from runlane.knowledge.model import MAX_DOCUMENT_BYTES, MalformedDocument
from runlane.work.functions import CallContext, CommitContext, WorkerFunctions
from runlane.work.payloads import FeedSync

MAX_DOWNLOAD_BYTES: Final = 4 * 1024**3
TIMEOUT_S: Final = 3_600.0  # Of one download, or one statement over a whole feed.
MAX_SKIPPED_SHARE: Final = 0.01
MAX_DELTA_GAP: Final = timedelta(days=2)  # NVD's delta covers eight days, and the list of CVE releases four.
BASELINE_INTERVAL: Final = timedelta(days=7)  # The CVE list's deltas are known to miss records.
FIRST_NVD_YEAR: Final = 2002

_SUPERSEDED: Final = """serial IN (
  SELECT serial FROM (
    SELECT serial, row_number() OVER (PARTITION BY subject, key ORDER BY modified_at DESC, serial DESC) AS age
    FROM advisories
    WHERE feed = $1 AND subject IN (SELECT subject FROM advisories WHERE feed = $1 AND serial > $2)
  ) AS versions WHERE age > 1)"""


@dataclass(frozen=True, slots=True)
class FeedLoader:
    """`folder` keeps the downloads of the running item, so that a retry need not repeat them."""

    folder: Path
    policy: EgressPolicy
    ca_file: str = ""

    def register(self, functions: WorkerFunctions) -> None:
        functions.add_function(ops.OPEN_FEED, self._open)
        functions.add_function(ops.STAGE_RECORDS, _stage)
        functions.add_function(ops.ACTIVATE_FEED, self._activate)
        functions.add_writer(ops.FINISH_FEED, _finish)

    async def _open(self, call: CallContext, _: FeedSync) -> FeedFiles:
        async with call.pool.acquire() as conn:
            feed = await _lock_feed(conn, call.item_id)
        scratch, is_download = self.folder / str(call.item_id), "://" in feed.uri
        path = scratch if is_download else Path(feed.uri)
        try:
            await asyncio.to_thread(self._remove_downloads, keep=scratch)
            scratch.mkdir(parents=True, exist_ok=True)
            for name, url in (await self._list_urls(feed)).items() if is_download else ():
                await self._download(url, scratch / name)
            digest = await asyncio.to_thread(_digest_files, path, is_download)
        except OSError as error:
            detail = f"The queue worker cannot use {error.filename or path}: {error.strerror}."
            raise MalformedDocument(f"{detail} Check the path, access rights and free space there.") from None
        async with call.pool.acquire() as conn, conn.transaction():
            feed = await _lock_feed(conn, call.item_id)
            if digest != feed.digest:
                await _delete(conn, feed, "serial > $2")
                await service.change(conn, feed.name, digest=digest, position=0, skipped=0, warning=None)
        return FeedFiles(str(path), str(scratch), feed.position if digest == feed.digest else 0, is_download)

    def _remove_downloads(self, keep: Path | None = None) -> None:
        for each in set(self.folder.glob("*")) - {keep}:
            shutil.rmtree(each, ignore_errors=True)

    async def _list_urls(self, feed: FeedRow) -> dict[str, str]:
        """Return URLs by file name. Source: NVD, "Data Feeds"; the README of CVEProject/cvelistV5."""
        if feed.name == "nvd":
            years = (
                () if _is_delta(feed) else range(FIRST_NVD_YEAR, (feed.requested_at - MAX_DELTA_GAP).year + 1)
            )
            names = [f"nvdcve-2.0-{part}.json.gz" for part in (*years, "modified")]
            return {name: f"{feed.uri.rstrip('/')}/{name}" for name in names}
        if feed.name != "cve":
            suffix = re.search(r"(?:\.(?:json|csv|tar|gz|xz|zip))+$", urlsplit(feed.uri).path)
            return {feed.name + (suffix[0] if suffix else ".json"): feed.uri}
        listing = await downloads.download(
            feed.uri, _with_publishers(self.policy), self.ca_file, MAX_DOCUMENT_BYTES
        )
        assets = [
            each
            for release in readers.parse_json(listing.decode(errors="replace"))
            for each in release["assets"]
        ]
        # A delta has all changes since midnight, so each day's last is enough.
        urls = {
            f"{match[0]}.zip": each["browser_download_url"].text
            for each in sorted(assets, key=lambda each: each["name"].text)
            if (match := re.match(r"[\d-]{10}_(?:all|delta)_CVEs", each["name"].text))
        }
        if not (baseline := max((name for name in urls if "_all_" in name), default="")):
            raise MalformedDocument("No release has a file named *_all_CVEs_*. Check the feed's URL.")
        since = f"{feed.synced_at - timedelta(days=1):%F}" if feed.synced_at and _is_delta(feed) else baseline
        return {
            name: url for name, url in urls.items() if name == since or (name > since and "delta" in name)
        }

    async def _download(self, url: str, path: Path) -> None:
        if await asyncio.to_thread(path.exists):
            return
        peer, partial = f"{urlsplit(url).hostname} ({path.name})", path.with_suffix(".part")
        async with downloads.open_url(
            url, _with_publishers(self.policy), self.ca_file, peer, TIMEOUT_S
        ) as response:
            downloads.require_success(response, peer)
            with partial.open("wb") as file:
                async for chunk in response.aiter_raw(1024**2):
                    if file.tell() + len(chunk) > MAX_DOWNLOAD_BYTES:
                        raise MalformedDocument(f"{peer} sent more than {MAX_DOWNLOAD_BYTES} bytes.")
                    await asyncio.to_thread(file.write, chunk)
        partial.rename(path)

    async def _activate(self, call: CallContext, _: FeedSync) -> None:
        async with call.pool.acquire() as conn:
            await conn.execute("ANALYZE advisories, advisory_ranges", timeout=TIMEOUT_S)
            async with conn.transaction():
                await _activate_staged(conn, await _lock_feed(conn, call.item_id))
                # Matching after each feed would repeat alerts. The delay ends early after the last one.
                is_last = not await query.exists(conn, feeds, feeds.c.status == "queued")
                for each in await maintenance.find_workspaces(conn, UUID(int=0), sys.maxsize):
                    await exposures.request_matches(conn, each, delay=timedelta(minutes=0 if is_last else 10))
            page = [UUID(int=0)]
            while is_last and (page := await exposures.find_pending(conn, page[-1], exposures.PAGE_SIZE)):
                async with conn.transaction():
                    await exposures.match_pending(conn, page)
        await asyncio.to_thread(self._remove_downloads)


def _is_delta(feed: FeedRow) -> bool:
    if feed.name not in ("nvd", "cve") or feed.baseline_at is None or feed.synced_at is None:
        return False
    return feed.requested_at < min(feed.synced_at + MAX_DELTA_GAP, feed.baseline_at + BASELINE_INTERVAL)


def _digest_files(root: Path, by_content: bool) -> str:
    digest = hashlib.sha256()
    for path in files.list_files(root):
        if by_content:
            with path.open("rb") as file:
                digest.update(hashlib.file_digest(file, "sha256").digest())
        else:
            status = path.stat()
            digest.update(ascii((path, status.st_size, status.st_ctime_ns)).encode())
    return digest.hexdigest()


async def _lock_feed(conn: Connection, item_id: UUID) -> FeedRow:
    statement = select(feeds).where(feeds.c.item_id == item_id).with_for_update()
    if (feed := await query.fetch_optional(conn, statement, FeedRow)) is None:
        detail = "This item is not the feed's current load. Start one with `runlane advisory sync`."
        raise Forbidden(detail, code="feed.not_requested")
    return feed


async def _delete(conn: Connection, feed: FeedRow, condition: str) -> None:
    statement = f"""
        WITH deleted AS (DELETE FROM advisories WHERE feed = $1 AND {condition} RETURNING serial)
        DELETE FROM advisory_ranges WHERE feed = $1 AND serial = ANY (ARRAY(SELECT serial FROM deleted))"""
    await conn.execute(statement, feed.name, feed.active_serial, timeout=TIMEOUT_S)


async def _last_serial(conn: Connection, feed: FeedRow) -> int:
    statement = select(func.max(advisories.c.serial)).where(advisories.c.feed == feed.name)
    return max(await query.fetch_value(conn, statement) or 0, feed.active_serial)


async def _stage(call: CallContext, batch: Batch) -> None:
    async with call.pool.acquire() as conn, conn.transaction():
        feed = await _lock_feed(conn, call.item_id)
        if batch.start != feed.position:
            raise Conflict("Another attempt is loading this feed.", code="feed.position")
        numbered = list(enumerate(batch.records, await _last_serial(conn, feed) + 1))
        await conn.copy_records_to_table(
            "advisories",
            columns=("feed", "serial", *Record._fields[:-1]),
            records=[(feed.name, serial, *record[:-1]) for serial, record in numbered],
        )
        await conn.copy_records_to_table(
            "advisory_ranges",
            columns=("feed", "serial", *Range._fields),
            records=[(feed.name, serial, *each) for serial, record in numbered for each in record.ranges],
        )
        warning = feed.warning or next(iter(batch.problems), None)
        await service.change(
            conn, feed.name, position=batch.end, skipped=feed.skipped + len(batch.problems), warning=warning
        )


async def _activate_staged(conn: Connection, feed: FeedRow) -> None:
    if feed.skipped > MAX_SKIPPED_SHARE * feed.position:
        raise MalformedDocument(f"{feed.skipped} of {feed.position} entries are malformed. {feed.warning}")
    if not feed.position and not _is_delta(feed):
        raise MalformedDocument("The feed has no entries. Check its URL or file.")
    last = await _last_serial(conn, feed)
    if not (staged := last - feed.active_serial):
        return
    if FEEDS[feed.name].is_snapshot and not feed.is_replacement and staged < feed.records // 2:
        raise MalformedDocument(
            f"The feed shrank from {feed.records} to {staged} records. If that is right, add --replace."
        )
    if FEEDS[feed.name].is_snapshot or feed.is_replacement:
        await _delete(conn, feed, "serial <= $2")
    await _delete(conn, feed, _SUPERSEDED)
    totals = select(func.count(), func.max(advisories.c.modified_at)).where(advisories.c.feed == feed.name)
    ((records, published_at),) = await query.fetch_records(conn, totals)
    await service.change(conn, feed.name, active_serial=last, records=records, published_at=published_at)


async def _finish(tx: CommitContext, _: FeedSync) -> None:
    await locks.lock(tx.conn, service.LOCK)  # Before the row, as in `service.advance`.
    feed = await _lock_feed(tx.conn, tx.item_id)
    baseline_at = feed.baseline_at if _is_delta(feed) or "://" not in feed.uri else feed.requested_at
    await service.change(
        tx.conn,
        feed.name,
        status="loaded",
        item_id=None,
        synced_at=feed.requested_at,
        baseline_at=baseline_at,
    )
    await service.advance(tx.conn)


def _with_publishers(policy: EgressPolicy) -> EgressPolicy:
    """Let a proxy resolve the default publishers, whose names no tenant chooses and TLS verifies."""
    hosts = [str(urlsplit(feed.url).hostname) for feed in FEEDS.values() if feed.url]
    # GitHub redirects the downloads of releases to this domain.
    return replace(policy, proxy_hosts=",".join([*hosts, "githubusercontent.com", policy.proxy_hosts]))
