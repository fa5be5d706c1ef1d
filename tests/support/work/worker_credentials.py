"""Credentials for applications' workers in tests, and the part of the API that admits those workers."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Final
from uuid import UUID

from runlane.db.connection import Pool, open_connection, open_pool
from runlane.registry.releases.registrations import admit_forever
from runlane.settings import Settings
from runlane.work.credentials import _build_verifier, build_url

NAMES: Final = ("everywhere", "production", "staging")
_PASSWORD: Final = "a-password-that-is-only-for-tests"

CREATE_ROLES: Final = "SET scram_iterations = 1;" + "".join(
    f"""CREATE ROLE runlane_worker_{name} LOGIN PASSWORD '{_PASSWORD}';
    GRANT runlane_worker TO runlane_worker_{name} WITH SET FALSE;
    GRANT runlane_worker_{name} TO runlane WITH ADMIN TRUE, INHERIT FALSE;"""
    for name in NAMES
)
"""Roles belong to the cluster, so the session creates them once. A test only gives them workspaces."""

_GRANT: Final = """
INSERT INTO worker_credentials (role, workspace_ids, verifier) VALUES ('runlane_worker_' || $1, $2, $3)
ON CONFLICT (role) DO UPDATE SET workspace_ids = excluded.workspace_ids
"""
_VERIFIER: Final = _build_verifier(_PASSWORD)


async def grant_credential(
    owner_url: str, name: str = "everywhere", workspace_ids: Sequence[UUID] | None = None
) -> str:
    """Give one of the `NAMES` these workspaces, or else all, and return its URL."""
    async with open_connection(owner_url) as conn:
        await conn.execute(_GRANT, name, workspace_ids, _VERIFIER)
    return build_url(owner_url, name, _PASSWORD)


async def open_worker_pool(
    owner_url: str, name: str = "everywhere", workspace_ids: Sequence[UUID] | None = None
) -> Pool:
    return await open_pool(await grant_credential(owner_url, name, workspace_ids), size=8, min_size=0)


@asynccontextmanager
async def admitting(settings: Settings) -> AsyncIterator[None]:
    """Deploy the releases that workers announce, as the API's process does."""
    async with await open_pool(settings.session_database_url, size=2, min_size=0, name="admissions") as pool:
        task = asyncio.create_task(admit_forever(pool, pool))
        try:
            yield
        finally:
            while task.cancel():  # asyncpg can swallow a cancellation.
                await asyncio.wait([task], timeout=1)
