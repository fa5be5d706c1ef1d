"""Load public feeds and follow their progress.

Feeds are shared by all workspaces, so this needs the operator's database access instead of an API key.
"""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Final

from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.output import escape_controls, note
from runlane.cli.startup import require_database
from runlane.db.connection import Pool, open_pool
from runlane.knowledge.feeds import files, service
from runlane.knowledge.feeds.model import FEEDS
from runlane.local.embedded.urls import adopt_running_stack
from runlane.settings import Settings
from runlane.telemetry.logs import configure
from runlane_sdk._transport.rest import state_dir

POLL_S: Final = 0.5
PROGRESS_EVERY_S: Final = 10.0


def choose_uris(chosen: Sequence[str], folder: Path | None) -> dict[str, str]:
    """Return each feed's URL or path, given `NAME` or `NAME=URL` values. Raises `CommandError`."""
    urls = dict(each.partition("=")[::2] for each in chosen)
    if unknown := sorted(urls.keys() - FEEDS.keys()):
        raise CommandError(f"Unknown feed {unknown[0]!r}. Use one of: {', '.join(FEEDS)}.", ExitCode.USAGE)
    if folder:
        if any(urls.values()):
            raise CommandError("Use either --from or --feed NAME=URL, not both.", ExitCode.USAGE)
        return dict.fromkeys(_find_feeds(folder, urls or FEEDS), str(folder.resolve()))
    urls = {name: url or FEEDS[name].url for name, url in urls.items()}
    for name, url in urls.items():
        if not url.startswith(("http://", "https://")):
            raise CommandError(
                f"{url!r} is not a URL. Use --feed {name}=https://… or --from DIR.", ExitCode.USAGE
            )
    return urls or {name: feed.url for name, feed in FEEDS.items() if feed.url}


def _find_feeds(folder: Path, wanted: Collection[str]) -> list[str]:
    found, ignored = set(), []
    try:
        for path in files.list_files(folder):
            if feed := files.detect_feed(path):
                found.add(feed)
            else:
                ignored.append(str(path))
    except OSError as error:
        raise CommandError(
            f"Cannot read {error.filename}: {error.strerror}. Check --from.", ExitCode.USAGE
        ) from error
    if ignored:
        note(escape_controls(f"warning: Files of no known feed: {len(ignored)}, such as {ignored[0]}."))
    if not (names := [name for name in wanted if name in found]):
        message = f"{folder} has no file of these feeds: {', '.join(wanted)}. See docs/guides/feeds.md."
        raise CommandError(message, ExitCode.USAGE)
    return names


@asynccontextmanager
async def _open_database() -> AsyncIterator[Pool]:
    """Connect to the installation. Like `runlane scan`, start the local one if none is running."""
    adopt_running_stack(state_dir())
    settings = Settings.load()
    async with AsyncExitStack() as stack:
        if not settings.database_system_url:
            if os.environ.get("RUNLANE_API_URL") or os.environ.get("RUNLANE_PROFILE"):
                message = "Feeds are shared by all workspaces. Run this command on the Runlane server."
                raise CommandError(message, ExitCode.REFUSED)
            from runlane.cli.platform import PlatformOptions, open_platform

            configure("console", "warning")
            note(f"Starting Runlane in {state_dir()}…")
            options = PlatformOptions(state_dir(), guarded=True)
            settings = (await stack.enter_async_context(open_platform(options, os.environ))).settings
        await require_database(settings, "database_system_url")
        async with await open_pool(settings.database_system_url, size=1, name="runlane-cli") as pool:
            yield pool


async def run_sync(
    uris: Mapping[str, str], *, replace: bool, stop: bool, wait: bool
) -> list[service.FeedRow]:
    """Start loading feeds, or `stop` their updates, and return their state."""
    async with _open_database() as pool:
        async with pool.acquire() as conn, conn.transaction():
            if stop:
                await service.stop_updates(conn, uris)
            else:
                await service.request_sync(conn, uris, replace=replace)
        return await follow(pool, uris, wait=wait and not stop)


async def follow(pool: Pool, names: Collection[str], *, wait: bool = True) -> list[service.FeedRow]:
    """Report progress until these feeds have been loaded or have failed."""
    reported_at = time.monotonic()
    while True:
        async with pool.acquire() as conn, conn.transaction():
            feeds = await service.advance(conn)
        own = [feed for feed in feeds if feed.name in names]
        if not wait or all(feed.status in ("loaded", "failed") for feed in own):
            return own
        if time.monotonic() - reported_at > PROGRESS_EVERY_S:
            reported_at = time.monotonic()
            for feed in (each for each in feeds if each.status == "running"):
                progress = (
                    f"{feed.position} entries read"
                    if feed.position
                    else "waiting for a queue worker to get the files"
                )
                note(f"{FEEDS[feed.name].title}: {progress}.")
        await asyncio.sleep(POLL_S)
