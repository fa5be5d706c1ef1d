"""Webhook signing. Source: Standard Webhooks, "Signature scheme" (symmetric, `v1`)."""

import base64
import binascii
import hmac
import os
from collections.abc import Sequence
from datetime import datetime
from hashlib import sha256
from typing import Final

KEY_PREFIX: Final = "whsec_"
MIN_KEY_BYTES: Final = 24
MAX_KEY_BYTES: Final = 64
_NEW_KEY_BYTES: Final = 32


class MalformedKey(ValueError):
    """An invalid signing key. The message never includes the key."""


def generate_signing_key() -> str:
    return KEY_PREFIX + base64.b64encode(os.urandom(_NEW_KEY_BYTES)).decode()


def decode_signing_key(key: str) -> bytes:
    """Decode a signing key, or raise `MalformedKey`."""
    encoded = key.removeprefix(KEY_PREFIX)
    try:
        decoded = base64.b64decode(encoded + "=" * (-len(encoded) % 4), validate=True)
    except binascii.Error, ValueError:
        decoded = b""  # rejected below, because this exception might include the key
    if encoded == key or not MIN_KEY_BYTES <= len(decoded) <= MAX_KEY_BYTES:
        raise MalformedKey(
            f"A signing key must be 'whsec_' followed by {MIN_KEY_BYTES} to {MAX_KEY_BYTES} bytes encoded "
            "as base64."
        )
    return decoded


def sign_webhook(keys: Sequence[str], event_id: str, at: datetime, body: bytes) -> dict[str, str]:
    """Return the three Standard Webhooks headers, with one signature per key. Raises `MalformedKey`."""
    timestamp = str(int(at.timestamp()))
    content = b".".join((event_id.encode(), timestamp.encode(), body))
    signatures = (
        base64.b64encode(hmac.digest(decode_signing_key(key), content, sha256)).decode() for key in keys
    )
    return {
        "webhook-id": event_id,
        "webhook-timestamp": timestamp,
        "webhook-signature": " ".join(f"v1,{signature}" for signature in signatures),
    }
