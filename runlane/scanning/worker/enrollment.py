"""Registration of a scan worker with the API, for the first time or after a restart."""

import asyncio
import fcntl
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from typing import Final

import structlog

from runlane.core import names
from runlane.core.backoff import WIDE_JITTER, Backoff
from runlane.core.errors import Conflict, Refused, Unauthenticated, Unavailable
from runlane.scanning.protocol import JoinRequest, JoinResponse
from runlane.scanning.tools.checks import get_release
from runlane.scanning.worker.client import WorkerApi
from runlane.scanning.worker.config import ScanSettings
from runlane.scanning.worker.credentials import SavedCredential, load_credential, save_credential

log = structlog.get_logger(__name__)

_MAX_RETRY_DELAY: Final = timedelta(seconds=2)


class JoinFailed(Exception):
    """The worker cannot register with the API or was rejected by it, and retrying will not help."""


async def join(api: WorkerApi, settings: ScanSettings, incarnation: str) -> JoinResponse:
    """Register this worker with the API, and return the API's response, including the worker's token.

    The worker authenticates with its saved credential. If it has none, it uses the enrollment key and saves
    the credential that it receives.

    Retries without limit while the API is unavailable, or while the API believes that this worker's previous
    process is still running.

    Raises:
        JoinFailed: The API rejected the worker.
    """
    backoff = Backoff(maximum=_MAX_RETRY_DELAY, jitter=WIDE_JITTER)
    credential = load_credential(settings.state_dir)
    while True:
        secret = credential.token if credential is not None else settings.enrollment_key
        if not secret:
            raise JoinFailed(
                "The worker has no saved credential. Run the line that `runlane worker invite` prints, or "
                "set RUNLANE_WORKER_ENROLLMENT_KEY to an API key with the permission worker:join."
            )
        try:
            joined = await api.join(_build_request(settings, incarnation), secret)
        except Unavailable as error:
            log.warning("join_api_unavailable", api=settings.api_url, detail=error.detail)
        except Refused as error:
            credential = _handle_rejection(error, settings, credential)
        else:
            if joined.token is not None:
                save_credential(settings.state_dir, SavedCredential(joined.worker_id, joined.token))
            return replace(joined, token=joined.token or secret)
        await asyncio.sleep(backoff.next().total_seconds())


def _handle_rejection(
    error: Refused, settings: ScanSettings, credential: SavedCredential | None
) -> SavedCredential | None:
    """Raise `JoinFailed` if the API's refusal to register this worker is permanent.

    Otherwise return the credential for the next attempt, or None for the enrollment key.
    """
    if isinstance(error, Conflict) and error.code == names.IDENTITY_CONFLICT_CODE:
        log.warning("join_identity_conflict", detail=error.detail)
        return credential
    if (
        isinstance(error, Unauthenticated)
        and error.code == names.WORKER_TOKEN_CODE
        and credential
        and settings.enrollment_key
    ):
        log.warning("credential_unknown", detail="The API rejected the saved token. Enrolling again.")
        return None
    detail = error.detail
    if isinstance(error, Unauthenticated):
        detail += " An invitation expires and works only once. Get a new one with `runlane worker invite`."
    raise JoinFailed(f"{detail} ({error.code})") from error


def _build_request(settings: ScanSettings, incarnation: str) -> JoinRequest:
    return JoinRequest(
        name=settings.name,
        toolsets=tuple(settings.toolsets),
        slots=settings.toolsets,
        tools=settings.tools,
        version=get_release(),
        incarnation=incarnation,
    )


@contextmanager
def lock_state_folder(settings: ScanSettings) -> Iterator[ScanSettings]:
    """Lock the first free replica's state folder, and yield the settings with its folder and name.

    The folder holds the credential. The API treats two processes with the same credential as one worker, so
    each process's registration would replace the other's.

    Raises:
        Conflict: Other workers hold the locks of all `settings.max_replicas` folders.
    """
    for number in range(1, settings.max_replicas + 1):
        suffix = f"-{number}" if number > 1 else ""
        folder = Path(f"{settings.state_dir}{suffix}")
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        with (folder / "worker.lock").open("a") as lock:
            try:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                continue
            yield replace(settings, state_dir=folder, name=settings.name + suffix)
            return
    raise Conflict(
        f"Another scan worker is using {settings.state_dir}. Give each worker its own RUNLANE_STATE_DIR, or "
        "raise --max-replicas.",
        code="worker.state_in_use",
    )
