"""The settings that a scan worker takes from its invitation."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from runlane.cli.invitations import accept_invitation
from runlane.cli.platform import PlatformOptions, _spec
from runlane.core.errors import Invalid
from runlane.core.invitation_tokens import InvitationToken
from runlane.scanning.worker.credentials import SavedCredential, save_credential
from runlane.settings import Settings

TOKEN = InvitationToken(url="https://runlane.test", key="rl_one")


@pytest.mark.parametrize(
    "text",
    [
        "rl_an_api_key",
        "rli_é",
        TOKEN.encode()[:-12],
        TOKEN.model_copy(update={"url": "file:///etc"}).encode(),
        TOKEN.model_copy(update={"ca": "not PEM"}).encode(),
        TOKEN.model_copy(update={"name": "x" * 40_000}).encode(),
    ],
)
def test_damaged_token_is_rejected(text: str) -> None:
    with pytest.raises(Invalid, match="Copy all of it"):
        InvitationToken.decode(text)


def test_failed_invitation_does_not_displace_the_enrolled_one(tmp_path: Path) -> None:
    settings = Settings.model_validate({"state_dir": tmp_path, "api_url": ""})
    first = accept_invitation(settings, TOKEN.encode())
    save_credential(Path(first["RUNLANE_STATE_DIR"], "worker"), SavedCredential("id", "token"))

    second = accept_invitation(settings, TOKEN.model_copy(update={"url": "https://other.test"}).encode())

    assert second["RUNLANE_STATE_DIR"] != first["RUNLANE_STATE_DIR"]
    assert accept_invitation(settings) == accept_invitation(settings, TOKEN.encode()) == first
    assert accept_invitation(settings.model_copy(update={"api_url": "http://api:8300"})) == {}


def test_local_worker_keeps_internal_addresses_when_others_are_invited() -> None:
    public = ("RUNLANE_PUBLIC_URL", "RUNLANE_GATEWAY_PUBLIC_ADDRESS", "RUNLANE_S3_PUBLIC_URL")
    server = dict.fromkeys(public, TOKEN.url) | {"RUNLANE_S3_ENDPOINT": "http://127.0.0.1:9000"}

    env = _spec("scan", Mock(environment=lambda: server), PlatformOptions(Path()), Mock()).env

    assert [env[name] for name in public[1:]] == ["127.0.0.1:7243", "http://127.0.0.1:9000"]
