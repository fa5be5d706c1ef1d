"""The join: how a process becomes a scan worker, at its first start and at every later one.

One worker per state folder: two with one credential would end each other.
"""

import asyncio
import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path
from typing import Final

import structlog

from runlane.core import names
from runlane.core.errors import Conflict, Refused, Unauthenticated, Unavailable
from runlane.protocol import Joined, JoinRequest
from runlane.scanner.client import WorkerApi, new_backoff
from runlane.scanner.config import ScanSettings
from runlane.scanner.credentials import Credential, forget_credential, load_credential, save_credential

log = structlog.get_logger(__name__)

_MOST_PAUSE: Final = timedelta(seconds=2)


class JoinFailed(Exception):
    """The API does not take this process as a worker, and trying again alone will not help."""


async def join(api: WorkerApi, settings: ScanSettings, incarnation: str) -> Joined:
    """Joins with the credential in the state folder, or enrols with the enrolment key and keeps what it gets.

    The answer has the worker's token, also when the API did not have to say it.
    Tries again for ever while the API is away, and while an earlier life of this worker counts as alive.

    Raises:
        JoinFailed: the API refused.
    """
    backoff = new_backoff(_MOST_PAUSE)
    while True:
        credential = load_credential(settings.state_dir)
        secret = credential.token if credential is not None else settings.enrolment_key
        if not secret:
            raise JoinFailed("the worker has neither a credential nor an enrolment key")
        try:
            joined = await api.join(_request(settings, incarnation), secret)
        except Unavailable as error:
            log.warning("join_not_answered", api=settings.api_url, detail=error.detail)
        except Refused as error:
            _judge(error, settings, is_enrolled=credential is not None)
        else:
            if joined.api_protocol > names.WORKER_PROTOCOL:
                log.warning("worker_outdated", detail="upgrade it before the API is upgraded again")
            if joined.token is not None:
                save_credential(settings.state_dir, Credential(joined.worker_id, joined.token))
            return replace(joined, token=joined.token or secret)
        await asyncio.sleep(backoff.next().total_seconds())


def _judge(error: Refused, settings: ScanSettings, *, is_enrolled: bool) -> None:
    """Returns if another try makes sense."""
    if isinstance(error, Conflict) and error.code == names.IDENTITY_CONFLICT_CODE:
        log.warning("join_identity_conflict", detail=error.detail)
    elif (
        isinstance(error, Unauthenticated)
        and error.code == names.WORKER_TOKEN_CODE
        and is_enrolled
        and settings.enrolment_key
    ):
        log.warning("credential_unknown", detail="the installation does not know it: enrolling anew")
        forget_credential(settings.state_dir)
    else:
        raise JoinFailed(f"{error.detail} ({error.code})") from error


def _request(settings: ScanSettings, incarnation: str) -> JoinRequest:
    return JoinRequest(
        name=settings.name,
        toolsets=tuple(settings.toolsets),
        slots=settings.toolsets,
        tools=settings.tools,
        version=version("runlane"),
        protocol=names.WORKER_PROTOCOL,
        incarnation=incarnation,
    )


@contextmanager
def folder_lock(folder: Path) -> Iterator[None]:
    """Holds the folder for this process; the kernel lets go of it however the process ends.

    Raises:
        Conflict: `worker.state_in_use`.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    descriptor = os.open(folder / "worker.lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    except BlockingIOError as error:
        detail = f"another scan worker uses {folder}"
        raise Conflict(detail, code="worker.state_in_use") from error
    finally:
        os.close(descriptor)
