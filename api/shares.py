"""Limits on how much of an API process one workspace can occupy."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final
from uuid import UUID

from runlane.core.errors import RateLimited, Unavailable
from runlane.core.fair_semaphore import FairSemaphore

MAX_WAIT_S: Final = 10.0


class SharedCapacity:
    """A number of slots, such as database connections, of which each workspace can hold only its share."""

    def __init__(self, label: str, slots: int, max_per_workspace: int | None = None) -> None:
        self._label = label
        self._semaphore = FairSemaphore(slots, max_per_workspace)

    @asynccontextmanager
    async def acquire(self, workspace_id: UUID | None) -> AsyncIterator[None]:
        """Hold a slot, after waiting up to `MAX_WAIT_S`. Callers without a workspace have one share together.

        Raises:
            RateLimited: `workspace.busy`, if the workspace's other requests still hold its share.
            Unavailable: Other workspaces still hold all the slots.
        """
        async with AsyncExitStack() as stack:
            try:
                async with asyncio.timeout(MAX_WAIT_S):
                    await stack.enter_async_context(self._semaphore.acquire(workspace_id))
            except TimeoutError:
                if not self._semaphore.is_held_by(workspace_id):
                    raise Unavailable(f"The server has no free {self._label}. Try again shortly.") from None
                detail = f"The workspace's share of {self._label} is in use. Send fewer requests at once."
                raise RateLimited(detail, retry_after_s=1, code="workspace.busy") from None
            yield
