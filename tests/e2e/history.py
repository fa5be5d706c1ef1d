# ruff: noqa: T201  # A script.
"""Fill a console with 90 days of history, to look at it: `python -m tests.e2e.history`.

A real nginx is scanned ten times while its weaknesses come and go. After each scan, the stored times move
into the past. Two teams own all hosts but one, and a finding has a ticket in a real Gitea. The installation
then runs until Ctrl-C, and is deleted.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.e2e.installation import LARGER_BATCHES, Installation, open_installation
from tests.support.servers.gitea import Gitea, run_gitea
from tests.support.servers.nginx import run_nginx, write_files
from tests.support.time_travel import pass_days

NETWORK: Final = "127.42.0"
PORT: Final = 14_080
PAUSES_DAYS: Final = (3, 14, 3, 19, 3, 20, 3, 18, 6, 0)
"""The time after each scan."""
PROJECTS: Final = {
    "Shop": (f"{NETWORK}.0/30", "ana@example.com"),
    "Platform": (f"{NETWORK}.4/31", "ben@example.com"),
}
"""Each project's addresses and its owner, who is limited to it."""
DAYS_TO_FIX: Final = {"critical": 7, "high": 21, "medium": 60}
WEAKNESSES: Final = {
    ".env": "DB_PASSWORD=hunter2\nAPP_KEY=secret\n",
    ".git/HEAD": "ref: refs/heads/main\n",
    "files/notes.txt": "Notes",
}
SCHEDULE: Final = {
    1: ("1000000000", "1110000000", "1111111000"),
    2: ("0011000011", "1111100000", "1111111111"),
    3: ("0000001000", "1000000000", "0000111111"),
    4: ("1111111000", "1111111111", "1110000000"),
    5: ("1110000000", "0000111100", "1111100000"),
    6: ("0000000001", "1111111100", "0011111111"),
}
"""For each host and weakness, the scans during which it is there."""


async def _scan(installation: Installation, folder: Path, number: int) -> None:
    files = {
        f"{host}/index.html": f'<title>Site {host}</title><a href="/files/">Files</a>' for host in SCHEDULE
    }
    for host, periods in SCHEDULE.items():
        for (path, content), period in zip(WEAKNESSES.items(), periods, strict=True):
            files |= {f"{host}/{path}": content} if period[number] == "1" else {}
        if periods[-1][number] == "0":
            files[f"{host}/files/index.html"] = "<title>Files</title>"
    write_files(folder, files)
    servers = [
        f"server {{ listen {NETWORK}.{host}:{PORT}; root {host}; autoindex on; }}" for host in SCHEDULE
    ]
    with run_nginx(folder, "\n".join(servers)):
        options = ("--no-external", "--ports", str(PORT), "--allow", f"{NETWORK}.0/24")
        await installation.command("scan", f"{NETWORK}.0/29", *options)


async def _add_teams(installation: Installation) -> None:
    post = installation.api.post
    for name, (addresses, owner) in PROJECTS.items():
        await installation.command("sign-in", owner, "--group", "analysts")
        rules = [{"kind": "cidr", "value": addresses}]
        project: dict[str, object] = {
            "name": name,
            "rules": rules,
            "owner": owner,
            "days_to_fix": DAYS_TO_FIX,
        }
        await asyncio.to_thread(post, "/v1/projects", project)
        await installation.command("api", "PUT", "members/@last/projects", "-F", f'projects=["{name}"]')


async def _add_ticket(installation: Installation, gitea: Gitea) -> None:
    """Request a ticket for the finding that is never fixed."""
    tracker: dict[str, object] = {
        "kind": "gitea",
        "name": "Gitea",
        "config": {"url": gitea.url, "repository": gitea.add_repository().name},
        "secrets": {"token": gitea.token},
        "preset": "on-request",
    }
    await asyncio.to_thread(installation.api.post, "/v1/integrations", tracker)
    finding_id = await installation.pool.fetchval(
        "SELECT id FROM vulnerabilities WHERE url LIKE $1", f"%{NETWORK}.4:%.git%"
    )
    await installation.command("finding", "ticket", str(finding_id))


@asynccontextmanager
async def open_history(folder: Path) -> AsyncIterator[Installation]:
    """Start an installation in `folder`, and yield it after the last scan."""
    settings = {**LARGER_BATCHES, "RUNLANE_OUTBOUND_ALLOWED_NETWORKS": "127.0.0.1/32"}
    (folder / "gitea").mkdir()
    with run_gitea(folder / "gitea") as gitea:
        async with open_installation(folder / "state", settings, scenario="small") as installation:
            await _add_teams(installation)
            for number, days in enumerate(PAUSES_DAYS):
                await _scan(installation, folder / f"scan-{number}", number)
                if number == 0:
                    await _add_ticket(installation, gitea)
                await pass_days(installation.pool, days)
                print(f"Finished scan {number + 1} of {len(PAUSES_DAYS)}.", flush=True)
            yield installation


async def main() -> None:
    with TemporaryDirectory() as folder:
        async with open_history(Path(folder)) as installation:
            print(await installation.command("sign-in", "--group", "operators"), flush=True)
            await asyncio.Event().wait()


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main())
