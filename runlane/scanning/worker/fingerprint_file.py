"""A scan worker's copy of the fingerprints that the installation has loaded from public feeds."""

import asyncio
from dataclasses import dataclass
from pathlib import Path

import orjson
import structlog

from runlane.core.errors import Unavailable
from runlane.core.files import write_private
from runlane.scanning.worker.client import WorkerApi

log = structlog.get_logger(__name__)


@dataclass(slots=True)
class FingerprintFile:
    """The file from which the launcher reads the fingerprints."""

    path: Path
    revision: int = 0

    async def update(self, api: WorkerApi, revision: int) -> None:
        """Download the fingerprints if the API has another revision. The next heartbeat repeats a failure."""
        if revision == self.revision:
            return
        try:
            entries = await api.list_fingerprints()
            await asyncio.to_thread(write_private, self.path, orjson.dumps(entries))
        except (Unavailable, OSError) as error:
            log.warning("fingerprints_not_updated", detail=str(error))
        else:
            self.revision = revision
            log.info("fingerprints_updated", fingerprints=len(entries))
