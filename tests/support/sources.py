"""Runs the syncs of sources on the real queue, in the test's process."""

from dataclasses import dataclass
from typing import Any

from runlane.core.crypto import Keyring
from runlane.inventory.sources.handlers import SYNC
from runlane.inventory.sources.sync import SourceSyncer
from runlane.work.completion import complete_items
from runlane.work.functions import CallContext, WorkerFunctions
from runlane.work.kinds import SYNC_SOURCE
from runlane.work.model import AttemptSuccess, ClaimedItem, WorkClaimRequest
from runlane_sdk.errors import PermanentError, TransientError
from tests.support.api_harness import ApiHarness, Caller
from tests.support.bus.receivers import LOOPBACK
from tests.support.work.single_claims import claim_items
from tests.support.work.work_queue_harness import QueueHarness


@dataclass
class SourceHarness:
    """Methods that start a sync also run it, and return the source."""

    api: ApiHarness
    caller: Caller

    async def set_secret(self, value: str, name: str = "key") -> None:
        response = await self.caller.http.put(f"/v1/secrets/{name}", json={"value": value})
        assert response.is_success, response.text

    async def save(self, kind: str, name: str = "dns", **settings: object) -> dict[str, Any]:
        return await self._sync("PUT", "/v1/sources", json={"name": name, "kind": kind, **settings})

    async def upload(self, kind: str, text: str, name: str = "dns", **settings: object) -> dict[str, Any]:
        params = {"name": name, "kind": kind, **settings}
        return await self._sync("POST", "/v1/sources/uploads", params=params, content=text.encode())

    async def sync(self, source: dict[str, Any]) -> dict[str, Any]:
        return await self._sync("POST", f"/v1/sources/{source['id']}/sync")

    async def _sync(self, method: str, path: str, **options: Any) -> dict[str, Any]:
        response = await self.caller.http.request(method, path, **options)
        assert response.is_success, response.text
        await self.drain()
        return dict((await self.caller.http.get(f"/v1/sources/{response.json()['id']}")).json())

    async def claim(self) -> list[ClaimedItem]:
        request = WorkClaimRequest("test", {"general": 50}, {SYNC_SOURCE.name: SYNC_SOURCE.lease})
        async with self.api.pool.acquire() as conn, conn.transaction():
            return list(await claim_items(conn, request))

    async def drain(self) -> None:
        """Run all syncs. Retries are immediate."""
        while claimed := await self.claim():
            for item in claimed:
                await self.run(item)

    async def run(self, item: ClaimedItem) -> None:
        pool, functions = self.api.pool, WorkerFunctions()
        SourceSyncer(Keyring.from_passphrases(self.api.settings.secret_key_texts), LOOPBACK).register(
            functions
        )
        try:
            await functions.call(
                CallContext(pool, item.workspace_id, item.id), SYNC.name, '{"source": "any"}'
            )
        except (PermanentError, TransientError) as error:
            queue = QueueHarness(pool, item.workspace_id)
            await queue.fail(item.ref, transient=error.retryable, error=str(error))
        else:
            async with pool.acquire() as conn, conn.transaction():
                await complete_items(conn, [AttemptSuccess(item.ref)])

    async def list_values(self, path: str, field: str = "value", **params: str) -> list[Any]:
        response = await self.caller.http.get(path, params=params | {"limit": "200"})
        assert response.is_success, response.text
        return sorted(each[field] for each in response.json()["items"])

    async def list_hosts(self, **params: str) -> list[str]:
        return await self.list_values("/v1/hosts", **params)

    async def list_names(self, source: dict[str, Any], **params: str) -> list[str]:
        return await self.list_values(f"/v1/sources/{source['id']}/records", "name", **params)

    async def assert_fails(self, source: dict[str, Any], error: str) -> None:
        """Sync a source, and assert that this fails with `error` and changes nothing."""
        state = """SELECT (SELECT count(*) FROM source_records WHERE NOT is_released),
            (SELECT count(*) FROM asset_origins WHERE withdrawn_at IS NULL), (SELECT count(*) FROM assets)"""
        before = await self.api.pool.fetchrow(state)
        failed = await self.sync(source)
        assert failed["status"] == "failed"
        assert error in failed["error"]
        assert (failed["hosts"], failed["synced_at"]) == (source["hosts"], source["synced_at"])
        assert await self.api.pool.fetchrow(state) == before
