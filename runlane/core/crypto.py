"""Encryption of stored secrets with AES-GCM, using keys that can be rotated.

Each key is derived from a passphrase that the operator provides. Decryption also requires the secret's
`context`, which consists of its workspace and name. A ciphertext is therefore useless if it is copied to
another secret's row.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from runlane.core.errors import Defect, Invalid, Unavailable

MIN_KEY_LENGTH: Final = 32

_NONCE_BYTES: Final = 12
_KEY_BYTES: Final = 32
_ID_BYTES: Final = 6


@dataclass(frozen=True, slots=True)
class EncryptedValue:
    """An encrypted secret, in the form in which it is stored in the database."""

    key_id: str
    nonce: bytes
    ciphertext: bytes


@dataclass(frozen=True, slots=True)
class Keyring:
    """The keys that encrypt stored secrets, newest first.

    New secrets are encrypted with the newest key. The older keys are kept to decrypt existing secrets.
    """

    _keys: dict[str, AESGCM] = field(default_factory=dict, repr=False)

    @classmethod
    def from_passphrases(cls, passphrases: Sequence[str]) -> Self:
        """Derive a keyring from passphrases, newest first.

        Raises:
            Invalid: A passphrase is too short (`settings.secret_keys`).
        """
        if any(len(text) < MIN_KEY_LENGTH for text in passphrases):
            detail = f"Every key in RUNLANE_SECRET_KEYS must have at least {MIN_KEY_LENGTH} characters."
            raise Invalid(detail, code="settings.secret_keys")
        return cls({_derive(text, _ID_BYTES, b"id").hex(): AESGCM(_derive_key(text)) for text in passphrases})

    @property
    def newest_key_id(self) -> str:
        """The id of the key that encrypts new values.

        Raises:
            Unavailable: The keyring is empty (`secret.no_key`).
        """
        if not self._keys:
            raise Unavailable(
                "RUNLANE_SECRET_KEYS is not set. Set it to store or read secrets.", code="secret.no_key"
            )
        return next(iter(self._keys))

    def encrypt(self, value: str, context: str) -> EncryptedValue:
        """Encrypt a value with the newest key. Decrypting it requires the same `context`.

        Raises:
            Unavailable: The keyring is empty (`secret.no_key`).
        """
        key_id, nonce = self.newest_key_id, os.urandom(_NONCE_BYTES)
        return EncryptedValue(
            key_id, nonce, self._keys[key_id].encrypt(nonce, value.encode(), context.encode())
        )

    def decrypt(self, encrypted: EncryptedValue, context: str) -> str:
        """Decrypt a value that was encrypted with the same `context`.

        Raises:
            Unavailable: Its key is not in the keyring (`secret.no_key`).
            Defect: It was modified or belongs to another context (`secret.broken`).
        """
        key = self._keys.get(encrypted.key_id)
        if key is None:
            detail = f"Encryption key {encrypted.key_id} is missing. Add it back to RUNLANE_SECRET_KEYS."
            raise Unavailable(detail, code="secret.no_key")
        try:
            return key.decrypt(encrypted.nonce, encrypted.ciphertext, context.encode()).decode()
        except InvalidTag as error:
            detail = (
                "A stored secret cannot be decrypted, because it is corrupt or was tampered with. Set the "
                "secret again."
            )
            raise Defect(detail, code="secret.broken") from error


def _derive_key(text: str) -> bytes:
    return _derive(text, _KEY_BYTES, b"key")


def _derive(text: str, length: int, purpose: bytes) -> bytes:
    return HKDF(SHA256(), length, salt=None, info=b"runlane secrets " + purpose).derive(text.encode())
