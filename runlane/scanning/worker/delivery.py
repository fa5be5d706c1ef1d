"""Sending of job results to the API: small ones in the request, large ones through object storage."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

import structlog

from runlane.core.errors import Conflict, Refused, TooLarge, Unauthenticated, Unavailable
from runlane.scanning.protocol import StageResponse
from runlane.scanning.worker.client import WorkerApi, retry_while_unavailable
from runlane.scanning.worker.spool import ResultPackage, Spool

log = structlog.get_logger(__name__)

REDELIVERY_INTERVAL_S: Final = 5.0


class ResultSender:
    """Sends job results to the API, and saves them to disk while the API is unavailable."""

    def __init__(self, api: WorkerApi, spool: Spool, inline_bytes: int) -> None:
        self._api = api
        self._spool = spool
        self._inline_bytes = inline_bytes
        self._in_flight: set[Path] = set()

    async def deliver(self, package: ResultPackage, timeout_s: float) -> StageResponse:
        """Send a package of job results to the API, retrying for up to `timeout_s`. Idempotent.

        Raises:
            Unavailable: The timeout has expired. If the package could be saved to disk, `redeliver` retries
                it.
            Refused: The API rejected the package, which is discarded.
        """
        try:
            return await self._send(package)
        except Unavailable:
            path = await self._spool.put(package)
        if path is None:
            return await retry_while_unavailable(lambda: self._send(package), timeout_s)
        self._in_flight.add(path)
        try:
            response = await retry_while_unavailable(lambda: self._send(package), timeout_s)
        except Refused:
            self._spool.remove(path)
            raise
        finally:
            self._in_flight.discard(path)
        self._spool.remove(path)
        return response

    async def redeliver(self) -> int:
        """Try once to send each result package saved on disk, oldest first. Return the number delivered.

        Raises:
            Refused: The worker was replaced or revoked.
        """
        delivered = 0
        for path in await self._spool.list_files():
            if path in self._in_flight:
                continue
            package = await self._spool.load(path)
            if package is None:
                continue
            try:
                response = await self._send(package)
            except Unavailable:
                return delivered
            except Unauthenticated, Conflict:
                raise  # The worker was rejected, not the package, so keep the file.
            except Refused as error:
                log.warning("spooled_results_refused", code=error.code, detail=error.detail)
            else:
                delivered += 1
                log.info("spooled_results_delivered", jobs=len(response.accepted), stale=len(response.stale))
            self._spool.remove(path)
        return delivered

    async def redeliver_forever(self) -> None:
        while True:
            await self.redeliver()
            await asyncio.sleep(REDELIVERY_INTERVAL_S)

    async def _send(self, package: ResultPackage) -> StageResponse:
        header, body = package.header, package.body
        if body is None:
            return await self._api.stage_results(header, None)
        if len(body) <= self._inline_bytes:
            with suppress(TooLarge):  # The whole request may be too large even if the body is not.
                return await self._api.stage_results(header, body)
        fields = package.fields
        staged = await self._api.upload(str(fields["dispatch_id"]), body)
        reference = {"key": staged.key, "size": staged.size, "sha256": staged.sha256}
        return await self._api.stage_results({**fields, "object": reference}, None)
