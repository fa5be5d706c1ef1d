"""Storage and rotation of the token with which a scan worker authenticates.

The API accepts the old token until the worker first uses the new one, and the worker saves the new token
before using it. The token on disk is therefore always valid, even after a crash during a rotation.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import orjson
import structlog

from runlane.core import names
from runlane.core.errors import Conflict, Unavailable
from runlane.core.files import write_private
from runlane.scanning.worker.client import WorkerApi

CREDENTIAL_FILE: Final = "worker.json"

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class SavedCredential:
    worker_id: str
    token: str = field(repr=False)


def load_credential(folder: Path) -> SavedCredential | None:
    """Return the saved credential, or None if it is missing or malformed."""
    try:
        raw: object = orjson.loads((folder / CREDENTIAL_FILE).read_bytes())
    except FileNotFoundError, orjson.JSONDecodeError:
        return None
    match raw:
        case {"worker_id": str(worker_id), "token": str(token)}:
            return SavedCredential(worker_id, token)
        case _:
            return None


def save_credential(folder: Path, credential: SavedCredential) -> None:
    """Write the credential atomically, readable only by its owner."""
    text = orjson.dumps({"worker_id": credential.worker_id, "token": credential.token})
    write_private(folder / CREDENTIAL_FILE, text)


def delete_credential(folder: Path) -> None:
    (folder / CREDENTIAL_FILE).unlink(missing_ok=True)


@dataclass(slots=True)
class CurrentToken:
    """A scan worker's current authentication token, and the callbacks to notify when it changes."""

    value: str = field(repr=False)
    listeners: list[Callable[[str], None]] = field(default_factory=list)

    def replace(self, value: str) -> None:
        self.value = value
        for listener in self.listeners:
            listener(value)


@dataclass(frozen=True, slots=True)
class TokenRotator:
    api: WorkerApi
    folder: Path
    worker_id: str
    token: CurrentToken
    _lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def rotate(self) -> None:
        """Request a new authentication token for this worker, save it and switch to it.

        Transient errors are logged and not raised, because the rotation is tried again at the next heartbeat.
        Concurrent calls run one at a time, because each new token invalidates the one requested before it.

        Raises:
            Refused: The worker was replaced or revoked.
        """
        async with self._lock:
            try:
                token = await self.api.rotate_token()
                save_credential(self.folder, SavedCredential(self.worker_id, token))
            except Conflict as error:
                if error.code != names.ROTATION_NOT_DUE_CODE:
                    raise
                log.info("token_rotation_not_due")
            except (Unavailable, OSError) as error:
                log.warning("token_rotation_failed", error=str(error))
            else:
                self.token.replace(token)
                log.info("token_rotated", worker_id=self.worker_id)
