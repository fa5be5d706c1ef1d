"""Encryption of secrets and key rotation."""

import pytest

from runlane.core.crypto import Keyring, Sealed
from runlane.core.errors import Defect, Invalid, Unavailable

OLD, NEW = "old " * 10, "new " * 10


def test_old_values_stay_readable_after_key_rotation() -> None:
    sealed = Keyring.of([OLD]).seal("hunter2!", "here")

    both = Keyring.of([NEW, OLD])

    assert both.open(sealed, "here") == "hunter2!"
    assert both.newest != sealed.key_id
    assert both.seal("x", "here").key_id == both.newest == Keyring.of([NEW]).newest


def test_encryption_is_randomized_and_hides_the_plaintext() -> None:
    ring = Keyring.of([OLD])

    first, second = ring.seal("hunter2!", "here"), ring.seal("hunter2!", "here")

    assert first.nonce != second.nonce
    assert first.ciphertext != second.ciphertext
    assert b"hunter2!" not in first.ciphertext
    assert "old" not in repr(ring)


@pytest.mark.parametrize(
    ("tamper", "place"),
    [
        (lambda it: it, "elsewhere"),
        (lambda it: Sealed(it.key_id, it.nonce, it.ciphertext[:-1] + b"x"), "here"),
        (lambda it: Sealed(it.key_id, b"x" * 12, it.ciphertext), "here"),
    ],
)
def test_moved_or_modified_ciphertext_is_rejected(tamper: object, place: str) -> None:
    ring = Keyring.of([OLD])
    changed = tamper(ring.seal("hunter2!", "here"))  # type: ignore[operator]  # parametrized

    with pytest.raises(Defect, match="failed its integrity check"):
        ring.open(changed, place)


def test_missing_or_short_keys_raise_errors() -> None:
    sealed = Keyring.of([OLD]).seal("hunter2!", "here")

    for ring in (Keyring(), Keyring.of([NEW])):
        with pytest.raises(Unavailable) as refusal:
            ring.open(sealed, "here")
        assert refusal.value.code == "secret.no_key"
    with pytest.raises(Unavailable):
        Keyring().seal("hunter2!", "here")
    with pytest.raises(Invalid):
        Keyring.of(["short"])
