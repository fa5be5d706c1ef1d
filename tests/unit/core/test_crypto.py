"""Encryption of secrets and key rotation."""

import pytest

from runlane.core.crypto import EncryptedValue, Keyring
from runlane.core.errors import Defect, Invalid, Unavailable

OLD, NEW = "old " * 10, "new " * 10


def test_old_values_stay_readable_after_key_rotation() -> None:
    encrypted = Keyring.from_passphrases([OLD]).encrypt("hunter2!", "here")

    both = Keyring.from_passphrases([NEW, OLD])

    assert both.decrypt(encrypted, "here") == "hunter2!"
    assert both.newest_key_id != encrypted.key_id
    assert (
        both.encrypt("x", "here").key_id
        == both.newest_key_id
        == Keyring.from_passphrases([NEW]).newest_key_id
    )


def test_encryption_is_randomized_and_hides_the_plaintext() -> None:
    ring = Keyring.from_passphrases([OLD])

    first, second = ring.encrypt("hunter2!", "here"), ring.encrypt("hunter2!", "here")

    assert first.nonce != second.nonce
    assert first.ciphertext != second.ciphertext
    assert b"hunter2!" not in first.ciphertext
    assert "old" not in repr(ring)


def flip_last_bit(data: bytes) -> bytes:
    return data[:-1] + bytes([data[-1] ^ 1])


@pytest.mark.parametrize(
    ("tamper", "context"),
    [
        (lambda it: it, "elsewhere"),
        (lambda it: EncryptedValue(it.key_id, it.nonce, flip_last_bit(it.ciphertext)), "here"),
        (lambda it: EncryptedValue(it.key_id, flip_last_bit(it.nonce), it.ciphertext), "here"),
    ],
)
def test_moved_or_modified_ciphertext_is_rejected(tamper: object, context: str) -> None:
    ring = Keyring.from_passphrases([OLD])
    changed = tamper(ring.encrypt("hunter2!", "here"))  # type: ignore[operator]  # parametrized

    with pytest.raises(Defect, match="is corrupt or was tampered with"):
        ring.decrypt(changed, context)


def test_missing_or_short_keys_raise_errors() -> None:
    encrypted = Keyring.from_passphrases([OLD]).encrypt("hunter2!", "here")

    for ring in (Keyring(), Keyring.from_passphrases([NEW])):
        with pytest.raises(Unavailable) as raised:
            ring.decrypt(encrypted, "here")
        assert raised.value.code == "secret.no_key"
    with pytest.raises(Unavailable):
        Keyring().encrypt("hunter2!", "here")
    with pytest.raises(Invalid):
        Keyring.from_passphrases(["short"])
