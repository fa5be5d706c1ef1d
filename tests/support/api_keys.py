"""API keys and clients for tests of scan workers."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from uuid import UUID

import httpx2

from runlane.workspaces.api_keys import NewKey, Permission, create_key
from tests.support.scanner.worker_harness import WorkerHarness


async def create_test_key(harness: WorkerHarness, network_id: UUID | None, *permissions: Permission) -> str:
    """Create a workspace key, by default an enrollment key."""
    pepper = harness.settings.key_pepper.get_secret_value().encode()
    new = NewKey("k", harness.workspace_id, permissions or [Permission.WORKER_JOIN], network_id=network_id)
    async with harness.pool.acquire() as conn, conn.transaction():
        return (await create_key(conn, new, pepper)).plaintext


@asynccontextmanager
async def operator(harness: WorkerHarness) -> AsyncIterator[httpx2.AsyncClient]:
    """Open a client with all permissions."""
    headers = {"Authorization": f"Bearer {await create_test_key(harness, None, *Permission)}"}
    async with httpx2.AsyncClient(
        base_url=harness.settings.api_url, trust_env=False, headers=headers
    ) as http:
        yield http
