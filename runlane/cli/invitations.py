"""The settings that a scan worker takes from its invitation."""

import hashlib
from pathlib import Path

from runlane.core.files import write_private
from runlane.core.invitation_tokens import InvitationToken
from runlane.scanning.worker.credentials import CREDENTIAL_FILE
from runlane.settings import Settings, variable


def accept_invitation(settings: Settings, text: str = "") -> dict[str, str]:
    """Save an invitation and return the environment variables that it implies, or none without one.

    The invitation is `text`, or else the configured one. Without either, and without an API URL, it is the
    one whose worker last received a credential.

    Raises:
        Invalid: `invitation.malformed`.
    """
    text = text or settings.worker_invitation.get_secret_value().strip()
    if not text and (settings.api_url or not (text := _find_saved(settings.state_dir))):
        return {}
    token = InvitationToken.decode(text)
    # With its own folder, an invitation can neither replace a working credential nor send it elsewhere.
    folder = settings.state_dir / f"i-{hashlib.sha256(f'{token.url} {token.key}'.encode()).hexdigest()[:12]}"
    write_private(folder / "invitation", text.encode())
    values = {
        "api_url": token.url,
        "state_dir": str(folder),
        "worker_enrollment_key": token.key,
        "worker_name": settings.worker_name or token.name,
    }
    if token.ca:
        configured = Path(settings.ca_file).read_bytes() if settings.ca_file else b""
        write_private(folder / "ca.pem", b"\n".join((token.ca.encode(), configured)))
        values["ca_file"] = str(folder / "ca.pem")
    return {variable(name): value for name, value in values.items()}


def _find_saved(state_dir: Path) -> str:
    enrolled = [
        (credential.stat().st_mtime, saved)
        for saved in state_dir.glob("i-*/invitation")
        for credential in saved.parent.rglob(CREDENTIAL_FILE)
    ]
    return max(enrolled)[1].read_text() if enrolled else ""
