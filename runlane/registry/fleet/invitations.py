"""Invitations for scan workers. Each is an expiring, single-use enrollment key with the server's address."""

import re
from datetime import datetime, timedelta
from pathlib import Path
from typing import Final
from uuid import UUID

from pydantic import BaseModel, ConfigDict, Field
from sqlalchemy import select

from runlane.core.config import PublicEndpoints
from runlane.core.errors import Conflict
from runlane.core.invitation_tokens import MAX_CA_LENGTH, InvitationToken
from runlane.core.local_requests import is_loopback
from runlane.core.read_models import described, read_model
from runlane.db import query
from runlane.db.connection import Connection
from runlane.inventory.targets.networks import pin_network
from runlane.workspaces.api_keys import NewKey, Permission, Principal, create_key, lock_issuer

_CERTIFICATE: Final = re.compile(r"-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


class NewWorkerInvitation(BaseModel):
    """A scan worker to invite."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str | None = Field(
        None, max_length=80, pattern=r"^[\x20-\x7e]+$", description="Defaults to the worker's host name."
    )
    network: str | None = Field(
        None,
        max_length=200,
        pattern=r"^[^\x00]+$",
        description="The internal network to bind the worker to. It then scans only that network.",
    )
    hours: int = Field(24, ge=1, le=720, description="Hours until an unused invitation expires.")


@read_model
class WorkerInvitation:
    """An invitation for one scan worker. Its token is never stored, so it cannot be shown again."""

    key_id: UUID = described("The invitation's API key. Revoke it to withdraw the invitation.")
    token: str = described("Holds the API's address, the authority to trust and the key.")
    command: str = described("The line to run on the worker's machine.")
    expires_at: datetime
    warnings: list[str] = described("Server settings that do not suit a worker on another host.")


async def invite_worker(
    conn: Connection,
    workspace_id: UUID,
    request: NewWorkerInvitation,
    endpoints: PublicEndpoints,
    pepper: bytes,
    caller: Principal | None = None,
) -> WorkerInvitation:
    """Create an invitation that is issued by `caller`, or else by the operator. Not idempotent.

    Raises:
        NotFound: `network.not_found`.
        Conflict: `invitation.ca_too_large`.
    """
    ca = _read_certificates(endpoints.ca_file) if endpoints.ca_file else ""
    issuers, actor = (await lock_issuer(conn, caller), caller.actor) if caller else ([], None)
    network_id = await pin_network(conn, workspace_id, request.network) if request.network else None
    expires_at = await query.fetch_value(conn, select(query.clock_timestamp())) + timedelta(
        hours=request.hours
    )
    name = f"Invitation for {request.name or 'a scan worker'}"
    new = NewKey(
        name, workspace_id, [Permission.WORKER_JOIN], expires_at, network_id, issuers, is_single_use=True
    )
    key = await create_key(conn, new, pepper, actor)
    token = InvitationToken(url=endpoints.api, key=key.plaintext, ca=ca, name=request.name or "").encode()
    command = f"runlane worker scan --invitation {token}"
    return WorkerInvitation(key.key_id, token, command, expires_at, _list_warnings(endpoints))


def _read_certificates(path: str) -> str:
    """Return only the certificates of a PEM file, which may also hold a private key."""
    text = "\n".join(_CERTIFICATE.findall(Path(path).read_text(errors="replace")))
    if len(text) > MAX_CA_LENGTH:
        detail = (
            f"The server's CA file has {len(text)} bytes, but an invitation holds {MAX_CA_LENGTH}. "
            "Set RUNLANE_PUBLIC_CA_FILE to a file with only the authority of the server's certificate."
        )
        raise Conflict(detail, code="invitation.ca_too_large")
    return text


def _list_warnings(endpoints: PublicEndpoints) -> list[str]:
    addresses = {
        "RUNLANE_PUBLIC_URL": endpoints.api,
        "RUNLANE_GATEWAY_PUBLIC_ADDRESS": endpoints.gateway,
        "RUNLANE_S3_PUBLIC_URL": endpoints.uploads,
    }
    local = ", ".join(
        f"{variable} ({address})"
        for variable, address in addresses.items()
        if is_loopback(address.rstrip("/")) or not address.startswith("https://")
    )
    return (
        [f"For a worker on another host, first set {local} to an HTTPS address that it can reach."]
        if local
        else []
    )
