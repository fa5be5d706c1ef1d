"""Whether a local installation loads the public CVE feeds. Runlane asks once, and only those who scan."""

import asyncio
import os
from pathlib import Path
from typing import TYPE_CHECKING, Final

import typer

from runlane.cli.output import note
from runlane.local.embedded.urls import running_environment

if TYPE_CHECKING:
    from runlane.knowledge.feeds.service import FeedStatus

_CHOSEN_FILE: Final = "feeds-chosen"
_QUESTION: Final = "Download CVE data from NVD, CISA and other publishers, and keep it current?"


def ask_before_up(state_dir: Path) -> bool | None:
    """Ask whether to load the feeds. Returns None if there was no scan, no need or nobody to answer."""
    from runlane.scanning.worker.credentials import load_credential

    if _can_ask(state_dir) and load_credential(state_dir / "worker"):
        return typer.confirm(_QUESTION, default=True, err=True)
    return None


def ask_before_scan(state_dir: Path) -> None:
    """Offer the feeds if the installation is running and has none. They then load in the background."""
    url = _can_ask(state_dir) and running_environment(state_dir).get("RUNLANE_DATABASE_SYSTEM_URL")
    if url and not asyncio.run(apply_choice(state_dir, url, None)):
        load = typer.confirm(_QUESTION, default=True, err=True)
        if asyncio.run(apply_choice(state_dir, url, load)):
            note("The data loads in the background. `runlane advisory feeds` shows the progress.")


async def apply_choice(state_dir: Path, database_url: str, load: bool | None) -> list[FeedStatus]:
    """Start or stop the updates of the public feeds, unless `load` is None, and return their state."""
    # Imported here, because most scans do not need the database.
    from runlane.db.connection import open_transaction
    from runlane.knowledge.feeds import service
    from runlane.knowledge.feeds.model import FEEDS

    if load is not None:
        (state_dir / _CHOSEN_FILE).touch()
    async with open_transaction(database_url, "runlane-cli") as conn:
        if load:
            await service.request_update(conn, FEEDS)
        elif load is False:
            await service.stop_updates(conn, FEEDS)
        return await service.list_statuses(conn)


def _can_ask(state_dir: Path) -> bool:
    is_interactive = os.isatty(0) and os.isatty(2) and _is_in_foreground()
    return is_interactive and not (state_dir / _CHOSEN_FILE).exists()


def _is_in_foreground() -> bool:
    """Return False for `runlane up &`, which reading from the terminal would suspend."""
    try:
        return os.tcgetpgrp(0) == os.getpgrp()
    except OSError:
        return False
